//! Takes a server's data directory back in time.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use super::Server;

/// Name of the copy, beside the data directory.
const COPY: &str = "copied-data";

/// The files in `member` by which Stentor notices that its directory was replaced.
const WITNESSES: [&str; 2] = ["boot", "member.lock"];

/// The way in which a directory returns to its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rollback {
    /// The directory is replaced, which a server can notice.
    Evident,
    /// As when a file system returns to a snapshot without a reboot.
    WithoutTrace,
}

impl Server {
    /// Kills the server, and copies its data directory.
    ///
    /// # Errors
    /// Fails if the files can't be copied.
    pub fn copy_data(&mut self) -> Result<()> {
        self.kill();
        copy("-a", &self.data_dir(), &self.path(COPY))
    }

    /// Kills the server, and puts back the data of [`Server::copy_data`].
    ///
    /// # Errors
    /// Fails if the files can't be copied.
    pub fn roll_back(&mut self, rollback: Rollback) -> Result<()> {
        self.kill();
        if rollback == Rollback::Evident {
            fs::remove_dir_all(self.data_dir())?;
            return copy("-a", &self.path(COPY), &self.data_dir());
        }

        for entry in fs::read_dir(self.member_dir())? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(path)?;
            } else if !is_witness(&path) {
                fs::remove_file(path)?;
            }
        }
        for entry in fs::read_dir(self.path(COPY).join("member"))? {
            let path = entry?.path();
            if !is_witness(&path) {
                // Unlike `-a`, this leaves the times as a write does.
                copy("-R", &path, &self.member_dir())?;
            }
        }
        Ok(())
    }

    /// Kills the server, and makes its next start look like the first after a reboot.
    ///
    /// # Errors
    /// Fails if the server hasn't left a boot marker.
    pub fn reboot(&mut self) -> Result<()> {
        self.kill();
        let marker = self.member_dir().join("boot");
        let of_other_boot = format!("another-{}", fs::read_to_string(&marker)?);
        Ok(fs::write(marker, of_other_boot)?)
    }
}

fn is_witness(path: &Path) -> bool {
    WITNESSES.iter().any(|name| path.ends_with(name))
}

fn copy(flag: &str, from: &Path, to: &Path) -> Result<()> {
    let output = Command::new("cp").arg(flag).args([from, to]).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
