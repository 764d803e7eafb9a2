//! Looks up the changes of several unsynced watchers in one read.
//!
//! When many watchers of one stream resume, most have missed only a change or two. A read for each would cost far more
//! than the change itself, since it moves to another thread and back.

use std::collections::HashMap;
use std::sync::Arc;

use stentor_mvcc::{ChangeId, Record};
use stentor_proto::Revision;

use super::chunk::{HistoryChunk, PrevKv, record_bytes};
use super::failure::ReadFailure;
use crate::catch_up::{MAX_INLINE_SEARCH_CHANGES, search_index};
use crate::collections::span::Span;
use crate::engine::{HistoryView, Hub};
use crate::watcher::{Watcher, WatcherKey};

/// Maximum number of watchers that share a read. With more, the search for their changes would outweigh the saving.
const MAX_WATCHERS: usize = 64;

/// Memory for the records of one read, and again for their previous pairs. A stream releases what it has read when its
/// outbox is full, so much more than one frame would be wasted.
const MAX_BYTES: usize = 24 << 10;

/// Decides how many watchers share a read: about as many as the stream serves before its outbox is full.
#[derive(Default)]
pub(crate) struct ReadAheadWindow {
    /// Number of further watchers that share the read of the current watcher.
    further: usize,
    /// True if a read was requested since the stream last released its history.
    has_read: bool,
}

impl ReadAheadWindow {
    /// Returns the number of watchers for a read. It doubles if the previous read hasn't filled the outbox.
    pub(crate) fn for_next_read(&mut self) -> usize {
        if std::mem::replace(&mut self.has_read, true) {
            self.further = (2 * self.further + 1).min(MAX_WATCHERS - 1);
        }
        self.further + 1
    }

    /// Records that the stream releases its history, of which the chunks of `unserved` watchers were read in vain.
    pub(crate) fn end_fill(&mut self, unserved: usize) {
        self.further = self.further.saturating_sub(unserved);
        self.has_read = false;
    }
}

/// The range and the cursor of an unsynced watcher at the front of the queue.
pub(crate) struct Upcoming {
    key: WatcherKey,
    span: Span,
    from: Revision,
    wants_prev_kv: bool,
}

impl Upcoming {
    pub(crate) fn of(key: WatcherKey, watcher: &Watcher) -> Upcoming {
        Upcoming {
            key,
            span: watcher.span.clone(),
            from: watcher.from(),
            wants_prev_kv: watcher.options.prev_kv(),
        }
    }
}

/// The result of a shared read: a chunk for each watcher that fitted, and the previous pairs of their changes.
#[derive(Default)]
pub(crate) struct ReadAhead {
    pub(crate) chunks: HashMap<WatcherKey, Arc<HistoryChunk>>,
    pub(crate) prev_kvs: HashMap<ChangeId, PrevKv>,
}

impl ReadAhead {
    /// Reads the changes up to revision `to` for as many of the watchers as fit. Stops at the first watcher that has
    /// many changes, since its turn will fill the outbox.
    pub(crate) fn read(
        hub: &Hub,
        history: &dyn HistoryView,
        watchers: &[Upcoming],
        to: Revision,
    ) -> Result<ReadAhead, ReadFailure> {
        let limit = MAX_INLINE_SEARCH_CHANGES.min(hub.search_limit());
        let missed: Vec<_> = watchers
            .iter()
            .take_while(|watcher| watcher.from <= to)
            .map_while(|watcher| {
                let ids = search_index(history, &watcher.span, (watcher.from, to), limit)?;
                Some((watcher, ids))
            })
            .collect();

        let records = read_records(history, missed.iter().flat_map(|(_, ids)| ids))?;
        hub.totals.looked_up.add(records.len() as u64);

        let mut read_ahead = ReadAhead::default();
        let mut need_prev_kv = Vec::new();
        for (watcher, ids) in missed {
            let own: Option<Vec<&Record>> = ids.iter().map(|id| records.get(id)).collect();
            let Some(own) = own else { continue };
            if watcher.wants_prev_kv {
                need_prev_kv.extend(&own);
            }

            let chunk = HistoryChunk::new(watcher.from, to, own.into_iter().cloned().collect());
            let chunk = chunk.sparse(watcher.span.clone());
            read_ahead.chunks.insert(watcher.key, Arc::new(chunk));
        }

        let pairs = history.pairs_before(&need_prev_kv, MAX_BYTES)?;
        read_ahead.prev_kvs = std::iter::zip(need_prev_kv, pairs)
            .filter_map(|(record, pair)| Some((record.id, PrevKv::Pair(pair?))))
            .collect();
        Ok(read_ahead)
    }
}

/// Reads records until [`MAX_BYTES`] are reached. The first `ids` are the most urgent, but history reads in ascending
/// order, so this takes a few at a time.
fn read_records<'a>(
    history: &dyn HistoryView,
    ids: impl Iterator<Item = &'a ChangeId>,
) -> Result<HashMap<ChangeId, Record>, ReadFailure> {
    let mut records = HashMap::new();
    let mut room = MAX_BYTES;

    let ids: Vec<ChangeId> = ids.copied().collect();
    for batch in ids.chunks(MAX_INLINE_SEARCH_CHANGES) {
        let mut batch = batch.to_vec();
        batch.sort_unstable();
        batch.dedup();

        for record in history.records(&batch, room)? {
            room = room.saturating_sub(record_bytes(&record));
            records.insert(record.id, record);
        }
        if room == 0 {
            break;
        }
    }
    Ok(records)
}
