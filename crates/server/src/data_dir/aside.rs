//! Moves the files of a damaged member into a folder, so that it can start again without them.
//!
//! The folder is named [`MOVING`] until it is complete. A member doesn't start while that exists, and the next repair
//! continues to fill it. It has the layout of a data directory. Files of a log on another file system go to a folder of
//! the same name in the log's directory.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use stentor_proto::durable::sync;
use stentor_proto::snapshot::MEMBER_FILE;
use stentor_raft::log;

use super::files::{create_private, names, unless_missing};
use super::member_file::{Found, MemberFile};
use super::{history, stores};

/// Prefix of the folders, followed by the time.
pub(super) const PREFIX: &str = "damaged.";

/// Prefix instead of [`PREFIX`] if the files are intact, and have writes that the cluster has continued without.
pub(super) const LOST_WRITES: &str = "lost-writes.";

/// Note in the file `identity` of such data. It gives the folder its name even after an interruption, and keeps a
/// server from starting there without a salvage.
pub(super) const LOST_WRITES_NOTE: &str = "the cluster has continued without some of these writes";

/// Name of the folder until it is complete.
pub(super) const MOVING: &str = "damaged.moving";

/// Returns the folders of earlier repairs, oldest first.
pub(super) fn earlier(path: &Path) -> io::Result<Vec<PathBuf>> {
    let is_earlier = |name: &String| name.starts_with(PREFIX) && name != MOVING;
    Ok(names(path)?
        .into_iter()
        .filter(is_earlier)
        .map(|name| path.join(name))
        .collect())
}

/// Returns the folders with writes that the cluster has lost, oldest first.
pub(crate) fn lost_writes(path: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(names(path)?
        .into_iter()
        .filter(|name| name.starts_with(LOST_WRITES))
        .map(|name| path.join(name))
        .collect())
}

/// Returns the names of the stores and the archive, and of the log's end marker.
fn parts(path: &Path) -> io::Result<Vec<String>> {
    let is_part = |name: &String| {
        stores::is_part(name) || name == history::HISTORY || name == log::END_MARKER
    };
    Ok(names(path)?.into_iter().filter(is_part).collect())
}

/// Returns whether a store or the archive is still open, in any process.
pub(super) fn is_any_open(path: &Path) -> io::Result<bool> {
    Ok(parts(path)?
        .iter()
        .any(|name| stores::is_open(&path.join(name))))
}

/// Moves the data of a member aside, and replaces its file `identity` by `next`. Other files, such as certificates,
/// stay. Returns the folder, unless there was nothing to move.
pub(super) fn set_aside(path: &Path, log: &Path, next: &MemberFile) -> io::Result<Option<PathBuf>> {
    let moving = path.join(MOVING);
    let moving_log = log.join(MOVING);
    let parts = parts(path)?;
    let mut log_files = names(log)?;
    log_files.retain(|name| log::is_log_file(name));
    if parts.is_empty() && log_files.is_empty() && !moving.try_exists()? {
        return next.write(path).map(|()| None);
    }
    // The folder comes first: while it exists, no start takes the remaining files for a new or an intact member.
    create_private(&moving)?;
    // After an interruption, the folder has the original file, which the note below must not replace.
    if !moving.join(MEMBER_FILE).try_exists()? {
        unless_missing(fs::rename(path.join(MEMBER_FILE), moving.join(MEMBER_FILE)))?;
    }
    // If the move is interrupted, the next start finds the peers here, and doesn't use the remaining files.
    MemberFile {
        damage: Some("a repair was interrupted".to_owned()),
        ..next.clone()
    }
    .write(path)?;
    move_all(&parts, path, &moving)?;
    match move_all(&log_files, log, &moving.join("log")) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            move_all(&log_files, log, &moving_log)?
        }
        moved => moved?,
    }
    let name = match MemberFile::read(&moving)? {
        Found::Valid(file) if file.damage.as_deref() == Some(LOST_WRITES_NOTE) => {
            new_name(LOST_WRITES)
        }
        _ => new_name(PREFIX),
    };
    // The folder in the data directory is renamed last, since only that one makes the next repair continue.
    for (directory, folder) in [(log, moving_log), (path, moving)] {
        unless_missing(fs::rename(folder, directory.join(&name)))?;
        sync(directory)?;
    }
    // Only now is no old file left that a start could use.
    next.write(path)?;
    Ok(Some(path.join(name)))
}

