//! Inspects the directories of a member of etcd. Nothing here writes to them.

use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stentor_conventions::layout::MEMBER;
use stentor_conventions::placeholder::DATABASE;
use stentor_state::etcd_snapshot::{EtcdDatabase, WalOwner, WalSegment};

use super::MigrationError;
use super::note::{DatabaseStamp, LogBaseline};
use crate::config::Config;
use crate::data_dir::MIGRATION;
use crate::os::files;

/// The names of the spare segment of etcd's log. Each run begins with the first name, and changes the name whenever it
/// begins a segment.
const FIRST_SPARE: &str = "0.tmp";
const SECOND_SPARE: &str = "1.tmp";

/// The data directory of a member of etcd, and the directory of its log. Both paths are absolute.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct EtcdDir {
    pub(crate) data: PathBuf,
    log: PathBuf,
}

impl EtcdDir {
    /// Takes the values of etcd's `--data-dir` and `--wal-dir`.
    pub(crate) fn new(data: &Path, log: Option<&Path>) -> EtcdDir {
        let default_log = data.join(MEMBER).join("wal");
        EtcdDir {
            data: resolve(data),
            log: resolve(log.unwrap_or(&default_log)),
        }
    }

    /// Fails if Stentor would write among etcd's files. Its data directory may be a new folder within etcd's, which
    /// is often a volume.
    pub(crate) fn ensure_apart_from(&self, config: &Config) -> Result<(), MigrationError> {
        let holds_data = !self.is_taken_over();
        for (path, flag, variable) in [
            (&config.data_dir, "--data-dir", "STENTOR_DATA_DIR"),
            (&config.wal_dir, "--wal-dir", "STENTOR_WAL_DIR"),
        ] {
            let path = resolve(path);
            let is_among_data =
                path == self.data || path.starts_with(resolve(&self.data.join(MEMBER)));
            if (holds_data && is_among_data) || (path.starts_with(&self.log) && self.has_segments())
            {
                return Err(MigrationError::SharedDirectory {
                    path,
                    flag,
                    variable,
                });
            }
        }
        Ok(())
    }

    /// Returns whether the operator has moved or mounted Stentor's directory to the path that etcd's had.
    fn is_taken_over(&self) -> bool {
        self.data.join(MEMBER).join(MIGRATION).exists()
    }

    fn has_segments(&self) -> bool {
        self.log_names()
            .is_ok_and(|names| self.newest_segment(&names).is_ok())
    }

    /// Opens the database of a stopped etcd. Until the file is closed, an etcd that starts waits for it.
    pub(crate) fn lock_database(&self) -> Result<File, MigrationError> {
        let path = self.data.join(MEMBER).join(DATABASE);
        if self.is_taken_over() {
            return Err(unreadable(&path)(io::Error::other(
                "a directory of Stentor has taken its place",
            )));
        }
        let file = File::open(&path).map_err(unreadable(&path))?;

        match file.try_lock_shared() {
            Ok(()) => Ok(file),
            Err(TryLockError::WouldBlock) => Err(MigrationError::EtcdRuns(self.data.clone())),
            Err(TryLockError::Error(cause)) => Err(unreadable(&path)(cause)),
        }
    }

    /// Returns the stamp of the database of a stopped etcd.
    pub(crate) fn stamp(&self) -> Result<DatabaseStamp, MigrationError> {
        let mut database = EtcdDatabase::open(self.lock_database()?)?;
        Ok(DatabaseStamp {
            transaction: database.transaction(),
            applied_index: database.applied_index()?,
        })
    }

    /// Returns the member to which the directory belongs.
    pub(crate) fn owner(&self) -> Result<WalOwner, MigrationError> {
        let segment = self.open_newest_segment()?;
        segment.owner().map_err(unreadable(&self.log))
    }

    /// Returns the commit index in the log of a stopped etcd.
    pub(crate) fn commit_index(&self) -> Result<u64, MigrationError> {
        let segment = self.open_newest_segment()?;
        segment.commit_index().map_err(unreadable(&self.log))
    }

