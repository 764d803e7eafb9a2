//! Abstraction of the directory that contains a log, so that tests can simulate a disk.

use std::fmt;
use std::fs;
use std::io;
#[cfg(unix)]
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::END_MARKER;
use super::direct::DirectFile;
#[cfg(windows)]
use super::windows::FileExt;

/// A flat directory of files, and the [log's end marker](END_MARKER), which is outside of it. Changes survive a power
/// failure only after syncing: changes of names with [`LogDisk::sync`], of contents with [`LogDiskFile::sync`].
pub trait LogDisk: fmt::Debug + Send + Sync {
    /// Lists all files, in any order.
    ///
    /// # Errors
    /// The directory can't be read.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// The file doesn't exist or can't be opened.
    fn open(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>>;

    /// Creates an empty file.
    ///
    /// # Errors
    /// The file exists or can't be created.
    fn create(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>>;

    /// Renames a file. The new name must not exist. Open handles remain valid.
    ///
    /// # Errors
    /// The file can't be renamed.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles remain valid.
    ///
    /// # Errors
    /// The file can't be removed.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all created, renamed and removed names durable.
    ///
    /// # Errors
    /// The sync failed. It is unknown which changes are durable.
    fn sync(&self) -> io::Result<()>;

    /// Opens the log's end marker for reading and writing.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if it doesn't exist; it can't be opened.
    fn open_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>>;

    /// Creates an empty end marker, and makes its name durable.
    ///
    /// # Errors
    /// It exists or can't be created.
    fn create_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>>;
}

/// A file with reads and writes at byte offsets.
pub trait LogDiskFile: fmt::Debug + Send + Sync {
    /// Length in bytes.
    ///
    /// # Errors
    /// The length can't be determined.
    fn bytes(&self) -> io::Result<u64>;

    /// Reads from an offset until the buffer is full.
    ///
    /// # Errors
    /// The read failed, or the file is too short.
    fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all bytes at an offset, extending the file if needed.
    ///
    /// # Errors
    /// The write failed. Any part may have been written.
    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Writes all bytes at an offset and makes them durable, in one operation. Earlier writes may remain unsynced.
    /// Bytes after the written ones may become zero. Returns false without writing anything if this is not possible or
    /// has no advantage; then use [`write`](LogDiskFile::write) and [`sync`](LogDiskFile::sync).
    ///
    /// # Errors
    /// The write failed. Any part may have been written.
    fn write_through(&self, _bytes: &[u8], _offset: u64) -> io::Result<bool> {
        Ok(false)
    }

    /// Makes the content durable, and the length as far as needed to read it.
    ///
    /// # Errors
    /// The sync failed. It is unknown what is durable, even if a later sync succeeds.
    fn sync(&self) -> io::Result<()>;
}

/// Name of the file that is locked while the directory is in use.
const LOCK: &str = "LOCK";

/// A directory of the file system.
#[derive(Clone, Debug)]
pub struct SystemDisk {
    path: PathBuf,
    /// Directory of the end marker.
    marker_directory: PathBuf,
    /// `None` if opened read-only.
    locked: Option<Arc<LockedDirectory>>,
}

/// Open files that the writer of a directory keeps.
#[derive(Debug)]
struct LockedDirectory {
    /// Locked until this is dropped.
    lock: fs::File,
    /// Kept open, so that syncing it needs no new file descriptor.
    directory: fs::File,
}

impl LockedDirectory {
    /// Opens and locks an existing directory.
    fn acquire(path: &Path) -> io::Result<LockedDirectory> {
        let directory = fs::File::open(path)?;
        let lock = fs::File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path.join(LOCK))?;

        match lock.try_lock() {
            Ok(()) => Ok(LockedDirectory { lock, directory }),
            Err(fs::TryLockError::WouldBlock) => Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "another process has opened this log",
            )),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }
}

impl Drop for LockedDirectory {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process that is being spawned holds a copy of it until it executes
        // its program.
        let _ = self.lock.unlock();
    }
}

