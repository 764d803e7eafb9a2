//! What all streams share: observes a store, and wakes the streams that a commit concerns.

mod audience;
pub(crate) mod filter;
pub(crate) mod inbox;
mod recipients;
pub(crate) mod remote_events;
mod wake;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use slab::Slab;
use stentor_conventions::allowance::Allowance;
use stentor_conventions::harmless_bug;
use stentor_conventions::invariants::should_audit;
use stentor_mvcc::history::{Archive, Archived};
use stentor_mvcc::internal::LargeDeleteKeys;
use stentor_mvcc::{ChangeId, Commit, Extension, Observer, Record, Skips, Store};
use stentor_proto::Revision;

use crate::collections::span::Span;
use crate::counts::Totals;
use crate::engine::{
    Canceled, ChangesRead, Gauges, HistoryProvider, SentEvents, Survived, WatchStreamHandle,
};
use crate::history::chunk::{ChunkBuilder, HistoryChunk, PrevKv};
use crate::history::chunk_cache::ChunkCache;
use crate::history::prev_kv_cache::PrevKvCache;
use crate::history::recent::{Continuity, RecentCommits};
use crate::hub::filter::{Filter, StreamId};
use crate::hub::inbox::{Notice, NotifiedRevisions};
use crate::hub::recipients::Recipients;
use crate::hub::remote_events::RemoteEventPool;
use crate::hub::wake::{ScheduledWakes, WakeQueue};
use crate::stream::{DEFAULT_RESPONSE_BYTES, SharedStream};
use crate::sync::{AtomicI64, AtomicRevision, Mutex, RwLock};

/// Size in bytes above which a commit is delivered on its own instead of being merged with its neighbours.
const LARGE_COMMIT_BYTES: usize = 32 << 10;

/// Minimum number of bytes read from history at a time. One response consumes that much, so no read is wasted even if
/// there are too many readers for the cache.
const MIN_CHUNK_BYTES: usize = 32 << 10;
const _: () = assert!(MIN_CHUNK_BYTES >= DEFAULT_RESPONSE_BYTES);

/// What happens to a watcher that asks to start below the compacted revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactedStart {
    /// The watcher is cancelled only if it can get neither all its events nor, if it asked for them, the net changes.
    Accept,
    /// It is always cancelled, as in etcd.
    Cancel,
}

/// Settings of a [`Hub`].
#[derive(Clone, Debug)]
pub struct HubOptions {
    /// Bytes of recent commits kept in memory.
    pub recent_bytes: usize,
    /// Bytes of history cached for watchers that are catching up. All streams share the cache. Previous values
    /// take up to a quarter of this in addition.
    pub cache_bytes: usize,
    /// Bytes read from history at a time; less while many streams are reading. A larger revision is kept whole
    /// only if it fits the cache. Also limits the memory, and thereby the time, of a search in the key index.
    pub chunk_bytes: usize,
    /// Memory in bytes for all watchers, of which one stream gets at most half. Further watchers are refused with "too
    /// many requests".
    pub watcher_bytes: usize,
    /// Bytes of unsent events from a [`RelaySource`](crate::engine::RelaySource) that streams share. One item can
    /// exceed this. After that, each stream keeps [its own](crate::engine::WatchStream::excess_bytes).
    pub remote_bytes: usize,
    /// Whether watchers can start below the compacted revision. By default they can.
    pub compacted_start: CompactedStart,
}

impl Default for HubOptions {
    /// 8 MiB of recent commits, a 16 MiB cache, reads of 1 MiB, 2 GiB of watchers, and 32 MiB of remote events.
    fn default() -> HubOptions {
        HubOptions {
            recent_bytes: 8 << 20,
            cache_bytes: 16 << 20,
            chunk_bytes: 1 << 20,
            watcher_bytes: 2 << 30,
            remote_bytes: 32 << 20,
            compacted_start: CompactedStart::Accept,
        }
    }
}

/// The store's revisions, as last reported to the hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreRevisions {
    /// The newest revision.
    pub revision: Revision,
    /// The compacted revision: history below it is gone. `None` if the store was never compacted.
    pub compacted: Option<Revision>,
}

