//! The data directory: format version, locking, and whether it has held a database.

use std::fs::{self, File, TryLockError};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{DirBuilderExt as _, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use stentor_conventions::durable;

use super::errors::io_error;
use super::manifest::{END_MARKER_FILE, EndMarker, ManifestFailures, MarkerWriter};
use super::torn;
use super::trash::Intake;
use crate::engine::parse::format::{self, DirectoryFormat};
use crate::engine::{Blob, BlobWriter, EngineError};

/// The file with the format version. Written before anything else.
const FORMAT_FILE: &str = "FORMAT";
/// Version of the format. Programs of format 1 ignored records that they didn't know.
const VERSION: u32 = 2;
/// Start of the file names of blobs.
const BLOB_PREFIX: &str = "STENTOR-";
/// Number of bytes of a blob that are synced together.
const SYNC_BYTES: usize = 4 << 20;

/// What to do with a directory that has no database.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum IfMissing {
    Create,
    /// Report the directory as damaged.
    Fail,
}

/// An exclusively locked data directory.
pub(super) struct DatabaseDirectory {
    path: PathBuf,
    /// True if there has never been a database.
    pub(super) is_new: bool,
    /// Set once the database is open, so that a failed attempt changes nothing.
    marker: Mutex<Option<MarkerWriter>>,
    pub(super) manifest_failures: Arc<ManifestFailures>,
    /// Held while a blob is opened or replaced.
    blobs: Mutex<()>,
    _lock: Lock,
}

