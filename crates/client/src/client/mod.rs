//! The client and its configuration, endpoints and status.
//!
//! | module | purpose |
//! |---|---|
//! | `builder` | configures a client |
//! | `endpoints` | reads and replaces the endpoints |
//! | `status` | reports the health of endpoints, and the open streams |
//! | `claims` | lets tasks that use the same key take turns |

mod builder;
mod claims;
mod endpoints;
mod status;

use std::sync::Arc;
use std::time::Duration;

use stentor_conventions::debug_fields;

use crate::keyspace::Namespace;
use crate::reason::Reason;
use crate::transport::{Core, Purpose, RetryRule, Unary, bounded, runtime, within};
use crate::txn::Fence;
use crate::watch::{LazyHub, WatchBuilder};
use crate::{Error, ErrorKind, IntoBytes, KeyRange, Result};

pub use builder::ClientBuilder;
pub(crate) use claims::{Claim, Claims};
pub use status::{ClientStatus, EndpointProblem, EndpointStatus};

/// Client of a cluster. Cheap to clone; clones share connections, token and streams.
///
/// Its background tasks belong to [one runtime](ClientBuilder::runtime). Watches continue after the last clone was
/// dropped.
#[derive(Clone)]
pub struct Client {
    /// Settings of this client, and the state shared with its clones.
    pub(crate) core: Arc<Core>,
    /// The original settings, for tasks that outlive the call that started them.
    pub(crate) shared_core: Arc<Core>,
    pub(crate) hub: Arc<LazyHub>,
    /// Lets concurrent `Collection::update` calls for the same key take turns.
    pub(crate) updates: Claims,
    /// The prefix of its keys, which the program doesn't see.
    pub(crate) namespace: Namespace,
    /// The locks that must still be held for a transaction to write.
    pub(crate) fences: Vec<Fence>,
}

impl Client {
    pub(crate) fn new(core: Core) -> Client {
        let core = Arc::new(core);
        let hub = Arc::new(LazyHub::new(core.clone()));
        Client {
            shared_core: core.clone(),
            core,
            hub,
            updates: Claims::default(),
            namespace: Namespace::default(),
            fences: Vec::new(),
        }
    }

    /// Watches the changes to a range of keys, from now on or from a revision. See [`WatchBuilder`] for the options and
    /// [`Watch`](crate::Watch) for the guarantees. A watch ends if its history is compacted; [`follow`](Self::follow)
    /// goes on.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::{KeyRange, WatchItem};
    ///
    /// let mut watch = client.watch(KeyRange::segment("/task/10.0.0.1")).prev_kv().await?;
    /// while let Some(item) = watch.next().await {
    ///     // An error is the last item: a retry would not help.
    ///     if let WatchItem::Events(batch) = item? {
    ///         for event in &batch {
    ///             println!("{:?} {:?}", event.kind(), event.kv().key());
    ///         }
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, range: KeyRange) -> WatchBuilder {
        WatchBuilder::new(self, range)
    }

    /// Returns a client that sees only the keys below a prefix. It adds the prefix to every key it sends (in pairs,
    /// ranges, conditions and watches) and removes it from every key it receives. A range without an end stops at the
    /// end of the prefix. Connections, streams and the token are shared with this client.
    ///
    /// This is a convenience, not access control: to restrict access, grant users permissions for the prefix only.
    /// Leases, compaction and revisions still belong to the whole store. An empty key is refused with
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument).
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// let tenant = client.namespaced("/tenant/7/");
    /// tenant.put("limit", "10").await?;
    /// assert!(client.get("/tenant/7/limit").await?.is_some());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn namespaced(&self, prefix: impl IntoBytes) -> Client {
        Client {
            namespace: self.namespace.below(prefix.into_bytes()),
            ..self.clone()
        }
    }

    /// Returns a client with a different call timeout, which includes retries and pauses; `None` for no limit.
    /// Everything else is shared with this client. It is cheap enough to create one for a single call.
    ///
    /// Prefer it to a timeout around the call, which drops the call without an error. The error says what went wrong,
    /// and whether a write may have been applied.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use std::time::Duration;
    ///
    /// let quick = client.with_call_timeout(Duration::from_millis(300));
    /// match quick.put("/seen", "now").await {
    ///     Err(error) if error.may_have_applied() => println!("sent, and no response yet"),
    ///     Err(error) => println!("not done: {error:#}"),
    ///     Ok(revision) => println!("done at revision {revision}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_call_timeout(&self, timeout: impl Into<Option<Duration>>) -> Client {
        let call_timeout = timeout.into().map(bounded);
        Client {
            core: Arc::new(Core {
                call_timeout,
                ..(*self.core).clone()
            }),
            ..self.clone()
        }
    }

    /// Closes this client and its clones, and waits until that has taken effect on the server: releases all locks,
    /// resigns all leaderships, and revokes all leases that renew themselves, so that other programs don't have to wait
    /// until they expire. Then ends all watches and reflectors, and closes the connections.
    ///
    /// Call it before the program exits, after the work that locks protect has stopped. Calls in progress continue.
    /// All others fail with [`Closed`](crate::ErrorKind::Closed), requests for leases, locks and leaderships as soon as
    /// closing begins. Leases from [`lease_grant`](Self::lease_grant) belong to the program, and are not revoked.
    ///
    /// ```no_run
    /// # async fn serve(client: &stentor_client::Client) -> stentor_client::Result<()> { Ok(()) }
    /// # async fn shutdown_requested() {}
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// tokio::select! {
    ///     served = serve(&client) => served?,
    ///     () = shutdown_requested() => {}
    /// }
    /// if let Err(error) = client.close().await {
    ///     // For example: 2 leases could not be revoked and expire by themselves
    ///     eprintln!("{error:#}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Ambiguous`](crate::ErrorKind::Ambiguous) if leases could not be revoked within the call timeout. They
    /// exist until their TTL ends at the latest. The client is closed nevertheless, so it is enough to log the error.
    ///
    /// # Cancel safety
    /// If the future is dropped, leases are still revoked in the background, but watches and calls continue. Call it
    /// again to complete.
    pub async fn close(&self) -> Result<()> {
        runtime::current()?;
        let core = &self.core;
        within(core.call_timeout, core.lifetime.end_leases()).await;

        // Determine the cause of an outage now, since removing the endpoints discards their health.
        let cause = core.why_unavailable();
        let leases_left = core.lifetime.close();
        self.hub.close();
        core.pool.set_endpoints(Vec::new());

        if leases_left > 0 {
            return Err(unrevoked_leases_error(leases_left, cause));
        }
        Ok(())
    }

    /// Runs a small call that may be repeated.
    pub(crate) async fn read<Q: Unary>(&self, request: Q) -> Result<Q::Response> {
        let call = self.core.call(Purpose::Call, RetryRule::Always, request);
        Ok(call.await?.response)
    }

    /// Runs a call that must not be applied twice, and whose response only confirms it.
    #[cfg(feature = "admin")]
    pub(crate) async fn change(&self, request: impl Unary) -> Result<()> {
        self.core.write(request).await.map(drop)
    }
}

/// Returns the error for leases that a closed client has left behind.
fn unrevoked_leases_error(leases: usize, cause: Option<Error>) -> Error {
    let text = match leases {
        1 => "1 lease could not be revoked and expires by itself".to_owned(),
        _ => format!("{leases} leases could not be revoked and expire by themselves"),
    };
    let reason = match cause {
        Some(cause) => Reason::of(cause).context(text),
        None => text.into(),
    };
    Error::with_full_message(ErrorKind::Ambiguous, reason)
}

debug_fields!(Client { core, namespace });
