//! Queue shared by locks and elections: keys below a prefix, one for each waiting lease. The oldest key is first in the
//! queue. The layout is that of etcd's own clients, so all of them can share a queue.

use bytes::Bytes;
use futures_util::StreamExt as _;
use stentor_conventions::bug;
use tokio::sync::oneshot;
use tokio::time::Duration;

use crate::coordination::loss::{can_retry, wait_for_deletion};
use crate::coordination::queue_key::{JoinedQueue, LeaseOwner, QueueKey, QueueWait};
use crate::transport::runtime;
use crate::txn::{get, list};
use crate::{
    Client, Error, ErrorKind, KeyRange, KeyValue, Lease, LeaseLoss, LeaseState, Ownership, Result,
    Revision,
};

/// Default TTL of leases created for a lock or an election.
const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// What a queue is for, which determines its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueKind {
    /// The keys of longer names count too, as they do for etcd's clients. A program may rely on that.
    Lock,
    /// Only the keys of this very name count.
    Election,
}

/// Lease to which the key is attached.
#[derive(Clone, Debug)]
pub(super) struct Session {
    /// A lease that the program supplied. Without it, a lease with `ttl` is granted.
    pub(super) given: Option<Lease>,
    pub(super) ttl: Duration,
}

impl Default for Session {
    fn default() -> Session {
        Session {
            given: None,
            ttl: DEFAULT_TTL,
        }
    }
}

impl Session {
    /// Returns whether the program supplied a lease that is now lost, so that retrying is pointless.
    pub(super) fn is_given_lease_lost(&self) -> bool {
        self.given
            .as_ref()
            .is_some_and(|lease| matches!(lease.state(), LeaseState::Lost(_)))
    }

    /// Returns the supplied lease, or else grants one.
    async fn open(self, client: &Client) -> Result<(Lease, LeaseOwner)> {
        let Some(lease) = self.given else {
            return Ok((client.lease(self.ttl).await?, LeaseOwner::QueueKey));
        };

        match lease.state() {
            LeaseState::Lost(loss) => Err(lease_lost(loss)),
            LeaseState::Alive { .. } | LeaseState::Doubtful => Ok((lease, LeaseOwner::Program)),
        }
    }
}

impl Ownership {
    /// Joins the queue and waits until its key is the first. If the future is dropped, a background task deletes the
    /// key.
    pub(super) async fn acquire(
        client: &Client,
        kind: QueueKind,
        name: &Bytes,
        session: Session,
        value: Bytes,
    ) -> Result<Ownership> {
        let Some(ownership) =
            Ownership::enter(client, kind, name, session, value, QueueWait::ForTurn).await?
        else {
            return Err(Error::internal(bug!(
                "stopped waiting in the queue {name:?}"
            )));
        };
        Ok(ownership)
    }

    /// Like [`acquire`](Self::acquire). With [`QueueWait::Never`], returns `None` if the queue is not empty.
    pub(super) async fn enter(
        client: &Client,
        kind: QueueKind,
        name: &Bytes,
        session: Session,
        value: Bytes,
        wait: QueueWait,
    ) -> Result<Option<Ownership>> {
        runtime::current()?;
        let entered = Ownership::join_and_wait(client, kind, name, session, value, wait).await;

        // Closing the client revokes the lease, and each step would report that as a different error.
        if client.core.lifetime.is_closing() {
            entered.map_err(|_| Error::closed())
        } else {
            entered
        }
    }

    async fn join_and_wait(
        client: &Client,
        kind: QueueKind,
        name: &Bytes,
        session: Session,
        value: Bytes,
        wait: QueueWait,
    ) -> Result<Option<Ownership>> {
        let (lease, lease_owner) = session.open(client).await?;
        let lease_loss = lease.lost();

        let acquire = async {
            let Some(joined) = join(client, name, lease, lease_owner, value, wait).await? else {
                return Ok(None);
            };

            let ownership = joined.ownership;
            if !joined.is_first {
                match wait {
                    QueueWait::ForTurn => ownership.wait_until_first(kind).await?,
                    QueueWait::Never if ownership.predecessor(kind).await?.is_some() => {
                        return Ok(None);
                    }
                    QueueWait::Never => {}
                }
            }

            ownership.wait_until_lease_is_alive().await?;
            Ok(Some(ownership))
        };

        tokio::select! {
            // Poll `acquire` first. If it fails, it revokes a lease that was created for it, and the loss of that lease
            // would hide the real error.
            biased;
            acquired = acquire => acquired,
            loss = lease_loss => Err(lease_lost(loss)),
        }
    }

    /// Deletes the key. If that fails or is cancelled, the key is deleted in the background when the `Ownership` is
    /// dropped.
    pub(super) async fn release(&self) -> Result<()> {
        if self.key.delete().await? {
            Ok(())
        } else {
            Err(Error::with(ErrorKind::LeaseLost, "it was lost before"))
        }
    }

