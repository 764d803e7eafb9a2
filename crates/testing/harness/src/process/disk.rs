//! Helps to test full disks: small file systems in memory, in a mount namespace that ends with its processes.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};

/// Name of the file that fills a disk.
const FILLER: &str = "filler";

/// Returns the flags with which `unshare` lets a program mount file systems, as root or in a user namespace.
///
/// # Errors
/// This system permits neither. The error contains the reasons.
pub fn unshare_flags() -> Result<&'static [&'static str]> {
    let directory = tempfile::tempdir()?;
    let mut reasons = Vec::new();
    for flags in [&["--mount"][..], &["--mount", "--map-root-user"]] {
        let mut command = Command::new("unshare");
        match command.args(flags).args(["mount", "-t", "tmpfs", "stentor"]).arg(directory.path()).output() {
            Ok(output) if output.status.success() => return Ok(flags),
            Ok(output) => reasons.push(String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ")),
            Err(error) => bail!("cannot run unshare: {error}"),
        }
    }
    bail!("cannot mount a disk, with or without a user namespace: {}", reasons.join("; "))
}

/// Fills the disk at this directory completely, including space that was freed since the last call.
pub fn fill(disk: &Path) -> io::Result<()> {
    let mut filler = File::options().create(true).append(true).open(disk.join(FILLER))?;
    let mut piece = &[0; 256 << 10][..];
    while !piece.is_empty() {
        match filler.write_all(piece) {
            // A smaller piece may still fit.
            Err(error) if error.kind() == ErrorKind::StorageFull => piece = &piece[..piece.len() / 2],
            written => written?,
        }
    }
    Ok(())
}

/// Frees the space that [`fill`] has taken.
pub fn free(disk: &Path) -> io::Result<()> {
    std::fs::remove_file(disk.join(FILLER))
}
