//! The file of `watch --state`, which holds a position, and the files beside it.
//!
//! | file | purpose |
//! |---|---|
//! | `FILE` | the position |
//! | `FILE.new` | the next position, until it is complete |
//! | `FILE.lock` | locked by the watch |
//! | `FILE.input` | the standard input of the running command; see [`guard`] |
//!
//! All are private to their owner, since a value can be guessed from a position.

use std::fs::{self, File, TryLockError};
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use stentor_client::{ErrorKind, Position};
use stentor_conventions::text;

use super::{guard, holders};
use crate::failure::{CliFailure, Exit, Result, io_text};
use crate::os;

const NEW: &str = ".new";
const LOCK: &str = ".lock";
const INPUT: &str = ".input";

/// A state file that no other watch uses. Its methods block.
pub(super) struct StateFile {
    path: PathBuf,
    /// Lock on a separate `.lock` file, since each save replaces the state file itself. Two watches that shared a state
    /// file would skip each other's changes.
    _lock: File,
}

impl StateFile {
    /// Waits until no other watch uses the file, which need not exist, and until no command of such a watch is running.
    pub(super) fn lock(path: &Path) -> Result<StateFile> {
        let lock = wait_for_lock(path).map_err(|error| failure("lock", path, &error))?;
        take_over(path).map_err(|error| failure("take over", path, &error))?;
        Ok(StateFile {
            path: path.to_owned(),
            _lock: lock,
        })
    }

    /// Returns the saved position, or `None` if the file doesn't exist.
    pub(super) fn load(&self) -> Result<Option<Position>> {
        let content = match fs::read(&self.path) {
            Ok(content) => content,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failure("read", &self.path, &error)),
        };

        let path = self.path.display();
        let message = match text::decode_lossy(&content).parse::<Position>() {
            Ok(position) => {
                // Only now is it certain that `--state` doesn't name some other file by mistake.
                make_private(&self.path);
                return Ok(Some(position));
            }
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                format!("cannot read the state file {path}: {error}")
            }
            Err(_) => format!(
                "{path} is damaged, or is not a state file. If --state names the right file, delete it to begin with a reset"
            ),
        };
        Err(CliFailure::new(Exit::Io, message))
    }

    /// Replaces the position atomically.
    pub(super) fn save(&self, position: &Position) -> Result<()> {
        self.replace(&format!("{position}\n"))
            .map_err(|error| failure("write", &self.path, &error))
    }

    fn replace(&self, content: &str) -> io::Result<()> {
        let temporary_path = with_suffix(&self.path, NEW);
        let mut file = create_private(&temporary_path)?;
        file.write_all(content.as_bytes())?;

        // Sync before renaming, or a power failure could leave an empty file. The rename needn't be synced: if it is
        // lost, some changes are merely handled again.
        file.sync_data()?;
        fs::rename(temporary_path, &self.path)
    }

    /// Creates the standard input of a command, with `value` and a lock for which the next watch waits.
    ///
    /// Each command gets a new file, because a daemon may keep that of an earlier command open.
    pub(super) fn create_input(&self, value: &[u8]) -> Result<File> {
        create_locked(&with_suffix(&self.path, INPUT), value)
            .map_err(|error| failure("write the command's input beside", &self.path, &error))
    }

    /// Removes the input of a command that has finished.
    pub(super) fn remove_input(&self) -> Result<()> {
        remove_if_exists(&with_suffix(&self.path, INPUT))
            .map_err(|error| failure("remove the command's input beside", &self.path, &error))
    }
}

fn wait_for_lock(path: &Path) -> io::Result<File> {
    let lock_path = with_suffix(path, LOCK);
    let lock = os::private_file_options()
        .create(true)
        .truncate(false)
        .open(&lock_path)?;
    // Whoever can read the file can lock it, and so block the watch.
    make_private(&lock_path);

    match lock.try_lock() {
        Err(TryLockError::WouldBlock) => {
            eprintln!(
                "Waiting for another watch that uses {}: {}",
                path.display(),
                holders::describe(&holders::of(&lock_path), &lock_path)
            );
            lock.lock()?;
        }
        locked => locked?,
    }
    Ok(lock)
}

/// Waits for the last command of an earlier watch, and removes the temporary files of that watch.
fn take_over(path: &Path) -> io::Result<()> {
    let input = with_suffix(path, INPUT);
    guard::wait_for_command(&input)?;

    remove_if_exists(&input)?;
    remove_if_exists(&with_suffix(path, NEW))
}

/// Creates a file that doesn't exist yet. An existing one could be readable by other users.
fn create_private(path: &Path) -> io::Result<File> {
    os::private_file_options().create_new(true).open(path)
}

fn create_locked(path: &Path, content: &[u8]) -> io::Result<File> {
    let mut file = create_private(path)?;
    file.lock()?;
    file.write_all(content)?;
    file.rewind()?;
    Ok(file)
}

/// Restricts an existing file to its owner. A failure is only a warning, since some file systems have no permissions.
fn make_private(path: &Path) {
    if let Err(error) = os::make_private(path) {
        eprintln!(
            "Warning: cannot make {} private: {}",
            path.display(),
            io_text(&error)
        );
    }
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn failure(action: &str, path: &Path, error: &io::Error) -> CliFailure {
    let message = format!(
        "cannot {action} the state file {}: {}",
        path.display(),
        io_text(error)
    );
    CliFailure::new(Exit::Io, message)
}
