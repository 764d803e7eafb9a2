//! Reads snapshot files, and writes files that are either complete or missing.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use stentor_cli::snapshot::{SnapshotError, Summary, summarize};
use stentor_etcd_snapshot::{EtcdSnapshot, ImportError};
use tempfile::TempPath;

use crate::failure::{Exit, Failure, Result, io_text};
use crate::progress::Bar;

/// A file with a progress bar. It can't be read any more after `stop` was set.
pub(super) struct Source<'a> {
    file: File,
    stop: &'a AtomicBool,
    bar: Bar,
}

impl<'a> Source<'a> {
    /// Opens a file. `what` is the label of the progress bar.
    pub(super) fn open(path: &Path, what: &'static str, stop: &'a AtomicBool) -> io::Result<Source<'a>> {
        let file = File::open(path)?;
        let bar = Bar::bytes(what);
        bar.set_total(file.metadata()?.len());
        Ok(Source { file, stop, bar })
    }
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // Don't return `Interrupted`, because callers retry it.
        if self.stop.load(Ordering::Relaxed) {
            return Err(ErrorKind::Other.into());
        }
        let len = self.file.read(buffer)?;
        self.bar.add(len as u64);
        Ok(len)
    }
}

impl Seek for Source<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        let position = self.file.seek(position)?;
        self.bar.set_position(position);
        Ok(position)
    }
}

/// Reads and hashes a whole file with a progress bar, labelled `what`.
pub(super) fn check(path: &Path, what: &'static str, stop: &AtomicBool) -> Result<Summary> {
    let summary = || -> std::result::Result<Summary, SnapshotError> {
        let mut file = Source::open(path, what, stop)?;
        let length = file.file.metadata()?.len();
        summarize(&mut file, length)
    };
    summary().map_err(|error| {
        let message = match &error {
            SnapshotError::Length(_) => format!("{} is not a complete snapshot: {error}", path.display()),
            _ => format!("cannot read {}: {error}", path.display()),
        };
        Failure::new(Exit::Error, message)
    })
}

pub(super) fn verify(summary: &Summary) -> Result<()> {
    summary.verify().map_err(|error| Failure::new(Exit::Error, error))
}

/// Opens a snapshot of etcd, and prints warnings about it. `what` is the label of the progress bar.
pub(super) fn open_etcd<'a>(path: &Path, what: &'static str, stop: &'a AtomicBool) -> Result<EtcdSnapshot<Source<'a>>> {
    let source = Source::open(path, what, stop).map_err(|error| failed("open", path, &error))?;
    let snapshot = EtcdSnapshot::open(source).map_err(|error| unreadable(path, &error))?;
    for warning in snapshot.warnings() {
        eprintln!("warning: {warning}");
    }
    Ok(snapshot)
}

pub(super) fn unreadable(path: &Path, error: &ImportError) -> Failure {
    Failure::new(Exit::Error, format!("cannot read {}: {error}", path.display()))
}

pub(super) fn failed(what: &str, path: &Path, error: &io::Error) -> Failure {
    let path = path.display();
    Failure::new(Exit::Interrupted, format!("could not {what} {path} ({what} {path}: {})", io_text(error)))
}

/// A file that is being written as `FILE.part`. It is removed unless it is [persisted](Partial::persist).
pub(super) struct Partial {
    pub(super) file: File,
    pub(super) path: PathBuf,
    temporary: TempPath,
    target: PathBuf,
}

impl Partial {
    /// Creates the file, readable only by its owner. Replaces one that was left by a crash.
    pub(super) fn create(target: &Path) -> Result<Partial> {
        // An old file would keep its owner and its permissions. If it can't be removed, creating the new one fails.
        let _ = std::fs::remove_file(Partial::path(target));
        Partial::create_new(target)
    }

    fn path(target: &Path) -> PathBuf {
        let mut path = target.as_os_str().to_owned();
        path.push(".part");
        path.into()
    }

    /// Creates the file, unless another process is writing it.
    pub(super) fn create_new(target: &Path) -> Result<Partial> {
        let path = Partial::path(target);
        let open = || {
            let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
            Ok((file, TempPath::try_from_path(&path)?))
        };
        let (file, temporary) = open().map_err(|e| failed("open", &path, &e))?;
        Ok(Partial { file, path, temporary, target: target.to_owned() })
    }

    /// Syncs the file and gives it its final name.
    pub(super) fn persist(self) -> Result<()> {
        let Partial { file, path, temporary, target } = self;
        file.sync_all().map_err(|e| failed("write", &path, &e))?;
        temporary.persist(&target).map_err(|e| e.error).and_then(|()| sync_dir(&target)).map_err(|e| {
            let message = format!("could not rename {} to {} ({})", path.display(), target.display(), io_text(&e));
            Failure::new(Exit::Interrupted, message)
        })
    }
}

/// Makes a rename in the file's directory durable.
pub(super) fn sync_dir(file: &Path) -> io::Result<()> {
    let dir = file.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}
