//! The directories of a member of etcd. Only the seals of [the data](super::seal) and [the log](super::log_seal) ever
//! change them.

use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stentor_conventions::layout::MEMBER;
use stentor_conventions::placeholder::DATABASE;
use stentor_state::etcd_snapshot::{EtcdDatabase, Wal, WalOwner};

use super::log_seal::{self, LogSeal};
use super::note::{DatabaseStamp, LogBaseline};
use super::seal::{Seal, SealState, is_writable};
use super::{MigrationError, v2};
use crate::config::Config;
use crate::os::files;

/// Name of the log's directory in the folder `member`.
const LOG: &str = "wal";

/// The names of the spare segment of etcd's log. Each run begins with the first name, and changes the name whenever it
/// begins a segment.
const FIRST_SPARE: &str = "0.tmp";
const SECOND_SPARE: &str = "1.tmp";

/// The data directory of a member of etcd, and the directory of its log. All paths are absolute.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct EtcdDir {
    seal: Seal,
    /// `None` if the log is in its default place.
    separate_log: Option<PathBuf>,
}

impl EtcdDir {
    /// Takes the values of etcd's `--data-dir` and `--wal-dir`.
    pub(crate) fn new(data: &Path, log: Option<&Path>) -> EtcdDir {
        let data = resolve(data);
        let default_log = data.join(MEMBER).join(LOG);
        EtcdDir {
            seal: Seal::plan(&data),
            separate_log: log.map(resolve).filter(|log| *log != default_log),
        }
    }

    /// Returns etcd's `--data-dir`.
    pub(crate) fn data(&self) -> &Path {
        self.seal.directory()
    }

    /// Returns where etcd's folder `member` is now.
    pub(crate) fn folder(&self) -> PathBuf {
        self.seal.folder()
    }

    fn log(&self) -> PathBuf {
        let Some(log) = &self.separate_log else {
            return self.folder().join(LOG);
        };
        match log.strip_prefix(self.data().join(MEMBER)) {
            Ok(within_folder) => self.folder().join(within_folder),
            Err(_) => log.clone(),
        }
    }

    /// Returns `None` if the log is set aside with the folder `member`.
    fn log_seal(&self) -> Option<LogSeal> {
        let log = self.separate_log.as_ref()?;
        let is_outside = !log.starts_with(self.data().join(MEMBER));
        is_outside.then(|| LogSeal::new(log, &self.seal.id()))
    }

    /// Fails if Stentor would write among etcd's files. Its data directory may be a new folder within etcd's, which
    /// is often a volume.
    pub(crate) fn ensure_apart_from(&self, config: &Config) -> Result<(), MigrationError> {
        let holds_data = !self.seal.is_taken_over();
        for (path, flag, variable) in [
            (&config.data_dir, "--data-dir", "STENTOR_DATA_DIR"),
            (&config.wal_dir, "--wal-dir", "STENTOR_WAL_DIR"),
        ] {
            let path = resolve(path);
            let is_among_data = path == self.data() || path.starts_with(resolve(&self.folder()));
            let is_in_log = path.starts_with(resolve(&self.log())) && self.segments().is_ok();
            if (holds_data && is_among_data) || is_in_log {
                return Err(MigrationError::SharedDirectory {
                    path,
                    flag,
                    variable,
                });
            }

            if holds_data && self.seal.may_be_erased() && path.starts_with(self.data()) {
                let etcd = self.data().to_owned();
                return Err(MigrationError::ErasableDirectory { path, etcd, flag });
            }
        }
        Ok(())
    }

    pub(crate) fn state(&self) -> Result<SealState, MigrationError> {
        self.seal.state().map_err(unreadable(self.data()))
    }

    /// Fails unless etcd's folder is in its place, or was set aside by this migration.
    pub(crate) fn ensure_has_folder(&self) -> Result<(), MigrationError> {
        match self.state()? {
            SealState::Open | SealState::Sealed | SealState::Broken => Ok(()),
            SealState::Foreign => Err(MigrationError::SealedByOther(self.data().to_owned())),
            SealState::Empty => Err(MigrationError::NoFolder(self.data().to_owned())),
        }
    }

