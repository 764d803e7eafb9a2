//! Determines the contents of a data directory from its file names and from the file `identity`.

use std::io;
use std::path::Path;

use stentor_conventions::db_backup::{self, Database};
use stentor_conventions::layout::MEMBER_FILE;
use stentor_conventions::placeholder;
use stentor_raft::log;

use super::error::InDirectory as _;
use super::local_store::LOCAL_STORE;
use super::member_file::{FORMAT, MemberFile, MemberFileState, Ownership};
use super::{
    DataDirError, DataDirFault, LOCK, LOG, MEMBER, MIGRATION, RESTORING, SNAPSHOT, TAKEN, aside,
    files, history, salvage, stores,
};
use crate::config::relay::COPY;

/// The parts of a member's data that exist.
#[derive(Debug)]
pub(crate) struct Contents {
    pub(super) member: MemberFileState,
    /// True if there is a store, even an empty one, or a record of which store is the current one.
    pub(super) has_store: bool,
    /// True if there is a file of the log, or its end marker.
    pub(super) has_log: bool,
    /// True if there is a snapshot to restore.
    pub(super) has_snapshot: bool,
    /// True if a migration from etcd has begun, and the member has not served since.
    pub(crate) has_migration: bool,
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
    /// outside of their folder, or if it is a bare store, the local store of a journal, or the directory of a relay.
    pub(crate) fn of(path: &Path, log: &Path) -> Result<Contents, DataDirError> {
        Contents::read(path, log).map_err(|error| error.or_wrong_owner(&[path, log]))
    }

    fn read(path: &Path, log: &Path) -> Result<Contents, DataDirError> {
        let top_level_names = files::names(path).in_directory(path)?;
        if let Some(names) = misplaced_names(path, log, &top_level_names) {
            let path = path.to_path_buf();
            return Err(DataDirError::Misplaced { path, names });
        }

        let folder = path.join(MEMBER);
        if folder.is_file() {
            return Err(DataDirError::Sealed { path: path.into() });
        }
        let member_names = files::names(&folder).in_directory(path)?;
        let log_names = files::names(log).in_directory(log)?;
        let member = MemberFile::read(&folder).in_directory(path)?;
        let contents = Contents {
            has_lost_identity: member == MemberFileState::Missing
                && has_traces_of_use(&folder).in_directory(path)?,
            member,
            has_store: member_names.iter().any(|name| stores::is_part(name)),
            has_log: has(&member_names, log::END_MARKER)
                || log_names.iter().any(|name| log::is_log_file(name)),
            has_snapshot: has(&member_names, SNAPSHOT) || has(&member_names, TAKEN),
            has_migration: has(&member_names, MIGRATION),
            is_half_moved: has(&member_names, aside::MOVING),
        };

        contents.refuse_data_of_etcd(path)?;
        contents.refuse_other_layouts(path, &member_names, &top_level_names)?;
        Ok(contents)
    }

    /// Fails if the directory belongs to etcd, or if etcd's database has appeared in a directory of Stentor.
    fn refuse_data_of_etcd(&self, path: &Path) -> Result<(), DataDirError> {
        let folder = path.join(MEMBER);
        let is_ours = self.member != MemberFileState::Missing || self.holds_keys();
        let has_database = db_backup::inspect(&folder).in_directory(path)? == Database::Foreign;

        if !is_ours && (has_database || has_log_of_etcd(&folder).in_directory(path)?) {
            return Err(DataDirError::OfEtcd { path: path.into() });
        }
        if has_database {
            return Err(DataDirError::UsedByEtcd { path: path.into() });
        }
        Ok(())
    }

    /// Refuses a newer format, the local store of a journal, the copy of a relay, and a bare store. `member_names`
    /// lists the folder [`MEMBER`], and `top_level_names` lists the data directory.
    fn refuse_other_layouts(
        &self,
        path: &Path,
        member_names: &[String],
        top_level_names: &[String],
    ) -> Result<(), DataDirError> {
        let path = path.to_path_buf();
        if let MemberFileState::Newer(found) = self.member {
            return Err(DataDirError::TooNew {
                path,
                found,
                supported: FORMAT,
            });
        }

        if !self.is_of_member() && !self.has_log {
            if member_names
                .iter()
                .any(|name| name.starts_with(LOCAL_STORE))
            {
                return Err(DataDirError::OfJournal { path });
            }
            if member_names.iter().any(|name| name.starts_with(COPY)) {
                return Err(DataDirError::OfRelay { path });
            }
        }

        // `stentor-watch` would refuse its directory once the files of a member are in it.
        let is_bare_store = has(top_level_names, "FORMAT") && has(top_level_names, "CURRENT");
        if self.is_new() && is_bare_store {
            return Err(DataDirError::OfStore { path });
        }
        Ok(())
    }

