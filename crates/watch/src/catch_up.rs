//! Finds the changes that an unsynced watcher has missed, at a cost in proportion to their number.
//!
//! A *lookup* searches the key index for the changes of the watcher's range, and reads only their records. A *scan* reads
//! consecutive changes of all keys, which takes less time for each and serves watchers of any range. A watcher scans if
//! its range has at least half of all changes, or more than a bounded search can list.

use std::ops::ControlFlow;
use std::sync::Arc;

use stentor_mvcc::{ChangeId, Record};
use stentor_proto::{KeyInterval, Revision};

use crate::collections::span::Span;
use crate::engine::{HistoryView, Hub};
use crate::history::chunk::{Builder, Chunk};
use crate::history::failure::{ReadFailure, ensure_kept};
use crate::history::origin::Origin;
use crate::history::outline::Outline;
use crate::integrity::InternalError;
use crate::watcher::{Options, Watcher};

/// Maximum number of changes that a stream searches for on its own thread, which takes microseconds.
const FEW_CHANGES: usize = 32;

/// Number of changes after which a lookup ends with the current revision. Bounds its time if the values are small.
const MAX_LOOKED_UP: usize = 1024;

/// Number of records, about 0.1 ms, after which a replay yields the CPU (docs/design/decisions/0011).
const RECORDS_PER_YIELD: usize = 64;

/// Size in bytes from which a sparse chunk is cached. The single events of a fleet would push everything else out.
/// Chunks for watchers with `prev_kv` are always cached, since they are needed again after the previous values were read.
const MIN_CACHED_BYTES: usize = 4 << 10;

/// The way in which a watcher reads history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// The next read chooses.
    Undecided,
    Lookup,
    /// Scans up to this revision, and is undecided after it.
    ScanTo(Revision),
}

/// Reason why a watcher reads history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The watcher has asked for changes from before its creation. Writes come first.
    Replay,
    /// The watcher has fallen behind, and must be faster than the writes.
    Live,
}

/// The revisions that a watcher has yet to receive.
pub(crate) struct Missed {
    span: Span,
    options: Options,
    from: Revision,
    to: Revision,
    way: Way,
    phase: Phase,
}

/// The result of a lookup.
enum Lookup {
    Found(Arc<Chunk>),
    /// Up to this revision, a scan is better.
    ScanTo(Revision),
}

/// Returns a chunk with the next changes of a watcher if that needs no disk, and otherwise what has to be read.
/// `to` is the newest revision.
pub(crate) fn from_memory(
    hub: &Hub,
    watcher: &Watcher,
    to: Revision,
    phase: Phase,
    way: &mut Way,
) -> Result<Arc<Chunk>, Missed> {
    let Watcher {
        ref span,
        options,
        from,
        ..
    } = *watcher;
    if matches!(*way, Way::ScanTo(last) if last < from) {
        *way = Way::Undecided;
    }
    // The index comes before the chunks in memory: even there, many quiet watchers must not look at every change.
    let few = match way {
        Way::ScanTo(_) => None,
        Way::Undecided | Way::Lookup => search(
            &*hub.history.view(),
            span,
            (from, to),
            FEW_CHANGES.min(hub.search_limit()),
        ),
    };
    let chunk = match few {
        Some(ids) => match hub.records_in_memory(&ids) {
            Some(records) => Some(Arc::new(Chunk::new(from, to, records).sparse(span.clone()))),
            // A chunk is of use only if it has one of them.
            None => hub
                .chunks
                .get(from, Some(span))
                .filter(|chunk| ids.iter().any(|id| id.revision <= chunk.to)),
        },
        None => hub.chunk_in_memory(from, Some(span)),
    };
    let chunk = chunk.ok_or_else(|| Missed {
        span: span.clone(),
        options,
        from,
        to,
        way: *way,
        phase,
    })?;
    if *way == Way::Undecided && !chunk.is_sparse() {
        // Saves a search for each of the other responses from this chunk.
        *way = Way::ScanTo(chunk.to);
    }
    Ok(chunk)
}

/// Returns the changes of `span` in order, unless there are more than `limit`, or the index lacks some of these revisions.
pub(crate) fn search(
    history: &dyn HistoryView,
    span: &Span,
    (from, to): (Revision, Revision),
    limit: usize,
) -> Option<Vec<ChangeId>> {
    if ensure_kept(history, from).is_err() || history.revision() < to {
        return None;
    }
    let ids = history.changes_since(&span.range(), from, limit)?;
    Some(sorted_up_to(ids, to))
}

fn sorted_up_to(mut ids: Vec<ChangeId>, to: Revision) -> Vec<ChangeId> {
    ids.retain(|id| id.revision <= to);
    ids.sort_unstable();
    ids
}

impl Missed {
    /// Reads the next chunk, unless another stream has just done so. A sparse one has about `sparse_bytes`. Returns it
    /// with the way to continue, or `None` if history ends before it: an older store has just replaced this one.
    ///
    /// The search and the records come from the same view, so a concurrent compaction can't take anything away.
    pub(crate) fn read(
        mut self,
        hub: &Hub,
        history: &dyn HistoryView,
        origin: Origin,
        sparse_bytes: usize,
    ) -> Result<Option<(Arc<Chunk>, Way)>, ReadFailure> {
        ensure_kept(history, self.from)?;
        self.to = self.to.min(history.revision());
        if self.from > self.to {
            return Ok(None);
        }
        let last = match self.way {
            Way::ScanTo(last) => last,
            Way::Undecided | Way::Lookup => match self.look_up(hub, history, sparse_bytes)? {
                Lookup::Found(chunk) => return Ok(Some((chunk, Way::Lookup))),
                Lookup::ScanTo(last) => last,
            },
        };
        Ok(Some((self.scan(hub, history, origin)?, Way::ScanTo(last))))
    }

