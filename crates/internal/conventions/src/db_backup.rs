//! Tells the backup that a member keeps at [`DATABASE`] from a database that somebody else has put there.
//!
//! Somebody who puts a file there expects it to be restored, even if it is a copy of that very backup. But the folder
//! `member` may also be copied as a whole, with or without the times of its files. So the file `snap.record` has the hash
//! of the backup, and both files get the same time of modification, which the record states too. If only the backup has
//! lost that time, it was replaced.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::time::{Duration, SystemTime};

use crate::durable;
use crate::placeholder::{self, DATABASE, MIN_DATABASE_BYTES, metadata};

/// Name of the record. It lies outside of `snap`, so that it stays if only that folder is replaced.
const RECORD: &str = "snap.record";

/// A placeholder that waits to take the backup's place, since a full disk has no room for a new file.
const SPARE: &str = "snap/.placeholder";

/// Size of the hash at the end of a snapshot.
const HASH_BYTES: usize = 32;

/// What is at [`DATABASE`].
#[derive(Debug, PartialEq, Eq)]
pub enum Database {
    /// A placeholder, or nothing.
    None,
    /// The member's own backup.
    Own {
        /// Size of the file.
        bytes: u64,
        /// `None` if the backup or its record is damaged.
        label: Option<Label>,
    },
    /// A database or a snapshot that the member has not put there.
    Foreign,
}

/// Describes a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    /// Milliseconds since 1970. It must lie in the past, so that no file gets this time by being written.
    pub unix_ms: u64,
    /// Identifies the state of the store, in one line.
    pub state: String,
}

impl Label {
    fn time(&self) -> Option<SystemTime> {
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(self.unix_ms))
    }

    /// Returns the line of the record for a backup with this hash.
    fn line(&self, hash: &str) -> String {
        format!("{hash} {} {}\n", self.unix_ms, self.state)
    }

    /// Finds the label of the backup with this hash in the text of a record.
    fn find(record: &str, hash: &str) -> Option<Label> {
        let line = record.lines().find_map(|line| line.strip_prefix(hash))?;
        let (unix_ms, state) = line.trim_start().split_once(' ')?;
        Some(Label {
            unix_ms: unix_ms.parse().ok()?,
            state: state.to_owned(),
        })
    }
}

/// Returns what is at [`DATABASE`] in the folder `member`. Changes nothing.
pub fn inspect(member: &Path) -> io::Result<Database> {
    match inspect_once(member)? {
        // A running member may have replaced its backup between the reads of the two files.
        Database::Foreign => inspect_once(member),
        found => Ok(found),
    }
}

fn inspect_once(member: &Path) -> io::Result<Database> {
    let (path, record_path) = (member.join(DATABASE), member.join(RECORD));
    let is_database = |found: &fs::Metadata| found.is_file() && found.len() >= MIN_DATABASE_BYTES;
    let Some(database) = metadata(&path)?.filter(is_database) else {
        return Ok(Database::None);
    };
    let Some(record) = metadata(&record_path)? else {
        return Ok(Database::Foreign);
    };

    let text = fs::read(&record_path)?;
    let label = Label::find(&String::from_utf8_lossy(&text), &read_hash(&path)?);
    let record_time = record.modified()?;

    // The times alone suffice, so that damage to either file doesn't keep the member from starting.
    let is_untouched = database.modified()? == record_time;
    let is_copied_along = label
        .as_ref()
        .is_some_and(|label| label.time() != Some(record_time));
    if !is_untouched && !is_copied_along {
        return Ok(Database::Foreign);
    }

    let bytes = database.len();
    Ok(Database::Own { bytes, label })
}

/// Makes a complete snapshot the member's backup, by renaming it. After a crash, the old or the new backup is in place.
/// The caller must have checked that no [`Database::Foreign`] is there.
pub fn install(member: &Path, snapshot: &Path, label: &Label) -> io::Result<()> {
    let (path, record) = (member.join(DATABASE), member.join(RECORD));
    let new_line = label.line(&read_hash(snapshot)?);
    placeholder::write_note(member, SPARE)?;

    // Some file systems refuse to set a time. The hashes then decide alone.
    let has_time = set_time(snapshot, label).is_ok();
    durable::sync(snapshot)?;

    let mut both_lines = new_line.clone();
    if let Database::Own { label: old, .. } = inspect(member)? {
        both_lines += &old.as_ref().unwrap_or(label).line(&read_hash(&path)?);
    }
    durable::replace(&record, both_lines.as_bytes(), 0o600)?;
    durable::rename(snapshot, &path)?;
    durable::replace(&record, new_line.as_bytes(), 0o600)?;

    if has_time {
        set_time(&record, label)?;
    }
    Ok(())
}

/// Replaces the member's own backup by a placeholder. A program that is copying the backup still gets all of it.
pub fn withdraw(member: &Path) -> io::Result<()> {
    placeholder::write_note(member, SPARE)?;
    durable::rename(&member.join(SPARE), &member.join(DATABASE))?;
    fs::remove_file(member.join(RECORD))
}

fn set_time(path: &Path, label: &Label) -> io::Result<()> {
    let time = label.time().ok_or(io::ErrorKind::InvalidInput)?;
    File::options().write(true).open(path)?.set_modified(time)
}

/// Returns the hash at the end of a snapshot, in hexadecimal.
fn read_hash(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut hash = [0; HASH_BYTES];
    file.seek(SeekFrom::End(-(HASH_BYTES as i64)))?;
    file.read_exact(&mut hash)?;
    Ok(hash.map(|byte| format!("{byte:02x}")).concat())
}
