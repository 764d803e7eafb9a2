//! The thread that writes the log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use stentor_grpc::Audit;
use stentor_proto::KeyRange;
use stentor_transport::code_name;
use tonic::Code;

use super::details::Details;
use super::entry::{Answer, Entry, Outcome, Request};
use super::line::Line;
use super::queue::{Dropped, Queue, Retry};
use crate::config::AuditConfig;
use crate::logging::LogFile;
use crate::metrics::AuditMetrics;

/// Size in bytes at which lines are written, although there are more.
const CHUNK_BYTES: usize = 256 << 10;

/// Interval at which the file is tried again after an error.
const RETRY_TIME: Duration = Duration::from_secs(1);

/// Writes the entries of a queue to a file.
#[derive(Debug)]
pub(super) struct Writer {
    queue: Arc<Queue>,
    file: LogFile,
    selection: Selection,
    metrics: AuditMetrics,
    /// Formatted lines that have not been written yet, and their number.
    lines: Vec<u8>,
    count: u64,
}

impl Writer {
    pub(super) fn new(queue: Arc<Queue>, file: LogFile, config: &AuditConfig, metrics: AuditMetrics) -> Writer {
        let prefixes = config.prefixes.iter().cloned().map(KeyRange::prefix).collect();
        let selection = Selection { reads: config.reads, prefixes };
        Writer { queue, file, selection, metrics, lines: Vec::new(), count: 0 }
    }

    /// Writes entries until the queue is closed.
    pub(super) fn run(mut self) {
        // Between these two events, the log has all calls. A reader notices if the server ran without the log.
        self.event("opened", |_| {});
        self.write();
        while let Some(batch) = self.queue.take() {
            if batch.reopen {
                self.reopen();
            }
            for entry in batch.entries {
                if let Some(line) = self.selection.line(&entry) {
                    self.add(&line);
                }
            }
            if let Some(Dropped { count, first, last }) = batch.dropped {
                self.event("dropped", |line| {
                    line.number("count", count as i64);
                    line.time("first", first);
                    line.time("last", last);
                });
            }
            self.write();
        }
        self.event("closed", |_| {});
        self.write();
        self.queue.ended();
    }

    /// Adds a line about the log itself.
    fn event(&mut self, name: &'static str, describe: impl FnOnce(&mut Line<'_>)) {
        let mut line = Line::new(Timestamp::now());
        line.text("event", name);
        describe(&mut line);
        line.write(&mut self.lines);
    }

    /// Adds the line of a call.
    fn add(&mut self, line: &Line<'_>) {
        line.write(&mut self.lines);
        self.count += 1;
        if self.lines.len() >= CHUNK_BYTES {
            self.write();
        }
    }

    /// Writes the formatted lines. If that fails, tries again until the log is closed. Further entries wait in the
    /// queue meanwhile.
    fn write(&mut self) {
        if self.lines.is_empty() {
            return;
        }
        if let Err(error) = self.file.make_room(self.lines.len()) {
            tracing::warn!(%error, "can't rotate the audit log");
        }
        let mut has_failed = false;
        while let Err(error) = self.file.append(&self.lines) {
            if !std::mem::replace(&mut has_failed, true) {
                tracing::error!(%error, "can't write to the audit log: retrying every second");
            }
            match self.queue.wait_to_retry(RETRY_TIME) {
                Retry::Same => {}
                Retry::Reopen => self.reopen(),
                Retry::GiveUp => {
                    tracing::error!(%error, records = self.count, "lost the last records of the audit log");
                    self.metrics.dropped.inc_by(std::mem::take(&mut self.count));
                    self.lines.clear();
                    return;
                }
            }
        }
        if has_failed {
            tracing::info!("writing to the audit log works again");
        }
        self.metrics.records.inc_by(std::mem::take(&mut self.count));
        self.lines.clear();
        // A rare long line should not keep its memory.
        self.lines.shrink_to(2 * CHUNK_BYTES);
    }

    fn reopen(&self) {
        if let Err(error) = self.file.reopen() {
            tracing::warn!(%error, "can't reopen the audit log");
        }
    }
}

/// Selects what to record.
#[derive(Debug)]
struct Selection {
    reads: bool,
    /// Ranges of the keys to record; none for all keys.
    prefixes: Vec<KeyRange>,
}

impl Selection {
    /// Returns the line for a call, or `None` if it isn't recorded.
    fn line<'e>(&self, entry: &'e Entry) -> Option<Line<'e>> {
        let answer = if let Outcome::Answered(answer) = &entry.outcome { Some(answer) } else { None };
        let mut details = match &entry.request {
            Request::Unread => Details::default(),
            Request::Message(message) => {
                let messages: Vec<Bytes> = message.messages().collect();
                Details::of(entry.method.name, &messages, answer)
            }
            Request::Watcher(range) => Details::of_watcher(range.clone()),
        };
        if !entry.is_refused() && !self.select(entry.method.audit, &mut details) {
            return None;
        }
        let mut line = Line::new(entry.time);
        line.text("method", entry.method.path);
        if let Some(user) = &entry.user {
            line.text("user", &**user);
        }
        if let Some(name) = &entry.certificate {
            line.text("certificate", &**name);
        }
        if let Some(address) = entry.remote {
            line.text("remote", address.to_string());
        }
        match &entry.outcome {
            Outcome::Answered(answer) => {
                line.text("result", code_name(Code::Ok));
                if let Some(revision) = revision(entry.method.name, answer) {
                    line.number("revision", revision as i64);
                }
            }
            Outcome::Failed(status) => {
                line.text("result", code_name(status.code()));
                line.text("error", status.message());
            }
            Outcome::Unanswered => {
                line.text("result", code_name(Code::Cancelled));
                line.text("error", "the call ended before its answer");
            }
        }
        details.describe(&mut line);
        Some(line)
    }

    /// Removes the operations that should not be recorded. Returns whether to record the call.
    fn select(&self, audit: Audit, details: &mut Details) -> bool {
        let is_selected = match audit {
            Audit::Always => self.reads || !details.only_reads,
            Audit::Reads => self.reads,
            Audit::Refusals | Audit::Never => false,
        };
        if details.operations.is_empty() {
            return is_selected;
        }
        details.operations.retain(|(access, range)| {
            let has_prefix = self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| prefix.overlaps(range));
            has_prefix && (self.reads || access.is_write())
        });
        is_selected && !details.operations.is_empty()
    }
}

/// Returns the revision in the header of a response.
fn revision(method: &str, answer: &Answer) -> Option<u64> {
    let message = answer.message();
    // The messages of this method contain a response of `Range`.
    let message = if method == "RangeStream" { message.nested(1)? } else { message };
    message.nested(1)?.number(3)
}
