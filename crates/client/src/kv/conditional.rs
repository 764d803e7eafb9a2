//! Writes that are applied only if their key has not changed.

use bytes::Bytes;
use stentor_proto::debug_fields;
use tokio::time::Instant;

use crate::awaitable::awaitable;
use crate::transport::within;
use crate::txn::{CompletedTxn, PutOp, Txn, delete, get, key, put};
use crate::{Client, Error, ErrorKind, IntoBytes, KeyValue, LeaseId, Result, Revision};

/// Result of a conditional write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Swap {
    /// The write was applied at this revision.
    Done(Revision),
    /// The condition was not met. Contains the current pair.
    Lost(Option<KeyValue>),
}

/// Conditional put; see [`Client::create`] and [`Client::replace`]. Await it to send it.
///
/// # Errors
/// Returns the errors of a [`Put`](crate::request::Put). To avoid [`Ambiguous`](ErrorKind::Ambiguous), use
/// [`retry_guarded`](Self::retry_guarded).
///
/// # Cancel safety
/// If the future is dropped, the write may or may not have been applied.
#[derive(Clone)]
#[must_use = "a write is sent when it is awaited"]
pub struct ConditionalPut {
    client: Client,
    /// Expected `mod_revision`; zero if the key must not exist.
    known: Revision,
    key: Bytes,
    value: Bytes,
    write: PutOp,
    retry: bool,
    unique: bool,
}

/// Conditional deletion; see [`Client::delete_unchanged`]. Await it to send it.
///
/// # Errors
/// Returns the errors of [`ConditionalPut`]; [`InvalidArgument`](ErrorKind::InvalidArgument) for [`Revision::ZERO`].
///
/// # Cancel safety
/// If the future is dropped, the key may or may not have been deleted.
#[derive(Clone)]
#[must_use = "a deletion is sent when it is awaited"]
pub struct ConditionalDelete {
    client: Client,
    key: Bytes,
    known: Revision,
    retry: bool,
}

impl Client {
    /// Puts a key only if it does not exist.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::Swap;
    ///
    /// match client.create("/leader", "me").await? {
    ///     Swap::Done(revision) => println!("created at {revision}"),
    ///     Swap::Lost(now) => println!("there is one: {now:?}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn create(&self, key: impl IntoBytes, value: impl IntoBytes) -> ConditionalPut {
        self.replace(key, value, Revision::ZERO)
    }

    /// Puts a key only if its [`mod_revision`](KeyValue::mod_revision) is still `known`. [`Revision::ZERO`] means that
    /// the key must not exist.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::Swap;
    ///
    /// let mut now = client.get("/counter").await?;
    /// loop {
    ///     let known = now.as_ref().map_or(stentor_client::Revision::ZERO, |pair| pair.mod_revision());
    ///     let count: u64 = now.as_ref().and_then(|pair| pair.value_str()?.parse().ok()).unwrap_or(0);
    ///     match client.replace("/counter", (count + 1).to_string(), known).await? {
    ///         Swap::Done(_) => break,
    ///         Swap::Lost(other) => now = other,
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn replace(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        known: Revision,
    ) -> ConditionalPut {
        let key = key.into_bytes();
        let value = value.into_bytes();
        ConditionalPut {
            client: self.clone(),
            known,
            write: put(&key, &value),
            key,
            value,
            retry: false,
            unique: false,
        }
    }

    /// Deletes a key only if its [`mod_revision`](KeyValue::mod_revision) is still `known`.
    pub fn delete_unchanged(&self, key: impl IntoBytes, known: Revision) -> ConditionalDelete {
        ConditionalDelete {
            client: self.clone(),
            key: key.into_bytes(),
            known,
            retry: false,
        }
    }
}

impl ConditionalPut {
    /// Deletes the key when this lease ends.
    pub fn lease(mut self, lease: impl Into<LeaseId>) -> Self {
        self.write = self.write.lease(lease);
        self
    }

