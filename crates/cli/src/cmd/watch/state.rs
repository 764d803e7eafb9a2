//! The file of `watch --state`, which holds a position.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use stentor_client::{ErrorKind, Position};

use crate::failure::{CliFailure, Exit, Result, io_text};

/// A state file that no other watch uses. Its methods block.
pub(super) struct StateFile {
    path: PathBuf,
    /// Lock on a separate `.lock` file, since each save replaces the state file itself. Two watches that shared a state
    /// file would skip each other's changes.
    _lock: File,
}

impl StateFile {
    /// Waits until no other watch uses the file, which need not exist.
    pub(super) fn lock(path: &Path) -> Result<StateFile> {
        let lock = wait_for_lock(path).map_err(|error| failure("lock", path, &error))?;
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
        let message = match String::from_utf8_lossy(&content).parse::<Position>() {
            Ok(position) => return Ok(Some(position)),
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
        let temporary_path = with_suffix(&self.path, ".new");
        let mut file = File::create(&temporary_path)?;
        file.write_all(content.as_bytes())?;

        // Sync before renaming, or a power failure could leave an empty file. The rename needn't be synced: if it is
        // lost, some changes are merely handled again.
        file.sync_data()?;
        fs::rename(temporary_path, &self.path)
    }
}

fn wait_for_lock(path: &Path) -> io::Result<File> {
    let lock = File::options()
        .create(true)
        .write(true)
        .truncate(false)
        .open(with_suffix(path, ".lock"))?;

    match lock.try_lock() {
        Err(TryLockError::WouldBlock) => {
            eprintln!("Waiting for another watch that uses {}", path.display());
            lock.lock()?;
        }
        locked => locked?,
    }
    Ok(lock)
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