/// Observes a store on behalf of all watchers: keeps recent commits in memory, and wakes streams with a watcher that
/// matches a commit.
pub struct Hub {
    pub(crate) history: Arc<dyn HistoryProvider>,
    pub(crate) archive: Option<Arc<Archive>>,
    /// Streams to wake when the archive changes. Some may have been closed since.
    awaiting_archive: Mutex<BTreeSet<StreamId>>,
    /// Locked by the writer to add a commit and by streams to take commits out, but never while reading from disk or
    /// encoding.
    recent: RwLock<RecentCommits>,
    /// Recently used history. Streams hold a chunk only while they fill an outbox.
    pub(crate) chunk_cache: ChunkCache,
    pub(crate) remote_events: Arc<RemoteEventPool>,
    pub(crate) filter: Filter,
    /// The open streams, indexed by [`StreamId`].
    streams: RwLock<Slab<Arc<SharedStream>>>,
    /// Newest revision of which streams are being notified, or have been. Never below `tip`.
    announced: AtomicRevision,
    /// The *tip*: the newest revision of which all streams were notified. Streams deliver no events beyond it.
    tip: AtomicRevision,
    /// The compacted revision, or -1 if the store was never compacted.
    compacted: AtomicI64,
    /// [`Commit::skipped_to`] of the newest commit. It changes before `announced` does.
    skipped_to: AtomicRevision,
    /// Number of commits that have [rewritten](Commit::is_rewrite) history. It changes before `announced` does.
    rewrites: AtomicI64,
    /// The tips at the last two calls of [`Hub::begin_sample`], the older one first.
    sampled_tips: Mutex<Option<[Revision; 2]>>,
    scheduled_wakes: ScheduledWakes,
    wakes: WakeQueue,
    /// Serializes reads of revisions beyond [`Hub::large_revision_bytes`], to bound their memory.
    pub(crate) large_reads: Mutex<()>,
    /// Number of streams with watchers that are catching up from history.
    pub(crate) readers: AtomicUsize,
    pub(crate) totals: Totals,
    pub(crate) watcher_memory: Allowance,
    pub(crate) options: HubOptions,
}

impl Hub {
    /// Creates a hub that observes `store` for as long as the hub exists.
    pub fn new<E: Extension>(store: &Arc<Store<E>>, options: HubOptions) -> Arc<Hub> {
        Hub::with_archive(store, None, options)
    }

    /// Like [`Hub::new`], but serves compacted events from the store's archive, if it has one. Watchers wait for the
    /// archive to copy their events, so it must [keep working](Archive::step).
    pub fn with_archive<E: Extension>(
        store: &Arc<Store<E>>,
        archive: Option<Arc<Archive>>,
        options: HubOptions,
    ) -> Arc<Hub> {
        // Read the tip and subscribe in one step. If a commit arrived before the hub knew its tip, the hub would treat
        // all earlier revisions as empty.
        let hub = store.observe_with(|view| {
            let tip = StoreRevisions {
                revision: view.revision(),
                compacted: view.compacted(),
            };
            let hub = Hub::build(store.clone(), archive, tip, options);
            hub.skipped_to.store(view.skips().newest());
            hub
        });

        if let Some(archive) = &hub.archive {
            let hub = Arc::downgrade(&hub);
            archive.observe(move || {
                if let Some(hub) = hub.upgrade() {
                    hub.archive_changed();
                }
            });
        }
        hub
    }

    /// Creates a hub over any history. The writer must report each commit through [`Observer`].
    pub fn with_history(
        history: Arc<dyn HistoryProvider>,
        tip: StoreRevisions,
        options: HubOptions,
    ) -> Arc<Hub> {
        Hub::build(history, None, tip, options)
    }

    fn build(
        history: Arc<dyn HistoryProvider>,
        archive: Option<Arc<Archive>>,
        tip: StoreRevisions,
        options: HubOptions,
    ) -> Arc<Hub> {
        let recent = RecentCommits::after(
            tip.revision,
            options.recent_bytes,
            PrevKvCache::new(options.cache_bytes / 4),
        );

        Arc::new(Hub {
            history,
            archive,
            awaiting_archive: Mutex::default(),
            recent: RwLock::new(recent),
            chunk_cache: ChunkCache::new(options.cache_bytes),
            remote_events: Arc::new(RemoteEventPool::new(options.remote_bytes)),
            filter: Filter::default(),
            streams: RwLock::default(),
            announced: AtomicRevision::new(tip.revision),
            tip: AtomicRevision::new(tip.revision),
            compacted: AtomicI64::new(tip.compacted.map_or(-1, Revision::get)),
            skipped_to: AtomicRevision::new(Revision::ZERO),
            rewrites: AtomicI64::new(0),
            sampled_tips: Mutex::default(),
            scheduled_wakes: ScheduledWakes::default(),
            wakes: WakeQueue::default(),
            large_reads: Mutex::default(),
            readers: AtomicUsize::new(0),
            totals: Totals::default(),
            watcher_memory: Allowance::new(options.watcher_bytes),
            options,
        })
    }

