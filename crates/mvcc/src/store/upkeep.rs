//! Maintenance of a store and its engine.

use crate::engine::{Engine, Family, Sizes};
use crate::{Error, Extension, LogPosition, Store, failpoints, meta};

/// Returns the log position of the store in an engine; `None` if there is none, or if its restore is incomplete.
///
/// ```
/// use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
/// use stentor_mvcc::{LogPosition, Store, applied_position};
/// let disk = Disk::new();
/// assert_eq!(applied_position(&MemoryEngine::open(&disk)?)?, None);
/// let last = LogPosition { term: 1, index: 5 };
/// let store = Store::open(MemoryEngine::open(&disk)?, Default::default())?;
/// store.write(|group| Ok(group.applied = last))?;
/// drop(store);
/// assert_eq!(applied_position(&MemoryEngine::open(&disk)?)?, Some(last));
/// # Ok::<(), stentor_mvcc::Error>(())
/// ```
///
/// # Errors
/// Returns an error if the storage engine fails.
pub fn applied_position(engine: &dyn Engine) -> Result<Option<LogPosition>, Error> {
    if engine.get(Family::Meta, meta::RESTORING)?.is_some() {
        return Ok(None);
    }
    let progress = meta::progress(engine)?;
    Ok(progress.map(|p| LogPosition { term: p.applied_term, index: p.applied_index }))
}

impl<E: Extension> Store<E> {
    /// Returns the space used on disk.
    ///
    /// ```
    /// use stentor_mvcc::{Store, engine::memory};
    /// use stentor_proto::etcdserverpb::PutRequest;
    /// # let store = Store::open(memory::MemoryEngine::open(&memory::Disk::new())?, Default::default())?;
    /// let before = store.sizes()?;
    /// store.put(PutRequest { key: "k".into(), value: vec![0; 1000].into(), ..Default::default() })?;
    /// assert!(store.sizes()?.total > before.total + 1000);
    /// # Ok::<(), stentor_mvcc::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn sizes(&self) -> Result<Sizes, Error> {
        Ok(self.engine().sizes()?)
    }

    /// Returns the last log entry that would survive a crash at this moment. An external log needs only later entries.
    /// An engine that can't determine it first makes everything durable.
    ///
    /// ```
    /// use stentor_mvcc::engine::{Durability, memory};
    /// use stentor_mvcc::{LogPosition, Options, Store};
    /// let options = Options { durability: Durability::Buffered, ..Default::default() };
    /// let store = Store::open(memory::MemoryEngine::open(&memory::Disk::new())?, options)?;
    /// store.write(|group| Ok(group.applied = LogPosition { term: 1, index: 1 }))?;
    /// assert_eq!(store.persisted_position()?, LogPosition::default());
    /// store.flush()?;
    /// assert_eq!(store.persisted_position()?, LogPosition { term: 1, index: 1 });
    /// # Ok::<(), stentor_mvcc::Error>(())
    /// ```
    ///
    /// # Errors
    /// Fails if the storage engine fails, or if a record can't be read.
    pub fn persisted_position(&self) -> Result<LogPosition, Error> {
        let progress = meta::persisted_progress(&*self.engine())?.unwrap_or_default();
        Ok(LogPosition { term: progress.applied_term, index: progress.applied_index })
    }

    /// Makes everything applied so far durable.
    ///
    /// ```
    /// use stentor_mvcc::engine::{Durability, memory};
    /// use stentor_mvcc::{Options, Store};
    /// let disk = memory::Disk::new();
    /// let options = Options { durability: Durability::Buffered, ..Default::default() };
    /// let store = Store::open(memory::MemoryEngine::open(&disk)?, options)?;
    /// # store.put(stentor_proto::etcdserverpb::PutRequest { key: "k".into(), ..Default::default() })?;
    /// store.flush()?;
    /// disk.crash();
    /// let store = Store::open(memory::MemoryEngine::open(&disk)?, Default::default())?;
    /// assert_eq!(store.view().revision().get(), 2);
    /// # Ok::<(), stentor_mvcc::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn flush(&self) -> Result<(), Error> {
        Ok(self.engine().flush()?)
    }

    /// Aborts long operations of the engine, because the process is about to end. Nothing may be written afterwards.
    ///
    /// ```
    /// use stentor_mvcc::{Store, engine::memory};
    /// # let store = Store::open(memory::MemoryEngine::open(&memory::Disk::new())?, Default::default())?;
    /// store.flush()?;
    /// // A defragmentation on another thread does not hold the end up.
    /// store.interrupt();
    /// # Ok::<(), stentor_mvcc::Error>(())
    /// ```
    pub fn interrupt(&self) {
        self.engine().interrupt();
    }

    /// Returns the space of deleted data to the operating system, like etcd's defragmentation. Reads and writes
    /// continue.
    ///
    /// ```
    /// # use stentor_mvcc::{Store, engine::memory};
    /// # let store = Store::open(memory::MemoryEngine::open(&memory::Disk::new())?, Default::default())?;
    /// let before = store.sizes()?;
    /// store.finish_compactions()?;
    /// store.defragment()?;
    /// assert!(store.sizes()?.total <= before.total);
    /// # Ok::<(), stentor_mvcc::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn defragment(&self) -> Result<(), Error> {
        let engine = self.engine();
        failpoints::BEFORE_DEFRAGMENT.hit();
        engine.reclaim(Family::History, None)?;
        Ok(engine.reclaim(Family::Meta, None)?)
    }
}
