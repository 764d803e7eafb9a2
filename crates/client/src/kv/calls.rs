use stentor_conventions::debug_fields;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};

use crate::awaitable::awaitable;
use crate::keyspace::revision;
use crate::transport::{Completed, Purpose, RetryRule};
use crate::txn::{PutOp, delete_range, put};
use crate::{Client, Deleted, Error, IntoBytes, KeyRange, KeyValue, LeaseId, Result, Revision};

/// Request for one key; see [`Client::get`]. Await it to send it.
///
/// # Errors
/// Returns the errors of a read: [`PermissionDenied`](crate::ErrorKind::PermissionDenied),
/// [`Compacted`](crate::ErrorKind::Compacted) and [`FutureRevision`](crate::ErrorKind::FutureRevision) with
/// [`at`](Self::at), [`Unavailable`](crate::ErrorKind::Unavailable) if no endpoint responded in time.
///
/// # Cancel safety
/// Dropping the future cancels the request, which has no side effects.
#[derive(Clone)]
#[must_use = "a read is sent when it is awaited"]
pub struct Get {
    client: Client,
    request: RangeRequest,
}

/// Put of one key; see [`Client::put`]. Await it to send it. It returns the revision of the write.
///
/// # Errors
/// Returns [`Ambiguous`](crate::ErrorKind::Ambiguous) if the put was sent, but no response arrived. It is retried only
/// if the previous attempt certainly had no effect. With all other errors, nothing was written:
/// [`NoSpace`](crate::ErrorKind::NoSpace), [`LeaseNotFound`](crate::ErrorKind::LeaseNotFound),
/// [`KeyNotFound`](crate::ErrorKind::KeyNotFound) with [`ignore_value`](Self::ignore_value) or
/// [`ignore_lease`](Self::ignore_lease), [`Unavailable`](crate::ErrorKind::Unavailable).
///
/// # Cancel safety
/// If the future is dropped, the write may or may not have been applied.
#[derive(Clone)]
#[must_use = "a write is sent when it is awaited"]
pub struct Put {
    client: Client,
    op: PutOp,
}

/// A [`Put`] that also returns the previous pair; see [`Put::prev_kv`].
///
/// # Errors
/// Returns the errors of [`Put`].
///
/// # Cancel safety
/// The same as for [`Put`].
#[derive(Clone, Debug)]
#[must_use = "a write is sent when it is awaited"]
pub struct PutPrev(Put);

/// Result of a put.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// Revision of the write.
    pub revision: Revision,
    /// Previous pair; `None` if the key was created.
    pub prev: Option<KeyValue>,
}

/// Deletion of keys; see [`Client::delete`]. Await it to send it.
///
/// # Errors
/// Returns the errors of [`Put`].
///
/// # Cancel safety
/// If the future is dropped, the keys may or may not have been deleted.
#[derive(Clone)]
#[must_use = "a deletion is sent when it is awaited"]
pub struct Delete {
    client: Client,
    range: KeyRange,
    prev_kv: bool,
}

impl Client {
    /// Reads one key.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let written = client.put("/config/limit", "10").await?;
    /// let pair = client.get("/config/limit").await?;
    /// assert!(pair.is_some_and(|pair| pair.mod_revision() >= written));
    /// client.delete("/config/limit").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, key: impl IntoBytes) -> Get {
        let request = RangeRequest {
            key: key.into_bytes(),
            ..RangeRequest::default()
        };
        Get {
            client: self.clone(),
            request,
        }
    }

    /// Creates or changes a key.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let written = client.put("/config/limit", "20").prev_kv().await?;
    /// println!("revision {}, before: {:?}", written.revision, written.prev);
    /// # Ok(())
    /// # }
    /// ```
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Put {
        Put {
            client: self.clone(),
            op: put(key, value),
        }
    }

    /// Deletes a key.
    pub fn delete(&self, key: impl IntoBytes) -> Delete {
        self.delete_range(KeyRange::key(key))
    }

    /// Deletes all keys of a range atomically.
    pub fn delete_range(&self, range: KeyRange) -> Delete {
        Delete {
            client: self.clone(),
            range,
            prev_kv: false,
        }
    }
}

