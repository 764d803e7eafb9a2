use crate::engine::Engine;
use crate::{Error, LeaseId, Skips, View, skips};

/// Data that an application keeps next to the keys, and changes together with them, such as a table of leases.
///
/// `Store<E>` holds a value of the extension in memory. A [`Group`](crate::Group) can change it like the keys, and the
/// group's batch contains the extension's own [records](crate::Group::put_record), so a crash leaves both or neither.
/// [`Store::published`](crate::Store::published) returns both as of the same commit. The value is cloned for each
/// group, so it should consist of persistent collections or `Arc`s.
///
/// ```
/// use std::sync::Arc;
///
/// use stentor_mvcc::engine::{Engine, Family, memory};
/// use stentor_mvcc::{Error, Extension, LeaseId, Store};
/// use stentor_proto::etcdserverpb::PutRequest;
///
/// /// Counts the writes since the store was created.
/// #[derive(Clone)]
/// struct Writes(u8);
///
/// impl Extension for Writes {
///     fn load(engine: &dyn Engine) -> Result<Writes, Error> {
///         let stored = engine.get(Family::Meta, b"writes")?;
///         Ok(Writes(stored.and_then(|bytes| bytes.first().copied()).unwrap_or(0)))
///     }
///
///     fn has_lease(&self, _: LeaseId) -> bool {
///         false
///     }
/// }
///
/// let disk = memory::Disk::new();
/// let store = Store::<Writes>::open_with(Arc::new(memory::MemoryEngine::open(&disk)?), Default::default())?;
/// store.write(|group| {
///     group.put(&PutRequest { key: "k".into(), ..Default::default() })?;
///     group.extension.0 += 1;
///     group.put_record("writes", vec![group.extension.0]);
///     Ok(())
/// })?;
/// let published = store.published();
/// assert_eq!((published.view.keys(), published.extension.0), (1, 1));
/// // A view keeps the engine open.
/// drop((published, store));
/// let store = Store::<Writes>::open_with(Arc::new(memory::MemoryEngine::open(&disk)?), Default::default())?;
/// assert_eq!(store.published().extension.0, 1);
/// # Ok::<(), Error>(())
/// ```
pub trait Extension: Clone + Send + Sync + 'static {
    /// Loads the data when a store is opened. The records are in [`Family::Meta`](crate::engine::Family::Meta).
    ///
    /// # Errors
    /// Fails if the storage engine fails, or if a record can't be read. The store can't be opened then.
    fn load(engine: &dyn Engine) -> Result<Self, Error>;

    /// Returns whether a put may attach its key to this lease. If not, the put is refused with `LeaseNotFound`.
    /// A group that removes a lease must also [delete its keys](crate::Group::delete_attached).
    fn has_lease(&self, lease: LeaseId) -> bool;

    /// Returns the revisions that the application has made the store jump over, with
    /// [`copy_changes`](crate::Group::copy_changes). By default there are none.
    fn skips(&self) -> &Skips {
        &skips::NONE
    }

    /// Returns whether the history of a [replacement](crate::Store::replace) begins with all of the history of the
    /// content that it replaces. By default, that is assumed.
    fn continues(_replacement: &Published<Self>, _replaced: &Published<Self>) -> bool {
        true
    }
}

/// No extension: keys can be attached to any lease.
impl Extension for () {
    fn load(_: &dyn Engine) -> Result<(), Error> {
        Ok(())
    }

    fn has_lease(&self, _: LeaseId) -> bool {
        true
    }
}

/// The keys and the data of an [`Extension`] as of the same commit.
#[derive(Clone)]
pub struct Published<E> {
    /// The keys and their history.
    pub view: View,
    /// Data of the extension.
    pub extension: E,
}
