//! The thread that writes the log.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stentor_transport::code_name;

use super::Recorder;
use super::details::Details;
use super::entry::{Entry, Outcome};
use super::line::Line;
use super::queue::{Disk, RETRY_TIME};
use crate::ops::logging::LogFile;
use crate::ops::metrics::AuditMetrics;

/// Size in bytes at which lines are written, although there are more.
const CHUNK_BYTES: usize = 256 << 10;

/// Maximum size of the lines that wait for a disk that fails, in bytes.
const BACKLOG_BYTES: usize = 64 << 20;

const MINUTE: Duration = Duration::from_secs(60);

/// Writes the entries of a queue to a file.
#[derive(Debug)]
pub(super) struct Writer {
    recorder: Arc<Recorder>,
    file: LogFile,
    metrics: AuditMetrics,
    /// Chunks of lines that have not been written yet, each with its number of calls.
    chunks: VecDeque<(Vec<u8>, u64)>,
    /// Total size of the chunks.
    bytes: usize,
    /// Time of the next attempt, if the last one has failed.
    retry_at: Option<Instant>,
}

impl Writer {
    /// Writes the first line, so that a full disk is known before the first call.
    pub(super) fn open(recorder: Arc<Recorder>, file: LogFile, metrics: AuditMetrics) -> Writer {
        let mut writer = Writer {
            recorder,
            file,
            metrics,
            chunks: VecDeque::new(),
            bytes: 0,
            retry_at: None,
        };
        // Between `opened` and `closed`, the log has all calls. A reader notices if the server ran without the log.
        writer.add(&Line::event("opened").encode(), 0);
        writer.write();
        writer
    }

    /// Writes entries until the queue is closed.
    pub(super) fn run(mut self) {
        let recorder = self.recorder.clone();
        let Recorder { queue, selection } = &*recorder;
        let mut minute = Instant::now();
        let mut hour = Instant::now();
        loop {
            let (mut batch, is_last) = queue.take();
            let waiters = std::mem::take(&mut batch.waiters);
            if batch.reopen {
                self.reopen();
            }
            for entry in &batch.entries {
                let Some(details) = selection.details(entry) else {
                    continue;
                };
                let line = describe(entry, details).encode();
                if !entry.has_no_effect() || queue.summary.lock().admit(entry, line.len()) {
                    self.add(&line, 1);
                }
            }
            let mut events = Vec::from_iter(batch.dropped.map(|dropped| dropped.line("dropped")));
            queue.release(batch);
            if is_last || minute.elapsed() >= MINUTE {
                minute = Instant::now();
                events.extend(queue.summary.lock().take());
            }
            if hour.elapsed() >= 60 * MINUTE {
                hour = Instant::now();
                queue.summary.lock().renew();
            }
            events.iter().for_each(|event| self.add(&event.encode(), 0));
            if is_last {
                break;
            }
            self.write();
            if self.chunks.is_empty() {
                for waiter in waiters {
                    // The call may have ended.
                    let _ = waiter.send(());
                }
            }
        }
        self.add(&Line::event("closed").encode(), 0);
        self.retry_at = self.retry_at.map(|_| Instant::now());
        self.write();
        if !self.chunks.is_empty() {
            let records: u64 = self.chunks.iter().map(|(_, calls)| calls).sum();
            tracing::error!(records, "lost the last records of the audit log");
            self.metrics.dropped.inc_by(records);
        }
    }

    /// Adds a line that stands for one call, or for none.
    fn add(&mut self, line: &[u8], calls: u64) {
        if self
            .chunks
            .back()
            .is_none_or(|(lines, _)| lines.len() >= CHUNK_BYTES)
        {
            self.write();
            self.chunks
                .back_mut()
                .into_iter()
                .for_each(|(lines, _)| lines.shrink_to_fit());
            self.chunks.push_back(Default::default());
        }
        if let Some((lines, count)) = self.chunks.back_mut() {
            lines.extend_from_slice(line);
            *count += calls;
            self.bytes += line.len();
        }
    }

    /// Writes the lines. After an error they stay in memory, where they take less room than padded requests. If there
    /// are too many, tries again until the log is closed.
    fn write(&mut self) {
        let recorder = self.recorder.clone();
        let queue = &recorder.queue;
        let mut busy_since = Instant::now();
        while !self.chunks.is_empty() {
            queue.set_disk(Disk {
                busy_since: Some(busy_since),
                has_failed: self.retry_at.is_some(),
            });
            if self.retry_at.is_some_and(|time| Instant::now() < time) {
                let Some(reopen) = (self.bytes >= BACKLOG_BYTES)
                    .then(|| queue.wait_to_retry())
                    .flatten()
                else {
                    break;
                };
                if reopen {
                    self.reopen();
                }
            }
            if self.write_chunk() {
                busy_since = Instant::now();
            }
        }
        queue.set_disk(Disk {
            busy_since: None,
            has_failed: self.retry_at.is_some(),
        });
    }

    /// Writes the oldest chunk. Returns whether that has worked.
    fn write_chunk(&mut self) -> bool {
        let Some((lines, calls)) = self.chunks.front() else {
            return true;
        };
        if let Err(error) = self.file.make_room(lines.len()) {
            tracing::warn!(%error, "can't rotate the audit log");
        }
        let mut written = self.file.append(lines);
        if self.recorder.queue.is_required {
            // After a failed sync the lines are appended again, since the kernel may have discarded them.
            written = written.and_then(|()| self.file.sync());
        }
        if let Err(error) = written {
            self.metrics.write_errors.inc();
            if self.retry_at.replace(Instant::now() + RETRY_TIME).is_none() {
                let refuses_writes = self.recorder.queue.is_required;
                tracing::error!(%error, refuses_writes, "can't write to the audit log: retrying every second");
            }
            return false;
        }
        if self.retry_at.take().is_some() {
            tracing::info!("writing to the audit log works again");
        }
        self.metrics.records.inc_by(*calls);
        self.bytes -= lines.len();
        self.chunks.pop_front();
        true
    }

    fn reopen(&mut self) {
        if let Err(error) = self.file.reopen() {
            tracing::warn!(%error, "can't reopen the audit log");
        }
    }
}

/// Returns the line for a call.
fn describe(entry: &Entry, details: Details) -> Line<'_> {
    let mut line = Line::new(entry.time);
    line.text("method", entry.method.path);
    if let Some(user) = &entry.user {
        line.text("user", &**user);
    }
    if let Some(name) = &entry.certificate {
        line.text("certificate", &**name);
    }
    line.text("remote", entry.client.peer().to_string());
    line.text("result", code_name(entry.outcome.code()));
    match &entry.outcome {
        Outcome::Succeeded(response) => {
            // The messages of this method contain a response of `Range`.
            let message = if entry.method.name == "RangeStream" {
                response.message().nested(1)
            } else {
                Some(response.message())
            };
            if let Some(revision) = message.and_then(|message| message.nested(1)?.number(3)) {
                line.number("revision", revision as i64);
            }
        }
        Outcome::Failed(_, error) => line.text("error", error.as_str()),
        Outcome::Interrupted => line.text("error", "the call ended before its response"),
    }
    details.describe(&mut line);
    line
}
