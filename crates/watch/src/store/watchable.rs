use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use stentor_mvcc::engine::Engine;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_mvcc::{Options, Store, View};
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::kv::{
    Deleted, IntoBytes, KeyRange, KeyValue, Listing, Namespace, Revision, revision,
};
use stentor_proto::{KeyInterval, mvccpb};

use super::background::{self, Worker};
use super::watch::Watches;
use super::{Error, Result, Watch, txn};

/// Maximum number of conditions of a transaction, and of operations in each branch.
const MAX_TXN_OPS: usize = 10_000;

/// Number of pairs that a scan reads at a time.
const SCAN_PAIRS: i64 = 256;

/// An embedded key-value store with history and watches.
///
/// Keys and values are bytes. Each write that changes something creates a new [`Revision`] of the whole store. All changes
/// are kept as history **until you [compact](WatchableStore::compact) them**, so a program that writes a lot should do that
/// regularly.
///
/// | I want to | call |
/// |---|---|
/// | read a key, or a range of keys | [`get`](WatchableStore::get), [`list`](WatchableStore::list), [`scan`](WatchableStore::scan), [`count`](WatchableStore::count) |
/// | read them as they were | [`get_at`](WatchableStore::get_at), [`list_at`](WatchableStore::list_at) |
/// | write or delete | [`put`](WatchableStore::put), [`delete`](WatchableStore::delete), [`delete_range`](WatchableStore::delete_range) |
/// | change several keys atomically, or only if they have not changed | [`txn`](WatchableStore::txn) |
/// | get the keys, and then every change | [`list_then_watch`](WatchableStore::list_then_watch) |
/// | continue where my program stopped | [`watch`](WatchableStore::watch) with [`after`](Watch::after) |
/// | watch without async | [`Watch::blocking_next`] |
/// | free the space of old revisions | [`compact`](WatchableStore::compact) |
///
/// Keys, events and the operations of transactions are the same types as in `stentor-client`.
///
/// # Resuming after a restart
///
/// Save the [position](Watch::position) of a watch, and start the next one [after](Watch::after) it. If the results of the
/// work are in the same store, one transaction can save both, so that each change is processed exactly once.
///
/// ```
/// use stentor_watch::{Error, KeyRange, Revision, WatchableStore};
///
/// # let store = WatchableStore::in_memory()?;
/// # store.put("/orders/1", "tea")?;
/// let saved = store.get("/position")?.and_then(|pair| Revision::new(pair.value_str()?.parse().ok()?));
/// // Without `until_now`, the loop would wait for further changes.
/// let mut orders = store.watch(KeyRange::prefix("/orders/")).after(saved.unwrap_or(Revision::ZERO)).until_now();
/// while let Some(event) = orders.blocking_next() {
///     match event {
///         Ok(event) => println!("{:?}: {:?}", event.kind(), event.kv()),
///         Err(Error::Compacted { .. }) => todo!("changes were missed: start again with `list_then_watch`"),
///         Err(error) => return Err(error),
///     }
///     store.put("/position", orders.position().to_string())?;
/// }
/// # Ok::<(), Error>(())
/// ```
///
/// # Durability
///
/// A write returns when it is synced to the disk, so it survives a crash or a loss of power. No read or watch sees it
/// before that. Concurrent writes share a sync; to write many keys from one thread, put them into a transaction.
///
/// # Threads and async
///
/// A store is cheap to clone, and can be used from any thread. Its methods block: writes wait for the disk, so
/// async programs should call them in `spawn_blocking` or the like. A [`Watch`] never blocks its executor, and needs no
/// particular one.
///
/// A store has two threads. One reads history for watches. The other reclaims compacted space and saves the index, so that
/// the next start is quick; it reports failures with `tracing`. Both end when the last clone of the store is dropped.
///
/// # Limits
///
/// All keys are held in memory, at about 100 bytes each. Values are on disk, and should not exceed a few MiB. There are no
/// leases: a put with a lease is refused.
///
/// # Closing and errors
///
/// Dropping the last clone closes the store: its watches end with [`Error::Closed`], and its threads have ended and its
/// directory is free when the drop returns.
///
/// All methods fail with [`Error::InvalidArgument`] for an empty key or a range that ends before it begins, and with
/// [`Error::Storage`] if the disk fails.
#[derive(Clone)]
pub struct WatchableStore(pub(crate) Arc<EmbeddedStore>);

