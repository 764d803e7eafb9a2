//! Reads snapshot files, and writes files that are either complete or missing.

use std::fmt::Display;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, IsTerminal as _, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{panic, thread};

use bytes::{Buf as _, Bytes};
use indicatif::ProgressBar;
use stentor_cli::snapshot::{MAGIC, SnapshotError, SnapshotSummary, summarize};
use stentor_conventions::{durable, placeholder};
use stentor_mvcc::internal::Uncached;
use stentor_state::etcd_snapshot::EtcdSnapshot;
use tempfile::TempPath;

use super::stopped;
use crate::failure::{CliFailure, Exit, Result, io_text};
use crate::progress::bytes_bar;

/// File name that stands for standard input or output.
pub(super) const STDIO_PATH: &str = "-";

/// Size in bytes of the chunks that threads pass to each other.
const CHUNK_BYTES: usize = 1 << 20;

/// Number of chunks that may wait for the next thread.
const WAITING_CHUNKS: usize = 4;

/// An open snapshot, which can be read several times.
pub(super) struct SnapshotInput {
    pub(super) file: File,
    /// Name for messages.
    pub(super) name: PathBuf,
}

impl SnapshotInput {
    /// Opens a file, or standard input for `-`. A pipe is first copied to an unnamed file in `scratch_dir`, which
    /// disappears no matter how this process ends.
    pub(super) fn open(
        path: &Path,
        scratch_dir: &Path,
        stop: &AtomicBool,
    ) -> Result<SnapshotInput> {
        if path == Path::new(STDIO_PATH) {
            if io::stdin().is_terminal() {
                return Err(CliFailure::args(
                    "standard input is a terminal: pipe a snapshot into this command",
                ));
            }
            return SnapshotInput::copy_from_pipe(
                Box::new(io::stdin()),
                "standard input".into(),
                scratch_dir,
                stop,
            );
        }

        let file = File::open(path).map_err(|error| unreadable(path, error))?;
        let metadata = file.metadata().map_err(|error| unreadable(path, error))?;
        if metadata.is_file() {
            return Ok(SnapshotInput {
                file,
                name: path.to_owned(),
            });
        }
        SnapshotInput::copy_from_pipe(Box::new(file), path.to_owned(), scratch_dir, stop)
    }

    fn copy_from_pipe(
        mut pipe: Box<dyn Read + Send>,
        name: PathBuf,
        scratch_dir: &Path,
        stop: &AtomicBool,
    ) -> Result<SnapshotInput> {
        let mut file =
            tempfile::tempfile_in(scratch_dir).map_err(io_failure("write", scratch_dir))?;

        let (sender, chunks) = mpsc::sync_channel(WAITING_CHUNKS);
        // A blocking read can't be interrupted, so read on a thread that may outlive this function.
        thread::spawn(move || while sender.send(read_chunk(&mut pipe)).is_ok() {});

        while !stop.load(Ordering::Relaxed) {
            match chunks.recv_timeout(Duration::from_millis(100)) {
                Ok(Ok(chunk)) if chunk.is_empty() => return Ok(SnapshotInput { file, name }),
                Ok(Ok(chunk)) => file
                    .write_all(&chunk)
                    .map_err(io_failure("write", scratch_dir))?,
                Ok(Err(error)) => return Err(io_failure("read", &name)(error)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        Err(stopped())
    }

    /// Returns whether the file begins like a snapshot of Stentor, and rewinds it.
    pub(super) fn is_of_stentor(&self) -> io::Result<bool> {
        let mut file = &self.file;
        let mut start = [0; MAGIC.len()];
        file.rewind()?;
        let has_magic = file.read_exact(&mut start).is_ok() && start == *MAGIC;
        file.rewind()?;
        Ok(has_magic)
    }

    /// Returns whether the file is the text that a member has at `member/snap/db` in place of a backup.
    fn is_placeholder(&self) -> bool {
        let mut file = &self.file;
        let start = file.rewind().and_then(|()| read_chunk(file));
        start.is_ok_and(|start| placeholder::is_note(&start))
    }

    /// Returns a reader that starts at the beginning of the file, and shows a progress bar with `label`.
    pub(super) fn source<'a>(
        &'a self,
        label: &'static str,
        stop: &'a AtomicBool,
    ) -> io::Result<ProgressReader<'a>> {
        let file = &self.file;
        let bar = bytes_bar(label);
        bar.set_length(file.metadata()?.len());

        // Bypass the page cache only for Stentor's snapshots. Those of etcd are read in random order, which is slow
        // without the cache.
        let is_sequential = self.is_of_stentor()?;

        Ok(ProgressReader {
            file,
            uncached: is_sequential.then(|| Uncached::new(file)),
            stop,
            bar,
        })
    }
}

/// Reads up to [`CHUNK_BYTES`]. The chunk is empty at the end of the input.
fn read_chunk(pipe: impl Read) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    pipe.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    Ok(chunk)
}

