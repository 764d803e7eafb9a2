use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use stentor_conventions::debug_fields;

use crate::client::Claim;
use crate::reason::{BoxError, Reason, describe};
use crate::reflector::{Latest, ReflectBuilder};
use crate::transport::runtime;
use crate::txn::stm::Transaction;
use crate::txn::{delete, key, put};
use crate::typed::codec::{Codec, has_same_bytes};
use crate::{
    Client, Conditional, DecodeError, Entry, Error, ErrorKind, Follow, IntoBytes, KeyRange,
    KeyValue, LeaseId, Result, Revision, Snapshot,
};

/// Keys with a common prefix, and values of one type; see `Client::json` and [`Client::collection`]. Cheap to clone.
///
/// All keys are relative to the prefix, in arguments and in results.
pub struct Collection<T> {
    /// Client of the prefix as a namespace.
    pub(crate) client: Client,
    codec: Arc<dyn Codec<T>>,
    /// Lease for new and changed keys.
    pub(super) lease: Option<LeaseId>,
    lossy_updates: LossyUpdates,
}

/// Determines how an update treats a stored value that the type doesn't write back in full.
#[derive(Clone, Copy, PartialEq)]
enum LossyUpdates {
    Refuse,
    Allow,
}

/// Result of one run of an update.
struct UpdatedValue<T> {
    /// The pair that the run has read.
    stored: Option<KeyValue>,
    /// The bytes that the run puts; `None` if nothing has changed.
    written: Option<Bytes>,
    value: T,
}

impl Client {
    /// Returns the collection of the keys with a prefix, with a custom encoding; see [`Codec`]. The prefix usually ends
    /// with a slash.
    pub fn collection<T: 'static>(
        &self,
        prefix: impl IntoBytes,
        codec: impl Codec<T>,
    ) -> Collection<T> {
        Collection {
            client: self.namespaced(prefix),
            codec: Arc::new(codec),
            lease: None,
            lossy_updates: LossyUpdates::Refuse,
        }
    }
}

