//! The store: commits groups of writes and publishes the new state. Its modules open it, and maintain it afterwards.

pub(crate) mod compaction;
pub(crate) mod index_checkpoint;
pub(crate) mod observer;
mod obsolete;
mod open;
pub(crate) mod options;
mod rebuild;
pub(crate) mod runs;
mod scanned_sizes;
mod space;
pub(crate) mod unfinished;
pub(crate) mod upkeep;

use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{self, Arc, MutexGuard, OnceLock, PoisonError, Weak};

use arc_swap::ArcSwap;
use parking_lot::{FairMutex, Mutex};
use stentor_conventions::cpu;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, TxnRequest, TxnResponse,
};
use stentor_proto::{EtcdError, Revision};

use crate::engine::{Batch, Durability, Engine, EngineError, Family};
use crate::key_index::KeyIndex;
use crate::read::state::{Epoch, PublishedState};
use crate::store::compaction::Compactor;
use crate::store::index_checkpoint::{LastCheckpoint, replay_cost};
use crate::store::observer::LargeDeleteKeys;
use crate::{
    Commit, Error, Extension, Group, Observer, Options, Published, Record, Responses, View, check,
    failpoints, meta,
};

/// Room for the record of the progress in a batch, in bytes.
const PROGRESS_BYTES: usize = 96;

/// A multi-version key-value store.
///
/// Writes are evaluated one after the other. Reads use a [`View`] and never wait for writes. All methods can be called
/// from any thread. Methods that write or read from disk block.
///
/// `E` is data that an application keeps next to the keys; see [`Extension`]. The methods for single writes, such as
/// [`Store::put`], exist only without an extension, since it may have to check or follow each write.
pub struct Store<E = ()> {
    published: ArcSwap<Published<E>>,
    writer: sync::Mutex<StoreWriter>,
    queue: Mutex<Vec<Arc<dyn Queued>>>,
    /// Replaced as a whole, so that it can be read without holding the lock.
    observers: Mutex<Arc<[Weak<dyn Observer>]>>,
    /// Fair, because the steps of a compaction follow each other closely and would starve other threads.
    compactor: FairMutex<Compactor>,
    checkpoint: Mutex<LastCheckpoint>,
    /// Held while a checkpoint is written, to allow only one at a time. Locks are taken in the order `checkpointing`,
    /// `compactor`, `checkpoint`, `writer`.
    checkpointing: Mutex<()>,
    /// [Cost](replay_cost) of the changes written or read from history. Indicates how much a checkpoint would save.
    history_cost: AtomicU64,
    pub(crate) options: Options,
}

struct StoreWriter {
    index: KeyIndex,
    /// Epochs that readers may still hold.
    retired: Vec<Weak<Epoch>>,
    /// The first failed write. All later writes are refused.
    failed: Option<Error>,
    /// True if a large group wasn't committed, and may have left records behind.
    has_unfinished_group: bool,
}

impl StoreWriter {
    fn new(index: KeyIndex) -> StoreWriter {
        StoreWriter {
            index,
            retired: Vec::new(),
            failed: None,
            has_unfinished_group: false,
        }
    }

    /// Refuses all writes after a failed one. Only a buffered write without disk space may be retried: if the engine
    /// can't recover, the retry fails with another error.
    fn fail(&mut self, error: EngineError, durability: Durability) -> Error {
        let is_transient =
            durability == Durability::Buffered && matches!(error, EngineError::Full(_));
        let error = Error::from(error);
        if !is_transient {
            self.failed = Some(error.clone());
        }
        error
    }
}

/// Calls [`Observer::responded`] when dropped, on every exit path. Create the guard before [`Store::write`], and drop
/// it after sending the responses, so that observers postpone less urgent work until then.
#[must_use = "observers are notified when this is dropped"]
pub struct ResponseGuard<'a>(&'a Mutex<Arc<[Weak<dyn Observer>]>>);

impl ResponseGuard<'_> {
    /// Creates a guard for the next group of a store.
    pub fn new<E>(store: &Store<E>) -> ResponseGuard<'_> {
        ResponseGuard(&store.observers)
    }
}

impl Drop for ResponseGuard<'_> {
    fn drop(&mut self) {
        // Release the lock before calling observers, so that the next group need not wait.
        let observers = self.0.lock().clone();
        for observer in observers.iter().filter_map(Weak::upgrade) {
            observer.responded();
        }
    }
}

