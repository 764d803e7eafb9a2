//! The copies of other collections that handlers can read.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use stentor_conventions::debug_fields;

use crate::controller::Context;
use crate::typed::Collection;
use crate::{Client, Entry, Error, ErrorKind, Result};

/// The last good entries of a collection, by their keys.
pub(super) type Entries<U> = BTreeMap<Bytes, Arc<Entry<U>>>;

/// The copy of a collection that a controller [watches](crate::controller::Controller::watches); see
/// [`Context::watched`].
///
/// It changes by whole revisions, and before the keys that depend on a change are run. If a new value can't be decoded,
/// it keeps the last good one.
pub struct Watched<U> {
    /// The client of the collection, by which handlers name the copy.
    client: Client,
    pub(super) entries: RwLock<Entries<U>>,
}

/// The [`Watched`] collections of a controller, whatever their types.
pub(super) type WatchedCollections = Vec<Arc<dyn Any + Send + Sync>>;

impl<U> Watched<U> {
    pub(super) fn new(client: &Client) -> Arc<Watched<U>> {
        Arc::new(Watched {
            client: client.clone(),
            entries: RwLock::default(),
        })
    }

    /// Returns one key.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Arc<Entry<U>>> {
        self.entries.read().get(key.as_ref()).cloned()
    }

    /// Returns the entries with a common key prefix in key order, all at one revision. The prefix `""` selects all.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Vec<Arc<Entry<U>>> {
        let prefix = prefix.as_ref();
        let entries = self.entries.read();
        entries
            .range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(_, entry)| entry.clone())
            .collect()
    }

    fn is_copy_of(&self, collection: &Collection<U>) -> bool {
        let other = &collection.client;
        self.client.namespace == other.namespace
            && Arc::ptr_eq(&self.client.shared_core, &other.shared_core)
    }
}

impl<S> Context<S> {
    /// Returns the controller's copy of a collection that it [watches](crate::controller::Controller::watches). A run
    /// finds there the change that has caused it, which a separate [`Reflector`](crate::Reflector) may not have yet.
    ///
    /// # Errors
    /// Returns [`InvalidArgument`](ErrorKind::InvalidArgument) if the controller doesn't watch this collection.
    pub fn watched<U: Send + Sync + 'static>(
        &self,
        collection: &Collection<U>,
    ) -> Result<&Watched<U>> {
        let mut copies = self
            .watched
            .iter()
            .filter_map(|copy| copy.downcast_ref::<Watched<U>>());
        copies.find(|copy| copy.is_copy_of(collection)).ok_or_else(|| {
            Error::with(
                ErrorKind::InvalidArgument,
                "the controller has no copy of this collection: pass it to `Controller::watches`",
            )
        })
    }
}

debug_fields!(Watched<U> { client });
