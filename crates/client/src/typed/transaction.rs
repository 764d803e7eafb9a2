//! Collections in optimistic transactions.

use std::sync::Arc;

use bytes::Bytes;
use stentor_conventions::debug_fields;

use crate::txn::stm::Transaction;
use crate::typed::Collection;
use crate::{Error, ErrorKind, IntoBytes, KeyValue, Result};

/// A [`Collection`] whose reads and writes are part of a transaction; see [`Collection::within`].
pub struct TransactionalCollection<T> {
    collection: Collection<T>,
    transaction: Transaction,
}

impl<T: Send + Sync + 'static> Collection<T> {
    /// Returns this collection as a part of a [transaction](crate::Client::stm), which can change several keys and
    /// collections atomically. If the collection is [fenced](Self::fenced) and is written, so is the whole transaction.
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let queued = &client.json::<String>("/queued/");
    /// let running = &client.json::<String>("/running/");
    /// client
    ///     .stm(|t| async move {
    ///         if let Some(job) = queued.within(&t).get("backup").await? {
    ///             queued.within(&t).delete("backup")?;
    ///             running.within(&t).put("backup", &job).await?;
    ///         }
    ///         Ok(())
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn within(&self, transaction: &Transaction) -> TransactionalCollection<T> {
        TransactionalCollection {
            collection: self.clone(),
            transaction: transaction.clone(),
        }
    }
}

impl<T: Send + Sync + 'static> TransactionalCollection<T> {
    /// Returns the value of a key, including the writes of this run, or `None` if the key doesn't exist.
    ///
    /// # Errors
    /// Returns [`InvalidValue`](ErrorKind::InvalidValue) if the value can't be decoded,
    /// [`InvalidArgument`](ErrorKind::InvalidArgument) if the transaction belongs to another client or can't reach the
    /// key from its namespace, and the errors of [`Transaction::get`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the read, which has no side effects.
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<T>> {
        let key = key.into_bytes();
        let Some(value) = self.transaction.get(self.locate(&key)?).await? else {
            return Ok(None);
        };
        let entry = self.collection.decode(KeyValue::new(key, value))?;
        Ok(Some(entry.into_value()))
    }

    /// Creates or changes a key when the run is committed. Like [`Collection::update`], it reads the key, keeps its
    /// lease, and doesn't erase what `T` doesn't know.
    ///
    /// # Errors
    /// Returns [`LossyUpdate`](ErrorKind::LossyUpdate) if `T` loses or changes a part of the stored value,
    /// [`InvalidArgument`](ErrorKind::InvalidArgument) if the value can't be encoded, and the errors of
    /// [`get`](Self::get).
    ///
    /// # Cancel safety
    /// If the future is dropped, nothing is written.
    pub async fn put(&self, key: impl IntoBytes, value: &T) -> Result<()> {
        let key = self.locate(&key.into_bytes())?;
        let value = self.collection.encode(value)?;

        let stored = self.transaction.stored(&key).await?;
        if let Some(stored) = &stored {
            self.collection.check_round_trip(stored)?;
        }

        self.transaction.add_fences(&self.collection.client.fences);
        match self
            .collection
            .lease
            .or(stored.and_then(|stored| stored.lease()))
        {
            Some(lease) => self.transaction.put_with_lease(key, value, lease),
            None => self.transaction.put(key, value),
        }
        Ok(())
    }

    /// Deletes a key when the run is committed.
    ///
    /// # Errors
    /// Returns [`InvalidArgument`](ErrorKind::InvalidArgument) in the same cases as [`get`](Self::get).
    pub fn delete(&self, key: impl IntoBytes) -> Result<()> {
        let key = self.locate(&key.into_bytes())?;
        self.transaction.add_fences(&self.collection.client.fences);
        self.transaction.delete(key);
        Ok(())
    }

    /// Converts a key of the collection to the same key in the namespace of the transaction.
    fn locate(&self, key: &Bytes) -> Result<Bytes> {
        let (own, other) = (&self.collection.client, self.transaction.client());
        let absolute = own.namespace.key(key.clone())?;

        match other.namespace.seen(&absolute) {
            Some(key) if Arc::ptr_eq(&own.shared_core, &other.shared_core) => Ok(key),
            _ => Err(Error::with(
                ErrorKind::InvalidArgument,
                "the transaction can't reach this collection: call `stm` on the client that has made the collection",
            )),
        }
    }
}

debug_fields!(TransactionalCollection<T> { collection });