/// A write that waits for the writer.
trait Queued: Send + Sync {
    /// Evaluates the write and keeps its response.
    fn evaluate(&self, group: &mut Group<'_>) -> Result<(), Error>;

    /// Called once the group is committed or has failed.
    fn finish(&self, committed: &Result<(), Error>);
}

/// A queued call of [`Store::put`] or a similar method, with slots for its results.
struct SingleWrite<F, R> {
    time_unix_ms: u64,
    evaluate: F,
    response: OnceLock<Result<R, EtcdError>>,
    committed: OnceLock<Result<(), Error>>,
}

impl<F, R> Queued for SingleWrite<F, R>
where
    F: Fn(&mut Group<'_>) -> Result<R, Error> + Send + Sync,
    R: Send + Sync,
{
    fn evaluate(&self, group: &mut Group<'_>) -> Result<(), Error> {
        group.applied.index += 1;
        group.begin(self.time_unix_ms, Responses::Awaited);

        // A refusal concerns only this write. Any other error fails the whole group.
        let response = match (self.evaluate)(group) {
            Ok(response) => Ok(response),
            Err(Error::Refused(error)) => Err(error),
            Err(error) => return Err(error),
        };
        self.response
            .set(response)
            .map_err(|_| Error::bug("a write was evaluated twice"))
    }

    fn finish(&self, committed: &Result<(), Error>) {
        // Only the thread that took the write from the queue gets here.
        let _ = self.committed.set(committed.clone());
    }
}

impl Store {
    /// Opens the store in an engine, or creates one at revision 1 if the engine is empty. The history of a large store
    /// is read by up to four threads.
    ///
    /// # Errors
    /// Fails if the storage engine fails, or if records are corrupt or contradict each other.
    pub fn open(engine: impl Engine, options: Options) -> Result<Store, Error> {
        Store::open_with(Arc::new(engine), options)
    }
}

impl<E: Extension> Store<E> {
    /// Like [`Store::open`], for a shared engine and any extension.
    ///
    /// # Errors
    /// Returns the errors of [`Store::open`] and [`Extension::load`].
    pub fn open_with(engine: Arc<dyn Engine>, options: Options) -> Result<Store<E>, Error> {
        let opened = open::load::<E>(engine, options.cache_bytes, &*options.is_stopping)?;
        Ok(Store {
            published: ArcSwap::from_pointee(opened.published),
            writer: sync::Mutex::new(StoreWriter::new(opened.index)),
            queue: Mutex::default(),
            observers: Mutex::new(Arc::new([])),
            compactor: FairMutex::new(opened.compactor),
            checkpoint: Mutex::new(opened.checkpoint),
            checkpointing: Mutex::new(()),
            history_cost: AtomicU64::new(opened.cost),
            options,
        })
    }

    /// Returns the memory in bytes that the cache of pairs uses now.
    pub fn cache_bytes(&self) -> u64 {
        self.view().state().cache.bytes()
    }

    /// Frees the cached pairs that weren't read since the last call. Call it every few minutes: the cache admits a pair
    /// that is read twice between two calls.
    pub fn expire_cache(&self) {
        self.view().state().cache.expire();
    }

    /// Returns a view of the current state.
    pub fn view(&self) -> View {
        self.published.load().view.clone()
    }

    /// Returns a view of the current state, with the extension's data as of the same commit.
    pub fn published(&self) -> Arc<Published<E>> {
        self.published.load_full()
    }

    /// Reads from the current state. Faster than [`Store::published`], but `read` must be short: it delays the release
    /// of old states.
    pub fn peek<T>(&self, read: impl FnOnce(&Published<E>) -> T) -> T {
        read(&self.published.load())
    }

    fn publish(&self, state: PublishedState, extension: E) {
        self.published.store(Arc::new(Published {
            view: View::new(state),
            extension,
        }));
    }

    /// Registers an observer for all following groups, until it is dropped. Returns the state just before the first
    /// reported group.
    pub fn observe(&self, observer: &Arc<impl Observer + 'static>) -> View {
        let _no_group_between = self.writer();
        self.add_observer(observer);
        self.view()
    }

    /// Like [`Store::observe`], but passes the current state to `create`, which builds the observer. Writes wait for
    /// `create`, so it must not write to the store.
    pub fn observe_with<O: Observer + 'static>(
        &self,
        create: impl FnOnce(View) -> Arc<O>,
    ) -> Arc<O> {
        let _no_group_between = self.writer();
        let observer = create(self.view());
        self.add_observer(&observer);
        observer
    }

    fn add_observer(&self, observer: &Arc<impl Observer + 'static>) {
        let observer = Arc::<_>::downgrade(observer) as Weak<dyn Observer>;
        let mut observers = self.observers.lock();
        *observers = observers.iter().cloned().chain([observer]).collect();
    }

    /// Calls `listener` when [damage](Error::is_damage) is first found, by whichever read, write or background work,
    /// or at once if some was found already. It is called before the failed operation returns, on its thread, and must
    /// not block or use the store. Replaces an earlier listener.
    pub fn on_damage(&self, listener: impl Fn(&Error) + Send + Sync + 'static) {
        let _no_replacement_between = self.writer();
        self.engine()
            .damage()
            .set_listener(Some(Arc::new(listener)));
    }

    /// Evaluates a group of writes and commits them: in a single batch with a single sync (if the store is responsible
    /// for durability), published together. Returns what `evaluate` returned.
    ///
    /// ```
    /// use stentor_mvcc::{LogPosition, Responses, Store, engine::memory::MemoryEngine};
    /// use stentor_proto::etcdserverpb::PutRequest;
    /// # let store = Store::open(MemoryEngine::default(), Default::default())?;
    /// // Apply the fifth entry of a log.
    /// store.write(|group| {
    ///     group.begin(1_700_000_000_000, Responses::Awaited);
    ///     group.put(&PutRequest { key: "k".into(), ..Default::default() })?;
    ///     group.applied = LogPosition { term: 1, index: 5 };
    ///     Ok(())
    /// })?;
    /// assert_eq!(store.view().applied().index, 5);
    /// # Ok::<(), stentor_mvcc::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the error of `evaluate`, or an error of the storage engine. The group then has no visible effect.
    pub fn write<T>(
        &self,
        evaluate: impl FnOnce(&mut Group<'_, E>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.write_locked(&mut self.writer(), evaluate)
    }

    /// Locks the writer. Uses the standard library's lock, which sleeps: a lock that spins and yields first can wait
    /// for milliseconds on a busy CPU, although it is free again in no time.
    fn writer(&self) -> MutexGuard<'_, StoreWriter> {
        // Ignores poisoning, since a group that panicked has changed nothing.
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_locked<T>(
        &self,
        writer: &mut StoreWriter,
        evaluate: impl FnOnce(&mut Group<'_, E>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        // A failed batch may be on disk after all. Another group would give its revisions to other changes.
        if let Some(failed) = &writer.failed {
            return Err(failed.clone());
        }

        let published = self.published.load_full();
        let base = published.view.state();
        // Roll back first: leftover records lie just beyond the store's revision, and would become part of history
        // when this group advances it.
        if writer.has_unfinished_group {
            unfinished::roll_back(&*base.engine)?;
        }

        // Work on a copy, which is free. If the group fails or panics, the index remains unchanged.
        let mut group = Group::new(
            base,
            published.extension.clone(),
            writer.index.clone(),
            self.options.tombstone_bytes,
        );
        let evaluated = evaluate(&mut group)?;
        if group.is_incomplete {
            return Err(Error::bug(
                "a group was to be committed although one of its writes had failed",
            ));
        }
        group.sum_up();
        group
            .attachments
            .audit(|key, lease| group.contains(key) && group.extension.has_lease(lease));

        // Set before the commit, which may fail after it has written some of the records.
        writer.has_unfinished_group = self.is_written_ahead(&group);
        self.commit(&mut group, base)
            .map_err(|error| writer.fail(error, self.options.durability))?;
        writer.has_unfinished_group = false;

        // Publish only what was written. Readers fetch the records that the index names from the engine, and a watcher
        // can't take back the event of a write that has failed.
        group.serve_deferred_reads();
        self.publish_group(writer, base, group);
        Ok(evaluated)
    }

    /// Returns whether a group is too large for one batch.
    fn is_written_ahead(&self, group: &Group<'_, E>) -> bool {
        !group.large_deletes.is_empty()
            || group.history_bytes() > self.options.tombstone_bytes as u64
    }

    /// Writes an evaluated group.
    fn commit(&self, group: &mut Group<'_, E>, base: &PublishedState) -> Result<(), EngineError> {
        let is_compaction = group.compacted != base.compacted;
        if let Some(why) = failpoints::BEFORE_COMMIT.hit_value() {
            return Err(EngineError::Io(why));
        }
        if is_compaction {
            failpoints::BEFORE_COMPACTION_COMMIT.hit();
        }

        // The records of a large group go first, and the batch with the new revision last. Batches survive a crash in
        // their order, so the revision never survives without all of its changes.
        let mut batch = mem::take(&mut group.batch);
        if self.is_written_ahead(group) {
            let batch_bytes = self.options.tombstone_bytes / unfinished::BATCHES;
            unfinished::write(&*base.engine, group, batch_bytes)?;
            batch.delete(Family::Meta, meta::UNFINISHED);
        } else {
            add_records(&mut batch, &group.records);
        }
        add_progress(&mut batch, group, base);
        base.engine.write(batch, self.options.durability)?;

        if is_compaction {
            failpoints::AFTER_COMPACTION_COMMIT.hit();
        }
        failpoints::AFTER_COMMIT.hit();
        Ok(())
    }

    /// Publishes a written group and notifies the observers.
    fn publish_group(&self, writer: &mut StoreWriter, base: &PublishedState, group: Group<'_, E>) {
        let is_compaction = group.compacted != base.compacted;
        // Existing views may still read below the new compacted revision, so reclaiming waits until their epoch is
        // dropped. Later views get a new epoch, so that they don't delay reclaiming.
        let epoch = if is_compaction {
            writer.retired.push(Arc::downgrade(&base.epoch));
            Arc::new(Epoch)
        } else {
            base.epoch.clone()
        };
        let cost = replay_cost_of(&group, base);

        base.cache.update(&group.records);
        let state = PublishedState {
            engine: base.engine.clone(),
            cache: base.cache.clone(),
            pinned: None,
            index: group.index.view(),
            attachments: group.attachments,
            revision: group.revision,
            compacted: group.compacted,
            skips: group.extension.skips().clone(),
            compaction_finished: base.compaction_finished,
            compaction_begun: base.compaction_begun,
            discarded: base
                .discarded
                .with_oldest_known(group.oldest_known_revision),
            logical_bytes: group.logical_bytes,
            retained_bytes: base.retained_bytes,
            reclaimed_bytes: base.reclaimed_bytes,
            applied: group.applied,
            latest_unix_ms: group.latest_unix_ms,
            sums: group.sums,
            epoch,
        };
        let skipped_to = state.skips.newest();
        self.publish(state, group.extension);
        writer.index = group.index;
        self.history_cost.fetch_add(cost, Ordering::Relaxed);
        // Followers and embedded stores get their writes without a request of their own.
        cpu::note_request();

        // Notify after publishing: a watcher that learns of a revision reads it from the store's current view. The
        // writer is still locked, which keeps the commits in order.
        if group.revision != base.revision || is_compaction {
            let large_deletes = group
                .large_deletes
                .into_iter()
                .map(|delete| LargeDeleteKeys(delete.keys))
                .collect();
            self.notify(&Commit {
                records: group.records.into(),
                revision: group.revision,
                compacted: group.compacted,
                skipped_to,
                oldest_known_revision: group.oldest_known_revision,
                is_replacement: false,
                is_rewrite: false,
                large_deletes,
            });
        }
    }

    fn notify(&self, commit: &Commit) {
        let observers = self.observers.lock().clone();
        let mut is_any_gone = false;
        for observer in observers.iter() {
            match observer.upgrade() {
                Some(observer) => observer.committed(commit),
                None => is_any_gone = true,
            }
        }

        if is_any_gone {
            let mut observers = self.observers.lock();
            *observers = observers
                .iter()
                .filter(|observer| observer.strong_count() > 0)
                .cloned()
                .collect();
        }
    }

    /// Changes the extension's data outside of the log: `change` also adds the changed records to a batch. The change
    /// is durable when this returns, and is not part of the [running checksum](View::checksum).
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn change_extension(&self, change: impl FnOnce(&mut E, &mut Batch)) -> Result<(), Error> {
        let _no_group_between = self.writer();
        let Published {
            view,
            mut extension,
        } = Published::clone(&self.published());
        let mut batch = Batch::default();
        change(&mut extension, &mut batch);

        let state = view.state();
        state.engine.write(batch, Durability::Synced)?;
        // This change is not in the log, so an engine without its own log must write it to disk.
        state.engine.flush()?;

        self.publish(PublishedState::clone(state), extension);
        Ok(())
    }

    /// Returns the current engine of the store; see [`Store::replace`].
    pub fn engine(&self) -> Arc<dyn Engine> {
        self.published.load().view.state().engine.clone()
    }

    /// Returns the [cost](replay_cost) of the changes that were written or read from history.
    pub(crate) fn history_cost(&self) -> u64 {
        self.history_cost.load(Ordering::Relaxed)
    }

    /// Returns the current time of the store's [clock](Options::wall_clock), in milliseconds since the Unix epoch.
    pub fn now(&self) -> u64 {
        (self.options.wall_clock)()
    }

    /// Replaces the store's content by the content of another engine, for example a snapshot from another member.
    /// Existing views keep the old content; later ones and observers see the new one.
    ///
    /// # Errors
    /// Returns the errors of [`Store::open`]. The store remains unchanged.
    pub fn replace(&self, engine: Arc<dyn Engine>) -> Result<(), Error> {
        let _responding = ResponseGuard::new(self);
        // Load before taking the locks: this is slow, and the only step that can fail.
        let mut opened = open::load::<E>(engine, self.options.cache_bytes, &|| false)?;

        let mut compactor = self.compactor.lock();
        let mut checkpoint = self.checkpoint.lock();
        let mut writer = self.writer();
        *checkpoint = opened.checkpoint;
        self.history_cost.store(opened.cost, Ordering::Relaxed);
        compactor.replace(opened.compactor);
        *writer = StoreWriter::new(opened.index);

        // Count all old content as reclaimed: from now on, only readers that pinned the old engine keep it alive.
        let old = self.view();
        opened.published.view = View::new(PublishedState {
            reclaimed_bytes: old.state().reclaimed_bytes + old.logical_bytes(),
            ..PublishedState::clone(opened.published.view.state())
        });
        drop(old);

        let view = &opened.published.view;
        let commit = Commit {
            records: Arc::new([]),
            revision: view.revision(),
            compacted: view.compacted(),
            skipped_to: view.skips().newest(),
            oldest_known_revision: view.state().discarded.oldest_known_revision,
            is_replacement: true,
            is_rewrite: !E::continues(&opened.published, &self.published.load()),
            large_deletes: Vec::new(),
        };

        // Move the damage listener to the new engine. Damage of the old content no longer matters.
        let listener = self.engine().damage().set_listener(None);
        view.state().engine.damage().set_listener(listener);

        self.published.store(Arc::new(opened.published));
        self.notify(&commit);
        Ok(())
    }
}

impl Store {
    /// Evaluates a write and commits it. Concurrent callers share one batch and one sync.
    fn execute<R: Clone + Send + Sync + 'static>(
        &self,
        write: impl Fn(&mut Group<'_>) -> Result<R, Error> + Send + Sync + 'static,
    ) -> Result<R, Error> {
        let queued_write = Arc::new(SingleWrite {
            time_unix_ms: self.now(),
            evaluate: write,
            response: OnceLock::new(),
            committed: OnceLock::new(),
        });
        self.queue.lock().push(queued_write.clone());

        // Declared before the lock, so that observers do their less urgent work after it is released.
        let _responding = ResponseGuard::new(self);
        // The thread that gets the lock commits all queued writes, so another thread may already have committed ours.
        let mut writer = self.writer();
        if queued_write.committed.get().is_none() {
            self.commit_queued(&mut writer);
        }
        drop(writer);

        match (queued_write.committed.get(), queued_write.response.get()) {
            (Some(Err(error)), _) => Err(error.clone()),
            (Some(Ok(())), Some(response)) => Ok(response.clone()?),
            // The thread that took this write from the queue panicked.
            _ => Err(Error::Bug {
                detail: "another write of the same group has panicked".to_owned(),
            }),
        }
    }

    /// Commits all queued writes as one group.
    fn commit_queued(&self, writer: &mut StoreWriter) {
        let queued = mem::take(&mut *self.queue.lock());
        let committed = self.write_locked(writer, |group| {
            for write in &queued {
                write.evaluate(group)?;
            }
            Ok(())
        });

        // Store the results before unlocking: the other callers look for them as soon as they get the lock.
        for write in &queued {
            write.finish(&committed);
        }
    }

    /// Puts a key.
    ///
    /// # Errors
    /// Returns the errors of [`crate::check::put`], `KeyNotFound` for a put of a missing key with `ignore_value` or
    /// `ignore_lease`, or an error of the storage engine.
    pub fn put(&self, request: PutRequest) -> Result<PutResponse, Error> {
        check::put(&request)?;
        self.execute(move |group| group.put(&request))?.read()
    }

    /// Deletes a key or range.
    ///
    /// # Errors
    /// Fails if the key is empty, or if the storage engine fails.
    pub fn delete_range(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Error> {
        check::delete_range(&request)?;
        self.execute(move |group| group.delete_range(&request))?
            .read()
    }

    /// Runs a transaction.
    ///
    /// # Errors
    /// Returns the errors of [`crate::check::txn`], the error of the first operation that can't be served in the
    /// current state, or an error of the storage engine.
    pub fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        check::txn(&request, self.options.max_txn_ops)?;
        self.execute(move |group| group.txn(&request))?.read()
    }

    /// Makes history below `revision` unreadable immediately. [`Store::compact_step`] reclaims the space.
    ///
    /// # Errors
    /// Fails if the revision is above the newest one or was already compacted, or if the storage engine fails.
    pub fn compact(&self, revision: Revision) -> Result<Revision, Error> {
        self.execute(move |group| group.compact(revision))
    }
}

/// Returns the [cost](replay_cost) of the changes that a group adds to `base`.
fn replay_cost_of<E>(group: &Group<'_, E>, base: &PublishedState) -> u64 {
    let tombstones: u64 = group
        .large_deletes
        .iter()
        .map(|delete| u64::from(delete.len))
        .sum();
    let changes = group.records.len() as u64 + tombstones;
    let bytes = group.logical_bytes.saturating_sub(base.logical_bytes);
    replay_cost(changes, bytes)
}

fn add_records(batch: &mut Batch, records: &[Record]) {
    let bytes: usize = records
        .iter()
        .map(|record| size_of::<[u8; 12]>() + record.max_encoded_len())
        .sum();
    batch.reserve(records.len() + 1, bytes + PROGRESS_BYTES);

    for record in records {
        batch.put_with(Family::History, &record.id.to_bytes(), &|out| {
            record.encode_to(out)
        });
    }
}

/// Adds the store's own records, which make a group a part of the store.
fn add_progress<E>(batch: &mut Batch, group: &Group<'_, E>, base: &PublishedState) {
    let is_compaction = group.compacted != base.compacted;
    if is_compaction && let Some(compacted) = group.compacted {
        let compaction =
            meta::encode_compaction(compacted, base.compaction_finished, base.compaction_begun);
        batch.put(Family::Meta, meta::COMPACTION, compaction);
    }

    // Save the record of discarded deletes with every compaction. A new or restored store lacks it, and after a restart
    // would then treat everything up to the compacted revision as unknown.
    if is_compaction || group.oldest_known_revision != base.discarded.oldest_known_revision {
        let discarded = base
            .discarded
            .with_oldest_known(group.oldest_known_revision);
        discarded.save_after(&base.discarded, batch);
    }

    // The log position shares the batch of the changes. Otherwise a crash between the two would make the log repeat or
    // skip entries.
    let progress = meta::encode_progress(
        group.revision,
        group.logical_bytes,
        group.applied,
        group.latest_unix_ms,
        group.sums,
    );
    batch.put(Family::Meta, meta::PROGRESS, progress);
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::engine::memory::MemoryEngine;

    #[test]
    fn a_write_fails_if_the_thread_that_commits_its_group_panics() {
        let store = Store::open(MemoryEngine::default(), Options::default()).unwrap();
        let write = || store.execute::<()>(|_| panic!("simulated panic"));

        let results = thread::scope(|scope| {
            // Both writes queue up behind the lock, so whichever thread gets it takes them both.
            let writer = store.writer();
            let threads = [scope.spawn(write), scope.spawn(write)];
            while store.queue.lock().len() < threads.len() {
                thread::yield_now();
            }
            drop(writer);

            threads.map(|thread| thread.join())
        });

        let returned: Vec<_> = results.into_iter().flatten().collect();
        assert!(
            matches!(returned[..], [Err(Error::Bug { .. })]),
            "{returned:?}"
        );
    }
}