impl<T: Send + Sync + 'static> Collection<T> {
    /// Returns a collection of the same keys that attaches each key it writes to a lease. The collection doesn't keep
    /// the lease alive.
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use std::time::Duration;
    ///
    /// let load = client.json::<f64>("/load/");
    /// let lease = client.lease(Duration::from_secs(10)).await?;
    /// load.with_lease(&lease).put("host-1", &0.7).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_lease(&self, lease: impl Into<LeaseId>) -> Collection<T> {
        Collection {
            lease: Some(lease.into()),
            ..self.clone()
        }
    }

    /// Returns a collection of the same keys whose updates discard whatever `T` doesn't write back, instead of
    /// failing with [`LossyUpdate`](ErrorKind::LossyUpdate). Use it once no program needs that any more.
    #[must_use]
    pub fn allow_lossy_updates(&self) -> Collection<T> {
        Collection {
            lossy_updates: LossyUpdates::Allow,
            ..self.clone()
        }
    }

    /// Reads a key. Returns `None` if it doesn't exist.
    ///
    /// # Errors
    /// Returns [`InvalidValue`](ErrorKind::InvalidValue) if the value can't be decoded, and the errors of
    /// [`Client::get`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<Entry<T>>> {
        let pair = self.client.get(key).await?;
        pair.map(|pair| self.decode(pair)).transpose()
    }

    /// Creates or replaces a key with exactly this value. The stored value isn't read, so all its fields are lost.
    /// To change a value that others change too, use [`update`](Self::update).
    ///
    /// # Errors
    /// Returns [`InvalidArgument`](ErrorKind::InvalidArgument) if the value can't be encoded, and the errors of
    /// [`Client::put`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the write may or may not have been applied.
    pub async fn put(&self, key: impl IntoBytes, value: &T) -> Result<Revision> {
        let key = key.into_bytes();
        let value = self.encode(value)?;

        if self.client.fences.is_empty() {
            return match self.lease {
                Some(lease) => self.client.put(key, value).lease(lease).await,
                None => self.client.put(key, value).await,
            };
        }

        // Only transactions check the locks of a fenced collection.
        let write = match self.lease {
            Some(lease) => put(key, value).lease(lease),
            None => put(key, value),
        };
        let outcome = self.client.txn().then(write).await?;
        Ok(outcome.revision)
    }

    /// Creates a key only if it does not exist. As with [`Client::create`], the compiler warns if you ignore the result:
    ///
    /// ```compile_fail
    /// # #![deny(unused_must_use)]
    /// # async fn example(owners: stentor_client::typed::Collection<u32>) -> stentor_client::Result<()> {
    /// owners.create("backup", &17).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`put`](Self::put).
    ///
    /// # Cancel safety
    /// If the future is dropped, the key may or may not have been created.
    pub async fn create(&self, key: impl IntoBytes, value: &T) -> Result<Conditional> {
        let key = key.into_bytes();
        let value = self.encode(value)?;
        self.put_if_unchanged(key, value, Revision::ZERO, self.lease)
            .await
    }

    /// Replaces the value of a key if it has not changed since `entry` was read. The lease is kept, as by
    /// [`update`](Self::update).
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let states = client.json::<String>("/states/");
    /// if let Some(state) = states.get("backup").await? {
    ///     let won = states.replace(&state, &"running".to_owned()).await?.is_done();
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`LossyUpdate`](ErrorKind::LossyUpdate) if `T` loses or changes a part of the stored value, and the
    /// errors of [`put`](Self::put).
    ///
    /// # Cancel safety
    /// If the future is dropped, the write may or may not have been applied.
    pub async fn replace(&self, entry: &Entry<T>, value: &T) -> Result<Conditional> {
        let pair = &entry.pair;
        self.check_round_trip(pair)?;

        let key = pair.key().clone();
        let value = self.encode(value)?;
        let lease = self.lease.or(pair.lease());
        self.put_if_unchanged(key, value, pair.mod_revision(), lease)
            .await
    }

    async fn put_if_unchanged(
        &self,
        key: Bytes,
        value: Bytes,
        known: Revision,
        lease: Option<LeaseId>,
    ) -> Result<Conditional> {
        let write = self.client.replace(key, value, known);
        match lease {
            Some(lease) => write.lease(lease).await,
            None => write.await,
        }
    }

    /// Changes the value of a key with a function, and returns the new value. If another client changes the key at the
    /// same time, the function runs again with that client's value (compare-and-set), so no update is lost.
    ///
    /// Updates of one key through a client and its clones take turns, so only other writers cause such a conflict.
    ///
    /// Nothing is written if the encoding stays the same, or if the values are equal and their encodings differ only in
    /// order: that of fields and elements for JSON, that of bytes otherwise.
    ///
    /// The key keeps its lease, unless the collection has
    /// [another one](Self::with_lease): then the key is attached to that, even if its value stays the same.
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let stock = client.json::<u32>("/stock/");
    /// let mut sold = false;
    /// stock
    ///     .update("apples", |left| {
    ///         // Set in each run, since only the last one counts.
    ///         sold = *left > 0;
    ///         *left = left.saturating_sub(1);
    ///     })
    ///     .await?;
    /// println!("sold: {sold}");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`KeyNotFound`](ErrorKind::KeyNotFound) if the key doesn't exist; see
    /// [`update_or_insert`](Self::update_or_insert).
    /// Returns [`InvalidValue`](ErrorKind::InvalidValue) if its value can't be decoded,
    /// [`InvalidArgument`](ErrorKind::InvalidArgument) if the new one can't be encoded,
    /// [`LossyUpdate`](ErrorKind::LossyUpdate) if `T` loses or changes a part of the stored value, and the errors of
    /// [`Client::stm`], including [`Conflict`](ErrorKind::Conflict) if other clients were faster in each of
    /// 64 attempts.
    ///
    /// # Cancel safety
    /// If the future is dropped, the write may or may not have been applied.
    pub async fn update(
        &self,
        key: impl IntoBytes,
        mut change: impl FnMut(&mut T) + Send,
    ) -> Result<Entry<T>>
    where
        T: PartialEq,
    {
        let key = key.into_bytes();
        self.read_modify_write(key.clone(), |value| {
            let Some(mut value) = value else {
                let key = key.escape_ascii().to_string();
                return Err(Error::with(ErrorKind::KeyNotFound, key));
            };
            change(&mut value);
            Ok(value)
        })
        .await
    }

    /// Like [`update`](Self::update), and creates the key if it doesn't exist. The function gets the current value, or
    /// `None`, and returns the new one.
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let visits = client.json::<u64>("/visits/");
    /// visits.update_or_insert("home", |visits| visits.unwrap_or(0) + 1).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`update`](Self::update), except [`KeyNotFound`](ErrorKind::KeyNotFound).
    ///
    /// # Cancel safety
    /// If the future is dropped, the write may or may not have been applied.
    pub async fn update_or_insert(
        &self,
        key: impl IntoBytes,
        mut change: impl FnMut(Option<T>) -> T + Send,
    ) -> Result<Entry<T>>
    where
        T: PartialEq,
    {
        self.read_modify_write(key.into_bytes(), move |value| Ok(change(value)))
            .await
    }

    /// Writes the value that the function returns for the current one, if the value or the lease is different.
    async fn read_modify_write(
        &self,
        key: Bytes,
        change: impl FnMut(Option<T>) -> Result<T> + Send,
    ) -> Result<Entry<T>>
    where
        T: PartialEq,
    {
        runtime::current()?;
        let turn = self.wait_for_turn(&key).await;

        // The future of each run calls `change`, and the mutex lets them all borrow it. It is never contended.
        let change = Mutex::new(change);
        let committed = self
            .client
            .stm(|transaction| self.run_update(transaction, &key, turn.as_ref(), &change))
            .await?;

        let UpdatedValue {
            stored,
            written,
            value,
        } = committed.value;
        let mut pair = stored.unwrap_or_else(|| KeyValue::missing(key, committed.revision));
        if let Some(bytes) = written {
            pair = pair.replaced(bytes, self.lease, committed.revision);
        }
        Ok(Entry { pair, value })
    }

    /// Waits until this client's earlier updates of the key have finished. If n updates raced, they would need up to n²
    /// attempts.
    ///
    /// Taking turns is only an optimization, so if the queue stalls, this returns `None` and the update proceeds.
    /// Otherwise timeouts would add up in an outage, and a future that isn't polled would block the key.
    async fn wait_for_turn(&self, key: &Bytes) -> Option<Claim> {
        let Client {
            core,
            namespace,
            updates,
            ..
        } = &self.client;
        let timeout = core.call_timeout.unwrap_or(core.pool.try_timeout());
        updates
            .claim_unless_stalled(&namespace.absolute(key), timeout)
            .await
    }

    /// Runs an update once: reads the key, calls the function, and puts the result unless nothing has changed.
    async fn run_update(
        &self,
        transaction: Transaction,
        key: &Bytes,
        turn: Option<&Claim>,
        change: &Mutex<impl FnMut(Option<T>) -> Result<T>>,
    ) -> Result<UpdatedValue<T>>
    where
        T: PartialEq,
    {
        let stored = transaction.stored(key).await?;
        if let Some(turn) = turn {
            turn.report_progress();
        }

        let current = match &stored {
            Some(pair) => Some(self.decode(pair.clone())?.into_value()),
            None => None,
        };
        let value = change.lock()(current)?;

        let lease = self.lease.or(stored.as_ref().and_then(KeyValue::lease));
        let written = self.bytes_to_put(stored.as_ref(), &value, lease)?;
        match (&written, lease) {
            (Some(bytes), Some(lease)) => transaction.put_with_lease(key, bytes, lease),
            (Some(bytes), None) => transaction.put(key, bytes),
            (None, _) => {}
        }

        Ok(UpdatedValue {
            stored,
            written,
            value,
        })
    }

    /// Returns the bytes that give a key this value and lease, or `None` if the key has both already.
    fn bytes_to_put(
        &self,
        stored: Option<&KeyValue>,
        value: &T,
        lease: Option<LeaseId>,
    ) -> Result<Option<Bytes>>
    where
        T: PartialEq,
    {
        let encoded = self.encode(value)?;
        let Some(stored) = stored else {
            return Ok(Some(encoded));
        };

        if !self.has_value(stored, value, &encoded)? {
            self.check_round_trip(stored)?;
            Ok(Some(encoded))
        } else if stored.lease() == lease {
            Ok(None)
        } else {
            // Only the lease changes. Putting the stored bytes again can't lose any part of them.
            Ok(Some(stored.value().clone()))
        }
    }

    /// Returns whether the stored pair already holds `value`, whose encoding is `encoded`.
    fn has_value(&self, stored: &KeyValue, value: &T, encoded: &Bytes) -> Result<bool>
    where
        T: PartialEq,
    {
        let old = self.decode(stored.clone())?.into_value();
        let Ok(old_encoded) = self.encode(&old) else {
            return Ok(false);
        };

        // Comparing bytes alone would miss equal hash maps, whose order varies. `PartialEq` alone could be wrong both
        // ways: it may include fields that aren't encoded, or compare only an id.
        Ok(old_encoded == *encoded || (old == *value && is_reordered(&old_encoded, encoded)))
    }

    /// Deletes a key. Returns whether it existed.
    ///
    /// # Errors
    /// Returns the errors of [`Client::delete`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the key may or may not have been deleted.
    pub async fn delete(&self, key: impl IntoBytes) -> Result<bool> {
        if self.client.fences.is_empty() {
            return Ok(self.client.delete(key).await?.count > 0);
        }

        // Only transactions check the locks of a fenced collection.
        let name = key.into_bytes();
        let exists = self::key(&name).exists();
        let outcome = self.client.txn().when(exists).then(delete(name)).await?;
        Ok(outcome.is_done())
    }

    /// Deletes a key if it has not changed since `entry` was read.
    ///
    /// # Errors
    /// Returns the errors of [`Client::delete`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the key may or may not have been deleted.
    pub async fn delete_unchanged(&self, entry: &Entry<T>) -> Result<Conditional> {
        self.client
            .delete_unchanged(entry.pair.key(), entry.pair.mod_revision())
            .await
    }

    /// Lists all keys at one revision. Values that can't be decoded don't fail the list:
    /// [`Snapshot::invalid`] returns their errors.
    ///
    /// # Errors
    /// Returns the errors of [`Client::list`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn list(&self) -> Result<Snapshot<Entry<T>>> {
        let list = self.client.list(KeyRange::all()).await?;
        let revision = list.revision();

        let mut entries = Vec::with_capacity(list.pairs().len());
        let mut invalid = Vec::new();
        for pair in list {
            match Entry::decode(pair, |pair| self.codec.decode(pair.value())) {
                Ok(entry) => entries.push(Arc::new(entry)),
                Err(error) => invalid.push(error),
            }
        }

        Ok(Snapshot::new(entries, invalid, revision, Entry::pair))
    }

    /// Yields the existing keys, and then every change; see [`Client::follow`]. A value that can't be decoded is a put of
    /// an error, and doesn't end the stream.
    ///
    /// ```no_run
    /// # async fn example(limits: stentor_client::typed::Collection<u32>) -> stentor_client::Result<()> {
    /// use stentor_client::Update;
    ///
    /// let mut limits = limits.follow();
    /// while let Some(update) = limits.next().await {
    ///     match update? {
    ///         Update::Reset(_) => println!("all limits follow"),
    ///         Update::Put(Ok(limit)) => println!("{:?} is {}", limit.key(), limit.value()),
    ///         Update::Put(Err(invalid)) => eprintln!("{invalid}"),
    ///         Update::Delete(limit) => println!("{:?} is gone", limit.key()),
    ///         Update::Gap(_) | Update::Synced(_) => {}
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn follow(&self) -> Follow<std::result::Result<Entry<T>, DecodeError>> {
        let codec = self.codec.clone();
        Follow::new(&self.client, KeyRange::all(), move |pair| {
            Entry::decode(pair.detached(), |pair| codec.decode(pair.value()))
        })
    }

    /// Maintains a local copy of all keys; see [`Client::reflect`]. If a new value can't be decoded, the copy keeps the
    /// last good one, so that it doesn't look like a deletion; see [`ReflectBuilder::decode`].
    pub fn reflect(&self) -> ReflectBuilder<Entry<T>> {
        let codec = self.codec.clone();
        self.client
            .reflect(KeyRange::all())
            .decode(move |pair| codec.decode(pair.value()))
    }

    /// Tracks the value of one key; see [`Client::latest`].
    pub fn latest(&self, key: impl IntoBytes) -> Latest<Entry<T>> {
        let codec = self.codec.clone();
        self.client
            .latest(key)
            .decode(move |pair| codec.decode(pair.value()))
    }

    pub(super) fn encode(&self, value: &T) -> Result<Bytes> {
        self.codec.encode(value).map_err(not_encodable)
    }

    /// Fails if decoding and encoding a stored value loses or changes any of it.
    pub(super) fn check_round_trip(&self, stored: &KeyValue) -> Result<()> {
        if self.lossy_updates == LossyUpdates::Allow {
            return Ok(());
        }

        let encoded = self.encode(self.decode(stored.clone())?.value())?;
        if encoded == stored.value() {
            return Ok(());
        }

        let checked = self.codec.check_round_trip(stored.value(), &encoded);
        checked.map_err(|error| {
            // The codec's error is the message rather than its source, since it names the field.
            let key = stored.key().escape_ascii();
            let text = format!(
                "{key}: {}; to accept the loss, use `allow_lossy_updates`",
                describe(&*error)
            );
            Error::with(ErrorKind::LossyUpdate, text)
        })
    }

    pub(super) fn decode(&self, pair: KeyValue) -> Result<Entry<T>> {
        Ok(Entry::decode(pair, |pair| self.codec.decode(pair.value()))?)
    }
}

/// Returns whether two encodings differ only in the order of their parts.
fn is_reordered(one: &[u8], other: &[u8]) -> bool {
    #[cfg(feature = "json")]
    if let [b'{', .., b'}'] | [b'[', .., b']'] = one {
        return super::round_trip::is_reordered(one, other);
    }
    has_same_bytes(one, other)
}

fn not_encodable(error: BoxError) -> Error {
    Error::with(
        ErrorKind::InvalidArgument,
        Reason::of(error).context("the value can't be encoded"),
    )
}

// Implemented manually, since `derive` would require `T: Clone`.
impl<T> Clone for Collection<T> {
    fn clone(&self) -> Self {
        Collection {
            client: self.client.clone(),
            codec: self.codec.clone(),
            ..*self
        }
    }
}

debug_fields!(Collection<T> { client, lease });