/// Moves only these stores into a new folder, as far as they still exist. Returns the folder, if there were any.
pub(super) fn set_stores_aside(path: &Path, stores: &[PathBuf]) -> io::Result<Option<PathBuf>> {
    let mut left = names(path)?;
    left.retain(|name| stores.contains(&path.join(name)));
    if left.is_empty() {
        return Ok(None);
    }
    let folder = path.join(new_name(PREFIX));
    move_all(&left, path, &folder)?;
    tracing::warn!(folder = %folder.display(), "moved the damaged store aside. Keep it until you have found the cause");
    Ok(Some(folder))
}

fn new_name(prefix: &str) -> String {
    format!(
        "{prefix}{}",
        jiff::Timestamp::now().strftime("%Y-%m-%dT%H-%M-%S%.3fZ")
    )
}

fn move_all(names: &[String], from: &Path, to: &Path) -> io::Result<()> {
    create_private(to)?;
    for name in names {
        // Renaming would replace a file of the same name, which an operator may have put back after an interruption.
        let mut target = to.join(name);
        while unless_missing(fs::symlink_metadata(&target))?.is_some() {
            target.as_mut_os_string().push(".again");
        }
        fs::rename(from.join(name), target)?;
    }
    // The new names are synced before the removal of the old ones, so that each file keeps at least one.
    sync(to)?;
    sync(from)
}

#[cfg(test)]
mod tests {
    use super::super::Contents;
    use super::*;

    const SEGMENT: &str = "0000000000000001.log";

    fn fill(path: &Path, log: &Path) {
        fs::create_dir_all(log).unwrap();
        for directory in ["store", "store.received.1", "history", "fixtures"] {
            fs::create_dir(path.join(directory)).unwrap();
        }
        for file in [
            path.join(MEMBER_FILE),
            path.join("store.present"),
            path.join(log::END_MARKER),
            log.join(SEGMENT),
        ] {
            fs::write(file, "old").unwrap();
        }
        fs::write(log.join("audit.log"), "").unwrap();
    }

    #[test]
    fn an_interrupted_move_is_continued() {
        let moved = [
            "history",
            MEMBER_FILE,
            "log",
            log::END_MARKER,
            "store",
            "store.present",
            "store.received.1",
        ];
        for done in 0..=4 {
            let folder = tempfile::tempdir().unwrap();
            let path = &folder.path().join("data");
            let log = &folder.path().join("wal");
            fs::create_dir(path).unwrap();
            fill(path, log);
            fs::create_dir(path.join(MOVING)).unwrap();
            for name in [MEMBER_FILE, "history", log::END_MARKER, "store"]
                .into_iter()
                .take(done)
            {
                fs::rename(path.join(name), path.join(MOVING).join(name)).unwrap();
            }
            assert!(Contents::of(path, log).unwrap().fault().is_some());

            let aside = set_aside(path, log, &MemberFile::default())
                .unwrap()
                .unwrap();
            assert_eq!(earlier(path).unwrap(), std::slice::from_ref(&aside));
            assert_eq!(names(&aside).unwrap(), moved);
            assert_eq!(fs::read(aside.join(MEMBER_FILE)).unwrap(), b"old");
            assert_eq!(names(&aside.join("log")).unwrap(), [SEGMENT]);
            assert!(
                path.join("fixtures").is_dir() && names(log).unwrap() == ["audit.log"],
                "other files stay"
            );
            assert!(Contents::of(path, log).unwrap().is_new());
        }
    }

    #[test]
    fn an_empty_directory_needs_no_folder() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        assert_eq!(set_aside(path, path, &MemberFile::default()).unwrap(), None);
        assert_eq!(
            MemberFile::read(path).unwrap(),
            Found::Valid(MemberFile::default())
        );
    }
}