    /// Returns the newest and the compacted revision.
    pub fn revisions(&self) -> StoreRevisions {
        StoreRevisions {
            revision: self.revision(),
            compacted: Revision::new(self.compacted.load(Ordering::SeqCst)),
        }
    }

    /// Returns the newest revision.
    pub(crate) fn revision(&self) -> Revision {
        self.tip.load()
    }

    /// Returns a revision that changes with each skip, before [`Hub::revision`] does.
    pub(crate) fn skipped_to(&self) -> Revision {
        self.skipped_to.load()
    }

    /// Returns a number that changes whenever history is rewritten, before [`Hub::revision`] does.
    pub(crate) fn rewrites(&self) -> i64 {
        self.rewrites.load(Ordering::SeqCst)
    }

    /// Returns the revisions that the store has jumped over.
    pub fn skips(&self) -> Skips {
        let history = self.history.view();
        history
            .store()
            .map_or_else(Skips::default, |view| view.skips().clone())
    }

    /// Counts watchers by state, and the bytes held for them. Visits every stream.
    pub fn gauges(&self) -> Gauges {
        let mut gauges = Gauges {
            bytes: self.held_bytes(),
            ..Gauges::default()
        };
        for stream in &self.streams() {
            gauges.add(&stream.report());
        }
        gauges
    }

    /// Samples the newest revision, so that reports can tell a delayed change from one that was just committed. Call it
    /// about once a second.
    ///
    /// A change is *overdue* if a stream leaves it unmatched from one call to the next. All synced watchers of that
    /// stream then count as victims. If this is never called, a change is overdue as soon as it is committed.
    pub fn begin_sample(&self) {
        let mut tips = self.sampled_tips.lock();
        let [_, previous] = tips.unwrap_or_default();
        *tips = Some([previous, self.revision()]);
    }

    /// Returns whether a stream that keeps up would have matched this revision by now. See [`Hub::begin_sample`].
    pub(crate) fn is_overdue(&self, revision: Revision) -> bool {
        let tips = *self.sampled_tips.lock();
        tips.is_none_or(|[older, _]| revision <= older)
    }

    /// Returns the approximate bytes of recent commits, cached history and shared remote events.
    pub fn held_bytes(&self) -> u64 {
        let recent_bytes = self.recent.read().bytes();
        (recent_bytes + self.chunk_cache.bytes() + self.remote_events.bytes()) as u64
    }

    /// Frees the cached history, and the commits from before the last call. Call it every few minutes.
    pub fn expire_caches(&self) {
        self.recent.write().expire();
        self.chunk_cache.clear();
    }

    /// Returns the events and bytes sent on all streams, including closed ones.
    pub fn sent(&self) -> SentEvents {
        SentEvents {
            events: self.totals.events.get(),
            bytes: self.totals.bytes.get(),
        }
    }

    /// Returns the number of watchers cancelled, by reason.
    pub fn canceled(&self) -> Canceled {
        Canceled {
            by_client: self.totals.canceled_by_client.get(),
            by_compaction: self.totals.canceled_by_compaction.get(),
        }
    }

    /// Returns how often a watcher has continued although compaction had overtaken it.
    pub fn survived_compaction(&self) -> Survived {
        Survived {
            quiet: self.totals.survived_quiet.get(),
            kept: self.totals.survived_kept.get(),
            archive: self.totals.survived_archive.get(),
            net_changes: self.totals.survived_net_changes.get(),
        }
    }

    /// Returns the number of changes that were read from history for unsynced watchers.
    pub fn changes_read(&self) -> ChangesRead {
        ChangesRead {
            looked_up: self.totals.looked_up.get(),
            scanned: self.totals.scanned.get(),
        }
    }

    /// Returns all open streams, for introspection.
    pub fn streams(&self) -> Vec<WatchStreamHandle> {
        self.streams
            .read()
            .iter()
            .map(|(_, stream)| WatchStreamHandle(stream.clone()))
            .collect()
    }

    /// Registers the stream that `make` creates from an id and a serial number.
    pub(crate) fn open(
        &self,
        make: impl FnOnce(StreamId, u64) -> Arc<SharedStream>,
    ) -> Arc<SharedStream> {
        static SERIAL: AtomicU64 = AtomicU64::new(1);
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);

