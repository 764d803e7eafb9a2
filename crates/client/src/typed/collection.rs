use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use stentor_proto::debug_fields;

use crate::client::Claim;
use crate::reason::{BoxError, Reason, describe};
use crate::reflector::{Latest, ReflectBuilder};
use crate::transport::runtime;
use crate::txn::stm::Transaction;
use crate::txn::{delete, key, put};
use crate::typed::codec::{Codec, has_same_bytes};
use crate::{
    Client, DecodeError, Entry, Error, ErrorKind, Follow, IntoBytes, KeyRange, KeyValue, LeaseId,
    Result, Revision, Snapshot, Swap,
};

/// Keys with a common prefix, and values of one type; see `Client::json` and [`Client::collection`]. Cheap to clone.
///
/// All keys are relative to the prefix, in arguments and in results.
pub struct Collection<T> {
    /// Client of the prefix as a namespace.
    pub(crate) client: Client,
    codec: Arc<dyn Codec<T>>,
    /// Lease for new and changed keys.
    lease: Option<LeaseId>,
    lossy_updates: LossyUpdates,
}

/// Determines how an update treats a stored value that the type doesn't write back in full.
#[derive(Clone, Copy, PartialEq)]
enum LossyUpdates {
    Refuse,
    Allow,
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
        // Only transactions are fenced.
        match (self.client.fences.as_slice(), self.lease) {
            ([], None) => self.client.put(key, value).await,
            ([], Some(lease)) => self.client.put(key, value).lease(lease).await,
            (_, None) => Ok(self.client.txn().then(put(key, value)).await?.revision),
            (_, Some(lease)) => Ok(self
                .client
                .txn()
                .then(put(key, value).lease(lease))
                .await?
                .revision),
        }
    }

    /// Creates a key. Returns the revision, or `None` if the key exists already.
    ///
    /// # Errors
    /// Returns the errors of [`put`](Self::put).
    ///
    /// # Cancel safety
    /// If the future is dropped, the key may or may not have been created.
    pub async fn create(&self, key: impl IntoBytes, value: &T) -> Result<Option<Revision>> {
        self.swap(
            key.into_bytes(),
            self.encode(value)?,
            Revision::ZERO,
            self.lease,
        )
        .await
    }

    /// Replaces the value of a key if it has not changed since `entry` was read. Returns the revision, or `None` if the
    /// key was changed or deleted. The lease is kept, as by [`update`](Self::update).
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let states = client.json::<String>("/states/");
    /// if let Some(state) = states.get("backup").await? {
    ///     let won = states.replace(&state, &"running".to_owned()).await?.is_some();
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
    pub async fn replace(&self, entry: &Entry<T>, value: &T) -> Result<Option<Revision>> {
        let pair = &entry.pair;
        let lease = self.lease.or(entry.pair.lease());
        self.check_round_trip(pair)?;
        self.swap(
            pair.key().clone(),
            self.encode(value)?,
            pair.mod_revision(),
            lease,
        )
        .await
    }

    async fn swap(
        &self,
        key: Bytes,
        value: Bytes,
        known: Revision,
        lease: Option<LeaseId>,
    ) -> Result<Option<Revision>> {
        let write = self.client.replace(key, value, known);
        let swapped = match lease {
            Some(lease) => write.lease(lease).await?,
            None => write.await?,
        };
        Ok(match swapped {
            Swap::Done(revision) => Some(revision),
            Swap::Lost(_) => None,
        })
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
        let missing = || Error::with(ErrorKind::KeyNotFound, key.escape_ascii().to_string());
        let change = move |value: Option<T>| {
            let mut value = value.ok_or_else(missing)?;
            change(&mut value);
            Ok(value)
        };
        self.write(key.clone(), change).await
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
        self.write(key.into_bytes(), move |value| Ok(change(value)))
            .await
    }

    /// Writes the value that the function returns for the current one, if the value or the lease is different.
    async fn write(
        &self,
        key: Bytes,
        change: impl FnMut(Option<T>) -> Result<T> + Send,
    ) -> Result<Entry<T>>
    where
        T: PartialEq,
    {
        runtime::current()?;
        // If n updates raced, they would need up to n² attempts. Turns only save that work, so an update goes ahead if its
        // queue stalls: timeouts would otherwise add up in an outage, and a future that isn't polled would block the key.
        let Client {
            core,
            namespace,
            updates,
            ..
        } = &self.client;
        let timeout = core.call_timeout.unwrap_or(core.pool.try_timeout());
        let turn = &updates
            .claim_unless_stalled(&namespace.absolute(&key), timeout)
            .await;
        let change = Mutex::new(change);
        let run = |transaction: Transaction| {
            let key = key.clone();
            let change = &change;
            async move {
                let pair = transaction.stored(&key).await?;
                turn.iter().for_each(Claim::advance);
                let current = || {
                    pair.clone()
                        .map(|pair| self.decode(pair).map(Entry::into_value))
                        .transpose()
                };
                let value = change.lock()(current()?)?;
                let old_lease = pair.as_ref().and_then(KeyValue::lease);
                let lease = self.lease.or(old_lease);
                // Equal values can have different encodings, as hash maps do, and the reverse, as with skipped fields.
                // `PartialEq` alone is not enough, since it may compare only an id.
                let encoded = self.encode(&value)?;
                let is_same = |old: T| {
                    self.encode(&old).is_ok_and(|it| {
                        it == encoded || (old == value && is_reordered(&it, &encoded))
                    })
                };
                let is_unchanged = current()?.is_some_and(is_same);
                let after = match &pair {
                    Some(_) if is_unchanged && lease == old_lease => {
                        return Ok((pair, None, value));
                    }
                    Some(stored) if is_unchanged => stored.value().clone(),
                    Some(stored) => self.check_round_trip(stored).map(|()| encoded)?,
                    None => encoded,
                };
                match lease {
                    Some(lease) => transaction.put_with_lease(key, &after, lease),
                    None => transaction.put(key, &after),
                }
                Ok((pair, Some(after), value))
            }
        };
        let committed = self.client.stm(run).await?;
        let (pair, written, value) = committed.value;
        let pair = pair.unwrap_or_else(|| KeyValue::missing(key, committed.revision));
        let pair = match written {
            Some(bytes) => pair.replaced(bytes, self.lease, committed.revision),
            None => pair,
        };
        Ok(Entry { pair, value })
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
        let name = key.into_bytes();
        Ok(self
            .client
            .txn()
            .when(self::key(&name).exists())
            .then(delete(name))
            .await?
            .succeeded)
    }

    /// Deletes a key if it has not changed since `entry` was read. Returns whether it was deleted.
    ///
    /// # Errors
    /// Returns the errors of [`Client::delete`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the key may or may not have been deleted.
    pub async fn delete_unchanged(&self, entry: &Entry<T>) -> Result<bool> {
        let deleted = self
            .client
            .delete_unchanged(entry.pair.key(), entry.pair.mod_revision())
            .await?;
        Ok(matches!(deleted, Swap::Done(_)))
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
        let decode =
            move |pair: KeyValue| Entry::decode(pair.detached(), |pair| codec.decode(pair.value()));
        Follow::new(&self.client, KeyRange::all(), decode)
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

    fn encode(&self, value: &T) -> Result<Bytes> {
        self.codec.encode(value).map_err(not_encodable)
    }

    /// Fails if decoding and encoding a stored value loses or changes any of it.
    fn check_round_trip(&self, stored: &KeyValue) -> Result<()> {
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

    fn decode(&self, pair: KeyValue) -> Result<Entry<T>> {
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
