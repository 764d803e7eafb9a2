//! The data directory: format version, locking, and whether it has held a database.

use std::fs::{self, File, TryLockError};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{DirBuilderExt as _, FileExt};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use stentor_proto::durable;

use super::errors::io_error;
use super::manifest::{END_MARKER_FILE, EndMarker};
use super::trash::Intake;
use crate::engine::parse::format::{self, Format};
use crate::engine::{Blob, BlobWriter, EngineError};

/// The file with the format version. Written before anything else.
const FORMAT_FILE: &str = "FORMAT";
/// Version of the format. Programs of format 1 ignored records that they didn't know.
const VERSION: u32 = 2;
/// Start of the file names of blobs.
const BLOB_PREFIX: &str = "STENTOR-";
/// Number of bytes of a blob that are synced together.
const SYNC_BYTES: usize = 4 << 20;

/// An exclusively locked data directory.
pub(super) struct Directory {
    path: PathBuf,
    /// True if there has never been a database.
    pub(super) is_new: bool,
    /// Set once the database is open, so that a failed attempt changes nothing.
    marker: Mutex<Option<EndMarker>>,
    /// Held while a blob is opened or replaced.
    blobs: Mutex<()>,
    _lock: Lock,
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Closing the database has flushed it.
        self.mark_manifest_end();
    }
}

/// A file that is locked until this is dropped.
struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process that is being spawned holds a copy of it until it executes
        // its program. If unlocking fails, the lock ends shortly afterwards.
        let _ = self.0.unlock();
    }
}

impl Directory {
    /// Opens or creates a directory, checks its format, and locks it. Whether the database has its own log is decided
    /// when it is created. With `must_exist`, a directory without a database is damaged.
    pub(super) fn open(
        path: &Path,
        has_log: bool,
        must_exist: bool,
    ) -> Result<Directory, EngineError> {
        let lost = || {
            EngineError::Corrupt(format!(
                "{} is missing or has lost its files",
                path.display()
            ))
        };
        if must_exist && !path.try_exists().map_err(io_error("find", path))? {
            return Err(lost());
        }
        create(path)?;
        let path = path.canonicalize().map_err(io_error("find", path))?;
        let format = path.join(FORMAT_FILE);
        let files = Files::list(&path)?;
        if !format.try_exists().map_err(io_error("find", &format))? {
            if let Some(file) = files.of_a_database {
                return Err(EngineError::Corrupt(format!(
                    "{} has {file} but no file {FORMAT_FILE}: it was lost, or this is the RocksDB database of another \
                     program",
                    path.display()
                )));
            } else if must_exist {
                return Err(lost());
            }
            let line = format::line(Format {
                version: VERSION,
                has_log,
            });
            durable::replace(&format, line.as_bytes(), 0o666)
                .map_err(io_error("write", &format))?;
        }
        let found = read_format(&format)?;
        let lock = lock(&format)?;
        match (found.has_log, has_log) {
            (false, true) => return Err(EngineError::NeedsLog(path.display().to_string())),
            (true, false) => return Err(EngineError::HasLog(path.display().to_string())),
            _ => {}
        }
        let is_new = !must_exist && !files.was_used;
        if !is_new {
            EndMarker::read(&path)?.unwrap_or_default().check(&path)?;
        }
        Ok(Directory {
            path,
            is_new,
            marker: Mutex::new(None),
            blobs: Mutex::new(()),
            _lock: lock,
        })
    }

    /// Records durably that the directory has a database, which is open now.
    pub(super) fn opened(&self) -> Result<(), EngineError> {
        self.marker
            .lock()
            .insert(EndMarker::default())
            .advance(&self.path)?;
        let path = self.path.join(END_MARKER_FILE);
        durable::sync(&path).map_err(io_error("sync", &path))?;
        sync_directory(&self.path)
    }

    /// Records the current end of the manifest, unless another thread is doing so. The marker may lag.
    pub(super) fn mark_manifest_end(&self) {
        if let Some(mut marker) = self.marker.try_lock()
            && let Some(marker) = marker.as_mut()
            && let Err(error) = marker.advance(&self.path)
        {
            tracing::debug!(%error, "can't record the end of the manifest");
        }
    }

