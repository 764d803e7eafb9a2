use std::sync::Arc;
use std::time::Duration;
use std::{fmt, future};

use futures_core::FusedStream;
use futures_util::StreamExt;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::awaitable::awaitable;
use crate::client::Claims;
use crate::lease::LeaseGrant;
use crate::lease::keeper::{Keeper, KeeperHandle};
use crate::lease::renewal::Validity;
use crate::transport::{runtime, within};
use crate::{Client, Error, ErrorKind, Granted, LeaseId, LeaseLoss, LeaseState, Result};

/// Lease that renews itself; see [`Client::lease`]. Clones refer to the same lease.
///
/// A background task renews it about three times per TTL, through any member that responds and on a separate
/// connection. Dropping the last clone revokes the lease in the background, without a guarantee;
/// [`revoke`](Self::revoke) waits until that is done, and [`Client::close`] until all leases of the client are. If the
/// program dies, the lease expires.
///
/// If another client revokes the lease, [`state`](Self::state) reports this only after the next renewal.
#[derive(Clone)]
#[must_use = "a lease that is dropped is revoked"]
pub struct Lease(Arc<SharedLease>);

struct SharedLease {
    granted: Granted,
    client: Client,
    keeper: KeeperHandle,
    claims: Claims,
}

/// Request for a lease that renews itself; see [`Client::lease`]. Await it to grant the lease.
///
/// # Errors
/// Returns the errors of [`LeaseGrant`].
///
/// # Cancel safety
/// If the future is dropped, a lease may have been granted. It expires.
#[derive(Clone, Debug)]
#[must_use = "a lease is granted when it is awaited"]
pub struct LeaseBuilder {
    client: Client,
    grant: LeaseGrant,
}

impl Client {
    /// Grants a lease that renews itself. Keys attached to it are deleted when it ends. The TTL is rounded up to whole
    /// seconds, and servers raise a TTL that is too short (to 2 s with etcd's defaults).
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use std::time::Duration;
    ///
    /// let lease = client.lease(Duration::from_secs(10)).await?;
    /// client.put("/svc/a", "10.0.0.1:80").lease(&lease).await?;
    /// tokio::select! {
    ///     why = lease.lost() => eprintln!("not registered any more: {why:?}"),
    ///     _ = std::future::pending::<()>() => { /* serve */ }
    /// }
    /// lease.revoke().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lease(&self, ttl: Duration) -> LeaseBuilder {
        LeaseBuilder {
            client: self.clone(),
            grant: self.lease_grant(ttl),
        }
    }
}

impl LeaseBuilder {
    /// Requests a specific id, which must be unused. By default the server chooses one.
    pub fn id(mut self, id: LeaseId) -> Self {
        self.grant = self.grant.id(id);
        self
    }

    async fn start(self) -> Result<Lease> {
        // Closing the client waits for the grant, to revoke the lease.
        let guard = self.client.core.lifetime.add_lease()?;
        let (granted, sent) = self.grant.grant().await?;

        let (task, keeper) = Keeper::new(self.client.shared_core.clone(), granted, sent, guard);
        self.client.core.runtime().spawn(task.run());

        Ok(Lease(Arc::new(SharedLease {
            granted,
            client: self.client,
            keeper,
            claims: Claims::default(),
        })))
    }
}

impl Lease {
    /// Returns the id of the lease.
    pub fn id(&self) -> LeaseId {
        self.0.granted.id
    }

    /// Returns the time to live after each renewal.
    pub fn ttl(&self) -> Duration {
        self.0.granted.ttl
    }

    /// Returns the claims with which the tasks of this process take turns on the lock keys of this lease.
    pub(crate) fn claims(&self) -> &Claims {
        &self.0.claims
    }

    /// Returns the current state.
    pub fn state(&self) -> LeaseState {
        state(&self.0.keeper.validity)
    }

    /// Returns how long the lease is certain to live; zero if that is unknown.
    pub fn remaining(&self) -> Duration {
        let LeaseState::Alive { valid_until } = self.state() else {
            return Duration::ZERO;
        };
        Instant::from_std(valid_until) - Instant::now()
    }