/// Reads a file while updating a progress bar. Reads fail once `stop` is set.
pub(super) struct ProgressReader<'a> {
    file: &'a File,
    uncached: Option<Uncached<&'a File>>,
    stop: &'a AtomicBool,
    bar: ProgressBar,
}

impl Read for ProgressReader<'_> {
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

impl Seek for ProgressReader<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        let position = self.file.seek(position)?;
        self.bar.set_position(position);
        Ok(position)
    }
}

/// Reads and hashes a whole file, showing a progress bar with `label`. The caller must verify the hash.
pub(super) fn read_summary(
    input: &SnapshotInput,
    label: &'static str,
    stop: &AtomicBool,
) -> Result<SnapshotSummary> {
    let mut source = input
        .source(label, stop)
        .map_err(|error| unreadable(&input.name, error))?;
    summarize_input(input, &mut source)
}

/// Like [`read_summary`], but also copies the file to `target`. Another thread hashes the chunks that this one has
/// copied, so the file is read only once, and the summary is that of the copy.
pub(super) fn copy_and_summarize(
    input: &SnapshotInput,
    target: &mut impl Write,
    stop: &AtomicBool,
) -> Result<SnapshotSummary> {
    let path = &input.name;
    let mut source = input
        .source("copying", stop)
        .map_err(io_failure("open", path))?;

    thread::scope(|scope| {
        let (sender, chunks) = mpsc::sync_channel(WAITING_CHUNKS);
        let mut copied = ChunkReader {
            chunks,
            current: Bytes::new(),
        };
        let hashing = scope.spawn(move || summarize_input(input, &mut copied));

        loop {
            let chunk = read_chunk(&mut source).map_err(io_failure("read", path))?;
            target.write_all(&chunk).map_err(io_failure("copy", path))?;
            // The other thread hangs up early only after an error, which it returns below.
            if chunk.is_empty() || sender.send(chunk.into()).is_err() {
                break;
            }
        }
        drop(sender);

        hashing
            .join()
            .unwrap_or_else(|panic| panic::resume_unwind(panic))
    })
}

/// Reads the chunks that another thread sends.
struct ChunkReader {
    chunks: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            self.current = self.chunks.recv().unwrap_or_default();
        }
        (&mut self.current).reader().read(buffer)
    }
}

/// Hashes the content of `input`, which `source` yields.
fn summarize_input(input: &SnapshotInput, source: &mut impl Read) -> Result<SnapshotSummary> {
    let path = &input.name;
    let metadata = input
        .file
        .metadata()
        .map_err(|error| unreadable(path, error))?;

    summarize(source, metadata.len()).map_err(|error| match error {
        SnapshotError::Length(_) if input.is_placeholder() => CliFailure::error(format!(
            "{} holds no data: it is a copy of member/snap/db from a server that had no backup there. Use another \
             backup, and see \"Copies of member/snap/db\" in docs/guides/backups.md",
            path.display()
        )),
        SnapshotError::Length(_) => CliFailure::error(format!(
            "{} is not a complete snapshot: {error}",
            path.display()
        )),
        _ => unreadable(path, error),
    })
}