    /// Returns whether nothing of a member exists. Only then may a cluster be created or joined.
    pub(crate) fn is_new(&self) -> bool {
        self.admits_migration() && !self.has_migration
    }

    /// Returns whether nothing of a member exists, except perhaps for a migration that has made no store yet.
    pub(crate) fn admits_migration(&self) -> bool {
        let names_no_member = self.member == MemberFileState::Missing
            || self.member == MemberFileState::Valid(MemberFile::default());
        names_no_member && self.is_empty() && !self.has_lost_identity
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
            MemberFileState::Valid(file) => file.member.as_ref(),
            _ => None,
        }
    }

    /// Returns whether a complete store must exist, because an earlier start got past creating it.
    pub(super) fn needs_store(&self) -> bool {
        self.has_log
            || self.has_lost_identity
            || self
                .ownership()
                .is_some_and(|member| member.log_id.is_some())
    }

    /// Returns the damage that is visible without opening the store or the log.
    pub(super) fn fault(&self) -> Option<DataDirFault> {
        match &self.member {
            MemberFileState::Valid(MemberFile {
                damage: Some(damage),
                ..
            }) => Some(DataDirFault::Noted(damage.clone())),
            MemberFileState::Invalid => Some(DataDirFault::MemberFile),
            _ if self.is_half_moved => Some(DataDirFault::RepairInterrupted),
            _ if self.needs_store() && !self.has_store => Some(DataDirFault::StoreMissing),
            _ => None,
        }
    }
}

fn has(names: &[String], wanted: &str) -> bool {
    names.iter().any(|name| name == wanted)
}

/// Returns whether only a member, a local store or a copy has a file of this name.
fn is_name_of_data(name: &str) -> bool {
    let fixed_names = [
        MEMBER_FILE,
        log::END_MARKER,
        SNAPSHOT,
        TAKEN,
        aside::MOVING,
        LOCAL_STORE,
    ];
    fixed_names.contains(&name) || name.starts_with(COPY) || stores::is_part(name)
}

/// Returns the top-level `names` of a data directory that belong in its folder [`MEMBER`], or `None` if there are none.
fn misplaced_names(path: &Path, log: &Path, names: &[String]) -> Option<Vec<String>> {
    let mut found = names.to_vec();
    found.retain(|name| is_name_of_data(name));

    // A log next to an existing member is assumed to be that member's --wal-dir, even if this command omits the flag or
    // spells the path differently.
    let outer_log = path.join(LOG);
    let may_be_wal_dir = outer_log == log || path.join(MEMBER).join(MEMBER_FILE).exists();
    if !may_be_wal_dir && has_log_files(&outer_log) {
        found.push(LOG.to_owned());
    }
    if found.is_empty() {
        return None;
    }

    // These files belong in the folder too. They are only listed along with the others, since their names alone don't
    // prove that they are a member's.
    let related_names = [history::HISTORY, history::SET_ASIDE, salvage::WORK, LOCK];
    found.extend(
        names
            .iter()
            .filter(|name| related_names.contains(&name.as_str()))
            .cloned(),
    );
    Some(found)
}

/// Returns whether a directory can be read, and has files of a log.
pub(super) fn has_log_files(directory: &Path) -> bool {
    files::names(directory).is_ok_and(|names| names.iter().any(|name| log::is_log_file(name)))
}

/// Returns whether the folder [`MEMBER`] contains signs of earlier use, other than a store or a log.
fn has_traces_of_use(folder: &Path) -> io::Result<bool> {
    // `MEMBER` itself is in the list because `mv` puts a folder into an existing one of the same name.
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
pub(super) fn has_log_of_etcd(folder: &Path) -> io::Result<bool> {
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