    /// Checks the manifest of the open database.
    pub(super) fn check_manifest(&self) -> Result<(), EngineError> {
        let marker = *self.marker.lock();
        marker.unwrap_or_default().check(&self.path)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces a blob atomically.
    pub(super) fn save_blob(
        &self,
        name: &str,
        write: &mut BlobWriter<'_>,
        trash: &Intake,
    ) -> Result<(), EngineError> {
        let path = blob(&self.path, name);
        let temporary = blob(&self.path, &format!("{name}.tmp"));
        let mut run = || -> io::Result<()> {
            let mut file = BufWriter::with_capacity(
                256 << 10,
                Paced {
                    file: File::create(&temporary)?,
                    unsynced: 0,
                },
            );
            write(&mut file)?;
            file.into_inner()?.file.sync_all()
        };
        let failed = |error| {
            // The earlier blob remains. A leftover temporary file only takes space, and is overwritten the next time.
            let _ = fs::remove_file(&temporary);
            io_error("write", &temporary)(error)
        };
        run().map_err(failed)?;
        let _no_reader_between = self.blobs.lock();
        trash.replacing(&path, || durable::rename(&temporary, &path).map_err(failed))
    }

    pub(super) fn load_blob(&self, name: &str) -> Result<Option<File>, EngineError> {
        let path = blob(&self.path, name);
        let _no_replacement_between = self.blobs.lock();
        // The lock on the file keeps the trash from truncating the file if it is replaced.
        match File::open(&path).and_then(|file| file.lock_shared().map(|()| file)) {
            Ok(file) => Ok(Some(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error("open", &path)(error)),
        }
    }

    pub(super) fn blob_names(&self) -> Result<Vec<String>, EngineError> {
        let failed = io_error("list", &self.path);
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(failed)? {
            let file = entry.map_err(failed)?.file_name();
            let file = file.to_str().filter(|file| *file != END_MARKER_FILE);
            let name = file.and_then(|file| file.strip_prefix(BLOB_PREFIX));
            names.extend(name.map(str::to_ascii_lowercase));
        }
        Ok(names)
    }

    pub(super) fn remove_blob(&self, name: &str, trash: &Intake) -> Result<(), EngineError> {
        let path = blob(&self.path, name);
        let _no_reader_between = self.blobs.lock();
        trash.replacing(&path, || {
            fs::remove_file(&path).map_err(io_error("remove", &path))
        })
    }

    /// Returns the total size of all files in bytes.
    pub(super) fn size(&self) -> Result<u64, EngineError> {
        let failed = io_error("list", &self.path);
        let mut total = 0;
        for entry in fs::read_dir(&self.path).map_err(failed)? {
            match entry.and_then(|entry| entry.metadata()) {
                Ok(metadata) if metadata.is_file() => total += metadata.len(),
                Ok(_) => {}
                // RocksDB deletes files at any time.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(failed(error)),
            }
        }
        Ok(total)
    }
}

impl Blob for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }
}

/// A file that is synced while it grows. One large sync at the end would stall the syncs of a log on the same disk.
struct Paced {
    file: File,
    unsynced: usize,
}

impl Write for Paced {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        self.file
            .write(bytes)
            .inspect(|written| self.unsynced += written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// The contents of a directory that matter when opening it.
#[derive(Default)]
struct Files {
    /// A file that exists only in a RocksDB database.
    of_a_database: Option<String>,
    /// True if there is more than an interrupted creation of the database leaves behind.
    was_used: bool,
}

impl Files {
    fn list(path: &Path) -> Result<Files, EngineError> {
        let mut files = Files::default();
        for entry in fs::read_dir(path).map_err(io_error("list", path))? {
            let entry = entry.map_err(io_error("list", path))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_used_log =
                name.ends_with(".log") && entry.metadata().is_ok_and(|log| log.len() > 0);
            let shows_use = name == END_MARKER_FILE || name.ends_with(".sst") || is_used_log;
            files.was_used |= shows_use;
            if shows_use || name == "CURRENT" || name.starts_with("MANIFEST-") {
                files.of_a_database = Some(name);
            }
        }
        Ok(files)
    }
}

/// Returns the path of a blob. RocksDB ignores such a name when it deletes unknown files.
pub(crate) fn blob(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{BLOB_PREFIX}{}", name.to_ascii_uppercase()))
}

/// Creates a directory durably. It is private, since RocksDB leaves the permissions of its files to the umask.
fn create(path: &Path) -> Result<(), EngineError> {
    if path.is_dir() {
        return Ok(());
    }
    fs::DirBuilder::new()
        .mode(0o700)
        .recursive(true)
        .create(path)
        .map_err(io_error("make directory", path))?;
    sync_directory(durable::parent(path))
}

fn sync_directory(path: &Path) -> Result<(), EngineError> {
    durable::sync(path).map_err(io_error("sync directory", path))
}

fn read_format(path: &Path) -> Result<Format, EngineError> {
    let content = fs::read(path).map_err(io_error("read", path))?;
    match format::parse(&content) {
        Some(
            found @ Format {
                version: VERSION, ..
            },
        ) => Ok(found),
        Some(Format { version: found, .. }) if found > VERSION => Err(EngineError::TooNew {
            found,
            supported: VERSION,
        }),
        Some(Format {
            version: found @ 1..,
            ..
        }) => Err(EngineError::TooOld {
            found,
            supported: VERSION,
        }),
        _ => {
            let start = String::from_utf8_lossy(content.get(..80).unwrap_or(&content)).into_owned();
            Err(EngineError::Corrupt(format!(
                "{} says {start:?}, which is no format of ours",
                path.display()
            )))
        }
    }
}

fn lock(path: &Path) -> Result<Lock, EngineError> {
    // RocksDB's own lock is taken too late: earlier steps could interfere with an open database.
    // NFS grants an exclusive lock only on a file that is open for writing.
    let file = File::options()
        .write(true)
        .open(path)
        .map_err(io_error("open", path))?;
    match file.try_lock() {
        Ok(()) => Ok(Lock(file)),
        Err(TryLockError::WouldBlock) => {
            Err(EngineError::Locked(format!("{} is locked", path.display())))
        }
        Err(TryLockError::Error(error)) => Err(io_error("lock", path)(error)),
    }
}