impl Get {
    /// Reads at a revision instead of the latest.
    pub fn at(mut self, revision: Revision) -> Self {
        self.request.revision = revision.get();
        self
    }

    /// Allows a stale read from the queried member, which saves a round trip between the members.
    pub fn serializable(mut self) -> Self {
        self.request.serializable = true;
        self
    }

    async fn send(mut self) -> Result<Option<KeyValue>> {
        let namespace = &self.client.namespace;
        let core = &self.client.core;
        self.request.key = namespace.key(self.request.key)?;

        // If monotonic reads are enabled, the response must not be older than anything that the client has seen.
        // Otherwise this minimum is zero.
        let min_revision = core.newest_revision.get();
        loop {
            let Completed {
                response,
                connection,
                ..
            } = core
                .call(Purpose::Call, RetryRule::Always, self.request.clone())
                .await?;

            let header = response.header.unwrap_or_default();
            let store_revision = revision(header.revision);
            if store_revision >= min_revision {
                core.newest_revision.observe(store_revision);
                let pair = response.kvs.into_iter().next();
                return Ok(pair.map(|pair| namespace.pair(pair)));
            }

            // A linearizable read can only be behind if the store has lost history.
            if !self.request.serializable {
                core.newest_revision.reset(store_revision);
                let text = format!(
                    "the store is at revision {store_revision}, but was at {min_revision} before"
                );
                return Err(Error::history_reset(header.cluster_id, text).at(&connection.endpoint));
            }

            // The member is behind. Read again, linearizably.
            self.request.serializable = false;
        }
    }
}

impl Put {
    /// Deletes the key when this lease ends.
    pub fn lease(self, lease: impl Into<LeaseId>) -> Self {
        Put {
            op: self.op.lease(lease),
            ..self
        }
    }

    /// Keeps the current value, regardless of the given one, and changes only the lease. The key must exist.
    pub fn ignore_value(self) -> Self {
        Put {
            op: self.op.ignore_value(),
            ..self
        }
    }

    /// Keeps the current lease. Otherwise, a put without a lease detaches the key from its lease. The key must exist.
    pub fn ignore_lease(self) -> Self {
        Put {
            op: self.op.ignore_lease(),
            ..self
        }
    }

    /// Also returns the previous pair.
    pub fn prev_kv(self) -> PutPrev {
        PutPrev(Put {
            op: self.op.prev_kv(),
            ..self
        })
    }

    async fn send(self) -> Result<Revision> {
        Ok(PutPrev(self).send().await?.revision)
    }
}

impl PutPrev {
    async fn send(self) -> Result<Written> {
        let Put { client, op } = self.0;
        let request = client.namespace.put(op)?;
        let response = client.core.write(request).await?.response;

        let revision = revision(response.header.unwrap_or_default().revision);
        client.core.newest_revision.observe(revision);
        Ok(Written {
            revision,
            prev: response.prev_kv.map(|pair| client.namespace.pair(pair)),
        })
    }
}

impl Delete {
    /// Also returns the deleted pairs.
    pub fn prev_kv(mut self) -> Self {
        self.prev_kv = true;
        self
    }

    async fn send(self) -> Result<Deleted> {
        let Delete {
            client,
            range,
            prev_kv,
        } = self;

        if let [part] = &range.parts()[..] {
            let (key, range_end) = client.namespace.to_wire(part)?;
            let request = DeleteRangeRequest {
                key,
                range_end,
                prev_kv,
            };
            let response = client.core.write(request).await?.response;

            let deleted = client.namespace.deleted(response);
            client.core.newest_revision.observe(deleted.revision);
            return Ok(deleted);
        }

        // A segment consists of two intervals. A transaction deletes them atomically.
        let mut step = delete_range(range);
        if prev_kv {
            step = step.prev_kv();
        }
        let outcome = client.txn().then(step).await?;

        outcome.into_deleted().ok_or_else(|| {
            Error::unexpected("the response doesn't match a delete request").ambiguous()
        })
    }
}

awaitable!(Get::send -> Option<KeyValue>);
awaitable!(Put::send -> Revision);
awaitable!(PutPrev::send -> Written);
awaitable!(Delete::send -> Deleted);

debug_fields!(Get { key: request.key });
debug_fields!(Put { op });
debug_fields!(Delete { range });