    /// Reads a sparse chunk, or finds that a scan is better.
    fn look_up(
        &self,
        hub: &Hub,
        history: &dyn HistoryView,
        max_bytes: usize,
    ) -> Result<Lookup, ReadFailure> {
        let Missed { from, mut to, .. } = *self;
        let _reading = hub.chunks.read_lock(from, Some(&self.span)).lock();
        if let Some(chunk) = hub.chunks.get_sparse(from, &self.span) {
            return Ok(Lookup::Found(chunk));
        }
        // A search visits all that the watcher has missed, so its result serves for several chunks.
        if let Some(before) = hub.chunks.get_sparse(from.previous(), &self.span)
            && before.to < from
            && let Some(last) = before.next_changes.last()
        {
            to = to.min(last.revision);
            let ids = sorted_up_to(before.next_changes.to_vec(), to);
            return self.read_records(hub, history, &ids, to, max_bytes);
        }
        let Some(mut ids) = history.changes_since(&self.span.range(), from, hub.search_limit())
        else {
            // The changes may all be at the start. Asking again halfway keeps the number of searches logarithmic.
            let halfway = Revision::new(from.get().midpoint(to.get())).unwrap_or(to);
            return Ok(Lookup::ScanTo(halfway));
        };
        let has_half = || {
            history
                .changes_since(&KeyInterval::all(), from, 2 * ids.len())
                .is_some()
        };
        if self.way == Way::Undecided && has_half() {
            return Ok(Lookup::ScanTo(to));
        }
        let most = MAX_LOOKED_UP.min(max_bytes / size_of::<Record>());
        if ids.len() > most {
            to = to.min(ids.select_nth_unstable(most).1.revision);
        }
        self.read_records(hub, history, &sorted_up_to(ids, to), to, max_bytes)
    }

    /// Reads the first of `ids`, which are all changes of the range up to revision `to`.
    fn read_records(
        &self,
        hub: &Hub,
        history: &dyn HistoryView,
        ids: &[ChangeId],
        to: Revision,
        max_bytes: usize,
    ) -> Result<Lookup, ReadFailure> {
        let from = self.from;
        let mut builder = Builder::new(from, max_bytes);
        let mut rest = ids;
        while rest
            .first()
            .is_some_and(|next| builder.advance_to(next.revision))
        {
            let next = &rest[..rest.len().min(builder.expected_records())];
            let records = history.records(next, max_bytes)?;
            if records.is_empty() {
                return Err(InternalError::report(format_args!(
                    "history lacks a change that its index has"
                ))
                .into());
            }
            hub.totals.looked_up.add(records.len() as u64);
            rest = &rest[records.len()..];
            for record in records {
                builder.push(record);
            }
            // A very large revision needs a scan, which can outline it. The unrelated changes before it are skipped.
            match builder.larger_than(hub.large_revision_bytes()) {
                Some(large) if large == from => return Ok(Lookup::ScanTo(large)),
                Some(large) => {
                    let before = Chunk::new(from, large.previous(), Arc::new([]));
                    return Ok(Lookup::Found(Arc::new(before.sparse(self.span.clone()))));
                }
                None => {}
            }
        }
        let chunk = Arc::new(
            builder
                .finish(to)
                .sparse(self.span.clone())
                .with_next_changes(ids),
        );
        if chunk.bytes() >= MIN_CACHED_BYTES || self.options.prev_kv() {
            hub.chunks.insert(chunk.clone());
        }
        Ok(Lookup::Found(chunk))
    }

    /// Reads consecutive changes.
    fn scan(
        &self,
        hub: &Hub,
        history: &dyn HistoryView,
        origin: Origin,
    ) -> Result<Arc<Chunk>, ReadFailure> {
        let _reading = hub.chunks.read_lock(self.from, None).lock();
        if let Some(chunk) = hub.chunks.get(self.from, None) {
            return Ok(chunk);
        }
        let mut builder = Builder::new(self.from, hub.chunk_bytes());
        let mut one_at_a_time = None;
        let mut scanned = 0;
        history.changes(self.from.into(), self.to, &mut |record| {
            scanned += 1;
            if self.phase == Phase::Replay && scanned % RECORDS_PER_YIELD == 0 {
                std::thread::yield_now();
            }
            let has_room =
                builder.push(record) && builder.larger_than(hub.max_revision_bytes()).is_none();
            if builder.larger_than(hub.large_revision_bytes()).is_some() {
                one_at_a_time.get_or_insert_with(|| hub.large_reads.lock());
            }
            if has_room {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        hub.totals.scanned.add(scanned as u64);
        let chunk = match builder.larger_than(hub.max_revision_bytes()) {
            Some(revision) => {
                Chunk::outlined(self.from, revision, read_outline(history, revision)?)
            }
            None => builder.finish(self.to),
        };
        let chunk = Arc::new(match origin {
            Origin::History | Origin::Archive { .. } => chunk,
            // Watchers of other ranges would take discarded changes for ones that never happened.
            Origin::Kept { .. } | Origin::Remains => chunk.sparse(self.span.clone()),
        });
        hub.chunks.insert(chunk.clone());
        Ok(chunk)
    }
}

fn read_outline(history: &dyn HistoryView, revision: Revision) -> Result<Outline, ReadFailure> {
    let mut outline = Outline::default();
    history.changes(revision.into(), revision, &mut |record| {
        outline.push(&record);
        ControlFlow::Continue(())
    })?;
    Ok(outline)
}
