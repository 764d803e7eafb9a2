//! Queue shared by locks and elections: keys below a prefix, one for each waiting lease. The oldest key is first in the
//! queue. The layout is that of etcd's own clients, so all of them can share a queue.

use bytes::Bytes;
use futures_util::StreamExt as _;
use stentor_proto::bug;
use tokio::sync::oneshot;
use tokio::time::Duration;

use crate::coordination::loss::{can_retry, key_deleted};
use crate::coordination::queue_key::{QueueKey, Wait};
use crate::transport::runtime;
use crate::txn::{get, list};
use crate::{
    Client, Error, ErrorKind, KeyRange, Lease, LeaseLoss, LeaseState, Ownership, Result, Revision,
};

/// Default TTL of leases created for a lock or an election.
const TTL: Duration = Duration::from_secs(10);

/// Lease to which the key is attached.
#[derive(Clone, Debug)]
pub(super) struct Session {
    /// Lease of the program. Without it, one with this TTL is created.
    pub(super) given: Option<Lease>,
    pub(super) ttl: Duration,
}

impl Default for Session {
    fn default() -> Session {
        Session {
            given: None,
            ttl: TTL,
        }
    }
}

impl Session {
    /// Returns whether no further session can be opened, since the lease that the program supplied is lost.
    pub(super) fn is_over(&self) -> bool {
        self.given
            .as_ref()
            .is_some_and(|lease| matches!(lease.state(), LeaseState::Lost(_)))
    }
}

impl Ownership {
    /// Joins the queue and waits until its key is the first. If the future is dropped, a background task deletes the
    /// key.
    pub(super) async fn acquire(
        client: &Client,
        name: &Bytes,
        session: Session,
        value: Bytes,
    ) -> Result<Ownership> {
        let Some(entry) = Ownership::enter(client, name, session, value, Wait::ForTurn).await?
        else {
            bug!("stopped waiting in the queue {name:?}");
            return Err(Error::internal());
        };
        Ok(entry)
    }

    /// Like [`acquire`](Self::acquire). With [`Wait::Never`], returns `None` if the queue is not empty.
    pub(super) async fn enter(
        client: &Client,
        name: &Bytes,
        session: Session,
        value: Bytes,
        wait: Wait,
    ) -> Result<Option<Ownership>> {
        runtime::current()?;
        let entered = Ownership::enter_open(client, name, session, value, wait).await;
        // Closing the client revokes the lease, which has different effects on different steps.
        if client.core.lifetime.is_closing() {
            entered.map_err(|_| Error::closed())
        } else {
            entered
        }
    }

    async fn enter_open(
        client: &Client,
        name: &Bytes,
        session: Session,
        value: Bytes,
        wait: Wait,
    ) -> Result<Option<Ownership>> {
        let owns_lease = session.given.is_none();
        let lease = match session.given {
            Some(lease) => match lease.state() {
                LeaseState::Lost(loss) => return Err(lease_lost(loss)),
                LeaseState::Alive { .. } | LeaseState::Doubtful => lease,
            },
            None => client.lease(session.ttl).await?,
        };
        let lost = lease.lost();
        let acquire = async {
            let Some((entry, is_first)) =
                join(client, name, (lease, owns_lease), value, wait).await?
            else {
                return Ok(None);
            };
            if !is_first {
                match wait {
                    Wait::ForTurn => entry.wait_until_first().await?,
                    Wait::Never if entry.predecessor().await?.is_some() => return Ok(None),
                    Wait::Never => {}
                }
            }
            entry.wait_until_lease_is_alive().await?;
            Ok(Some(entry))
        };
        tokio::select! {
            // A lease created for this entry is revoked if acquiring fails. The failure is the reason to report.
            biased;
            acquired = acquire => acquired,
            loss = lost => Err(lease_lost(loss)),
        }
    }