        let mut streams = self.streams.write();
        let entry = streams.vacant_entry();
        let id = StreamId(entry.key() as u32);
        entry.insert(make(id, serial)).clone()
    }

    /// Unregisters a stream. Its ranges must have been removed from the filter.
    pub(crate) fn close(&self, id: StreamId) {
        self.scheduled_wakes.cancel(id);
        let mut streams = self.streams.write();
        if streams.try_remove(id.0 as usize).is_none() {
            // No other stream has this id, so none is affected.
            harmless_bug!("{id:?} was closed twice");
        }

        if streams.is_empty() {
            let readers = self.readers.load(Ordering::Relaxed);
            if readers != 0 {
                // This count only divides memory among streams.
                harmless_bug!("the last stream has left {readers} readers behind");
            }
        }
    }

    /// Returns the newest revision for which notifications may already have been sent. Read it after adding a range to
    /// the filter: the stream is notified of every later change in the range, but may have missed notifications up to
    /// this revision.
    pub(crate) fn announced(&self) -> Revision {
        self.announced.load()
    }

    /// Wakes the stream once the store has reached `revision`. Only the lowest requested revision of each stream is
    /// kept, so a stream that is woken earlier must ask again.
    pub(crate) fn wake_at(&self, stream: &SharedStream, revision: Revision) {
        // Schedule, then read the tip. The writer advances the tip, then reads the schedule, so one of us wakes the
        // stream (test `progress_at_a_future_revision_wakes_the_stream`).
        self.scheduled_wakes.schedule(stream.id, revision);
        if revision <= self.revision() {
            stream.inbox.alert();
        }
    }

    /// Removes the revisions up to `to` from the stream's inbox, and returns them.
    pub(crate) fn take_notified(&self, stream: &SharedStream, to: Revision) -> NotifiedRevisions {
        let (notified, newest) = stream.inbox.take(stream.id, to);

        // The inbox may have collected a revision from a broadcast while that revision is still being committed. The
        // writer won't wake a stream that wasn't listening, so schedule the wake-up here (test
        // `streams_that_share_a_broadcast_miss_nothing`).
        let wake_revision = newest.min(self.announced());
        if wake_revision > self.revision() {
            self.wake_at(stream, wake_revision);
        }
        notified
    }

    /// Returns the revisions that the archive has.
    pub(crate) fn archived(&self) -> Archived {
        self.archive
            .as_deref()
            .map_or(Archived::Nothing, Archive::revisions)
    }

    /// Wakes the stream at the next change of [`Hub::archived`]. Call this before reading that value, or a change may
    /// go unnoticed.
    pub(crate) fn wake_for_archive(&self, stream: &SharedStream) {
        self.awaiting_archive.lock().insert(stream.id);
    }

    fn archive_changed(&self) {
        let waiting = std::mem::take(&mut *self.awaiting_archive.lock());
        let streams = self.streams.read();
        for stream in waiting.iter().filter_map(|id| streams.get(id.0 as usize)) {
            stream.inbox.alert();
        }
    }

    /// Lets all streams check their permissions again; see [`Authority`](crate::engine::Authority). Call it after
    /// permissions have changed.
    pub fn permissions_changed(&self) {
        for (_, stream) in self.streams.read().iter() {
            stream.inbox.alert();
        }
    }

    /// Wakes streams on behalf of the writing thread, for as long as the future is polled. Spawn it on the runtime that
    /// serves the streams: waking a task from within its runtime costs a tenth of waking it from another thread.
    pub async fn wake_streams(self: Arc<Hub>) {
        let task = WakeTask(self);
        task.0.wakes.begin();
        loop {
            let notified = task.0.wakes.next().await;
            task.0.wake(&notified);
        }
    }

    fn wake(&self, notified: &[StreamId]) {
        let streams = self.streams.read();
        // Some streams may have been closed since.
        for stream in notified.iter().filter_map(|id| streams.get(id.0 as usize)) {
            stream.inbox.wake();
        }
    }

    /// Bytes to read from history at a time, so that all readers together fit the cache.
    pub(crate) fn chunk_bytes(&self) -> usize {
        self.chunk_bytes_among(1)
    }

    /// Like [`Hub::chunk_bytes`], for a stream that needs this many chunks at a time.
    pub(crate) fn chunk_bytes_among(&self, chunks: usize) -> usize {
        let readers = self.readers.load(Ordering::Relaxed).max(1);
        let share = self.options.cache_bytes / (2 * readers) / chunks;
        share.max(MIN_CHUNK_BYTES).min(self.options.chunk_bytes)
    }

    /// Returns the number of changes at which a search in the key index gives up.
    pub(crate) fn search_limit(&self) -> usize {
        self.options.chunk_bytes / size_of::<ChangeId>()
    }

    /// Returns the size in bytes above which a revision is read by one stream at a time. With the default limits, a
    /// single put is never that large.
    pub(crate) fn large_revision_bytes(&self) -> usize {
        self.options
            .chunk_bytes
            .saturating_mul(2)
            .min(self.max_revision_bytes())
    }

    /// Returns the size in bytes up to which a revision is read into memory as a whole.
    pub(crate) fn max_revision_bytes(&self) -> usize {
        self.options.cache_bytes.max(self.options.chunk_bytes)
    }

    /// Returns a chunk that [covers](HistoryChunk::covers) `revision` if it is available without reading from disk.
    pub(crate) fn chunk_in_memory(
        &self,
        revision: Revision,
        span: Option<&Span>,
    ) -> Option<Arc<HistoryChunk>> {
        let recent = self.recent.read();
        if let Some(commit) = recent.standalone_commit(revision, LARGE_COMMIT_BYTES) {
            return Some(commit);
        }
        let commits_reach_further = (recent.oldest..recent.newest).contains(&revision);
        drop(recent);

        // Prefer a cached chunk, unless it ends at `revision` and merging recent commits would give a longer chunk.
        if let Some(chunk) = self.chunk_cache.get(revision, span)
            && (chunk.to > revision || !commits_reach_further)
        {
            return Some(chunk);
        }

        let rewrites = self.rewrites();
        let chunk = self.merge_commits(revision)?;
        self.cache_chunk(chunk.clone(), rewrites);
        Some(chunk)
    }

    /// Caches a chunk, unless it may belong to a history that was rewritten. `rewrites` is the value of
    /// [`Hub::rewrites`] before the chunk was read.
    pub(crate) fn cache_chunk(&self, chunk: Arc<HistoryChunk>, rewrites: i64) {
        // The writer holds this lock while it empties the cache and counts the rewrite.
        let _recent = self.recent.read();
        if self.rewrites() == rewrites {
            self.chunk_cache.insert(chunk);
        }
    }

    /// Merges recent commits from `revision` on into a new chunk that is not cached.
    fn merge_commits(&self, revision: Revision) -> Option<Arc<HistoryChunk>> {
        let mut builder = ChunkBuilder::new(revision, self.chunk_bytes());
        let mut merged_up_to = None;
        loop {
            let from = merged_up_to.map_or(revision, Revision::next);
            // Stops after the newest commit, or if the next ones were evicted.
            let Some(commits) = self.recent.read().commits(from) else {
                break;
            };
            let Some(last_revision) = commits.last().map(|chunk| chunk.to) else {
                break;
            };

            for record in commits
                .iter()
                .flat_map(|chunk| chunk.between(from, last_revision))
            {
                if !builder.push(record.clone()) {
                    return Some(Arc::new(builder.finish(last_revision)));
                }
            }
            merged_up_to = Some(last_revision);
        }

        Some(Arc::new(builder.finish(merged_up_to?)))
    }

    /// Returns the oldest revision in memory. All later ones are in memory too.
    pub(crate) fn oldest_in_memory(&self) -> Revision {
        self.recent.read().oldest
    }

    /// Returns the records of some changes, if all are among the recent commits.
    pub(crate) fn records_in_memory(&self, ids: &[ChangeId]) -> Option<Arc<[Record]>> {
        let recent = self.recent.read();
        ids.iter().map(|id| recent.find(*id).cloned()).collect()
    }

    /// Passes those changes of revisions `from` to `to` that are among the recent commits to `audit`, if they are few.
    pub(crate) fn audit_recent(&self, from: Revision, to: Revision, audit: impl FnMut(&Record)) {
        let recent = self.recent.read();
        // If the store was just replaced by an older one, these are not the revisions that the caller has seen.
        let is_same_history = to <= recent.newest;
        let is_small = (1..)
            .zip(recent.between(from, to))
            .all(|(count, _)| should_audit(count));
        if is_same_history && is_small {
            recent.between(from, to).for_each(audit);
        }
    }

    pub(crate) fn prev_kv_in_memory(&self, record: &Record) -> Option<PrevKv> {
        self.recent.read().prev_kv(record)
    }

    /// Returns the cache for previous pairs that are read from now on.
    pub(crate) fn prev_kvs(&self) -> Arc<PrevKvCache> {
        self.recent.read().prev_kvs.clone()
    }

    /// Notifies the streams that a commit may concern, and returns them for waking. The tip must not have advanced yet.
    fn notify(&self, commit: &Commit, streams: &Slab<Arc<SharedStream>>) -> Vec<StreamId> {
        let mut notified = Vec::new();
        for records in commit
            .records
            .chunk_by(|a, b| a.id.revision == b.id.revision)
        {
            // `chunk_by` never yields an empty slice.
            let [first, ..] = records else { continue };
            let notice = Notice {
                revision: first.id.revision,
                unix_ms: first.time_unix_ms,
            };

            let mut recipients = Recipients::default();
            let keys = records.iter().map(Record::key);
            self.filter
                .concerned(keys, |concerned| recipients.add(concerned, notice));
            if self.filter.is_damaged() {
                // A damaged filter may miss streams, so let each stream check whether the change matches.
                for (_, stream) in streams {
                    recipients.add_stream(stream.id);
                }
            }

            recipients.notify(notice, streams, &mut notified);
        }

        // Remove repetitions: `WakeQueue` wakes a short list directly, which should also work for one stream with many
        // revisions.
        notified.dedup();
        notified
    }

    /// Notifies streams of the revisions after `last_before_gap`, when the commit's records don't contain all of their
    /// changes: the store was replaced, its history was broken, or a delete was too large.
    fn notify_of_gap(
        &self,
        commit: &Commit,
        last_before_gap: Revision,
        streams: &Slab<Arc<SharedStream>>,
    ) {
        let first_notice = Notice {
            revision: last_before_gap.next(),
            unix_ms: commit
                .records
                .first()
                .map_or(0, |record| record.time_unix_ms),
        };

        // Match the keys of a large delete here, so that unrelated streams need not read its history.
        let concerned =
            self.matching_streams(commit.large_deletes.iter().flat_map(LargeDeleteKeys::keys));
        let may_concern_all = commit.large_deletes.is_empty()
            || commit.oldest_known_revision > first_notice.revision
            || self.filter.is_damaged();

        for (_, stream) in streams {
            if may_concern_all || concerned.binary_search(&stream.id).is_ok() {
                stream.inbox.notify_all(first_notice, commit.revision);
            }
        }
    }

    /// Lets all streams run. After a compaction, idle watchers need a progress notification to resume above it (etcd
    /// issue 20262). After a skip, those that wait for a skipped revision must be cancelled.
    fn wake_all(&self, streams: &Slab<Arc<SharedStream>>) {
        for (_, stream) in streams {
            stream.inbox.signal();
        }
        self.wakes
            .add(streams.iter().map(|(_, stream)| stream.id).collect());
    }

    /// Wakes the streams that have [asked](Hub::wake_at) for a revision up to `tip`.
    fn wake_scheduled(&self, tip: Revision, streams: &Slab<Arc<SharedStream>>) {
        for id in self.scheduled_wakes.take(tip) {
            if let Some(stream) = streams.get(id.0 as usize) {
                stream.inbox.alert();
            }
        }
    }

    /// Ends all streams, since each of them may miss events.
    #[cold]
    fn end_streams(&self) {
        for (_, stream) in self.streams.read().iter() {
            stream.integrity.mark_violated();
            stream.inbox.alert();
        }
    }

    /// Returns the streams that any of the keys may match, in order and each once.
    fn matching_streams<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> Vec<StreamId> {
        let mut recipients = Recipients::default();
        self.filter.matching(keys, |id| recipients.add_stream(id));
        recipients.take_streams()
    }
}

