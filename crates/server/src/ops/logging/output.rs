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
use super::record::{self, LogRecord};
use crate::config::{LogConfig, LogFormat, LogOutput};

/// Maximum size of the lines queued for an output. This is a few thousand lines, enough for bursts of debug logging.
pub(super) const QUEUE_BYTES: usize = 1 << 20;

/// Number of lines that this process has dropped.
pub(crate) static DROPPED_LINES: LazyLock<Counter> = LazyLock::new(Counter::default);

/// A log output with its writer thread. When this is dropped, the thread writes the remaining lines and exits. It isn't
/// joined, since it may be stuck.
#[derive(Debug)]
pub(super) struct QueuedOutput {
    queue: Arc<LineQueue>,
    format: LogFormat,
}

#[derive(Debug, Default)]
struct LineQueue {
    backlog: Mutex<LineBacklog>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct LineBacklog {
    lines: VecDeque<Box<str>>,
    /// Size of the lines, including the one that is being written.
    bytes: usize,
    /// Number of lines that were dropped from the front of `lines`, and not reported yet.
    dropped: u64,
    should_reopen: bool,
    is_closed: bool,
}

enum LogSink {
    Stderr,
    Stdout,
    File(Box<LogFile>),
}

impl QueuedOutput {
    pub(super) fn open(output: &LogOutput, config: &LogConfig) -> io::Result<QueuedOutput> {
        let sink = match output {
            LogOutput::Stderr => LogSink::Stderr,
            LogOutput::Stdout => LogSink::Stdout,
            LogOutput::File(path) => {
                LogSink::File(Box::new(LogFile::open(path, config.rotation, 0o666)?))
            }
        };
        let format = config.format.unwrap_or_else(|| sink.default_format());
        let output = QueuedOutput {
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
    pub(super) fn push(&self, record: &LogRecord) {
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

    fn update(&self, change: impl FnOnce(&mut LineBacklog)) {
        change(&mut self.queue.backlog.lock());
        self.queue.changed.notify_all();
    }
}

impl Drop for QueuedOutput {
    fn drop(&mut self) {
        self.update(|backlog| backlog.is_closed = true);
    }
}

impl LogSink {
    fn default_format(&self) -> LogFormat {
        match self {
            LogSink::Stderr if io::stderr().is_terminal() => LogFormat::Console,
            LogSink::Stdout if io::stdout().is_terminal() => LogFormat::Console,
            _ => LogFormat::Json,
        }
    }

    /// Writes the lines of the queue until it is closed and empty.
    fn drain(mut self, queue: &LineQueue, format: LogFormat) {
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
                if should_reopen {
                    self.reopen();
                }
                if dropped > 0 {
                    self.write(&describe_gap(dropped).format(format));
                }
                self.write(&line);
            });

            backlog.bytes -= line.len();
            queue.changed.notify_all();
        }
    }

    fn reopen(&mut self) {
        if let LogSink::File(file) = self
            && let Err(error) = file.reopen()
        {
            tracing::warn!(%error, "can't reopen a log file");
        }
    }

    /// Writes a line. Errors are ignored: the server must not stop if its disk is full or the reader of its output has
    /// gone.
    fn write(&mut self, line: &str) {
        let _ = match self {
            LogSink::Stderr => io::stderr().write_all(line.as_bytes()),
            // Standard output is flushed at the end of each line.
            LogSink::Stdout => io::stdout().write_all(line.as_bytes()),
            LogSink::File(file) => file.write(line.as_bytes()),
        };
    }
}

/// Returns the line that takes the place of `dropped` lines.
fn describe_gap(dropped: u64) -> LogRecord {
    let caller = record::caller(file!(), line!());
    let message = "lines were dropped, because the log output was blocked";
    LogRecord::new("warn", caller, message).with("count", dropped.into())
}
