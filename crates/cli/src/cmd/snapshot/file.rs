//! Reads snapshot files, and writes files that are either complete or missing.

use std::fmt::Display;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, IsTerminal as _, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use indicatif::ProgressBar;
use stentor_cli::snapshot::{MAGIC, SnapshotError, Summary, summarize};
use stentor_mvcc::internal::Uncached;
use stentor_proto::durable;
use stentor_state::etcd_snapshot::EtcdSnapshot;
use tempfile::TempPath;

use super::stopped;
use crate::failure::{Exit, Failure, Result, io_text};
use crate::progress::bytes_bar;

/// File name that stands for standard input or output.
pub(super) const STANDARD: &str = "-";

/// An open snapshot, which can be read several times.
pub(super) struct Input {
    file: File,
    /// Name for messages.
    pub(super) name: PathBuf,
}

impl Input {
    /// Opens a file, or standard input for `-`. A pipe is first copied to a file without a name in `scratch`, which
    /// disappears however this process ends.
    pub(super) fn open(path: &Path, scratch: &Path, stop: &AtomicBool) -> Result<Input> {
        if path == Path::new(STANDARD) {
            if io::stdin().is_terminal() {
                return Err(Failure::args(
                    "standard input is a terminal: pipe a snapshot into this command",
                ));
            }
            return Input::buffer(
                Box::new(io::stdin()),
                "standard input".into(),
                scratch,
                stop,
            );
        }
        let unreadable = |error| unreadable(path, error);
        let file = File::open(path).map_err(unreadable)?;
        if file.metadata().map_err(unreadable)?.is_file() {
            return Ok(Input {
                file,
                name: path.to_owned(),
            });
        }
        Input::buffer(Box::new(file), path.to_owned(), scratch, stop)
    }

    fn buffer(
        mut pipe: Box<dyn Read + Send>,
        name: PathBuf,
        scratch: &Path,
        stop: &AtomicBool,
    ) -> Result<Input> {
        let mut file = tempfile::tempfile_in(scratch).map_err(failed("write", scratch))?;
        let (sender, chunks) = mpsc::sync_channel(4);
        // A read can't be interrupted, so it gets a thread that may outlive this function.
        std::thread::spawn(move || {
            let mut read = || {
                let mut chunk = Vec::new();
                pipe.by_ref()
                    .take(1 << 20)
                    .read_to_end(&mut chunk)
                    .map(|_| chunk)
            };
            while sender.send(read()).is_ok() {}
        });
        while !stop.load(Ordering::Relaxed) {
            match chunks.recv_timeout(Duration::from_millis(100)) {
                Ok(Ok(chunk)) if chunk.is_empty() => return Ok(Input { file, name }),
                Ok(Ok(chunk)) => file.write_all(&chunk).map_err(failed("write", scratch))?,
                Ok(Err(error)) => return Err(failed("read", &name)(error)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        Err(stopped())
    }

    /// Starts to read from the beginning. `what` is the label of the progress bar.
    pub(super) fn source<'a>(
        &'a self,
        what: &'static str,
        stop: &'a AtomicBool,
    ) -> io::Result<Source<'a>> {
        let mut file = &self.file;
        file.rewind()?;
        let bar = bytes_bar(what);
        bar.set_length(file.metadata()?.len());
        // The pages of etcd's snapshots are read in any order, which is slow without the cache.
        let mut start = [0; MAGIC.len()];
        let is_sequential = file.read_exact(&mut start).is_ok() && start == *MAGIC;
        file.rewind()?;
        Ok(Source {
            file,
            uncached: is_sequential.then(|| Uncached::new(file)),
            stop,
            bar,
        })
    }
}

/// A file with a progress bar. It can't be read any more after `stop` was set.
pub(super) struct Source<'a> {
    file: &'a File,
    uncached: Option<Uncached<&'a File>>,
    stop: &'a AtomicBool,
    bar: ProgressBar,
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // Don't return `Interrupted`, because callers retry it.
        if self.stop.load(Ordering::Relaxed) {
            return Err(ErrorKind::Other.into());
        }
        let len = match &mut self.uncached {
            Some(file) => file.read(buffer)?,
            None => self.file.read(buffer)?,
        };
        self.bar.inc(len as u64);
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
pub(super) fn check(input: &Input, what: &'static str, stop: &AtomicBool) -> Result<Summary> {
    let path = &input.name;
    let summary = || -> Result<Summary, SnapshotError> {
        let mut file = input.source(what, stop)?;
        let length = file.file.metadata()?.len();
        summarize(&mut file, length)
    };
    summary().map_err(|error| match error {
        SnapshotError::Length(_) => Failure::error(format!(
            "{} is not a complete snapshot: {error}",
            path.display()
        )),
        _ => unreadable(path, error),
    })
}

/// Opens a snapshot of etcd, and prints warnings about it. `what` is the label of the progress bar.
pub(super) fn open_etcd<'a>(
    input: &'a Input,
    what: &'static str,
    stop: &'a AtomicBool,
) -> Result<EtcdSnapshot<Source<'a>>> {
    let path = &input.name;
    let source = input.source(what, stop).map_err(failed("open", path))?;
    let snapshot = EtcdSnapshot::open(source).map_err(|error| unreadable(path, error))?;
    for warning in snapshot.warnings() {
        eprintln!("warning: {warning}");
    }
    Ok(snapshot)
}

