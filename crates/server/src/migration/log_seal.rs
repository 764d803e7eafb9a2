//! Keeps etcd from replaying its old log, if that has a directory of its own.
//!
//! Such a log stays behind when the folder `member` is set aside. After a move back, etcd would apply it to the restored
//! database, and serve the values from before the move. So the segments go into a folder within their directory, and a
//! file that looks like a broken log takes their place. **etcd must not find an empty directory**, since it would then
//! erase it and begin a new log.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use stentor_conventions::durable;

use super::seal::write_for_all;
use crate::os::files;

/// Name prefix of the folder for the segments.
const ASIDE: &str = "before-stentor.";

/// Name prefix of the seal.
const SEAL: &str = "sealed-by-stentor.";

/// etcd takes a directory for a log if a name in it ends like this.
const EXTENSION: &str = ".wal";

/// The seal of a log's directory for one migration. Each operation can be repeated after a crash. They aren't atomic, so
/// etcd's data directory must be sealed meanwhile.
pub(super) struct LogSeal {
    directory: PathBuf,
    aside: PathBuf,
    seal: PathBuf,
}

impl LogSeal {
    /// `id` tells this migration from others.
    pub(super) fn new(directory: &Path, id: &str) -> LogSeal {
        LogSeal {
            directory: directory.to_owned(),
            aside: directory.join(format!("{ASIDE}{id}")),
            seal: directory.join(format!("{SEAL}{id}{EXTENSION}")),
        }
    }

    /// Returns where the segment with this name is now.
    pub(super) fn locate(&self, segment: &str) -> PathBuf {
        let aside = self.aside.join(segment);
        if aside.exists() {
            aside
        } else {
            self.directory.join(segment)
        }
    }

    /// Returns the names of the segments that this migration has set aside.
    pub(super) fn set_aside(&self) -> io::Result<Vec<String>> {
        segments(&self.aside)
    }

    /// Returns whether etcd would find segments.
    pub(super) fn is_open(&self) -> io::Result<bool> {
        Ok(!segments(&self.directory)?.is_empty())
    }

    pub(super) fn apply(&self) -> io::Result<()> {
        if !self.is_open()? {
            return Ok(());
        }

        write_for_all(&self.seal, &self.text())?;
        if !self.aside.is_dir() {
            fs::create_dir(&self.aside)?;
            durable::sync(&self.directory)?;
        }
        move_segments(&self.directory, &self.aside)
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        if self.aside.is_dir() {
            move_segments(&self.aside, &self.directory)?;
            fs::remove_dir(&self.aside)?;
        }
        match files::unless_missing(fs::remove_file(&self.seal))? {
            Some(()) => durable::sync(&self.directory),
            None => Ok(()),
        }
    }

    fn text(&self) -> String {
        format!(
            "This file keeps etcd from replaying its old log, because its data has moved to Stentor.\n\
             etcd would overwrite newer values with those from before the move.\n\n\
             The old log is unchanged, in {}.\n\n\
             If Stentor has not served yet, `stentor migrate abandon` puts it back.\n\
             Otherwise, see \"Moving back\" in Stentor's guide to moving from etcd.\n",
            self.aside.display()
        )
    }
}

/// Returns the names of the segments in a directory, in order.
pub(super) fn segments(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = files::names(directory)?;
    names.retain(|name| name.ends_with(EXTENSION) && !name.starts_with(SEAL));
    Ok(names)
}

/// Moves all segments to another directory, unless one would replace a file there.
fn move_segments(from: &Path, to: &Path) -> io::Result<()> {
    let names = segments(from)?;
    if let Some(name) = names.iter().find(|name| to.join(name).exists()) {
        let message = format!(
            "both {} and {} have the segment {name}, so another log has appeared. Unless it has data that you need, \
             move it away, and run the command again",
            from.display(),
            to.display()
        );
        return Err(io::Error::new(ErrorKind::AlreadyExists, message));
    }

    for name in names {
        fs::rename(from.join(&name), to.join(&name))?;
    }
    durable::sync(to)?;
    durable::sync(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENTS: [&str; 2] = ["0-0.wal", "1-9.wal"];

    /// Creates a log whose sealing or unsealing was interrupted with this number of segments set aside.
    fn lay_out(directory: &Path, moved: usize) -> LogSeal {
        let seal = LogSeal::new(directory, "1");
        fs::write(&seal.seal, seal.text()).unwrap();
        fs::create_dir(&seal.aside).unwrap();
        for (number, name) in SEGMENTS.iter().enumerate() {
            let place = if number < moved {
                &seal.aside
            } else {
                directory
            };
            fs::write(place.join(name), name).unwrap();
        }
        seal
    }

    #[test]
    fn both_operations_end_right_after_any_interruption() {
        for moved in 0..=SEGMENTS.len() {
            let [sealed, unsealed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let seal = lay_out(sealed.path(), moved);
            assert!(SEGMENTS.iter().all(|name| seal.locate(name).is_file()));
            seal.apply().unwrap();
            assert_eq!(seal.set_aside().unwrap(), SEGMENTS);
            assert!(!seal.is_open().unwrap() && seal.seal.is_file());

            lay_out(unsealed.path(), moved).remove().unwrap();
            assert_eq!(files::names(unsealed.path()).unwrap(), SEGMENTS);
        }
    }

    #[test]
    fn neither_another_log_nor_another_seal_is_touched() {
        let directory = tempfile::tempdir().unwrap();
        let seal = lay_out(directory.path(), SEGMENTS.len());
        LogSeal::new(directory.path(), "2").remove().unwrap();
        assert!(!seal.is_open().unwrap() && seal.seal.is_file());

        let other = directory.path().join(SEGMENTS[0]);
        fs::write(&other, "other").unwrap();
        assert!(seal.apply().is_err() && seal.remove().is_err());
        assert_eq!(fs::read(other).unwrap(), b"other");
        assert_eq!(seal.set_aside().unwrap(), SEGMENTS);
    }
}