impl SystemDisk {
    /// Locks a directory for exclusive use until this and all clones are dropped. Creates it if it doesn't exist.
    /// The log's end marker is kept in the existing directory `marker_directory`.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] if it is in use, by this or another process; the directory can't be created.
    pub fn new(
        path: impl Into<PathBuf>,
        marker_directory: impl Into<PathBuf>,
    ) -> io::Result<SystemDisk> {
        let path = path.into();
        if !path.is_dir() {
            fs::create_dir_all(&path)?;
            // The name of the new directory is durable only once its parent is synced.
            if let Some(parent) = path.parent()
                && !parent.as_os_str().is_empty()
            {
                fs::File::open(parent)?.sync_all()?;
            }
        }

        let locked = LockedDirectory::acquire(&path)?;
        Ok(SystemDisk {
            path,
            marker_directory: marker_directory.into(),
            locked: Some(Arc::new(locked)),
        })
    }

    /// Opens an existing directory for a [`ReadOnlyLog`](super::ReadOnlyLog), without locking or writing.
    pub fn read_only(path: impl Into<PathBuf>, marker_directory: impl Into<PathBuf>) -> SystemDisk {
        SystemDisk {
            path: path.into(),
            marker_directory: marker_directory.into(),
            locked: None,
        }
    }

    fn open_with(
        &self,
        name: &str,
        options: &mut fs::OpenOptions,
    ) -> io::Result<Arc<dyn LogDiskFile>> {
        let path = self.path.join(name);
        let is_writable = self.locked.is_some();

        let file = options.read(true).write(is_writable).open(&path)?;
        let direct = if is_writable {
            DirectFile::open(&path)
        } else {
            None
        };
        Ok(Arc::new(SystemFile { file, direct }))
    }
}

impl LogDisk for SystemDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for file in fs::read_dir(&self.path)? {
            // The log's file names are valid UTF-8, so skip others.
            if let Ok(name) = file?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>> {
        self.open_with(name, &mut fs::OpenOptions::new())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>> {
        let mut options = fs::OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        self.open_with(name, options.create_new(true))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        match &self.locked {
            Some(locked) => locked.directory.sync_all(),
            None => fs::File::open(&self.path)?.sync_all(),
        }
    }

    fn open_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>> {
        let file = fs::File::options()
            .read(true)
            .write(self.locked.is_some())
            .open(self.marker_directory.join(END_MARKER))?;
        Ok(Arc::new(SystemFile { file, direct: None }))
    }

    fn create_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>> {
        let file = fs::File::create_new(self.marker_directory.join(END_MARKER))?;
        fs::File::open(&self.marker_directory)?.sync_all()?;
        Ok(Arc::new(SystemFile { file, direct: None }))
    }
}

#[derive(Debug)]
struct SystemFile {
    file: fs::File,
    /// `None` if the file system doesn't support direct writes.
    direct: Option<DirectFile>,
}

impl LogDiskFile for SystemFile {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let _no_direct_write = self.direct.as_ref().map(DirectFile::exclude_writes);
        match self.file.read_exact_at(buffer, offset) {
            // Retry once, so that a transient error doesn't count as damage.
            Err(error) if super::error::is_bad_sector(&error) => {
                self.file.read_exact_at(buffer, offset)
            }
            read => read,
        }
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if let Some(direct) = &self.direct {
            direct.invalidate(bytes.len(), offset);
        }
        self.file.write_all_at(bytes, offset)
    }

    fn write_through(&self, bytes: &[u8], offset: u64) -> io::Result<bool> {
        match &self.direct {
            Some(direct) => direct.write(&self.file, bytes, offset),
            None => Ok(false),
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_locked_exclusively() {
        let folder = tempfile::tempdir().unwrap();
        let first = SystemDisk::new(folder.path(), folder.path()).unwrap();
        let clone = first.clone();
        drop(first);
        assert_eq!(
            SystemDisk::new(folder.path(), folder.path())
                .unwrap_err()
                .kind(),
            io::ErrorKind::ResourceBusy
        );
        assert_eq!(
            SystemDisk::read_only(folder.path(), folder.path())
                .list()
                .unwrap(),
            [LOCK]
        );
        drop(clone);
        SystemDisk::new(folder.path(), folder.path()).unwrap();
    }
}