    /// Retries the write, on another endpoint if possible, when no response arrives. This is safe because the condition
    /// can be met by at most one attempt.
    ///
    /// If a retry finds the key changed, it is unknown whether the earlier attempt or another client changed it, and
    /// the call fails with [`Ambiguous`](ErrorKind::Ambiguous). [`unique_value`](Self::unique_value) resolves this.
    ///
    /// A write that creates a key is never repeated, since it could take effect a second time after the key is deleted.
    /// Instead, the key is read and its value decides.
    pub fn retry_guarded(mut self) -> Self {
        self.retry = true;
        self
    }

    /// Declares that no other client ever puts this value to this key, for example because it contains a random number
    /// generated for this write. If the value is read back, the write was applied, and
    /// [`retry_guarded`](Self::retry_guarded) returns `Done`.
    pub fn unique_value(mut self) -> Self {
        self.unique = true;
        self
    }

    async fn send(self) -> Result<Swap> {
        let begun = Instant::now();
        let guard = key(&self.key).mod_revision().eq(self.known);
        let txn = self
            .client
            .txn()
            .when(guard)
            .then(self.write)
            .or_else(get(&self.key));
        let decide = |now: &Option<KeyValue>| match now {
            Some(now) if self.unique && *now.value() == self.value => {
                Some(Swap::Done(now.mod_revision()))
            }
            _ => None,
        };
        let creates = self.known == Revision::ZERO;
        match swap(txn, self.retry && !creates, decide).await {
            // A create is not retried. The key is read instead, if there is time left.
            Err(error) if error.may_have_applied() && creates && self.retry && self.unique => {
                let left = self
                    .client
                    .core
                    .call_timeout
                    .map(|timeout| timeout.saturating_sub(begun.elapsed()));
                let now = within(left, self.client.get(&self.key).into_future()).await;
                now.and_then(Result::ok)
                    .and_then(|now| decide(&now))
                    .ok_or(error)
            }
            swapped => swapped,
        }
    }
}

impl ConditionalDelete {
    /// Retries the deletion when no response arrives; see [`ConditionalPut::retry_guarded`]. If a retry finds the key
    /// missing, the call fails with [`Ambiguous`](ErrorKind::Ambiguous), because another client may have deleted it.
    pub fn retry_guarded(mut self) -> Self {
        self.retry = true;
        self
    }

    async fn send(self) -> Result<Swap> {
        let known = self.known;
        if known == Revision::ZERO {
            return Err(Error::with(
                ErrorKind::InvalidArgument,
                "a key that does not exist cannot be removed",
            ));
        }
        let guard = key(&self.key).mod_revision().eq(known);
        let txn = self
            .client
            .txn()
            .when(guard)
            .then(delete(&self.key))
            .or_else(get(self.key));
        swap(txn, self.retry, |now| match now {
            // The key has existed since before, so no attempt has deleted it or can still do so.
            Some(now) if now.create_revision() <= known => Some(Swap::Lost(Some(now.clone()))),
            _ => None,
        })
        .await
    }
}

/// Runs the transaction. `decide` derives the result of an earlier attempt from the current pair.
async fn swap(
    txn: Txn,
    retry: bool,
    decide: impl FnOnce(&Option<KeyValue>) -> Option<Swap>,
) -> Result<Swap> {
    let CompletedTxn {
        outcome,
        maybe_applied_before,
        endpoint,
    } = if retry {
        txn.send_guarded().await?
    } else {
        txn.send_once().await?
    };
    if outcome.succeeded {
        return Ok(Swap::Done(outcome.revision));
    }
    let now = outcome.pair(0).cloned();
    if !maybe_applied_before {
        return Ok(Swap::Lost(now));
    }
    let text = "the key was changed, by an attempt without a response or by another client";
    decide(&now).ok_or_else(|| Error::with(ErrorKind::Ambiguous, text).at(&endpoint))
}

awaitable!(ConditionalPut::send -> Swap);
awaitable!(ConditionalDelete::send -> Swap);

debug_fields!(ConditionalPut { key, known });
debug_fields!(ConditionalDelete { key, known });