    /// Like [`EtcdDir::ensure_has_folder`], and also fails if etcd has never got as far as creating its log.
    pub(crate) fn ensure_has_log(&self) -> Result<(), MigrationError> {
        self.ensure_has_folder()?;
        self.segments().map(drop)
    }

    /// Returns whether the directory looks like Bitnami's, but etcd's folder can't be set aside outside of it.
    pub(crate) fn stays_erasable(&self) -> bool {
        self.data().ends_with("etcd/data") && !self.seal.may_be_erased()
    }

    pub(crate) fn can_be_sealed(&self) -> bool {
        self.seal.is_possible()
    }

    /// Returns the directory of a separate log, if this process can't seal it.
    pub(crate) fn unsealable_log(&self) -> Option<PathBuf> {
        let log = self.log();
        (self.log_seal().is_some() && !is_writable(&log)).then_some(log)
    }

    /// Fails if etcd would find its old log in a separate directory.
    pub(crate) fn ensure_log_is_sealed(&self) -> Result<(), MigrationError> {
        match self.log_seal() {
            Some(seal) if seal.is_open().map_err(unreadable(&self.log()))? => {
                Err(MigrationError::NotSealed(self.log()))
            }
            _ => Ok(()),
        }
    }

    /// Keeps etcd from starting. `data_dir` is Stentor's.
    pub(crate) fn seal(&self, data_dir: &Path) -> Result<(), MigrationError> {
        let path = self.data().to_owned();
        let sealed = self.seal.apply(&resolve(data_dir));
        sealed.map_err(|cause| MigrationError::Seal { path, cause })?;

        // The log comes last, so that etcd can't start on a part of it.
        let path = self.log();
        let sealed = self.log_seal().map_or(Ok(()), |seal| seal.apply());
        sealed.map_err(|cause| MigrationError::Seal { path, cause })
    }

    /// Lets etcd start again.
    pub(crate) fn unseal(&self) -> Result<(), MigrationError> {
        let path = self.log();
        let unsealed = self.log_seal().map_or(Ok(()), |seal| seal.remove());
        unsealed.map_err(|cause| MigrationError::Unseal { path, cause })?;

        let path = self.data().to_owned();
        let unsealed = self.seal.remove();
        unsealed.map_err(|cause| MigrationError::Unseal { path, cause })
    }