pub(super) fn unreadable(path: &Path, error: impl Display) -> Failure {
    Failure::error(format!("cannot read {}: {error}", path.display()))
}

/// Returns a function that describes the failure of an operation on a file.
pub(super) fn failed(what: &str, path: &Path) -> impl Fn(io::Error) -> Failure + Copy {
    move |error| {
        let path = path.display();
        Failure::new(
            Exit::Interrupted,
            format!(
                "could not {what} {path} ({what} {path}: {})",
                io_text(&error)
            ),
        )
    }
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
        // The rename would replace a device or a pipe, or a link such as /dev/stdout.
        let is_special = target.metadata().is_ok_and(|found| !found.is_file());
        if is_special || target == Path::new(STANDARD) || target.parent() == Some(Path::new("/dev"))
        {
            let message = "is not a regular file; only `snapshot save -` writes to standard output";
            return Err(Failure::args(format!("{} {message}", target.display())));
        }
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
            let mut options = OpenOptions::new();
            #[cfg(unix)]
            std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
            let file = options
                .read(true)
                .write(true)
                .create_new(true)
                .open(&path)?;
            Ok((file, TempPath::try_from_path(&path)?))
        };
        let (file, temporary) = open().map_err(failed("open", &path))?;
        Ok(Partial {
            file,
            path,
            temporary,
            target: target.to_owned(),
        })
    }

    /// Reads and hashes what was written, with a progress bar labelled `what`.
    pub(super) fn check(&self, what: &'static str, stop: &AtomicBool) -> Result<Summary> {
        let file = self.file.try_clone().map_err(failed("open", &self.path))?;
        check(
            &Input {
                file,
                name: self.path.clone(),
            },
            what,
            stop,
        )
    }

    /// Syncs the file and gives it its final name.
    pub(super) fn persist(self) -> Result<()> {
        let Partial {
            file,
            path,
            temporary,
            target,
        } = self;
        // Sync before the rename, or a power failure could replace the previous backup by an incomplete file.
        file.sync_all().map_err(failed("write", &path))?;
        temporary
            .persist(&target)
            .map_err(|e| e.error)
            .and_then(|()| durable::sync(durable::parent(&target)))
            .map_err(|e| {
                let message = format!(
                    "could not rename {} to {} ({})",
                    path.display(),
                    target.display(),
                    io_text(&e)
                );
                Failure::new(Exit::Interrupted, message)
            })
    }
}