    /// Deletes the key. If that fails, or the future is dropped, dropping this deletes it in the background.
    pub(super) async fn release(&self) -> Result<()> {
        if self.key.delete().await? {
            Ok(())
        } else {
            Err(Error::with(ErrorKind::LeaseLost, "it was lost before"))
        }
    }

    async fn wait_until_first(&self) -> Result<()> {
        let core = &self.key.client.core;
        let mut pauses = core.backoff.start();
        loop {
            let step = async {
                match self.predecessor().await? {
                    None => Ok(true),
                    Some((holder, seen)) => key_deleted(&self.key.client, holder, seen)
                        .await
                        .map(|()| false),
                }
            };
            match step.await {
                Ok(true) => return Ok(()),
                // Look again: the predecessor may have been a waiter that gave up, while an older key remains.
                Ok(false) => pauses.reset(),
                Err(error) if can_retry(&error) => {
                    tracing::debug!(key = ?self.key(), error = format_args!("{error:#}"), "still waiting in the queue");
                    core.back_off(&mut pauses).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the key just before this one, and a revision at which it existed.
    async fn predecessor(&self) -> Result<Option<(Bytes, Revision)>> {
        let before = list(self.queue.clone())
            .created_before(self.created)
            .newest_first()
            .limit(1)
            .keys_only();
        // Use one transaction, so that this key is known to exist at the revision at which it has no predecessor.
        let outcome = self
            .key
            .client
            .txn()
            .then(get(self.key()))
            .then(before)
            .await?;
        match outcome.pair(0) {
            Some(own) if own.create_revision() == self.created => {}
            _ => return Err(Error::with(ErrorKind::LeaseLost, "its key was deleted")),
        }
        Ok(outcome
            .pair(1)
            .map(|holder| (holder.key().clone(), outcome.revision)))
    }

    /// Waits for a renewal if the lease is doubtful: it may have expired since the key was seen.
    async fn wait_until_lease_is_alive(&self) -> Result<()> {
        let mut changes = self.lease().changes();
        while let Some(state) = changes.next().await {
            match state {
                LeaseState::Alive { .. } => return Ok(()),
                LeaseState::Doubtful => {}
                LeaseState::Lost(loss) => return Err(lease_lost(loss)),
            }
        }
        Err(Error::closed())
    }
}

/// Joins the queue in a background task, which leaves it again if the caller stops waiting. Returns the entry, and
/// whether it is the first.
async fn join(
    client: &Client,
    name: &Bytes,
    (lease, owns_lease): (Lease, bool),
    value: Bytes,
    wait: Wait,
) -> Result<Option<(Ownership, bool)>> {
    let prefix = prefix(name);
    let key = Bytes::from([&prefix[..], lease.id().to_string().as_bytes()].concat());
    let claimed_name = client.namespace.key(key.clone())?;
    // Claim the key before creating it. Tasks that share a lease have the same key, and `create` takes over an existing
    // one, so both would hold the lock.
    let claim = match wait {
        Wait::ForTurn => lease.claims().claim(&claimed_name).await,
        Wait::Never => match lease.claims().try_claim(&claimed_name) {
            Some(claim) => claim,
            None => return Ok(None),
        },
    };
    let (sender, receiver) = oneshot::channel();
    let key = QueueKey::new(client.clone(), key, (lease, owns_lease), claim);
    let queue = KeyRange::prefix(prefix);
    client
        .core
        .runtime()
        .spawn(async move { sender.send(key.create(queue, value, wait).await).ok() });
    receiver.await.map_err(|_| Error::closed())?
}

/// Returns the common prefix of a queue's keys.
pub(super) fn prefix(name: &Bytes) -> Bytes {
    [&name[..], b"/"].concat().into()
}

fn lease_lost(loss: LeaseLoss) -> Error {
    match loss {
        LeaseLoss::Closed => Error::closed(),
        LeaseLoss::Gone => Error::with(ErrorKind::LeaseLost, "the lease expired or was revoked"),
        LeaseLoss::Revoked => Error::with(ErrorKind::LeaseLost, "this program revoked the lease"),
    }
}
