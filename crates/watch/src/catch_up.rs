//! Finds the changes that an unsynced watcher has missed, at a cost in proportion to their number.
//!
//! There are two [strategies](ReadStrategy). A *lookup* searches the key index for the changes of the watcher's range,
//! and reads only their records into a *sparse* chunk. A *scan* reads consecutive changes of all keys into a *complete*
//! chunk, which is faster per record and serves watchers of any range. A watcher scans if its range has at least half
//! of all changes, or more than a bounded search can list.

use std::ops::ControlFlow;
use std::sync::Arc;

use stentor_conventions::cpu;
use stentor_mvcc::{ChangeId, Record};
use stentor_proto::{KeyInterval, Revision};

use crate::collections::span::Span;
use crate::engine::{HistoryView, Hub};
use crate::history::chunk::{ChunkBuilder, HistoryChunk};
use crate::history::failure::{ReadFailure, ensure_not_compacted};
use crate::history::origin::EventOrigin;
use crate::history::outline::Outline;
use crate::integrity::InternalError;
use crate::watcher::{Watcher, WatcherOptions};

/// Maximum number of changes that a stream searches for on its own thread, which takes microseconds.
pub(crate) const MAX_INLINE_SEARCH_CHANGES: usize = 32;

/// Number of changes after which a lookup ends with the current revision. Bounds its time if the values are small.
const MAX_LOOKUP_CHANGES: usize = 1024;

/// Number of records that a replay reads in about one [`cpu::STEP`], after which it gives way to requests.
const RECORDS_PER_STEP: usize = 64;

/// Minimum size in bytes of a sparse chunk that is cached. Otherwise, when many watchers resume with one event each,
/// their tiny chunks would evict all others. Chunks for watchers with `prev_kv` are always cached, since they are
/// needed again after the previous values were read.
const MIN_CACHED_BYTES: usize = 4 << 10;

/// How an unsynced watcher reads history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadStrategy {
    /// The next read chooses between lookup and scan.
    Undecided,
    /// Finds the changes of the watched range in the key index, and reads only their records.
    Lookup,
    /// Reads the changes of all keys up to this revision, and is undecided after it.
    ScanTo(Revision),
}

/// Reason why a watcher reads history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CatchUpPhase {
    /// The watcher asked for changes from before its creation. Its scans yield the CPU, so that they don't delay
    /// writes.
    Replay,
    /// The watcher has fallen behind, and must be faster than the writes.
    Live,
}

/// The revisions that a watcher has yet to receive.
pub(crate) struct MissedRevisions {
    span: Span,
    options: WatcherOptions,
    from: Revision,
    pub(crate) to: Revision,
    strategy: ReadStrategy,
    phase: CatchUpPhase,
    /// The value of [`Hub::rewrites`] before the read.
    rewrites: i64,
}

/// The result of a lookup.
enum LookupOutcome {
    Found(Arc<HistoryChunk>),
    /// Up to this revision, a scan is better.
    ScanTo(Revision),
}

/// Returns a chunk with the next changes of a watcher, if they are in memory. `to` is the newest revision.
///
/// Otherwise returns the revisions to read from disk as the `Err`.
pub(crate) fn from_memory(
    hub: &Hub,
    watcher: &Watcher,
    to: Revision,
    phase: CatchUpPhase,
    strategy: &mut ReadStrategy,
) -> Result<Arc<HistoryChunk>, MissedRevisions> {
    let from = watcher.from();
    if matches!(*strategy, ReadStrategy::ScanTo(scan_to) if scan_to < from) {
        *strategy = ReadStrategy::Undecided;
    }

    let Some(chunk) = find_chunk(hub, &watcher.span, (from, to), *strategy) else {
        return Err(MissedRevisions {
            span: watcher.span.clone(),
            options: watcher.options,
            from,
            to,
            strategy: *strategy,
            phase,
            rewrites: hub.rewrites(),
        });
    };

    // Keep scanning to the end of a complete chunk. That saves a search of the key index for each further response.
    if *strategy == ReadStrategy::Undecided && !chunk.is_sparse() {
        *strategy = ReadStrategy::ScanTo(chunk.to);
    }
    Ok(chunk)
}

/// Returns a chunk with the first changes of `span` in revisions `from..=to`, without reading from disk.
///
/// The changes come from the hub's recent commits, or from its cache of chunks that were read earlier.
fn find_chunk(
    hub: &Hub,
    span: &Span,
    (from, to): (Revision, Revision),
    strategy: ReadStrategy,
) -> Option<Arc<HistoryChunk>> {
    // Try the key index first. Scanning a chunk visits every change, which is too costly for many watchers of rarely
    // changed keys, even in memory.
    let change_ids = match strategy {
        ReadStrategy::ScanTo(_) => None,
        ReadStrategy::Undecided | ReadStrategy::Lookup => {
            let limit = MAX_INLINE_SEARCH_CHANGES.min(hub.search_limit());
            search_index(&*hub.history.view(), span, (from, to), limit)
        }
    };
    let Some(ids) = change_ids else {
        // The watcher is scanning, or the search gave up. Any chunk that covers `from` will do.
        return hub.chunk_in_memory(from, Some(span));
    };

    // If the recent commits contain all of the changes, collect just those records.
    if let Some(records) = hub.records_in_memory(&ids) {
        return Some(Arc::new(
            HistoryChunk::new(from, to, records).sparse(span.clone()),
        ));
    }

    // Otherwise try the chunk cache. A chunk that ends before the first of the changes is of no use, and an outline
    // takes more reads than a lookup.
    let cached = hub.chunk_cache.get(from, Some(span))?;
    let has_change = ids.iter().any(|id| id.revision <= cached.to);
    (has_change && !cached.is_outlined()).then_some(cached)
}

