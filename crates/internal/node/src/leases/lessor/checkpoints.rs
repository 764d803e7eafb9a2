//! Lease checkpoints: the leader records in the log how much time leases have left, so that a restart or a new leader
//! doesn't give abandoned leases their full TTL again.
//!
//! Leases that are renewed in time need no checkpoint, since they have their full TTL anyway. If a lease is renewed
//! after a checkpoint, the checkpoint is reset before the client receives the response.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest};
use stentor_proto::storagepb::log_entry::Op;
use stentor_state::ApplyResponse;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::{Deadlines, LeaseTimer, Lessor, seconds};
use crate::error::ProposeError;
use crate::propose::Proposer;

/// Time between two checkpoints.
const INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of leases in one checkpoint, which is a single log entry.
const MAX_LEASES: usize = 1_000;

/// Maximum number of leases examined for one checkpoint. Renewals and grants wait meanwhile, for less than a
/// millisecond.
const MAX_EXAMINED: usize = 20_000;

/// Maximum time that a lease may gain by a restart, or half its TTL if that is shorter. A lease that
/// was renewed is exempt until its next renewal is overdue.
const MAX_REGAINED: Duration = Duration::from_secs(60);

/// Like [`MAX_REGAINED`], for a planned restart.
const MAX_REGAINED_BY_STOP: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
enum Occasion {
    Periodic,
    Stop,
}

impl LeaseTimer {
    /// Returns whether a restart would extend this lease too much: from the time `left` to the time in the
    /// store.
    fn needs_checkpoint(&self, left: Duration, occasion: Occasion) -> bool {
        let ttl = seconds(self.ttl_seconds);
        let max_regained = match occasion {
            // Clients renew after a third or half of the TTL, so this lease's renewal isn't late yet.
            Occasion::Periodic if self.is_renewed && left > ttl / 3 => return false,
            Occasion::Periodic => MAX_REGAINED,
            Occasion::Stop => MAX_REGAINED_BY_STOP,
        };
        !left.is_zero() && self.stored_ttl.saturating_sub(left) >= max_regained.min(ttl / 2)
    }
}

impl Deadlines {
    fn has_checkpoint(&self, id: i64) -> bool {
        self.by_id
            .get(&id)
            .is_some_and(|lease| lease.stored_ttl < seconds(lease.ttl_seconds))
    }

    /// Returns the leases that need a checkpoint, with their remaining
    /// time. Each call examines a limited number of leases, and continues where the last call ended.
    fn checkpoint(&mut self, now: Instant, occasion: Occasion) -> Vec<LeaseCheckpoint> {
        let start = match self.checkpoint_cursor.take() {
            Some(last) => Bound::Excluded(last),
            None => Bound::Unbounded,
        };
        let leases = self.by_id.range_mut((start, Bound::Unbounded));

        let mut checkpoints = Vec::new();
        for (examined, (id, lease)) in (1..).zip(leases) {
            let left = lease.deadline.saturating_duration_since(now);
            if lease.needs_checkpoint(left, occasion) {
                // Round up, since a lease may last longer but never shorter.
                let remaining = left.as_secs() + u64::from(left.subsec_nanos() > 0);
                // Set this before proposing, so that a renewal in the meantime knows that it must reset the checkpoint.
                lease.stored_ttl = Duration::from_secs(remaining);
                checkpoints.push(LeaseCheckpoint {
                    id: *id,
                    remaining_ttl: remaining as i64,
                });
            }

            if checkpoints.len() == MAX_LEASES || examined == MAX_EXAMINED {
                self.checkpoint_cursor = Some(*id);
                break;
            }
        }
        checkpoints
    }
}

impl Lessor {
    /// Checkpoints leases while this member leads, until stopped.
    pub(crate) async fn run_checkpoints(self: Arc<Self>, proposer: Proposer) {
        loop {
            sleep(INTERVAL).await;
            // If the checkpoint fails, a restart extends the leases, which is harmless.
            if let Err(error) = self.checkpoint(Occasion::Periodic, &proposer).await {
                debug!(%error, "leases could not be checkpointed");
            }
        }
    }

    /// Checkpoints all leases before a shutdown. Otherwise abandoned leases would never expire if the server restarts
    /// often enough.
    ///
    /// # Errors
    /// Returns the errors of [`Proposer::propose`].
    pub(crate) async fn checkpoint_all(&self, proposer: &Proposer) -> Result<(), ProposeError> {
        self.deadlines.lock().checkpoint_cursor = None;
        loop {
            self.checkpoint(Occasion::Stop, proposer).await?;
            if self.deadlines.lock().checkpoint_cursor.is_none() {
                return Ok(());
            }
        }
    }

    /// Writes one checkpoint, if there is anything to write.
    async fn checkpoint(
        &self,
        occasion: Occasion,
        proposer: &Proposer,
    ) -> Result<(), ProposeError> {
        let _exclusive = self.checkpoints.write().await;
        let (term, checkpoints) = {
            let mut deadlines = self.deadlines.lock();
            let checkpoints = deadlines.checkpoint(Instant::now(), occasion);
            (deadlines.term, checkpoints)
        };

        if let Some(term) = term
            && !checkpoints.is_empty()
        {
            propose(term, checkpoints, proposer).await?;
        }
        Ok(())
    }