impl Drop for DatabaseDirectory {
    fn drop(&mut self) {
        // The database was flushed when it closed, so the manifest may have grown.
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

impl DatabaseDirectory {
    /// Opens or creates a directory, checks its format, and locks it. `has_log` says whether RocksDB uses its
    /// write-ahead log, and must match the value that the directory was created with.
    pub(super) fn open(
        path: &Path,
        has_log: bool,
        if_missing: IfMissing,
    ) -> Result<DatabaseDirectory, EngineError> {
        let must_exist = if_missing == IfMissing::Fail;
        if must_exist && !path.try_exists().map_err(io_error("find", path))? {
            return Err(lost_files(path));
        }
        create(path)?;

        let given_path = path;
        let path = path.canonicalize().map_err(io_error("find", path))?;
        let format_path = path.join(FORMAT_FILE);
        let files = Files::list(&path)?;
        if !format_path
            .try_exists()
            .map_err(io_error("find", &format_path))?
        {
            if let Some(file) = files.database_file {
                return Err(lost_format(&path, &file));
            }
            if must_exist {
                return Err(lost_files(given_path));
            }
            write_format(&format_path, has_log)?;
        }

        let format = read_format(&format_path)?;
        let lock = lock(&format_path)?;
        match (format.has_log, has_log) {
            (false, true) => return Err(EngineError::NeedsLog(path.display().to_string())),
            (true, false) => return Err(EngineError::HasLog(path.display().to_string())),
            _ => {}
        }

        let is_new = !must_exist && !files.was_used;
        if !is_new {
            // Check the manifest before RocksDB sees it. RocksDB would delete the tables that a truncated manifest
            // omits.
            let marker = EndMarker::read(&path)?.unwrap_or_default();
            marker.check(&path)?;

            // RocksDB deletes its own log after a flush, without waiting for the marker. With such a log, the end of the
            // manifest may therefore be all that leads to acknowledged writes.
            if !has_log && let Some(end) = marker.find_torn_end(&path)? {
                torn::cut_manifest(&path, &end)?;
            }
        }
        Ok(DatabaseDirectory {
            manifest_failures: ManifestFailures::new(&path),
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
            .insert(MarkerWriter::new(self.manifest_failures.clone()))
            .advance(&self.path)?;
        sync_directory(&self.path)
    }

    /// Records the current end of the manifest.
    pub(super) fn mark_manifest_end(&self) {
        if let Some(marker) = self.marker.lock().as_mut()
            && let Err(error) = marker.advance(&self.path)
        {
            tracing::debug!(%error, "can't record the end of the manifest");
        }
    }

    /// Checks the manifest of the open database.
    pub(super) fn check_manifest(&self) -> Result<(), EngineError> {
        let marker = self.marker.lock().as_ref().map(MarkerWriter::marker);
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
        write_paced(&temporary, write).map_err(|error| abandon(&temporary, error))?;

        let _no_reader_between = self.blobs.lock();
        trash.replacing(&path, || {
            durable::rename(&temporary, &path).map_err(|error| abandon(&temporary, error))
        })
    }

    pub(super) fn load_blob(&self, name: &str) -> Result<Option<File>, EngineError> {
        let path = blob(&self.path, name);
        let _no_replacement_between = self.blobs.lock();
        // The shared lock keeps the `Trash` from truncating this file under the reader if the blob is replaced.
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
            if let Some(file) = file.to_str()
                && file != END_MARKER_FILE
                && let Some(name) = file.strip_prefix(BLOB_PREFIX)
            {
                names.push(name.to_ascii_lowercase());
            }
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

/// Creates a file with the content of a blob, and syncs it.
fn write_paced(path: &Path, write: &mut BlobWriter<'_>) -> io::Result<()> {
    let file = File::create(path)?;
    let mut out = BufWriter::with_capacity(256 << 10, PacedFile { file, unsynced: 0 });
    write(&mut out)?;
    out.into_inner()?.file.sync_all()
}

/// Removes the temporary file of a blob that couldn't be saved, and converts the error.
fn abandon(temporary: &Path, error: io::Error) -> EngineError {
    // The earlier blob remains. A leftover temporary file only takes space, and is overwritten the next time.
    let _ = fs::remove_file(temporary);
    io_error("write", temporary)(error)
}

/// A file that is synced while it grows. One large sync at the end would stall the syncs of a log on the same disk.
struct PacedFile {
    file: File,
    unsynced: usize,
}

impl Write for PacedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced = 0;
        }

        let written = self.file.write(bytes)?;
        self.unsynced += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// The contents of a directory that matter when opening it.
#[derive(Default)]
struct Files {
    /// A file that exists only in a RocksDB database.
    database_file: Option<String>,
    /// True if the directory has files that an interrupted creation of the database can't have left behind.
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
                files.database_file = Some(name);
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

fn lost_files(directory: &Path) -> EngineError {
    EngineError::Corrupt(format!(
        "{} is missing or has lost its files",
        directory.display()
    ))
}

/// Returns the error for a directory that contains the database file `file`, but no format file.
fn lost_format(directory: &Path, file: &str) -> EngineError {
    EngineError::Corrupt(format!(
        "{} has {file} but no file {FORMAT_FILE}: it was lost, or this is the RocksDB database of another program",
        directory.display()
    ))
}

fn write_format(path: &Path, has_log: bool) -> Result<(), EngineError> {
    let line = format::line(DirectoryFormat {
        version: VERSION,
        has_log,
    });
    durable::replace(path, line.as_bytes(), 0o666).map_err(io_error("write", path))
}

/// Checks the format of a data directory without opening it. Changes nothing.
///
/// # Errors
/// Returns [`EngineError::TooNew`] or [`EngineError::TooOld`], or another error if the format can't be read.
pub fn check_format(directory: &Path) -> Result<(), EngineError> {
    let path = directory.join(FORMAT_FILE);
    // `io_error` would wait to see whether the file stays unreadable, which only matters when opening.
    let content = fs::read(&path)
        .map_err(|error| EngineError::from_io(&format!("read {}", path.display()), &error))?;
    parse_format(&path, &content).map(drop)
}

fn read_format(path: &Path) -> Result<DirectoryFormat, EngineError> {
    let content = fs::read(path).map_err(io_error("read", path))?;
    parse_format(path, &content)
}

fn parse_format(path: &Path, content: &[u8]) -> Result<DirectoryFormat, EngineError> {
    match format::parse(content) {
        Some(format) if format.version == VERSION => Ok(format),
        Some(format) if format.version > VERSION => Err(EngineError::TooNew {
            found: format.version,
            supported: VERSION,
        }),
        Some(format) if format.version >= 1 => Err(EngineError::TooOld {
            found: format.version,
            supported: VERSION,
        }),
        _ => {
            let start = String::from_utf8_lossy(content.get(..80).unwrap_or(content)).into_owned();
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
