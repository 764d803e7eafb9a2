//! Determines the contents of a data directory from its file names and from the file `identity`.

use std::io;
use std::path::Path;

use stentor_proto::placeholder;
use stentor_proto::snapshot::MEMBER_FILE;
use stentor_raft::log;

use super::cache::CACHE;
use super::member_file::{FORMAT, Found, MemberFile, Ownership};
use super::{
    DataDirError, Fault, LOCK, LOG, MEMBER, RESTORING, SNAPSHOT, TAKEN, aside, files, history,
    salvage, stores,
};
use crate::config::relay::COPY;

/// The parts of a member's data that exist.
#[derive(Debug)]
pub(crate) struct Contents {
    pub(super) member: Found,
    /// True if there is a store, even an empty one, or a record of which store is the current one.
    pub(super) has_store: bool,
    /// True if there is a file of the log, or its end marker.
    pub(super) has_log: bool,
    /// True if there is a snapshot to restore.
    pub(super) has_snapshot: bool,
    /// True if a repair was interrupted while it moved the files aside.
    is_half_moved: bool,
    /// True if the file `identity` is missing, but there are files that are only created after it.
    has_lost_identity: bool,
}

impl Contents {
    /// Looks at a data directory and the directory of its log, which may be missing. Changes nothing.
    ///
    /// # Errors
    /// Fails if a directory can't be read, if etcd or a newer version has written to it, if files of a member are
    /// outside of their folder, or if it is a bare store, the cache of a journal, or the directory of a relay.
    pub(crate) fn of(path: &Path, log: &Path) -> Result<Contents, DataDirError> {
        let unreadable = |directory| {
            move |cause| DataDirError::io(directory, cause).or_wrong_owner(&[path, log])
        };
        let outside = files::names(path).map_err(unreadable(path))?;
        if let Some(names) = misplaced(path, log, &outside) {
            let path = path.to_path_buf();
            return Err(DataDirError::Misplaced { path, names });
        }

        let folder = path.join(MEMBER);
        let names = files::names(&folder).map_err(unreadable(path))?;
        let log_names = files::names(log).map_err(unreadable(log))?;
        let member = MemberFile::read(&folder).map_err(unreadable(path))?;
        let has = |wanted: &str| names.iter().any(|name| name == wanted);
        let contents = Contents {
            has_lost_identity: member == Found::Missing
                && has_traces(&folder).map_err(unreadable(path))?,
            member,
            has_store: names.iter().any(|name| stores::is_part(name)),
            has_log: has(log::END_MARKER) || log_names.iter().any(|name| log::is_log_file(name)),
            has_snapshot: has(SNAPSHOT) || has(TAKEN),
            is_half_moved: has(aside::MOVING),
        };

        let is_of_member = contents.is_of_member() || contents.has_log;
        let has_only =
            |kind: &str| !is_of_member && names.iter().any(|name| name.starts_with(kind));
        let is_ours = contents.member != Found::Missing || contents.holds_keys();
        let has_database = placeholder::has_real_database(&folder).map_err(unreadable(path))?;
        let is_of_etcd =
            !is_ours && (has_database || has_log_of_etcd(&folder).map_err(unreadable(path))?);
        let is_store = ["FORMAT", "CURRENT"]
            .iter()
            .all(|wanted| outside.iter().any(|name| name == wanted));

        let path = path.to_path_buf();
        match contents.member {
            _ if is_of_etcd => Err(DataDirError::OfEtcd { path }),
            _ if has_database => Err(DataDirError::UsedByEtcd { path }),
            Found::Newer(found) => Err(DataDirError::TooNew {
                path,
                found,
                supported: FORMAT,
            }),
            _ if has_only(CACHE) => Err(DataDirError::OfJournal { path }),
            _ if has_only(COPY) => Err(DataDirError::OfRelay { path }),
            // `stentor-watch` would refuse its directory once the files of a member are in it.
            _ if contents.is_new() && is_store => Err(DataDirError::OfStore { path }),
            _ => Ok(contents),
        }
    }

    /// Returns whether nothing of a member exists. Only then may a cluster be created or joined.
    pub(crate) fn is_new(&self) -> bool {
        let is_unnamed =
            self.member == Found::Missing || self.member == Found::Valid(MemberFile::default());
        is_unnamed && self.is_empty() && !self.has_lost_identity
    }