    /// Resets the checkpoints of renewed leases, in one entry, so that a restart doesn't shorten the time promised to
    /// the client.
    ///
    /// # Errors
    /// `NotLeader` if another member has become the leader and doesn't know of the renewal; the errors of
    /// [`Proposer::propose`].
    pub(crate) async fn reset_checkpoints(
        self: &Arc<Self>,
        ids: &[i64],
        proposer: &Proposer,
    ) -> Result<(), ProposeError> {
        let (term, ids) = self.checkpointed_among(ids)?;
        if ids.is_empty() {
            return Ok(());
        }

        // Hold the lock in a separate task. This future isn't polled while its client reads no responses, and would
        // block all checkpoints.
        let reset = tokio::spawn(self.clone().reset(term, ids, proposer.clone()));
        AbortOnDropHandle::new(reset)
            .await
            .map_err(|_| EtcdError::Stopped)?
    }

    /// Returns this leader's term, and those of the leases `ids` that have a checkpoint.
    fn checkpointed_among(&self, ids: &[i64]) -> Result<(u64, BTreeSet<i64>), EtcdError> {
        let deadlines = self.deadlines.lock();
        let term = deadlines.term.ok_or(EtcdError::NotLeader)?;

        let checkpointed = ids.iter().filter(|id| deadlines.has_checkpoint(**id));
        Ok((term, checkpointed.copied().collect()))
    }

    /// Proposes to clear the checkpoints of these leases, so that they get their full TTL after a restart.
    async fn reset(
        self: Arc<Self>,
        term: u64,
        ids: BTreeSet<i64>,
        proposer: Proposer,
    ) -> Result<(), ProposeError> {
        // The lock keeps a checkpoint made before the renewal from entering the log after this entry.
        let _shared = self.checkpoints.read().await;

        // A remaining TTL of 0 stands for "no checkpoint".
        let resets = ids
            .iter()
            .map(|&id| LeaseCheckpoint {
                id,
                remaining_ttl: 0,
            })
            .collect();
        let response = propose(term, resets, &proposer).await?;
        if matches!(response, ApplyResponse::NoOp) {
            // The entry was committed in a later term, in which it has no effect.
            return Err(EtcdError::NotLeader.into());
        }

        // Update this only after the commit. Otherwise a second renewal would see no checkpoint, and succeed while the
        // store still has one.
        let mut deadlines = self.deadlines.lock();
        for id in &ids {
            if let Some(lease) = deadlines.by_id.get_mut(id) {
                lease.stored_ttl = seconds(lease.ttl_seconds);
            }
        }
        Ok(())
    }
}

async fn propose(
    term: u64,
    checkpoints: Vec<LeaseCheckpoint>,
    proposer: &Proposer,
) -> Result<ApplyResponse, ProposeError> {
    let op = Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints });
    // The entry counts only in this term, since a later leader may have renewed the leases.
    proposer.propose(term, op).await
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Creates the deadlines of one lease per TTL, numbered from 1.
    fn granted(start: Instant, ttls: impl IntoIterator<Item = i64>) -> Deadlines {
        let mut deadlines = Deadlines {
            term: Some(1),
            ..Deadlines::default()
        };
        for (id, ttl) in (1..).zip(ttls) {
            deadlines.set(id, ttl, seconds(ttl), start + seconds(ttl));
        }
        deadlines
    }

    fn remaining(checkpoints: &[LeaseCheckpoint]) -> Vec<(i64, i64)> {
        checkpoints
            .iter()
            .map(|checkpoint| (checkpoint.id, checkpoint.remaining_ttl))
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn leases_are_checkpointed_before_a_restart_would_extend_them_too_much() {
        let start = Instant::now();
        let mut deadlines = granted(start, [20, 3600, 40]);
        let mut at = |seconds_later: u64| {
            let now = start + Duration::from_secs(seconds_later);
            remaining(&deadlines.checkpoint(now, Occasion::Periodic))
        };
        assert_eq!(at(9), []);
        assert_eq!(at(10), [(1, 10)]);
        assert_eq!(at(10), [], "the remaining time was checkpointed already");
        assert_eq!(at(20), [(3, 20)], "the first lease has expired");
        assert_eq!(at(60), [(2, 3540)]);
        assert_eq!(at(119), []);
        assert_eq!(at(120), [(2, 3480)]);
    }

    #[tokio::test(start_paused = true)]
    async fn leases_that_are_renewed_in_time_are_not_checkpointed() {
        let start = Instant::now();
        for ttl in [2, 60, 3600] {
            let mut deadlines = granted(start, [ttl]);
            let mut now = start;
            for _ in 0..10 {
                deadlines.renew(1, now);
                now += seconds(ttl) / 2;
                assert_eq!(deadlines.checkpoint(now, Occasion::Periodic), []);
            }

            let late = now + seconds(ttl) / 4;
            assert_eq!(deadlines.checkpoint(late, Occasion::Periodic).len(), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn checkpoints_are_bounded_and_continue_with_the_next_lease() {
        let start = Instant::now();
        let mut deadlines = granted(start, std::iter::repeat_n(600, 2 * MAX_LEASES + 5));
        let sizes = [(); 4].map(|()| {
            deadlines
                .checkpoint(start + MINUTE, Occasion::Periodic)
                .len()
        });
        assert_eq!(sizes, [MAX_LEASES, MAX_LEASES, 5, 0]);

        let mut deadlines = granted(start, std::iter::repeat_n(600, MAX_EXAMINED).chain([60]));
        let short = start + Duration::from_secs(30);
        assert_eq!(
            deadlines.checkpoint(short, Occasion::Periodic),
            [],
            "it is not looked at yet"
        );
        assert_eq!(
            remaining(&deadlines.checkpoint(short, Occasion::Periodic)),
            [(MAX_EXAMINED as i64 + 1, 30)]
        );
    }
}