/// Opens a snapshot of etcd, and prints warnings about it. Shows a progress bar with `label`.
pub(super) fn open_etcd<'a>(
    input: &'a SnapshotInput,
    label: &'static str,
    stop: &'a AtomicBool,
) -> Result<EtcdSnapshot<ProgressReader<'a>>> {
    let path = &input.name;
    let source = input
        .source(label, stop)
        .map_err(io_failure("open", path))?;
    let snapshot = EtcdSnapshot::open(source).map_err(|error| unreadable(path, error))?;

    for warning in snapshot.warnings() {
        eprintln!("warning: {warning}");
    }
    Ok(snapshot)
}

pub(super) fn unreadable(path: &Path, error: impl Display) -> CliFailure {
    CliFailure::error(format!("cannot read {}: {error}", path.display()))
}

pub(super) fn too_new(path: &Path) -> CliFailure {
    unreadable(
        path,
        "the snapshot has a newer format: use the version that wrote it",
    )
}

/// Returns a function that describes the failure of an operation on a file.
pub(super) fn io_failure(action: &str, path: &Path) -> impl Fn(io::Error) -> CliFailure + Copy {
    move |error| {
        let path = path.display();
        CliFailure::new(
            Exit::Interrupted,
            format!(
                "could not {action} {path} ({action} {path}: {})",
                io_text(&error)
            ),
        )
    }
}

/// A file that is being written as `FILE.part`. It is removed unless it is [persisted](PartialFile::persist).
pub(super) struct PartialFile {
    pub(super) file: File,
    pub(super) path: PathBuf,
    temporary: TempPath,
    target: PathBuf,
}

impl PartialFile {
    /// Creates the file, readable only by its owner. Replaces one that was left by a crash.
    pub(super) fn create(target: &Path) -> Result<PartialFile> {
        // The rename would replace a device or a pipe, or a link such as /dev/stdout.
        let is_special = target.metadata().is_ok_and(|found| !found.is_file());
        if is_special
            || target == Path::new(STDIO_PATH)
            || target.parent() == Some(Path::new("/dev"))
        {
            let message = "is not a regular file; only `snapshot save -` writes to standard output";
            return Err(CliFailure::args(format!("{} {message}", target.display())));
        }

        // Remove a leftover file, since reusing it would keep its owner and permissions. If that fails, so does
        // `create_new`.
        let _ = std::fs::remove_file(PartialFile::path(target));
        PartialFile::create_new(target)
    }

    fn path(target: &Path) -> PathBuf {
        let mut path = target.as_os_str().to_owned();
        path.push(".part");
        path.into()
    }

    /// Creates the file. Fails if it already exists, since another process may be writing it.
    pub(super) fn create_new(target: &Path) -> Result<PartialFile> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);

        let path = PartialFile::path(target);
        let file = options.open(&path).map_err(io_failure("open", &path))?;
        let temporary = TempPath::try_from_path(&path).map_err(io_failure("open", &path))?;
        Ok(PartialFile {
            file,
            path,
            temporary,
            target: target.to_owned(),
        })
    }

    /// Reads and hashes what was written, showing a progress bar with `label`.
    pub(super) fn read_summary(
        &self,
        label: &'static str,
        stop: &AtomicBool,
    ) -> Result<SnapshotSummary> {
        let file = self
            .file
            .try_clone()
            .map_err(io_failure("open", &self.path))?;
        let input = SnapshotInput {
            file,
            name: self.path.clone(),
        };
        read_summary(&input, label, stop)
    }

    /// Syncs the file and gives it its final name.
    pub(super) fn persist(self) -> Result<()> {
        let PartialFile {
            file,
            path,
            temporary,
            target,
        } = self;

        // Sync before the rename, or a power failure could replace the previous backup by an incomplete file.
        file.sync_all().map_err(io_failure("write", &path))?;

        temporary
            .persist(&target)
            .map_err(|error| error.error)
            .and_then(|()| durable::sync(durable::parent(&target)))
            .map_err(|error| {
                let message = format!(
                    "could not rename {} to {} ({})",
                    path.display(),
                    target.display(),
                    io_text(&error)
                );
                CliFailure::new(Exit::Interrupted, message)
            })
    }
}
