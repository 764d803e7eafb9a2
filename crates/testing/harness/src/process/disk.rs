//! Measures disks, and helps to test full ones: small file systems in memory, in a mount namespace that ends
//! with its processes.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};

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
        let result = Command::new("unshare")
            .args(flags)
            .args(["mount", "-t", "tmpfs", "stentor"])
            .arg(directory.path())
            .output();
        let output = match result {
            Ok(output) => output,
            Err(error) => bail!("cannot run unshare: {error}"),
        };
        if output.status.success() {
            return Ok(flags);
        }

        let reason = String::from_utf8_lossy(&output.stderr);
        reasons.push(reason.trim().replace('\n', " "));
    }

    bail!(
        "cannot mount a disk, with or without a user namespace: {}",
        reasons.join("; ")
    )
}

/// Returns the disk usage of a directory in bytes, counted in blocks.
pub fn usage(directory: &Path) -> Result<u64> {
    let mut sum = 0;
    for entry in
        fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?
    {
        let entry = entry?;
        // The file may have been removed meanwhile.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        sum += if metadata.is_dir() {
            usage(&entry.path())?
        } else {
            metadata.blocks() * 512
        };
    }
    Ok(sum)
}

/// Fills the disk at this directory completely, including space that was freed since the last call.
pub fn fill(disk: &Path) -> io::Result<()> {
    let mut filler = File::options()
        .create(true)
        .append(true)
        .open(disk.join(FILLER))?;
    let mut piece = &[0; 256 << 10][..];
    while !piece.is_empty() {
        match filler.write_all(piece) {
            // A smaller piece may still fit.
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                piece = &piece[..piece.len() / 2]
            }
            written => written?,
        }
    }
    Ok(())
}

/// Frees the space that [`fill`] has taken.
pub fn free(disk: &Path) -> io::Result<()> {
    fs::remove_file(disk.join(FILLER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_includes_subdirectories() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("in")).unwrap();
        let before = usage(directory.path()).unwrap();
        fs::write(directory.path().join("in").join("file"), vec![7; 100_000]).unwrap();
        File::open(directory.path().join("in").join("file"))
            .unwrap()
            .sync_all()
            .unwrap();
        assert!(usage(directory.path()).unwrap() >= before + 100_000);
    }
}
