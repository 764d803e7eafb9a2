//! Moves the files of a damaged member into a folder, so that it can start again without them.
//!
//! The folder is named [`MOVING`] until it is complete, and is part of the member until then. A member doesn't start
//! while that exists, and the next repair continues to fill it. It has the layout of a data directory. Files of a log on
//! another file system go to a folder of the same name in the log's directory.
//!
//! A complete folder leaves [`MEMBER`], so that it survives when an operator replaces or deletes that.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use stentor_proto::durable::sync;
use stentor_proto::layout::{DAMAGED, LOG, LOST_WRITES, MEMBER};
use stentor_proto::snapshot::MEMBER_FILE;
use stentor_raft::log;

use super::files::{create_private, names, unless_missing};
use super::member_file::{Found, MemberFile};
use super::{history, stores};

/// Note in the file `identity` of data with lost writes. It gives the folder its name even after an interruption, and
/// keeps a server from starting there without a salvage.
pub(super) const LOST_WRITES_NOTE: &str = "the cluster has continued without some of these writes";

/// Name of the folder until it is complete.
pub(super) const MOVING: &str = "damaged.moving";

/// Returns the folders of earlier repairs, oldest first.
pub(super) fn earlier(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    folders(data_dir, DAMAGED)
}

/// Returns the folders with writes that the cluster has lost, oldest first.
pub(crate) fn lost_writes(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    folders(data_dir, LOST_WRITES)
}

/// Returns the complete folders with a prefix, including those that [`move_out`] had to leave, oldest first.
fn folders(data_dir: &Path, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let mut folders = Vec::new();
    for directory in [data_dir, &data_dir.join(MEMBER)] {
        for name in names(directory)? {
            if name.starts_with(prefix) && name != MOVING {
                folders.push(directory.join(name));
            }
        }
    }
    folders.sort_by(|a, b| a.file_name().cmp(&b.file_name()));
    Ok(folders)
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
pub(super) fn set_aside(
    data_dir: &Path,
    log: &Path,
    next: &MemberFile,
) -> io::Result<Option<PathBuf>> {
    let path = &data_dir.join(MEMBER);
    let moving = path.join(MOVING);
    let target = moving.join(MEMBER);
    let moving_log = log.join(MOVING);
    let parts = parts(path)?;
    let mut log_files = names(log)?;
    log_files.retain(|name| log::is_log_file(name));
    if parts.is_empty() && log_files.is_empty() && !moving.try_exists()? {
        return next.write(path).map(|()| None);
    }

    // The folder comes first: while it exists, no start takes the remaining files for a new or an intact member.
    create_private(&moving)?;
    create_private(&target)?;
    // After an interruption, the folder has the original file, which the note below must not replace.
    if !target.join(MEMBER_FILE).try_exists()? {
        unless_missing(fs::rename(path.join(MEMBER_FILE), target.join(MEMBER_FILE)))?;
    }
    // If the move is interrupted, the next start finds the peers here, and doesn't use the remaining files.
    MemberFile {
        damage: Some("a repair was interrupted".to_owned()),
        ..next.clone()
    }
    .write(path)?;

    move_all(&parts, path, &target)?;
    match move_all(&log_files, log, &target.join(LOG)) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            move_all(&log_files, log, &moving_log)?
        }
        moved => moved?,
    }

    let name = match MemberFile::read(&target)? {
        Found::Valid(file) if file.damage.as_deref() == Some(LOST_WRITES_NOTE) => {
            new_name(LOST_WRITES)
        }
        _ => new_name(DAMAGED),
    };
    // The folder in the data directory is renamed last, since only that one makes the next repair continue.
    if log != path {
        unless_missing(fs::rename(moving_log, log.join(&name)))?;
        sync(log)?;
    }
    let folder = move_out(data_dir, &moving, &name)?;

    // Only now is no old file left that a start could use.
    next.write(path)?;
    Ok(Some(folder))
}

/// Moves only these stores from the directory `path` into a new folder, as far as they still exist.
pub(super) fn set_stores_aside(data_dir: &Path, path: &Path, stores: &[PathBuf]) -> io::Result<()> {
    let mut left = names(path)?;
    left.retain(|name| stores.contains(&path.join(name)));
    if left.is_empty() {
        return Ok(());
    }

    let name = new_name(DAMAGED);
    let folder = data_dir.join(MEMBER).join(&name);
    create_private(&folder)?;
    move_all(&left, path, &folder.join(MEMBER))?;
    let folder = move_out(data_dir, &folder, &name)?;

    tracing::warn!(folder = %folder.display(), "moved the damaged store aside. Keep it until you have found the cause");
    Ok(())
}

/// Gives a complete folder in [`MEMBER`] its name and its place beside that. Returns its new path.
fn move_out(data_dir: &Path, folder: &Path, name: &str) -> io::Result<PathBuf> {
    let member = data_dir.join(MEMBER);
    let mut target = data_dir.join(name);
    match fs::rename(folder, &target) {
        Ok(()) => sync(data_dir)?,
        // If `member` is a volume of its own, the directory around it may be small, or vanish with a container.
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            target = member.join(name);
            fs::rename(folder, &target)?;
        }
        Err(error) => return Err(error),
    }
    sync(&member)?;
    Ok(target)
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
    use super::super::tests::member;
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
            let data_dir = &folder.path().join("data");
            let path = &member(data_dir);
            let log = &folder.path().join("wal");
            fill(path, log);
            let target = member(&path.join(MOVING));
            for name in [MEMBER_FILE, "history", log::END_MARKER, "store"]
                .into_iter()
                .take(done)
            {
                fs::rename(path.join(name), target.join(name)).unwrap();
            }
            assert!(Contents::of(data_dir, log).unwrap().fault().is_some());

            let aside = set_aside(data_dir, log, &MemberFile::default())
                .unwrap()
                .unwrap();
            assert_eq!(earlier(data_dir).unwrap(), std::slice::from_ref(&aside));
            assert_eq!(aside.parent().unwrap(), data_dir);
            let aside = aside.join(MEMBER);
            assert_eq!(names(&aside).unwrap(), moved);
            assert_eq!(fs::read(aside.join(MEMBER_FILE)).unwrap(), b"old");
            assert_eq!(names(&aside.join("log")).unwrap(), [SEGMENT]);
            assert!(
                path.join("fixtures").is_dir() && names(log).unwrap() == ["audit.log"],
                "other files stay"
            );
            assert!(Contents::of(data_dir, log).unwrap().is_new());
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_member_on_a_volume_of_its_own_can_be_set_aside() {
        let folder = tempfile::tempdir().unwrap();
        let volume = tempfile::tempdir_in("/dev/shm").unwrap();
        let data_dir = folder.path();
        let log = &volume.path().join(LOG);
        std::os::unix::fs::symlink(volume.path(), data_dir.join(MEMBER)).unwrap();
        fill(volume.path(), log);

        let aside = set_aside(data_dir, log, &MemberFile::default())
            .unwrap()
            .unwrap();
        assert!(aside.join("member/store").is_dir());
        assert_eq!(earlier(data_dir).unwrap(), [aside]);
        assert!(Contents::of(data_dir, log).unwrap().is_new());
    }

    #[test]
    fn an_empty_directory_needs_no_folder() {
        let folder = tempfile::tempdir().unwrap();
        let path = &member(folder.path());
        assert_eq!(
            set_aside(folder.path(), path, &MemberFile::default()).unwrap(),
            None
        );
        assert_eq!(
            MemberFile::read(path).unwrap(),
            Found::Valid(MemberFile::default())
        );
    }
}
