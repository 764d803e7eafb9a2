//! Leases in a cluster: only the leader knows the remaining time of each lease, so the other members ask it.

mod lessor;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_mvcc::LeaseId;
use stentor_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::{EtcdError, Revision};
use stentor_raft::{Role, Witness};
use stentor_state::{ApplyResponse, Caller, StateView};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;

pub(crate) use self::lessor::Lessor;
use self::lessor::MAX_TTL_SECONDS;
use crate::admission::Growth;
use crate::error::ProposeError;
use crate::local_state::LocalState;
use crate::log_backend::{Backend, Handle};
use crate::read_barrier::{Barrier, BarrierScope};
use crate::writes::Writes;

/// Delay between two attempts to reach the leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A lease that was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Granted {
    /// Id of the lease.
    pub id: LeaseId,
    /// TTL in seconds, which may be longer than requested.
    pub ttl_seconds: i64,
    /// Revision of the store afterwards.
    pub revision: Revision,
}

/// Returns the first free positive id, counting up from `random` and wrapping around after the largest id.
fn free_id(random: u64, is_taken: impl Fn(LeaseId) -> bool) -> LeaseId {
    let mut id = (random & i64::MAX as u64) as i64;
    loop {
        match LeaseId::new(id) {
            Some(free) if !is_taken(free) => return free,
            _ => id = id.checked_add(1).unwrap_or(1),
        }
    }
}

/// Returns the minimum TTL in seconds: one and a half election timeouts, rounded up.
fn min_ttl_seconds(election_timeout: Duration) -> i64 {
    (election_timeout * 3 / 2).as_millis().div_ceil(1000) as i64
}

/// Returns whether a lease exists. Clients can see a revocation in the store just before the lessor learns of it.
fn exists(view: &StateView, id: i64) -> bool {
    LeaseId::new(id).is_some_and(|id| view.leases().get(id).is_some())
}

/// Grants, renews and revokes leases.
pub struct Leases {
    local: Arc<LocalState>,
    writes: Arc<Writes>,
    pub(crate) lessor: Arc<Lessor>,
    barrier: Barrier,
    backend: Arc<dyn Backend>,
}

impl Leases {
    pub(crate) fn new(
        local: Arc<LocalState>,
        writes: Arc<Writes>,
        lessor: Arc<Lessor>,
        replication: &Handle,
    ) -> Leases {
        let Handle {
            barrier, backend, ..
        } = replication.clone();
        Leases {
            local,
            writes,
            lessor,
            barrier,
            backend,
        }
    }