    /// Returns whether there is no file that could hold a write.
    pub(crate) fn is_empty(&self) -> bool {
        !(self.has_store || self.has_log || self.has_snapshot || self.is_half_moved)
    }

    /// Returns whether `stentorctl snapshot restore` has prepared the directory, and no server has used it since.
    pub(crate) fn awaits_restore(&self) -> bool {
        self.has_snapshot && !self.has_store && !self.has_log && self.ownership().is_none()
    }

    /// Returns whether there is a store, or a snapshot that becomes one.
    pub(crate) fn holds_keys(&self) -> bool {
        self.has_store || self.has_snapshot
    }

    /// Returns whether a member has its data here, or had it.
    pub(crate) fn is_of_member(&self) -> bool {
        self.holds_keys() || self.ownership().is_some()
    }

    /// Returns the member that the file `identity` names.
    pub(crate) fn ownership(&self) -> Option<&Ownership> {
        match &self.member {
            Found::Valid(file) => file.member.as_ref(),
            _ => None,
        }
    }

    /// Returns whether a start has got so far that there must be a complete store.
    pub(super) fn needs_store(&self) -> bool {
        self.has_log
            || self.has_lost_identity
            || self
                .ownership()
                .is_some_and(|member| member.log_id.is_some())
    }

    /// Returns the damage that shows without opening the store or the log.
    pub(super) fn fault(&self) -> Option<Fault> {
        match &self.member {
            Found::Valid(MemberFile {
                damage: Some(damage),
                ..
            }) => Some(Fault::Noted(damage.clone())),
            Found::Invalid => Some(Fault::MemberFile),
            _ if self.is_half_moved => Some(Fault::RepairInterrupted),
            _ if self.needs_store() && !self.has_store => Some(Fault::StoreMissing),
            _ => None,
        }
    }
}

/// Returns those `names` of a data directory that belong in the folder [`MEMBER`], if there are any.
fn misplaced(path: &Path, log: &Path, names: &[String]) -> Option<Vec<String>> {
    let mut found = names.to_vec();
    found.retain(|name| {
        [
            MEMBER_FILE,
            log::END_MARKER,
            SNAPSHOT,
            TAKEN,
            aside::MOVING,
            CACHE,
        ]
        .contains(&name.as_str())
            || name.starts_with(COPY)
            || stores::is_part(name)
    });

    // Beside a member, a log is that of its --wal-dir, even if this command lacks the flag or spells it differently.
    let outer_log = path.join(LOG);
    let may_be_wal_dir = outer_log == log || path.join(MEMBER).join(MEMBER_FILE).exists();
    if !may_be_wal_dir && has_log_files(&outer_log) {
        found.push(LOG.to_owned());
    }
    if found.is_empty() {
        return None;
    }

    // These belong there too, but prove nothing alone.
    let others = [history::HISTORY, history::SET_ASIDE, salvage::WORK, LOCK];
    found.extend(
        names
            .iter()
            .filter(|name| others.contains(&name.as_str()))
            .cloned(),
    );
    Some(found)
}

/// Returns whether a directory can be read, and has files of a log.
pub(super) fn has_log_files(directory: &Path) -> bool {
    files::names(directory).is_ok_and(|names| names.iter().any(|name| log::is_log_file(name)))
}

/// Returns whether the folder [`MEMBER`] shows that it was used, apart from its store and its log.
fn has_traces(folder: &Path) -> io::Result<bool> {
    // `mv` puts a folder into an existing one of the same name.
    for name in [
        placeholder::DATABASE,
        placeholder::WAL,
        history::HISTORY,
        salvage::WORK,
        RESTORING,
        MEMBER,
    ] {
        if folder.join(name).try_exists()? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether the folder [`MEMBER`] has a file of etcd's log, or a snapshot of that log.
fn has_log_of_etcd(folder: &Path) -> io::Result<bool> {
    for kind in ["wal", "snap"] {
        for name in files::names(&folder.join(kind))? {
            let file = Path::new(kind).join(name);
            if file.extension() == Some(kind.as_ref()) && file != Path::new(placeholder::WAL) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