    async fn wait_until_first(&self, kind: QueueKind) -> Result<()> {
        let core = &self.key.client.core;
        let mut retry_delays = core.backoff.start();
        loop {
            let waited = match self.predecessor(kind).await {
                Ok(None) => return Ok(()),
                Ok(Some((key, existed_at))) => {
                    wait_for_deletion(&self.key.client, key, existed_at).await
                }
                Err(error) => Err(error),
            };

            match waited {
                // Look again: the predecessor may have been a waiter that gave up, while an older key remains.
                Ok(()) => retry_delays.reset(),
                Err(error) if can_retry(&error) => {
                    tracing::debug!(key = ?self.key(), error = format_args!("{error:#}"), "still waiting in the queue");
                    core.back_off(&mut retry_delays).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the key that directly precedes this client's key in the queue, and a revision at which it existed.
    async fn predecessor(&self, kind: QueueKind) -> Result<Option<(Bytes, Revision)>> {
        let previous_key = list(self.queue.clone())
            .created_before(self.created)
            .newest_first()
            .limit(1)
            .keys_only();

        // Use one transaction, so that this key is known to exist at the revision at which it has no predecessor.
        let client = &self.key.client;
        let outcome = client
            .txn()
            .then(get(self.key()))
            .then(previous_key)
            .await?;

        self.require_own_key(outcome.pair(0))?;

        let Some(ahead) = outcome.pair(1) else {
            return Ok(None);
        };
        match kind {
            QueueKind::Lock => warn_if_nested(client, &self.queue, ahead.key()),
            QueueKind::Election if is_nested(&self.queue, ahead.key()) => {
                return self.preceding_candidate().await;
            }
            QueueKind::Election => {}
        }
        Ok(Some((ahead.key().clone(), outcome.revision)))
    }

    /// Like [`predecessor`](Self::predecessor), but skips the keys of longer names. No range excludes those, so this
    /// reads all keys.
    async fn preceding_candidate(&self) -> Result<Option<(Bytes, Revision)>> {
        let listing = self.key.client.list(self.queue.clone()).keys_only().await?;
        let pairs = listing.pairs();
        self.require_own_key(pairs.iter().find(|pair| pair.key() == self.key()))?;

        let ahead = pairs
            .iter()
            .filter(|pair| !is_nested(&self.queue, pair.key()))
            .filter(|pair| pair.create_revision() < self.created)
            .max_by_key(|pair| pair.create_revision());
        Ok(ahead.map(|pair| (Bytes::copy_from_slice(pair.key()), listing.revision())))
    }

    /// Fails unless the pair that was read for this client's key is still the one that the client has created.
    fn require_own_key(&self, pair: Option<&KeyValue>) -> Result<()> {
        match pair {
            Some(pair) if pair.create_revision() == self.created => Ok(()),
            _ => Err(Error::with(ErrorKind::LeaseLost, "its key was deleted")),
        }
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

/// Creates this client's key in the queue. That runs in a spawned task, so that the key is deleted again even if the
/// caller is cancelled.
async fn join(
    client: &Client,
    name: &Bytes,
    lease: Lease,
    lease_owner: LeaseOwner,
    value: Bytes,
    wait: QueueWait,
) -> Result<Option<JoinedQueue>> {
    let prefix = prefix(name);
    let key = Bytes::from([&prefix[..], lease.id().to_string().as_bytes()].concat());
    let claimed_name = client.namespace.key(key.clone())?;

    // Exclude other tasks of this process before creating the key. Tasks that share a lease use the same key, and
    // `create` takes over an existing key, so both would believe that they hold the lock.
    let claim = match wait {
        QueueWait::ForTurn => lease.claims().claim(&claimed_name).await,
        QueueWait::Never => match lease.claims().try_claim(&claimed_name) {
            Some(claim) => claim,
            None => return Ok(None),
        },
    };

    let (sender, receiver) = oneshot::channel();
    let key = QueueKey::new(client.clone(), key, lease, lease_owner, claim);
    let queue = KeyRange::prefix(prefix);
    client.core.runtime().spawn(async move {
        let joined = key.create(queue, value, wait).await;
        // If the caller has stopped waiting, this drops the key, which deletes it.
        sender.send(joined).ok();
    });
    receiver.await.map_err(|_| Error::closed())?
}

/// Returns the common prefix of a queue's keys.
pub(super) fn prefix(name: &Bytes) -> Bytes {
    [&name[..], b"/"].concat().into()
}

/// Returns whether a key in the range of a queue belongs to a longer name, such as `/a/b/LEASE` in the range of `/a`.
pub(super) fn is_nested(queue: &KeyRange, key: &[u8]) -> bool {
    let prefix = queue.covering().start();
    key.strip_prefix(&prefix[..])
        .is_some_and(|rest| rest.contains(&b'/'))
}

/// Warns if a key that is ahead in the queue of a lock belongs to a longer name.
pub(super) fn warn_if_nested(client: &Client, queue: &KeyRange, ahead: &Bytes) {
    if is_nested(queue, ahead) {
        tracing::warn!(
            prefix = %client.namespace.text(queue.covering().start()),
            key = %client.namespace.text(ahead),
            "a lock or election with a longer name is ahead in the queue: \
             to keep the two independent, don't begin one name with the other and a slash"
        );
    }
}

fn lease_lost(loss: LeaseLoss) -> Error {
    match loss {
        LeaseLoss::Closed => Error::closed(),
        LeaseLoss::Gone => Error::with(ErrorKind::LeaseLost, "the lease expired or was revoked"),
        LeaseLoss::Revoked => Error::with(ErrorKind::LeaseLost, "this program revoked the lease"),
    }
}
