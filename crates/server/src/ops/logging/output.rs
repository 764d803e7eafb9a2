//! An output of the log with its own thread, so that a full pipe or a hung disk blocks nothing else.
//!
//! The queue of `tracing-appender` doesn't fit: it drops the newest lines, which say why a process ends, and it can't
//! reopen a file.

use std::collections::VecDeque;
use std::io::{self, IsTerminal as _, Write as _};
use std::mem::take;
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;

use super::LogFile;
use super::record::{self, Record};
use crate::config::{LogConfig, LogFormat, LogOutput};

/// Size of the lines that may wait for an output: some thousands, which is enough for the bursts of debug logging.
pub(super) const QUEUE_BYTES: usize = 1 << 20;

/// Number of lines that this process has dropped.
pub(crate) static DROPPED_LINES: LazyLock<Counter> = LazyLock::new(Counter::default);

/// Owns the thread, which ends after the last line when this is dropped. It isn't joined, since it may be stuck.
#[derive(Debug)]
pub(super) struct Output {
    queue: Arc<Queue>,
    format: LogFormat,
}

#[derive(Debug, Default)]
struct Queue {
    backlog: Mutex<Backlog>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Backlog {
    lines: VecDeque<Box<str>>,
    /// Size of the lines, including the one that is being written.
    bytes: usize,
    /// Number of lines that are missing before the first one.
    dropped: u64,
    should_reopen: bool,
    is_closed: bool,
}

enum Sink {
    Stderr,
    Stdout,
    File(Box<LogFile>),
}

impl Output {
    pub(super) fn open(output: &LogOutput, config: &LogConfig) -> io::Result<Output> {
        let sink = match output {
            LogOutput::Stderr => Sink::Stderr,
            LogOutput::Stdout => Sink::Stdout,
            LogOutput::File(path) => {
                Sink::File(Box::new(LogFile::open(path, config.rotation, 0o666)?))
            }
        };
        let format = config.format.unwrap_or_else(|| sink.default_format());
        let output = Output {
            queue: Arc::default(),
            format,
        };

        let queue = output.queue.clone();
        thread::Builder::new()
            .name("log-output".to_owned())
            .spawn(move || sink.drain(&queue, format))?;
        Ok(output)
    }

    /// Queues a line, and drops the oldest ones if there is no room.
    pub(super) fn push(&self, record: &Record) {
        let line = record.format(self.format).into_boxed_str();
        self.update(|backlog| {
            backlog.bytes += line.len();
            while backlog.bytes > QUEUE_BYTES
                && let Some(oldest) = backlog.lines.pop_front()
            {
                backlog.bytes -= oldest.len();
                backlog.dropped += 1;
                DROPPED_LINES.inc();
            }
            backlog.lines.push_back(line);
        });
    }

    /// Opens the file again before the next line.
    pub(super) fn reopen(&self) {
        self.update(|backlog| backlog.should_reopen = true);
    }

    /// Blocks until all lines are written, or until the deadline.
    pub(super) fn flush(&self, deadline: Instant) {
        self.queue.changed.wait_while_until(
            &mut self.queue.backlog.lock(),
            |backlog| backlog.bytes > 0,
            deadline,
        );
    }

    fn update(&self, change: impl FnOnce(&mut Backlog)) {
        change(&mut self.queue.backlog.lock());
        self.queue.changed.notify_all();
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        self.update(|backlog| backlog.is_closed = true);
    }
}

impl Sink {
    fn default_format(&self) -> LogFormat {
        match self {
            Sink::Stderr if io::stderr().is_terminal() => LogFormat::Console,
            Sink::Stdout if io::stdout().is_terminal() => LogFormat::Console,
            _ => LogFormat::Json,
        }
    }

    fn drain(mut self, queue: &Queue, format: LogFormat) {
        let mut backlog = queue.backlog.lock();
        loop {
            queue.changed.wait_while(&mut backlog, |backlog| {
                backlog.lines.is_empty() && !backlog.is_closed
            });
            let Some(line) = backlog.lines.pop_front() else {
                return;
            };
            let dropped = take(&mut backlog.dropped);
            let should_reopen = take(&mut backlog.should_reopen);
            MutexGuard::unlocked(&mut backlog, || {
                if should_reopen
                    && let Sink::File(file) = &mut self
                    && let Err(error) = file.reopen()
                {
                    tracing::warn!(%error, "can't reopen a log file");
                }
                if dropped > 0 {
                    let caller = record::caller(file!(), line!());
                    let gap = Record::new(
                        "warn",
                        caller,
                        "lines were dropped, because the log output was blocked",
                    );
                    self.write(&gap.with("count", dropped.into()).format(format));
                }
                self.write(&line);
            });
            backlog.bytes -= line.len();
            queue.changed.notify_all();
        }
    }

    /// Writes a line. Errors are ignored: the server must not stop if its disk is full or the reader of its output has
    /// gone.
    fn write(&mut self, line: &str) {
        let _ = match self {
            Sink::Stderr => io::stderr().write_all(line.as_bytes()),
            // Standard output is flushed at the end of each line.
            Sink::Stdout => io::stdout().write_all(line.as_bytes()),
            Sink::File(file) => file.write(line.as_bytes()),
        };
    }
}