    /// Opens the database of a stopped etcd. Until the file is closed, an etcd that starts waits for it.
    pub(crate) fn lock_database(&self) -> Result<File, MigrationError> {
        let path = self.folder().join(DATABASE);
        if self.seal.is_taken_over() {
            return Err(unreadable(&path)(io::Error::other(
                "a directory of Stentor has taken its place",
            )));
        }
        let file = File::open(&path).map_err(unreadable(&path))?;

        match file.try_lock_shared() {
            Ok(()) => Ok(file),
            Err(TryLockError::WouldBlock) => Err(MigrationError::EtcdRuns(self.data().to_owned())),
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
        let log = self.open_log(u64::MAX)?;
        log.owner().map_err(unreadable(&self.log()))
    }

    /// Returns the commit index in the log of a stopped etcd.
    pub(crate) fn commit_index(&self) -> Result<u64, MigrationError> {
        let log = self.open_log(u64::MAX)?;
        log.commit_index().map_err(unreadable(&self.log()))
    }

    /// Returns a key that clients have stored through the v2 API, if there is one. It may have been deleted since.
    pub(crate) fn v2_key(&self) -> Result<Option<String>, MigrationError> {
        let folder = self.folder().join("snap");
        let snapshot = v2::newest_snapshot(&folder).map_err(unreadable(&folder))?;
        if snapshot.key.is_some() {
            return Ok(snapshot.key);
        }

        let log = self.open_log(snapshot.index)?;
        log.written_v2_key().map_err(unreadable(&self.log()))
    }

    /// Describes the directory of the log.
    pub(crate) fn log_baseline(&self) -> Result<LogBaseline, MigrationError> {
        let directory = fs::metadata(self.log()).map_err(unreadable(&self.log()))?;
        let names = self.log_names()?;
        let newest = self.segments()?.pop();

        // A running etcd has one spare segment. If there are two, it uses the first, since it would have taken over the
        // second along with its next segment.
        let has_stale_spare = [FIRST_SPARE, SECOND_SPARE]
            .iter()
            .all(|spare| names.iter().any(|name| name == spare));
        Ok(LogBaseline {
            inode: directory.ino(),
            created: directory.created().ok(),
            stale_spare_beside: newest.filter(|_| has_stale_spare),
        })
    }

    /// Checks that the log is still the one of `baseline`.
    pub(crate) fn ensure_same_log(&self, baseline: &LogBaseline) -> Result<(), MigrationError> {
        let now = self.log_baseline()?;
        if (now.inode, now.created) != (baseline.inode, baseline.created) {
            return Err(MigrationError::Restored(self.data().to_owned()));
        }
        Ok(())
    }

    /// Checks that a database with this applied index lacks no change that is in the log of the stopped etcd.
    pub(crate) fn ensure_nothing_after(&self, applied_index: u64) -> Result<(), MigrationError> {
        let log = self.open_log(applied_index)?;
        let doubt = match log.first_change_after(applied_index) {
            Ok(None) => return Ok(()),
            Ok(Some(index)) => {
                format!("it doesn't record that entry {index} of the log was applied")
            }
            Err(error) => error.to_string(),
        };
        Err(MigrationError::Crashed(doubt))
    }

    /// Checks that the log of a stopped etcd is not older than a database with this applied index. An old copy of the log
    /// would hide the entries that the database lacks.
    pub(crate) fn ensure_log_reaches(&self, applied_index: u64) -> Result<(), MigrationError> {
        // The newest segment may have no entries yet.
        let log = self.open_log(applied_index.saturating_sub(1))?;
        let last_index = log.last_index().map_err(unreadable(&self.log()))?;
        if last_index < applied_index {
            return Err(MigrationError::OldLog(self.log()));
        }
        Ok(())
    }

    /// Returns whether the log still has the spare segment that etcd removes when it closes the log.
    pub(crate) fn has_open_log(&self, baseline: &LogBaseline) -> Result<bool, MigrationError> {
        let is_second_stale = baseline.stale_spare_beside == self.segments()?.pop();
        let mut names = self.log_names()?.into_iter();
        Ok(names.any(|name| name == FIRST_SPARE || (name == SECOND_SPARE && !is_second_stale)))
    }

    fn log_names(&self) -> Result<Vec<String>, MigrationError> {
        files::names(&self.log()).map_err(unreadable(&self.log()))
    }

    /// Returns the names of the segments from the oldest to the newest, and fails if there is none. Each name begins
    /// with a sequence number of fixed width.
    fn segments(&self) -> Result<Vec<String>, MigrationError> {
        let mut names = log_seal::segments(&self.log()).map_err(unreadable(&self.log()))?;
        if let Some(seal) = self.log_seal() {
            names.extend(seal.set_aside().map_err(unreadable(&self.log()))?);
            names.sort_unstable();
        }

        if names.is_empty() {
            return Err(MigrationError::NoLog(self.log()));
        }
        Ok(names)
    }

    /// Opens the segments that can have entries after an index. The newest segment is always among them.
    fn open_log(&self, after: u64) -> Result<Wal<BufReader<File>>, MigrationError> {
        let names = self.segments()?;
        let first = names.iter().rposition(|name| {
            first_index(name).is_some_and(|first| first <= after.saturating_add(1))
        });

        let mut segments = Vec::new();
        for name in &names[first.unwrap_or(0)..] {
            let path = match self.log_seal() {
                Some(seal) => seal.locate(name),
                None => self.log().join(name),
            };
            let file = File::open(&path).map_err(unreadable(&path))?;
            segments.push(BufReader::new(file));
        }
        Ok(Wal::new(segments))
    }
}

/// Returns the index that follows the entries of all earlier segments, from a name like `SEQUENCE-INDEX.wal`.
fn first_index(segment: &str) -> Option<u64> {
    let (_, index) = segment.strip_suffix(".wal")?.split_once('-')?;
    u64::from_str_radix(index, 16).ok()
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> MigrationError + use<> {
    let path = path.to_owned();
    move |cause| MigrationError::EtcdFile {
        path: path.clone(),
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
        !etcd.has_open_log(&baseline).unwrap()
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