    /// Describes the log of a running etcd.
    pub(crate) fn log_baseline(&self) -> Result<LogBaseline, MigrationError> {
        let directory = fs::metadata(&self.log).map_err(unreadable(&self.log))?;
        let names = self.log_names()?;
        let newest = self.newest_segment(&names)?;

        // A running etcd has one spare segment. If there are two, it uses the first, since it would have taken over the
        // second along with its next segment.
        let has_stale_spare = [FIRST_SPARE, SECOND_SPARE]
            .iter()
            .all(|spare| names.iter().any(|name| name == spare));
        Ok(LogBaseline {
            inode: directory.ino(),
            created: directory.created().ok(),
            stale_spare_beside: has_stale_spare.then(|| newest.clone()),
        })
    }

    /// Checks that the log is still the one of `baseline`, and that etcd has closed it.
    pub(crate) fn ensure_clean_stop(&self, baseline: &LogBaseline) -> Result<(), MigrationError> {
        let now = self.log_baseline()?;
        if (now.inode, now.created) != (baseline.inode, baseline.created) {
            return Err(MigrationError::Restored(self.data.clone()));
        }

        let names = self.log_names()?;
        let is_second_stale =
            baseline.stale_spare_beside.as_ref() == Some(self.newest_segment(&names)?);
        let spare = names
            .iter()
            .find(|name| *name == FIRST_SPARE || (*name == SECOND_SPARE && !is_second_stale));
        match spare {
            Some(name) => Err(MigrationError::Crashed(self.log.join(name))),
            None => Ok(()),
        }
    }

    fn log_names(&self) -> Result<Vec<String>, MigrationError> {
        files::names(&self.log).map_err(unreadable(&self.log))
    }

    /// Picks the newest segment from sorted names. Each begins with a sequence number of fixed width.
    fn newest_segment<'a>(&self, names: &'a [String]) -> Result<&'a String, MigrationError> {
        let newest = names.iter().rfind(|name| name.ends_with(".wal"));
        newest.ok_or_else(|| MigrationError::NoLog(self.log.clone()))
    }

    fn open_newest_segment(&self) -> Result<WalSegment<BufReader<File>>, MigrationError> {
        let path = self.log.join(self.newest_segment(&self.log_names()?)?);
        let file = File::open(&path).map_err(unreadable(&path))?;
        Ok(WalSegment::new(BufReader::new(file)))
    }
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> MigrationError {
    |cause| MigrationError::EtcdFile {
        path: path.to_owned(),
        cause,
    }
}

/// Makes a path absolute, and follows the symbolic links in the part of it that exists.
fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    for existing in path.ancestors() {
        if let (Ok(real), Ok(rest)) = (existing.canonicalize(), path.strip_prefix(existing)) {
            return real.components().chain(rest.components()).collect();
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a stop, given the files in the log's directory while etcd ran and afterwards.
    fn is_clean(running: &[&str], stopped: &[&str]) -> bool {
        let folder = tempfile::tempdir().unwrap();
        let etcd = EtcdDir::new(Path::new("data"), Some(folder.path()));
        for name in running {
            fs::write(folder.path().join(name), "").unwrap();
        }
        let baseline = etcd.log_baseline().unwrap();

        for name in running {
            fs::remove_file(folder.path().join(name)).unwrap();
        }
        for name in stopped {
            fs::write(folder.path().join(name), "").unwrap();
        }
        etcd.ensure_clean_stop(&baseline).is_ok()
    }

    #[test]
    fn either_spare_segment_shows_a_crash() {
        for spare in ["0.tmp", "1.tmp"] {
            assert!(is_clean(&["0.wal", spare], &["0.wal"]));
            assert!(!is_clean(&["0.wal", spare], &["0.wal", spare]));
        }
    }

    #[test]
    fn the_spare_segment_of_an_earlier_crash_is_ignored_until_etcd_reuses_it() {
        let running = ["0.wal", "0.tmp", "1.tmp"];
        assert!(is_clean(&running, &["0.wal", "1.tmp"]));
        assert!(!is_clean(&running, &running));
        assert!(!is_clean(&running, &["0.wal", "1.wal", "1.tmp"]));
    }
}
