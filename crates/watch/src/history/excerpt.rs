//! Reads history for the rest of a large response. A single revision may have more changes than fit in memory, and the
//! client may read slowly, so the changes are read again piece by piece.

use std::ops::ControlFlow;
use std::sync::Arc;

use stentor_mvcc::{ChangeId, Record};

use super::chunk::HistoryChunk;
use super::failure::{ReadFailure, ensure_not_compacted};
use crate::collections::span::Span;
use crate::engine::HistoryView;
use crate::watcher::WatcherOptions;

/// The events that a response still has to send.
#[derive(Clone)]
pub(crate) struct RemainingEvents {
    pub(crate) span: Span,
    pub(crate) options: WatcherOptions,
    /// The next change.
    pub(crate) from: ChangeId,
    /// The last change.
    pub(crate) last: ChangeId,
    /// Stop reading after this many bytes of key-value pairs.
    pub(crate) byte_budget: usize,
}

/// A part of the remaining events: all matching changes from `from` (inclusive) to `end` (exclusive).
pub(crate) struct Excerpt {
    pub(crate) chunk: Arc<HistoryChunk>,
    pub(crate) from: ChangeId,
    pub(crate) end: ChangeId,
}

impl RemainingEvents {
    pub(crate) fn wants(&self, record: &Record) -> bool {
        self.span.contains(record.key()) && self.options.allows(record)
    }

    /// Reads matching changes until the byte budget is used up.
    pub(crate) fn read(&self, history: &dyn HistoryView) -> Result<Excerpt, ReadFailure> {
        ensure_not_compacted(history, self.from.revision)?;

        let mut records = Vec::new();
        let mut bytes = 0;
        let mut end = self.from;
        history.changes(self.from, self.last.revision, &mut |record: Record| {
            if record.id > self.last || bytes >= self.byte_budget {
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
            // History returned no change at all, so the remaining events were compacted.
            return Err(ReadFailure::Compacted);
        }

        let chunk = HistoryChunk::new(self.from.revision, self.last.revision, records.into());
        Ok(Excerpt {
            chunk: Arc::new(chunk),
            from: self.from,
            end,
        })
    }
}

impl Excerpt {
    /// Returns whether the excerpt has all remaining events, or enough of them to fill their byte budget.
    pub(crate) fn serves(&self, remaining: &RemainingEvents) -> bool {
        if !(self.from..self.end).contains(&remaining.from) {
            return false;
        }
        remaining.last < self.end || self.has_enough_for(remaining)
    }

    fn has_enough_for(&self, remaining: &RemainingEvents) -> bool {
        let mut bytes = 0;
        let mut at = self.chunk.position_of(remaining.from);
        while let Some(record) = self.chunk.get(at) {
            bytes += record.encoded_pair().len();
            if bytes >= remaining.byte_budget {
                return true;
            }
            at += 1;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::KeyInterval;

    use super::*;
    use crate::tests::{at, empty_store, put_key};

    #[test]
    fn an_excerpt_serves_only_events_that_begin_within_it() {
        let store = empty_store();
        for _ in 2..=5 {
            put_key(&store, "k", 0);
        }
        let events = |from, last| RemainingEvents {
            span: Span::of(&KeyInterval::key("k")),
            options: WatcherOptions::default(),
            from: at(from).into(),
            last: at(last).into(),
            byte_budget: 1_000,
        };
        let excerpt = events(3, 4).read(&store.view()).unwrap();

        for (from, last, is_served) in [(3, 4, true), (4, 4, true), (2, 4, false), (5, 5, false)] {
            let remaining = events(from, last);
            assert_eq!(excerpt.serves(&remaining), is_served, "{from} to {last}");
        }
    }
}