    /// Returns a stream of states: the current one first, then every change, including renewals, which extend
    /// [`valid_until`](LeaseState::Alive::valid_until). A slow reader receives only the latest state. The stream ends
    /// after [`Lost`](LeaseState::Lost), and does not keep the lease alive.
    ///
    /// ```no_run
    /// # async fn example(lease: stentor_client::Lease) {
    /// use futures_util::StreamExt;
    /// use stentor_client::LeaseState;
    ///
    /// let mut changes = lease.changes();
    /// while let Some(state) = changes.next().await {
    ///     match state {
    ///         LeaseState::Alive { valid_until, .. } => println!("valid until {valid_until:?}"),
    ///         LeaseState::Doubtful => println!("not renewed in time"),
    ///         LeaseState::Lost(why) => println!("lost: {why:?}"),
    ///         _ => {}
    ///     }
    /// }
    /// # }
    /// ```
    pub fn changes(&self) -> impl FusedStream<Item = LeaseState> + Send + Sync + Unpin + use<> {
        let mut validity = self.0.keeper.validity.clone();
        let mut last = None;

        Box::pin(async_stream::stream! {
            loop {
                validity.mark_unchanged();
                let state = state(&validity);
                if last != Some(state) {
                    last = Some(state);
                    yield state;
                }
                if let LeaseState::Lost(_) = state {
                    break;
                }

                // This fails if the renewal task has ended, which the next iteration reports as `Lost`.
                validity.changed().await.ok();
            }
        })
    }

    /// Waits until the lease is lost and returns the reason. An unreachable server can't report a loss: code that must
    /// not continue without the lease should wait for [`doubted`](Self::doubted). The future does not keep the lease
    /// alive.
    ///
    /// To keep a key in the store while the program runs, use `Client::register`, which replaces a lost lease by itself.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub fn lost(&self) -> impl Future<Output = LeaseLoss> + Send + use<> {
        let mut changes = self.changes();
        async move {
            loop {
                match changes.next().await {
                    Some(LeaseState::Lost(loss)) => return loss,
                    Some(_) => {}
                    None => return LeaseLoss::Closed,
                }
            }
        }
    }

    /// Waits until the lease is [`Doubtful`](LeaseState::Doubtful) or [`Lost`](LeaseState::Lost). The future does not
    /// keep the lease alive.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub fn doubted(&self) -> impl Future<Output = LeaseState> + Send + use<> {
        let mut doubts = self
            .changes()
            .filter(|state| future::ready(!matches!(state, LeaseState::Alive { .. })));
        async move { doubts.next().await.unwrap_or(CLOSED) }
    }

    /// Revokes the lease and deletes its keys. The lease is not renewed any more. After the call timeout, revoking
    /// continues in the background.
    ///
    /// # Errors
    /// Returns [`Ambiguous`](ErrorKind::Ambiguous) after the call timeout; [`Closed`](ErrorKind::Closed) if the runtime
    /// that renewed the lease is gone, or if this is called outside of a runtime.
    ///
    /// # Cancel safety
    /// If the future is dropped, the call continues in the background.
    pub async fn revoke(&self) -> Result<()> {
        runtime::current()?;
        self.0.keeper.revoke_requested.send_replace(true);

        match within(self.0.client.core.call_timeout, self.lost()).await {
            Some(LeaseLoss::Gone | LeaseLoss::Revoked) => Ok(()),
            Some(LeaseLoss::Closed) => Err(Error::closed()),
            None => Err(Error::with(
                ErrorKind::Ambiguous,
                "the lease was not revoked in time, but is no longer renewed",
            )),
        }
    }
}

/// State of a lease whose renewal task is gone.
const CLOSED: LeaseState = LeaseState::Lost(LeaseLoss::Closed);

/// Derives the current state. The channel is closed once the renewal task has ended.
fn state(validity: &watch::Receiver<Validity>) -> LeaseState {
    let closed = validity.has_changed().is_err();
    match validity.borrow().state(Instant::now()) {
        LeaseState::Lost(loss) => LeaseState::Lost(loss),
        _ if closed => CLOSED,
        other => other,
    }
}

impl From<&Lease> for LeaseId {
    fn from(lease: &Lease) -> LeaseId {
        lease.id()
    }
}

awaitable!(LeaseBuilder::start -> Lease);

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("id", &self.id())
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}