pub(crate) struct EmbeddedStore {
    watches: Watches,
    upkeep: Worker<()>,
    pub(crate) store: Arc<Store>,
}

impl WatchableStore {
    /// Opens the store in a directory. If the directory is missing or empty, creates a store at revision 1. Only its
    /// owner can read a directory that is created.
    ///
    /// # Errors
    /// Returns [`Error::InUse`] if the directory is open, [`Error::OfServer`] or [`Error::NotEmpty`] if it has other
    /// data, [`Error::Io`] if it can't be read or created, and [`Error::Storage`] if the store is damaged.
    #[cfg(feature = "rocksdb")]
    pub fn open(directory: impl AsRef<std::path::Path>) -> Result<WatchableStore> {
        let engine = super::directory::open(directory.as_ref())?;
        WatchableStore::on(engine, Options::default())
    }

    /// Creates an empty store at revision 1, whose data is lost when it is closed.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if its threads can't be started.
    pub fn in_memory() -> Result<WatchableStore> {
        WatchableStore::on(MemoryEngine::default(), Options::in_memory())
    }

    pub(crate) fn on(engine: impl Engine, mut options: Options) -> Result<WatchableStore> {
        options.max_txn_ops = MAX_TXN_OPS;
        let store = Arc::new(Store::open(engine, options).map_err(Error::storage)?);

        let upkeep = Worker::start("stentor-upkeep", {
            let store = store.clone();
            move |messages| background::upkeep(&store, &messages)
        })?;
        let watches = Watches::start(&store)?;

        Ok(WatchableStore(Arc::new(EmbeddedStore {
            watches,
            upkeep,
            store,
        })))
    }

    /// Returns the newest revision.
    pub fn revision(&self) -> Revision {
        self.0.store.view().revision()
    }

    /// Reads a key. Returns `None` if it doesn't exist.
    pub fn get(&self, key: impl IntoBytes) -> Result<Option<KeyValue>> {
        Ok(self.list(KeyRange::key(key))?.into_pairs().pop())
    }

    /// Reads a key as it was at a revision.
    ///
    /// # Errors
    /// Returns [`Error::Compacted`] or [`Error::FutureRevision`] if the store doesn't have the revision.
    pub fn get_at(&self, key: impl IntoBytes, revision: Revision) -> Result<Option<KeyValue>> {
        let listing = self.list_at(KeyRange::key(key), revision)?;
        Ok(listing.into_pairs().pop())
    }

    /// Reads a range into memory. For large ones, use [`scan`](Self::scan).
    pub fn list(&self, range: KeyRange) -> Result<Listing> {
        let view = self.0.store.view();
        self.list_in(&view, &range, view.revision())
    }

    /// Reads a range as it was at a revision.
    ///
    /// # Errors
    /// Returns the errors of [`get_at`](Self::get_at).
    pub fn list_at(&self, range: KeyRange, revision: Revision) -> Result<Listing> {
        // In a request, zero means the newest revision.
        self.list_in(&self.0.store.view(), &range, revision.max(Revision::FIRST))
    }

    fn list_in(&self, view: &View, range: &KeyRange, revision: Revision) -> Result<Listing> {
        let (key, range_end) = to_wire(range.covering())?;
        let request = RangeRequest {
            key,
            range_end,
            revision: revision.get(),
            ..RangeRequest::default()
        };

        let found = view.range(&request).map_err(|error| self.error(error))?;
        let pairs = pairs_in(range, found.kvs);
        Ok(Listing::new(pairs, revision, 0, 0, found.more))
    }

    /// Iterates over a range as it is now, in key order, with few pairs in memory. It doesn't see later writes. Compacted
    /// space is not reclaimed while the iterator exists.
    pub fn scan(&self, range: KeyRange) -> impl Iterator<Item = Result<KeyValue>> {
        let view = self.0.store.view();
        let first_request = to_wire(range.covering()).map(|(key, range_end)| RangeRequest {
            key,
            range_end,
            limit: SCAN_PAIRS,
            ..RangeRequest::default()
        });

        PagedScan {
            store: self,
            view,
            range,
            next_request: Some(first_request),
            page: Vec::new().into_iter(),
        }
    }

    /// Returns the number of keys in a range, without reading them.
    pub fn count(&self, range: KeyRange) -> Result<u64> {
        // The conversion only serves to refuse an invalid range.
        to_wire(range.covering())?;

        let view = self.0.store.view();
        Ok(range.parts().iter().map(|part| view.count(part)).sum())
    }

