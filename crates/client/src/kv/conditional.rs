//! Writes that are applied only if their key has not changed.

use bytes::Bytes;
use stentor_conventions::debug_fields;
use tokio::time::Instant;

use crate::awaitable::awaitable;
use crate::transport::{RetryRule, within};
use crate::txn::{ConditionalTxn, PutOp, delete, get, key, put};
use crate::{
    Client, Conditional, Error, ErrorKind, IntoBytes, KeyValue, LeaseId, Result, Revision,
};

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
    retry: RetryRule,
    /// True if no other client puts this value.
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
    retry: RetryRule,
}

impl Client {
    /// Puts a key only if it does not exist.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::Conditional;
    ///
    /// match client.create("/leader", "me").await? {
    ///     Conditional::Done(revision) => println!("created at {revision}"),
    ///     Conditional::Lost(now) => println!("there is one: {now:?}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// `?` doesn't handle a lost race, so the compiler warns of this line:
    ///
    /// ```compile_fail
    /// # #![deny(unused_must_use)]
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// client.create("/leader", "me").await?;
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
    /// use stentor_client::Conditional;
    ///
    /// let mut now = client.get("/counter").await?;
    /// loop {
    ///     let known = now.as_ref().map_or(stentor_client::Revision::ZERO, |pair| pair.mod_revision());
    ///     let count: u64 = now.as_ref().and_then(|pair| pair.value_str()?.parse().ok()).unwrap_or(0);
    ///     match client.replace("/counter", (count + 1).to_string(), known).await? {
    ///         Conditional::Done(_) => break,
    ///         Conditional::Lost(other) => now = other,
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
            retry: RetryRule::IfNotApplied,
            unique: false,
        }
    }

    /// Deletes a key only if its [`mod_revision`](KeyValue::mod_revision) is still `known`.
    pub fn delete_unchanged(&self, key: impl IntoBytes, known: Revision) -> ConditionalDelete {
        ConditionalDelete {
            client: self.clone(),
            key: key.into_bytes(),
            known,
            retry: RetryRule::IfNotApplied,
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
        self.retry = RetryRule::Guarded;
        self
    }

    /// Declares that no other client ever puts this value to this key, for example because it contains a random number
    /// generated for this write. If the value is read back, the write was applied, and
    /// [`retry_guarded`](Self::retry_guarded) returns `Done`.
    pub fn unique_value(mut self) -> Self {
        self.unique = true;
        self
    }

    async fn send(self) -> Result<Conditional> {
        let started_at = Instant::now();
        let guard = key(&self.key).mod_revision().eq(self.known);
        let txn = self
            .client
            .txn()
            .when(guard)
            .then(self.write)
            .or_else(get(&self.key));

        // A create is not retried, since it could take effect a second time after the key is deleted.
        let is_create = self.known == Revision::ZERO;
        let retry = if is_create {
            RetryRule::IfNotApplied
        } else {
            self.retry
        };
        let unique_value = self.unique.then_some(&self.value);
        let error = match send_conditional(txn, retry, |current| {
            recognize_put(current, unique_value)
        })
        .await
        {
            Ok(result) => return Ok(result),
            Err(error) => error,
        };

        let can_read_back = is_create && self.retry == RetryRule::Guarded && self.unique;
        if !error.may_have_applied() || !can_read_back {
            return Err(error);
        }

        // Find out whether the create was applied by reading the key, within the rest of the call timeout.
        let call_timeout = self.client.core.call_timeout;
        let time_left = call_timeout.map(|timeout| timeout.saturating_sub(started_at.elapsed()));
        match within(time_left, self.client.get(&self.key).into_future()).await {
            Some(Ok(current)) => recognize_put(current.as_ref(), unique_value).ok_or(error),
            Some(Err(_)) | None => Err(error),
        }
    }
}

impl ConditionalDelete {
    /// Retries the deletion when no response arrives; see [`ConditionalPut::retry_guarded`]. If a retry finds the key
    /// missing, the call fails with [`Ambiguous`](ErrorKind::Ambiguous), because another client may have deleted it.
    pub fn retry_guarded(mut self) -> Self {
        self.retry = RetryRule::Guarded;
        self
    }

    async fn send(self) -> Result<Conditional> {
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

        send_conditional(txn, self.retry, |current| match current {
            // The key has existed without interruption since `known`, so no attempt deleted it. Its revision has
            // changed, so no delayed attempt can.
            Some(current) if current.create_revision() <= known => {
                Some(Conditional::Lost(Some(current.clone())))
            }
            _ => None,
        })
        .await
    }
}

/// Returns the result of a put if the current pair has its unique value, which proves that the put was applied.
fn recognize_put(current: Option<&KeyValue>, unique_value: Option<&Bytes>) -> Option<Conditional> {
    match (current, unique_value) {
        (Some(current), Some(value)) if current.value() == value => {
            Some(Conditional::Done(current.mod_revision()))
        }
        _ => None,
    }
}

/// Sends a conditional write whose failure branch reads the key.
///
/// If the condition fails after an attempt without a response, that attempt may itself have changed the key.
/// `resolve_ambiguity` then gets the current pair, and returns the result if the pair proves one.
async fn send_conditional(
    txn: ConditionalTxn,
    retry: RetryRule,
    resolve_ambiguity: impl FnOnce(Option<&KeyValue>) -> Option<Conditional>,
) -> Result<Conditional> {
    let completed = if retry == RetryRule::Guarded {
        txn.send_guarded().await?
    } else {
        txn.send_once().await?
    };
    let outcome = match completed.outcome {
        Conditional::Done(outcome) => return Ok(Conditional::Done(outcome.revision)),
        Conditional::Lost(outcome) => outcome,
    };

    let current = outcome.pair(0);
    if !completed.maybe_applied_before {
        return Ok(Conditional::Lost(current.cloned()));
    }

    let text = "the key was changed, by an attempt without a response or by another client";
    resolve_ambiguity(current)
        .ok_or_else(|| Error::with(ErrorKind::Ambiguous, text).at(&completed.endpoint))
}

awaitable!(ConditionalPut::send -> Conditional);
awaitable!(ConditionalDelete::send -> Conditional);

debug_fields!(ConditionalPut { key, known });
debug_fields!(ConditionalDelete { key, known });