    /// Grants a lease. With `id` 0, the member chooses the id.
    ///
    /// # Errors
    /// Returns `NoSpace`, `LeaseTTLTooLarge`, `LeaseExist` or another [`ProposeError`].
    pub fn grant<'a>(
        &'a self,
        caller: &'a Caller,
        id: i64,
        ttl_seconds: i64,
    ) -> BoxFuture<'a, Result<Granted, ProposeError>> {
        Box::pin(async move {
            self.writes.check_space(Growth::Lease).await?;
            let id = LeaseId::new(id).unwrap_or_else(|| self.free_lease_id());

            if ttl_seconds > MAX_TTL_SECONDS {
                return Err(EtcdError::LeaseTTLTooLarge.into());
            }
            let ttl_seconds =
                ttl_seconds.max(min_ttl_seconds(self.local.settings.election_timeout));

            let grant = LeaseGrantRequest {
                id: id.get(),
                ttl: ttl_seconds,
            };
            match self.writes.write(caller, Op::LeaseGrant(grant)).await? {
                ApplyResponse::LeaseGrant(revision) => Ok(Granted {
                    id,
                    ttl_seconds,
                    revision,
                }),
                other => Err(ProposeError::unexpected(&other)),
            }
        })
    }

    /// Returns a random id that no lease has.
    fn free_lease_id(&self) -> LeaseId {
        let view = self.local.view();
        free_id((self.local.environment.random)(), |id| {
            view.leases().get(id).is_some()
        })
    }

    /// Revokes a lease and deletes its keys. Returns the revision of the store afterwards.
    ///
    /// # Errors
    /// Returns `LeaseNotFound` or another [`ProposeError`].
    pub fn revoke<'a>(
        &'a self,
        caller: &'a Caller,
        id: i64,
    ) -> BoxFuture<'a, Result<Revision, ProposeError>> {
        Box::pin(async move {
            let op = Op::LeaseRevoke(LeaseRevokeRequest { id });
            match self.writes.write(caller, op).await? {
                ApplyResponse::LeaseRevoke { revision, .. } => Ok(revision),
                other => Err(ProposeError::unexpected(&other)),
            }
        })
    }

    /// Renews leases, in as many round trips as a single renewal takes. Returns the full TTL of each in seconds, or 0 if it
    /// doesn't exist. Cancel safe.
    ///
    /// # Errors
    /// Returns `Timeout` if no leader responds in time, or the failure of this member if it can't continue.
    pub fn renew<'a>(&'a self, ids: &'a [i64]) -> BoxFuture<'a, Result<Vec<i64>, ProposeError>> {
        Box::pin(async move {
            loop {
                let cluster_stall = self.local.is_cluster_stalled.subscribe();
                let renewed = self
                    .call_on_leader(
                        move || self.renew_here(ids, None),
                        move |leader| self.backend.renew_leases(leader, ids),
                    )
                    .await;

                // A timeout would end the client's stream and send it to another member. That doesn't help if
                // the whole cluster was stalled during this attempt, so retry instead.
                let has_timed_out = matches!(renewed, Err(ProposeError::Etcd(EtcdError::Timeout)));
                let stall = cluster_stall.borrow();
                let has_stalled = *stall || stall.has_changed();
                if !(has_timed_out && has_stalled) {
                    return renewed;
                }
            }
        })
    }

    /// Returns the remaining time of a lease, or `None` if it doesn't exist.
    ///
    /// # Errors
    /// Returns the errors of [`Leases::renew`].
    pub fn time_left(&self, id: i64) -> BoxFuture<'_, Result<Option<Duration>, ProposeError>> {
        Box::pin(self.call_on_leader(
            move || self.time_left_here(id, None),
            move |leader| self.backend.lease_time_left(leader, id),
        ))
    }

    /// Like [`Leases::renew`], but only on the leader. `witness` is the member that has passed the call on.
    ///
    /// # Errors
    /// Returns the errors of [`Leases::renew`], and `NotLeader` if this member is not the leader.
    pub(crate) async fn renew_here(
        &self,
        ids: &[i64],
        witness: Option<Witness>,
    ) -> Result<Vec<i64>, ProposeError> {
        // If committed entries aren't applied yet, confirming the leadership may wait for this member's disk. Extend
        // the leases first, so that they don't expire meanwhile. That is safe, since the client isn't told yet.
        if self.local.progress.committed() > self.local.progress.applied() {
            self.lessor.renew_now(ids);
        }

        self.confirm_leadership(BarrierScope::RevocationsOf(ids.to_vec()), witness)
            .await?;
        if !self.lessor.knows_all(ids) {
            // An unknown lease may be granted already, on a member with a faster disk. Wait until all
            // committed entries are applied here.
            self.confirm_leadership(BarrierScope::All, witness).await?;
        }

        let ttls = self.lessor.renew(ids).await?;

        // A checkpoint stores a lease's remaining time for the next leader. Reset them after the renewal, or a new one
        // could record the old deadline. Reset them before responding, or the next leader could end the lease earlier
        // than the client was promised.
        self.lessor
            .reset_checkpoints(ids, &self.writes.proposer)
            .await?;

        let view = self.local.view();
        Ok(ids
            .iter()
            .zip(ttls)
            .map(|(id, ttl)| if exists(&view, *id) { ttl } else { 0 })
            .collect())
    }

    /// Records the remaining time of all leases before this member stops. Gives up after `within`.
    pub fn checkpoint(&self, within: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.local.settings.lease_checkpoints {
                let checkpoints = self.lessor.checkpoint_all(&self.writes.proposer);
                // If this fails, leases last longer, which is harmless.
                let _ = timeout(within, checkpoints).await;
            }
        })
    }

    /// Like [`Leases::time_left`], but only on the leader. `witness` is the member that has passed the call on.
    ///
    /// # Errors
    /// Returns the errors of [`Leases::time_left`], and `NotLeader` if this member is not the leader.
    pub(crate) async fn time_left_here(
        &self,
        id: i64,
        witness: Option<Witness>,
    ) -> Result<Option<Duration>, ProposeError> {
        self.confirm_leadership(BarrierScope::All, witness).await?;

        match self.lessor.remaining(id)? {
            Some(left) if exists(&self.local.view(), id) => Ok(Some(left)),
            _ => Ok(None),
        }
    }

    /// Returns the remaining time of each lease, which is zero if it has ended. Cancel safe.
    ///
    /// # Errors
    /// Returns `NotLeader` unless this member is the leader, and the errors of a linearizable read.
    pub fn times_left_here<'a>(
        &'a self,
        ids: &'a [i64],
    ) -> BoxFuture<'a, Result<Vec<Duration>, ProposeError>> {
        Box::pin(async move {
            self.confirm_leadership(BarrierScope::All, None).await?;
            ids.iter()
                .map(|id| Ok(self.lessor.remaining(*id)?.unwrap_or_default()))
                .collect()
        })
    }

    /// Fails unless a majority confirms that this member still leads. A deposed leader would promise time that its
    /// successor doesn't know of.
    async fn confirm_leadership(
        &self,
        scope: BarrierScope,
        witness: Option<Witness>,
    ) -> Result<(), EtcdError> {
        self.ensure_leads()?;
        self.barrier.pass_for(scope, witness).await?;
        // The barrier also succeeds on a follower, so check that this member wasn't deposed meanwhile.
        self.ensure_leads()
    }

    /// # Errors
    /// Returns `NotLeader` unless this member is the leader and its lessor has started the term.
    fn ensure_leads(&self) -> Result<(), EtcdError> {
        let raft_status = *self.local.raft_status.borrow();
        let leads =
            raft_status.role == Role::Leader && self.lessor.term() == Some(raft_status.term);
        if leads {
            Ok(())
        } else {
            Err(EtcdError::NotLeader)
        }
    }

    /// Calls `call_locally` if this member is the leader, and `call_remotely` with the leader's id otherwise. Tries again until the
    /// leader has responded or the time limit is over.
    async fn call_on_leader<T, H, R>(
        &self,
        call_locally: impl Fn() -> H,
        call_remotely: impl Fn(u64) -> R,
    ) -> Result<T, ProposeError>
    where
        H: Future<Output = Result<T, ProposeError>>,
        R: Future<Output = Result<T, Status>>,
    {
        let deadline = Instant::now() + self.local.settings.time_limit();

        loop {
            let leader = self.local.raft_status.borrow().leader;
            match leader {
                // The call may wait until an expired lease is revoked, however long that takes.
                Some(leader) if leader == self.local.id() => match call_locally().await {
                    // This member has just lost leadership.
                    Err(ProposeError::Etcd(EtcdError::NotLeader)) => {}
                    done => return done,
                },
                Some(leader) => {
                    let mut raft_status = self.local.raft_status.clone();
                    tokio::select! {
                        response = timeout_at(deadline, call_remotely(leader)) => if let Ok(Ok(done)) = response {
                            return Ok(done);
                        },
                        // A leader with a stalled disk accepts the request but may not respond before leases expire.
                        _ = raft_status.wait_for(|status| status.leader != Some(leader)) => {}
                    }
                }
                None => {}
            }

            if timeout_at(deadline, sleep(RETRY_DELAY)).await.is_err() {
                return Err(EtcdError::Timeout.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_lease_ids_are_positive_and_unused() {
        let taken = |id: LeaseId| [1, 2, 7, i64::MAX].contains(&id.get());
        assert_eq!(free_id(5, taken).get(), 5);
        assert_eq!(free_id(7, taken).get(), 8);
        assert_eq!(free_id(0, taken).get(), 3, "no lease has id 0");
        assert_eq!(free_id(u64::MAX, taken).get(), 3);
        assert_eq!(free_id(1 << 63 | 9, taken).get(), 9);
    }

    #[test]
    fn the_smallest_ttl_is_one_and_a_half_elections_rounded_up() {
        assert_eq!(min_ttl_seconds(Duration::from_millis(1000)), 2);
        assert_eq!(min_ttl_seconds(Duration::from_millis(271)), 1);
        assert_eq!(min_ttl_seconds(Duration::from_millis(2000)), 3);
    }
}