    /// Creates or changes a key. Returns the new revision once the write is [durable](WatchableStore#durability).
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<Revision> {
        let request = Namespace::default().put(txn::put(key, value))?;
        let result = self.0.store.put(request);
        let response = result.map_err(|error| self.error(error))?;
        Ok(revision(response.header.unwrap_or_default().revision))
    }

    /// Deletes a key, if it exists.
    pub fn delete(&self, key: impl IntoBytes) -> Result<Deleted> {
        self.delete_range(KeyRange::key(key))
    }

    /// Deletes all keys of a range in one revision.
    pub fn delete_range(&self, range: KeyRange) -> Result<Deleted> {
        self.txn()
            .then(txn::delete_range(range))
            .commit()?
            .into_deleted()
            .ok_or_else(txn::mismatch_error)
    }

    /// Removes the history before a revision. That revision can still be read and watched from, and no current value is
    /// lost. The space is reclaimed in the background, also after a restart.
    ///
    /// Watches that still need older changes end with [`Error::Compacted`], so compact no further than the
    /// [position](Watch::position) of those that must continue.
    ///
    /// # Errors
    /// Returns [`Error::Compacted`] if this revision was compacted already, and [`Error::FutureRevision`].
    pub fn compact(&self, revision: Revision) -> Result<()> {
        let result = self.0.store.compact(revision);
        result.map_err(|error| self.error(error))?;

        // Wake the thread that reclaims the space.
        let _ = self.0.upkeep.sender.send(Some(()));
        Ok(())
    }

    /// Watches the changes of a range from now on, or [from](Watch::from) an earlier revision. Errors, also those of an
    /// invalid range, are the last item of the watch.
    pub fn watch(&self, range: KeyRange) -> Watch {
        self.0.watches.watch(range, self.revision())
    }

    /// Reads a range, and watches all later changes: none is missed or repeated.
    pub fn list_then_watch(&self, range: KeyRange) -> Result<(Listing, Watch)> {
        let view = self.0.store.view();
        // The watch starts first, so that a compaction during a long list doesn't end it.
        let watch = self.0.watches.watch(range.clone(), view.revision());
        let listing = self.list_in(&view, &range, view.revision())?;
        Ok((listing, watch))
    }

    pub(crate) fn error(&self, error: stentor_mvcc::Error) -> Error {
        Error::of(&self.0.store, error)
    }
}

/// The iterator of [`WatchableStore::scan`].
struct PagedScan<'a> {
    store: &'a WatchableStore,
    view: View,
    range: KeyRange,
    /// An error if the range is invalid. `None` after the last page, and after an error.
    next_request: Option<Result<RangeRequest>>,
    page: std::vec::IntoIter<KeyValue>,
}

impl PagedScan<'_> {
    fn read_page(&mut self, request: RangeRequest) -> Result<()> {
        let found = self
            .view
            .range(&request)
            .map_err(|error| self.store.error(error))?;

        if found.more
            && let Some(last) = found.kvs.last()
        {
            let key = [&last.key[..], b"\0"].concat().into();
            self.next_request = Some(Ok(RangeRequest { key, ..request }));
        }

        self.page = pairs_in(&self.range, found.kvs).into_iter();
        Ok(())
    }
}

impl Iterator for PagedScan<'_> {
    type Item = Result<KeyValue>;

    fn next(&mut self) -> Option<Result<KeyValue>> {
        // A page can be empty after `pairs_in` has filtered it, so keep reading.
        while self.page.len() == 0 {
            let request = self.next_request.take()?;
            if let Err(error) = request.and_then(|request| self.read_page(request)) {
                return Some(Err(error));
            }
        }
        self.page.next().map(Ok)
    }
}

/// Checks an interval, and returns the key and the range end of a request.
pub(crate) fn to_wire(interval: &KeyInterval) -> Result<(Bytes, Bytes)> {
    if interval.start().is_empty() {
        return Err(Error::InvalidArgument("the key is empty"));
    }
    Ok(Namespace::default().to_wire(interval)?)
}

impl fmt::Debug for WatchableStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchableStore")
            .field("revision", &self.revision())
            .finish_non_exhaustive()
    }
}

/// Converts the pairs of a range's covering interval, and drops those outside the range; see [`KeyRange::segment`].
fn pairs_in(range: &KeyRange, mut pairs: Vec<mvccpb::KeyValue>) -> Vec<KeyValue> {
    pairs.retain(|pair| range.contains(&pair.key));
    Namespace::default().pairs(pairs)
}