/// Returns false if the key index shows that these revisions have no change of `span`.
pub(crate) fn may_have_changed(
    history: &dyn HistoryView,
    span: &Span,
    revisions: (Revision, Revision),
) -> bool {
    // With a limit of 0, the search succeeds only if there is no change.
    search_index(history, span, revisions, 0).is_none()
}

/// Returns the ids of the changes of `span` in revisions `from..=to`, in order. Returns `None` if there are more than
/// `limit` changes since `from`, or if the index lacks some of these revisions.
pub(crate) fn search_index(
    history: &dyn HistoryView,
    span: &Span,
    (from, to): (Revision, Revision),
    limit: usize,
) -> Option<Vec<ChangeId>> {
    if ensure_not_compacted(history, from).is_err() || history.revision() < to {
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

impl MissedRevisions {
    pub(crate) fn is_scan(&self) -> bool {
        matches!(self.strategy, ReadStrategy::ScanTo(_))
    }

    /// Reads the next chunk, or takes it from the cache if another stream has just read it. A sparse chunk is limited
    /// to about `sparse_bytes`.
    ///
    /// Returns the chunk and the strategy for the next read. Returns `None` if history ends before the missed
    /// revisions, which happens when the store was just replaced by an older one.
    ///
    /// The search and the records come from the same view, so a concurrent compaction can't take anything away.
    pub(crate) fn read(
        mut self,
        hub: &Hub,
        history: &dyn HistoryView,
        origin: EventOrigin,
        sparse_bytes: usize,
    ) -> Result<Option<(Arc<HistoryChunk>, ReadStrategy)>, ReadFailure> {
        ensure_not_compacted(history, self.from)?;
        self.to = self.to.min(history.revision());
        if self.from > self.to {
            return Ok(None);
        }

        let scan_to = match self.strategy {
            ReadStrategy::ScanTo(scan_to) => scan_to,
            ReadStrategy::Undecided | ReadStrategy::Lookup => {
                match self.look_up(hub, history, sparse_bytes)? {
                    LookupOutcome::Found(chunk) => return Ok(Some((chunk, ReadStrategy::Lookup))),
                    LookupOutcome::ScanTo(scan_to) => scan_to,
                }
            }
        };

        let chunk = self.scan(hub, history, origin)?;
        Ok(Some((chunk, ReadStrategy::ScanTo(scan_to))))
    }

    /// Uses the key index to read a sparse chunk, which has only the changes of the watched keys, or decides that
    /// scanning all changes is cheaper.
    fn look_up(
        &self,
        hub: &Hub,
        history: &dyn HistoryView,
        max_bytes: usize,
    ) -> Result<LookupOutcome, ReadFailure> {
        let MissedRevisions { from, mut to, .. } = *self;
        // If another stream is reading the same chunk, wait for it, and then find its result in the cache.
        let _read_guard = hub.chunk_cache.read_lock(from, Some(&self.span)).lock();
        if let Some(chunk) = hub.chunk_cache.get_sparse(from, &self.span) {
            return Ok(LookupOutcome::Found(chunk));
        }

        // One search can find more changes than fit into a chunk. If the preceding chunk has such leftovers, read them
        // without searching again.
        if let Some(preceding) = hub.chunk_cache.get_sparse(from.previous(), &self.span)
            && preceding.to < from
            && let Some(last_change) = preceding.next_changes.last()
        {
            to = to.min(last_change.revision);
            let ids = sorted_up_to(preceding.next_changes.to_vec(), to);
            return self.read_records(hub, history, &ids, to, max_bytes);
        }

        let Some(mut ids) = history.changes_since(&self.span.range(), from, hub.search_limit())
        else {
            // There are too many changes to list, but they may all be near the start. Scan half of the revisions and
            // then search again, which keeps the number of searches logarithmic.
            let halfway = Revision::new(from.get().midpoint(to.get())).unwrap_or(to);
            return Ok(LookupOutcome::ScanTo(halfway));
        };

        if self.strategy == ReadStrategy::Undecided
            && is_half_of_all_changes(history, from, ids.len())
        {
            return Ok(LookupOutcome::ScanTo(to));
        }

        // Limit the lookup to about `max_changes`, without splitting a revision.
        let max_changes = MAX_LOOKUP_CHANGES.min(max_bytes / size_of::<Record>());
        if ids.len() > max_changes {
            let (_, first_beyond, _) = ids.select_nth_unstable(max_changes);
            to = to.min(first_beyond.revision);
        }
        self.read_records(hub, history, &sorted_up_to(ids, to), to, max_bytes)
    }

    /// Reads the records of as many `ids` as fit into a chunk. `ids` lists every change of the range up to revision
    /// `to`.
    fn read_records(
        &self,
        hub: &Hub,
        history: &dyn HistoryView,
        ids: &[ChangeId],
        to: Revision,
        max_bytes: usize,
    ) -> Result<LookupOutcome, ReadFailure> {
        let from = self.from;
        let mut builder = ChunkBuilder::new(from, max_bytes);
        let mut unread_ids = ids;
        while let Some(next) = unread_ids.first()
            && builder.advance_to(next.revision)
        {
            let count = unread_ids.len().min(builder.expected_records());
            let records = history.records(&unread_ids[..count], max_bytes)?;
            if records.is_empty() {
                return Err(InternalError::report(format_args!(
                    "history lacks a change that its index has"
                ))
                .into());
            }

            hub.totals.looked_up.add(records.len() as u64);
            unread_ids = &unread_ids[records.len()..];
            for record in records {
                builder.push(record);
            }

            // Only a scan can handle a very large revision, since it may have to build an `Outline`. If unrelated
            // revisions come first, skip them with an empty chunk, so that the scan starts at the large revision.
            match builder.first_revision_if_larger(hub.large_revision_bytes()) {
                Some(large_revision) if large_revision == from => {
                    return Ok(LookupOutcome::ScanTo(large_revision));
                }
                Some(large_revision) => {
                    let empty_chunk =
                        HistoryChunk::new(from, large_revision.previous(), Arc::new([]));
                    return Ok(LookupOutcome::Found(Arc::new(
                        empty_chunk.sparse(self.span.clone()),
                    )));
                }
                None => {}
            }
        }

        let chunk = builder.finish(to).sparse(self.span.clone());
        let chunk = Arc::new(chunk.with_next_changes(ids));
        if chunk.bytes() >= MIN_CACHED_BYTES || self.options.prev_kv() {
            hub.cache_chunk(chunk.clone(), self.rewrites);
        }
        Ok(LookupOutcome::Found(chunk))
    }

    /// Reads consecutive changes of all keys into a chunk, and caches it.
    fn scan(
        &self,
        hub: &Hub,
        history: &dyn HistoryView,
        origin: EventOrigin,
    ) -> Result<Arc<HistoryChunk>, ReadFailure> {
        // If another stream is reading the same chunk, wait for it, and then find its result in the cache.
        let _read_guard = hub.chunk_cache.read_lock(self.from, None).lock();
        if let Some(chunk) = hub.chunk_cache.get(self.from, None) {
            return Ok(chunk);
        }

        let mut builder = ChunkBuilder::new(self.from, hub.chunk_bytes());
        // To bound memory, only one stream at a time reads a large revision. It holds this guard until the chunk is in
        // the cache, which has its own limit.
        let mut large_read_guard = None;
        let mut scanned = 0;
        history.changes(self.from.into(), self.to, &mut |record| {
            scanned += 1;
            if self.phase == CatchUpPhase::Replay && scanned % RECORDS_PER_STEP == 0 {
                cpu::give_way();
            }

            let has_room = builder.push(record)
                && builder
                    .first_revision_if_larger(hub.max_revision_bytes())
                    .is_none();
            if large_read_guard.is_none()
                && builder
                    .first_revision_if_larger(hub.large_revision_bytes())
                    .is_some()
            {
                large_read_guard = Some(hub.large_reads.lock());
            }

            if has_room {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        hub.totals.scanned.add(scanned as u64);

        let chunk = match builder.first_revision_if_larger(hub.max_revision_bytes()) {
            Some(revision) => {
                HistoryChunk::outlined(self.from, revision, read_outline(history, revision)?)
            }
            None => builder.finish(self.to),
        };
        let chunk = Arc::new(match origin {
            EventOrigin::History | EventOrigin::Archive { .. } => chunk,
            // Compaction may have discarded changes of other ranges. Mark the chunk as sparse, so that watchers of
            // those ranges don't use it and lose events.
            EventOrigin::Kept { .. } | EventOrigin::Remains => chunk.sparse(self.span.clone()),
        });

        hub.cache_chunk(chunk.clone(), self.rewrites);
        Ok(chunk)
    }
}

/// Returns whether `count` is at least half the number of all changes since revision `from`.
fn is_half_of_all_changes(history: &dyn HistoryView, from: Revision, count: usize) -> bool {
    // The search returns `None` if there are more changes than its limit.
    let all_changes = history.changes_since(&KeyInterval::all(), from, 2 * count);
    all_changes.is_some()
}

fn read_outline(history: &dyn HistoryView, revision: Revision) -> Result<Outline, ReadFailure> {
    let mut outline = Outline::default();
    history.changes(revision.into(), revision, &mut |record| {
        outline.push(&record);
        ControlFlow::Continue(())
    })?;
    Ok(outline)
}