/// The guard of [`Hub::wake_streams`]. When it is dropped, it wakes every stream that is still due.
struct WakeTask(Arc<Hub>);

impl Drop for WakeTask {
    fn drop(&mut self) {
        let notified = self.0.wakes.end();
        self.0.wake(&notified);
    }
}

impl Observer for Hub {
    fn committed(&self, commit: &Commit) {
        // 1. Keep the commit. If the tip advanced first, a stream could miss it in memory and read it from history.
        let mut recent = self.recent.write();
        let order = recent.check_order(commit);
        let continuity = recent.push(commit);
        if commit.is_rewrite {
            self.chunk_cache.clear();
            self.rewrites.fetch_add(1, Ordering::SeqCst);
        }
        drop(recent);
        if order.is_err() {
            self.end_streams();
        }

        let is_skip = self.skipped_to() != commit.skipped_to;
        if is_skip {
            self.skipped_to.store(commit.skipped_to);
        }

        // 2. Announce the revision before looking at the filter. A new watcher enters the filter, and then reads the
        // announcement. So either we see the watcher, or it sees this revision and reads it itself. With either pair
        // swapped, both could miss (test `watchers_created_during_writes_miss_nothing`).
        self.announced.store(commit.revision);

        // 3. Fill the inboxes.
        let streams = self.streams.read();
        let notified = self.notify(commit, &streams);
        if let Continuity::AfterGap(last) = continuity {
            self.chunk_cache.clear();
            self.notify_of_gap(commit, last, &streams);
        }

        // 4. Advance the tip only now, since a stream skips all revisions up to the tip that its inbox lacks.
        let compacted = commit.compacted.map_or(-1, Revision::get);
        let is_compaction = self.compacted.load(Ordering::SeqCst) != compacted;
        self.compacted.store(compacted, Ordering::SeqCst);
        self.tip.store(commit.revision);

        // 5. Wake the streams last, or they would find nothing to do and go back to sleep.
        match continuity {
            Continuity::AfterGap(_) => {
                for (_, stream) in streams.iter() {
                    stream.inbox.alert();
                }
            }
            Continuity::Directly if is_compaction || is_skip => self.wake_all(&streams),
            // The queue waits for `responded`, so that waking doesn't delay the responses to the writes.
            Continuity::Directly => self.wakes.add(notified),
        }
        self.wake_scheduled(commit.revision, &streams);
    }

