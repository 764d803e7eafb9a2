//! Reads history for the rest of a large response. A single revision may have more changes than fit in memory, and the
//! client may read slowly, so the changes are read again piece by piece.

use std::ops::ControlFlow;
use std::sync::Arc;

use stentor_mvcc::{ChangeId, Record};

use super::chunk::Chunk;
use super::failure::{ReadFailure, ensure_kept};
use crate::collections::span::Span;
use crate::engine::HistoryView;
use crate::watcher::Options;

/// The events that a response still has to send.
#[derive(Clone)]
pub(crate) struct Remaining {
    pub(crate) span: Span,
    pub(crate) options: Options,
    /// The next change.
    pub(crate) from: ChangeId,
    /// The last change.
    pub(crate) last: ChangeId,
    /// Stop reading after this many bytes of key-value pairs.
    pub(crate) enough: usize,
}

/// A part of the remaining events: all matching changes from `from` (inclusive) to `end` (exclusive).
pub(crate) struct Excerpt {
    pub(crate) chunk: Arc<Chunk>,
    pub(crate) from: ChangeId,
    pub(crate) end: ChangeId,
}

impl Remaining {
    pub(crate) fn wants(&self, record: &Record) -> bool {
        self.span.contains(record.key()) && self.options.pass(record)
    }

    /// Reads matching changes until there are enough bytes.
    pub(crate) fn read(&self, history: &dyn HistoryView) -> Result<Excerpt, ReadFailure> {
        ensure_kept(history, self.from.revision)?;
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut end = self.from;
        history.changes(self.from, self.last.revision, &mut |record: Record| {
            if record.id > self.last || bytes >= self.enough {
                return ControlFlow::Break(());
            }
            end = record.id.next();
            if self.wants(&record) {
                bytes += record.encoded_pair().len();
                records.push(record);
            }
            ControlFlow::Continue(())
        })?;
        if end == self.from {
            // Not even the last event is left.
            return Err(ReadFailure::Compacted);
        }

        let chunk = Chunk::new(self.from.revision, self.last.revision, records.into());
        Ok(Excerpt {
            chunk: Arc::new(chunk),
            from: self.from,
            end,
        })
    }
}

impl Excerpt {
    /// Returns whether the excerpt covers all that remains, or at least enough bytes of it.
    pub(crate) fn serves(&self, remaining: &Remaining) -> bool {
        let has_enough = || {
            let mut records =
                (self.chunk.position_of(remaining.from)..).map_while(|at| self.chunk.get(at));
            let mut bytes = 0;
            records.any(|record| {
                bytes += record.encoded_pair().len();
                bytes >= remaining.enough
            })
        };
        self.from <= remaining.from
            && remaining.from < self.end
            && (remaining.last < self.end || has_enough())
    }
}
