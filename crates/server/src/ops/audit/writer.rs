//! The thread that writes the log.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stentor_transport::code_name;

use super::Recorder;
use super::details::Details;
use super::entry::{AuditEntry, AuditOutcome};
use super::line::AuditLine;
use super::queue::{DiskActivity, NextAttempt, RETRY_TIME};
use crate::ops::logging::LogFile;
use crate::ops::metrics::AuditMetrics;

/// Size in bytes at which a chunk of lines is written without waiting for the rest of its batch.
const CHUNK_BYTES: usize = 256 << 10;

/// Maximum size in bytes of the lines that are buffered while the disk fails.
const MAX_BACKLOG_BYTES: usize = 64 << 20;

const MINUTE: Duration = Duration::from_secs(60);

/// Writes the entries of a queue to a file.
#[derive(Debug)]
pub(super) struct AuditWriter {
    recorder: Arc<Recorder>,
    file: LogFile,
    metrics: AuditMetrics,
    /// The lines that have not been written yet.
    chunks: VecDeque<PendingLines>,
    /// Total size of the chunks.
    pending_bytes: usize,
    /// Time of the next attempt, if the last one has failed.
    retry_at: Option<Instant>,
}

/// A chunk of lines that are written together.
#[derive(Debug, Default)]
struct PendingLines {
    lines: Vec<u8>,
    /// Number of calls that the lines stand for.
    calls: u64,
}

impl AuditWriter {
    /// Creates the writer, and writes the first line at once, so that a full disk is detected before the first call.
    pub(super) fn open(
        recorder: Arc<Recorder>,
        file: LogFile,
        metrics: AuditMetrics,
    ) -> AuditWriter {
        let mut writer = AuditWriter {
            recorder,
            file,
            metrics,
            chunks: VecDeque::new(),
            pending_bytes: 0,
            retry_at: None,
        };

        // The log is complete between an `opened` and a `closed` line, so a reader can tell when the server ran without
        // it.
        writer.add(&AuditLine::event("opened").encode(), 0);
        writer.write();
        writer
    }

    /// Writes entries until the queue is closed.
    pub(super) fn run(mut self) {
        let recorder = self.recorder.clone();
        let queue = &recorder.queue;
        let mut last_summary_at = Instant::now();
        let mut last_renewal_at = Instant::now();

        loop {
            let (mut batch, is_last) = queue.take();
            let waiters = std::mem::take(&mut batch.waiters);
            if batch.reopen {
                self.reopen();
            }
            for entry in &batch.entries {
                self.add_call(entry);
            }
            let mut events = Vec::from_iter(batch.dropped.map(|dropped| dropped.line("dropped")));
            queue.release(batch);

            // Report the summarized calls every minute, and reset the clients' allowances every hour.
            if is_last || last_summary_at.elapsed() >= MINUTE {
                last_summary_at = Instant::now();
                events.extend(queue.summary.lock().take());
            }
            if last_renewal_at.elapsed() >= 60 * MINUTE {
                last_renewal_at = Instant::now();
                queue.summary.lock().renew();
            }
            for event in events {
                self.add(&event.encode(), 0);
            }
            if is_last {
                break;
            }

            // If lines remain unwritten, the waiters are dropped, which tells their calls that the write failed.
            self.write();
            if self.chunks.is_empty() {
                for waiter in waiters {
                    // The call may have ended.
                    let _ = waiter.send(());
                }
            }
        }

        self.close();
    }

    /// Writes the last line, and reports the lines that are lost.
    fn close(mut self) {
        self.add(&AuditLine::event("closed").encode(), 0);

        // Make the last attempt at once, even while backing off after an error.
        if let Some(retry_at) = &mut self.retry_at {
            *retry_at = Instant::now();
        }
        self.write();

        if !self.chunks.is_empty() {
            let records: u64 = self.chunks.iter().map(|chunk| chunk.calls).sum();
            tracing::error!(records, "lost the last records of the audit log");
            self.metrics.dropped.inc_by(records);
        }
    }

    /// Adds the line of a call, unless it is not selected, or is only counted as a part of a flood.
    fn add_call(&mut self, entry: &AuditEntry) {
        let Some(details) = self.recorder.selection.details(entry) else {
            return;
        };
        let line = describe(entry, details).encode();

        let summary = &self.recorder.queue.summary;
        if !entry.has_no_effect() || summary.lock().admit(entry, line.len()) {
            self.add(&line, 1);
        }
    }

    /// Buffers a line. `calls` is 1 for the line of a call, and 0 for a line about the log itself.
    fn add(&mut self, line: &[u8], calls: u64) {
        let newest = self.chunks.back();
        if newest.is_none_or(|chunk| chunk.lines.len() >= CHUNK_BYTES) {
            self.write();
            if let Some(unwritten) = self.chunks.back_mut() {
                unwritten.lines.shrink_to_fit();
            }
            self.chunks.push_back(PendingLines::default());
        }

        if let Some(chunk) = self.chunks.back_mut() {
            chunk.lines.extend_from_slice(line);
            chunk.calls += calls;
            self.pending_bytes += line.len();
        }
    }

    /// Writes the buffered lines. After an error, returns and keeps them for a later attempt: lines take less memory
    /// than queued requests, which clients can pad. Once they exceed [`MAX_BACKLOG_BYTES`], blocks and retries until a
    /// write succeeds or the log is closed.
    fn write(&mut self) {
        let mut busy_since = Instant::now();
        while !self.chunks.is_empty() {
            self.report_disk(Some(busy_since));

            let is_backing_off = self.retry_at.is_some_and(|time| Instant::now() < time);
            if is_backing_off {
                if self.pending_bytes < MAX_BACKLOG_BYTES {
                    break;
                }
                match self.recorder.queue.wait_to_retry() {
                    NextAttempt::Now => {}
                    NextAttempt::AfterReopening => self.reopen(),
                    NextAttempt::Never => break,
                }
            }

            if self.write_chunk() {
                busy_since = Instant::now();
            }
        }

        self.report_disk(None);
    }

    /// Tells the calls whether the disk works, and since when this thread has been waiting for it.
    fn report_disk(&self, busy_since: Option<Instant>) {
        self.recorder.queue.set_disk(DiskActivity {
            busy_since,
            has_failed: self.retry_at.is_some(),
        });
    }

    /// Writes the oldest chunk. Returns whether it succeeded.
    fn write_chunk(&mut self) -> bool {
        let Some(PendingLines { lines, calls }) = self.chunks.front() else {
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
            let is_first_failure = self.retry_at.is_none();
            self.retry_at = Some(Instant::now() + RETRY_TIME);
            if is_first_failure {
                let refuses_writes = self.recorder.queue.is_required;
                tracing::error!(%error, refuses_writes, "can't write to the audit log: retrying every second");
            }
            return false;
        }

        if self.retry_at.take().is_some() {
            tracing::info!("writing to the audit log works again");
        }

        self.metrics.records.inc_by(*calls);
        self.pending_bytes -= lines.len();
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
fn describe(entry: &AuditEntry, details: Details) -> AuditLine<'_> {
    let mut line = AuditLine::new(entry.time);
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
        AuditOutcome::Succeeded(response) => {
            if let Some(revision) = response.revision(entry.method.name) {
                line.number("revision", revision);
            }
        }
        AuditOutcome::Failed(_, error) => line.text("error", error.as_str()),
        AuditOutcome::Interrupted => line.text("error", "the call ended before its response"),
    }

    details.describe(&mut line);
    line
}