    fn responded(&self) {
        let notified = self.wakes.release();
        if !notified.is_empty() {
            self.wake(&notified);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use stentor_conventions::invariants::planned;
    use stentor_mvcc::Options;
    use stentor_mvcc::engine::memory::MemoryEngine;
    use stentor_proto::KeyInterval;
    use stentor_proto::etcdserverpb::{DeleteRangeRequest, WatchCreateRequest};

    use super::*;
    use crate::engine::{StreamError, StreamOptions, WatchStream};
    use crate::tests::{create_confirmed, delete_key, empty_store, put_key};

    /// Creates a watcher at a future revision, and requests progress, which has to wait. Returns the watcher's id.
    fn await_progress(stream: &mut WatchStream, start_revision: i64) -> i64 {
        stream.create(WatchCreateRequest {
            key: "k".into(),
            start_revision,
            ..Default::default()
        });
        stream.request_progress();

        let created = stream.next_response().unwrap();
        assert!(created.created && stream.next_response().is_none());
        created.watch_id
    }

    fn cancel_confirmed(stream: &mut WatchStream, id: i64) {
        stream.cancel(id);
        assert!(stream.next_response().unwrap().canceled);
    }

    fn watch_of(key: &str, range_end: &'static str) -> WatchCreateRequest {
        WatchCreateRequest {
            key: key.to_owned().into(),
            range_end: range_end.into(),
            ..Default::default()
        }
    }

    #[test]
    fn streams_have_a_single_scheduled_wake_up() {
        let store = empty_store();
        let hub = Hub::new(&store, HubOptions::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());

        for n in 0..10_000 {
            let offset = if n % 2 == 0 { n } else { -n };
            let id = await_progress(&mut stream, 1_000_000 + offset);
            cancel_confirmed(&mut stream, id);
        }
        assert_eq!(hub.scheduled_wakes.len(), 1);

        // A stream that was woken too early schedules its next wake-up.
        let id = await_progress(&mut stream, 4);
        cancel_confirmed(&mut stream, id);
        await_progress(&mut stream, 6);

        let cx = &mut Context::from_waker(Waker::noop());
        let mut notes = Vec::new();
        for _ in 2..=7 {
            put_key(&store, "other", 0);
            while stream.poll_changed(cx).is_ready() {
                notes.extend(
                    std::iter::from_fn(|| stream.next_response())
                        .filter(|response| !response.canceled),
                );
            }
        }

        let notes: Vec<_> = notes
            .iter()
            .map(|note| (note.watch_id, note.header.unwrap().revision))
            .collect();
        assert_eq!(notes, [(-1, 5)]);

        // A later stream can get the same id, and must not inherit the wake-up.
        await_progress(&mut stream, 1_000_000);
        assert_eq!(hub.scheduled_wakes.len(), 1);
        drop(stream);
        assert_eq!(hub.scheduled_wakes.len(), 0);
    }

    #[test]
    fn cached_previous_values_have_a_memory_limit() {
        let store = empty_store();
        let options = HubOptions {
            recent_bytes: 100_000,
            cache_bytes: 4 << 20,
            ..HubOptions::default()
        };
        let hub = Hub::new(&store, options.clone());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());

        for n in 0..50 {
            put_key(&store, &format!("k{n}"), 100_000);
        }
        let request = WatchCreateRequest {
            key: "k".into(),
            range_end: "l".into(),
            prev_kv: true,
            ..Default::default()
        };
        create_confirmed(&mut stream, request);

        for n in 0..50 {
            delete_key(&store, &format!("k{n}"));
            let event = stream.next_response().unwrap().events.remove(0);
            assert_eq!(event.prev_kv.unwrap().value.len(), 100_000);
            assert!(hub.recent.read().bytes() <= options.recent_bytes + options.cache_bytes / 4);
        }
        assert_eq!(hub.prev_kvs().bytes() / 100_000, 10);
    }

    #[test]
    fn streams_are_notified_once_per_change() {
        let store = empty_store();
        let hub = Hub::new(&store, HubOptions::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        for len in 1..=50 {
            stream.create(watch_of(&"k".repeat(len), "z"));
            stream.create(watch_of(&"k".repeat(len), "l"));
        }
        let key = "k".repeat(50);
        stream.create(watch_of(&key, ""));

        let streams = hub.matching_streams([key.as_bytes(); 2].into_iter());
        assert_eq!(streams.len(), 1);
    }

    #[test]
    fn streams_of_a_shared_range_are_notified_once_until_they_run() {
        for range_end in ["", "l", "z"] {
            let store = empty_store();
            let hub = Hub::new(&store, HubOptions::default());
            let mut streams = Vec::new();
            for _ in 0..100 {
                let mut stream = WatchStream::open(&hub, StreamOptions::default());
                stream.create(watch_of("k", range_end));
                streams.push(stream);
            }

            let mut events = 0;
            for puts in [1, 10, 200] {
                hub.wakes.begin();
                for _ in 0..puts {
                    put_key(&store, "k", 0);
                    put_key(&store, "a", 0);
                }
                assert_eq!(hub.wakes.end().len(), streams.len());

                events += puts;
                for stream in &mut streams {
                    while stream.next_response().is_some() {}
                    assert_eq!(stream.sent().events, events);
                }
            }
        }
    }

    #[test]
    fn a_large_delete_of_other_keys_concerns_a_stream_only_if_more_may_have_changed() {
        for (breaks_history, is_filter_damaged) in [(false, false), (true, false), (false, true)] {
            let mut options = Options::default();
            options.tombstone_bytes = 0;
            let store = Arc::new(Store::open(MemoryEngine::default(), options).unwrap());
            put_key(&store, "deleted", 0);

            let hub = Hub::new(&store, HubOptions::default());
            let mut stream = WatchStream::open(&hub, StreamOptions::default());
            create_confirmed(&mut stream, watch_of("k", ""));
            if is_filter_damaged {
                let unknown = Span::of(&KeyInterval::key("unknown"));
                let remove = || hub.filter.remove(StreamId(0), &unknown);
                assert!(planned::expect("filter", remove).is_err());
            }

            let delete = DeleteRangeRequest {
                key: "d".into(),
                range_end: "e".into(),
                ..Default::default()
            };
            let after_delete = hub.revision().next().next();
            let committed = store.write(|group| {
                group.delete_range(&delete)?;
                if breaks_history {
                    group.break_history(after_delete);
                }
                Ok(())
            });
            committed.unwrap();

            let first_notified = hub.streams.read()[0].inbox.first(hub.revision());
            assert_eq!(
                first_notified.is_some(),
                breaks_history || is_filter_damaged
            );
        }
    }

    #[test]
    fn streams_end_if_a_commit_goes_back_in_time() {
        let store = empty_store();
        let hub = Hub::new(&store, HubOptions::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        create_confirmed(&mut stream, watch_of("k", ""));
        put_key(&store, "k", 0);
        assert!(stream.next_response().is_some());

        // The stream has passed the next revision, and would skip its events.
        let commit = Commit {
            records: Arc::new([]),
            revision: hub.revision().previous(),
            compacted: None,
            skipped_to: Revision::ZERO,
            oldest_known_revision: Revision::ZERO,
            is_replacement: false,
            is_rewrite: false,
            large_deletes: Vec::new(),
        };
        planned::expect("was committed after", || hub.committed(&commit));

        assert!(stream.next_response().is_none());
        assert_eq!(stream.error(), Some(StreamError::Internal));
    }

    #[test]
    fn every_stream_is_notified_if_the_filter_is_damaged() {
        let store = empty_store();
        let hub = Hub::new(&store, HubOptions::default());
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        create_confirmed(&mut stream, watch_of("k", ""));

        // Lose the stream's range, and notice it when it is removed again.
        let id = StreamId(0);
        let span = Span::of(&KeyInterval::key("k"));
        hub.filter.remove(id, &span).unwrap();
        assert!(planned::expect("filter", || hub.filter.remove(id, &span)).is_err());

        put_key(&store, "k", 0);
        assert_eq!(
            stream.next_response().map(|response| response.events.len()),
            Some(1)
        );
        hub.filter.add(id, &span);
    }
}
