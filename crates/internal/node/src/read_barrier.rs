//! Linearizable reads: determines which log entry must be applied before each read is served.
//!
//! A *round* asks the leader for this entry on behalf of a group of reads. Every read must have arrived before its
//! round starts. Only one round is active at a time, and later reads wait for the next one.
//!
//! This is the read index of section 6.4 of Diego Ongaro's thesis, *Consensus: Bridging Theory and Practice*. A read
//! must not join the active round: the leader may have chosen its index already, and acknowledged a later write before
//! the read arrived. Knowing the index isn't enough either. The read must wait until this member has applied that entry,
//! which another member may have acknowledged already.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_raft::Witness;
use stentor_transport::timeline::{self, CallStep};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::metrics::NodeMetrics;

/// Maximum number of reads queued for the driver. Beyond it, reads wait before they enter the queue.
const MAX_QUEUED_READS: usize = 4_096;

/// The acknowledged writes that a read must see.
#[derive(Debug)]
pub(crate) enum BarrierScope {
    All,
    /// The writes that revoke one of these leases. Only a leader that has applied all earlier terms may use this.
    RevocationsOf(Vec<i64>),
}

/// A read that waits at the barrier.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) scope: BarrierScope,
    /// The follower that has forwarded the call. Its term may spare the leader a round of heartbeats.
    pub(crate) witness: Option<Witness>,
    passed: oneshot::Sender<()>,
}

impl Waiter {
    /// Returns whether the caller has gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.passed.is_closed()
    }
}

/// Makes linearizable reads wait until the store is up to date.
#[derive(Clone)]
pub(crate) struct Barrier {
    alone: Arc<AtomicBool>,
    queue: mpsc::Sender<Waiter>,
    time_limit: Duration,
    metrics: NodeMetrics,
}

impl Barrier {
    /// Returns once this member has applied every write that any member had acknowledged when this was
    /// called. Cancel safe.
    ///
    /// # Errors
    /// Returns `Timeout` if there is no leader for too long, and `Stopped` if the member is stopping.
    pub(crate) async fn pass(&self) -> Result<(), EtcdError> {
        self.pass_for(BarrierScope::All, None).await
    }

    /// Like [`Barrier::pass`], but may return before writes outside `scope` are applied. With a `witness`, it covers
    /// only the writes that were acknowledged before that member made its call.
    pub(crate) async fn pass_for(
        &self,
        scope: BarrierScope,
        witness: Option<Witness>,
    ) -> Result<(), EtcdError> {
        if self.is_alone() {
            return Ok(());
        }

        let passed = timeout(self.time_limit, self.wait(scope, witness))
            .await
            .unwrap_or(Err(EtcdError::Timeout));

        if let Err(error) = passed {
            match error {
                EtcdError::Timeout => self.metrics.server.slow_read_indexes.inc(),
                _ => self.metrics.server.read_indexes_failed.inc(),
            };
        }
        passed
    }

    /// [`Barrier::pass`] without a time limit. Cancel safe.
    ///
    /// # Errors
    /// Returns `Stopped` if the member is stopping.
    pub(crate) async fn pass_eventually(&self) -> Result<(), EtcdError> {
        if self.is_alone() {
            return Ok(());
        }
        self.wait(BarrierScope::All, None).await
    }

    async fn wait(&self, scope: BarrierScope, witness: Option<Witness>) -> Result<(), EtcdError> {
        let _step = timeline::enter(CallStep::ReadBarrier);

        let (sender, passed) = oneshot::channel();
        let waiter = Waiter {
            scope,
            witness,
            passed: sender,
        };
        self.queue
            .send(waiter)
            .await
            .map_err(|_| EtcdError::Stopped)?;

        passed.await.map_err(|_| EtcdError::Stopped)
    }

    /// Returns true if reads need not wait: no other member can acknowledge writes, and this member publishes its
    /// writes before it acknowledges them.
    pub(crate) fn is_alone(&self) -> bool {
        self.alone.load(Ordering::SeqCst)
    }
}

/// The driver's side of the barrier.
pub(crate) struct WaitingReads {
    /// True if this member is the only one, leads, and has applied everything that it had acknowledged before.
    pub(crate) alone: Arc<AtomicBool>,
    pub(crate) queue: mpsc::Receiver<Waiter>,
    pub(crate) rounds: Rounds,
}

impl WaitingReads {
    /// Adds all queued reads to the next round.
    pub(crate) fn gather(&mut self) {
        while let Ok(read) = self.queue.try_recv() {
            self.rounds.add(read);
        }
    }

    /// Lets the reads pass that need no entry after `applied`.
    pub(crate) fn serve(&mut self, applied: u64) {
        for read in self.rounds.served(applied) {
            // The caller may be gone.
            let _ = read.passed.send(());
        }
    }
}

/// Creates both sides of a barrier.
pub(crate) fn channel(time_limit: Duration, metrics: NodeMetrics) -> (WaitingReads, Barrier) {
    let (sender, queue) = mpsc::channel(MAX_QUEUED_READS);
    let alone = Arc::new(AtomicBool::new(false));

    let barrier = Barrier {
        alone: alone.clone(),
        queue: sender,
        time_limit,
        metrics,
    };
    let reads = WaitingReads {
        alone,
        queue,
        rounds: Rounds::new(),
    };
    (reads, barrier)
}

/// Groups linearizable reads into rounds, each of which asks the leader once for the commit index. Generic, so that
/// tests can identify reads by name.
#[derive(Debug)]
pub(crate) struct Rounds<R = Waiter> {
    /// Reads that wait for the next round.
    waiting: Vec<R>,
    /// Round that waits for the leader's response.
    in_flight: Option<Round<R>>,
    /// Number of the last round that was begun.
    last_number: u64,
    /// Reads by the index that must be applied first.
    confirmed: BTreeMap<u64, Vec<R>>,
}

#[derive(Debug)]
struct Round<R> {
    number: u64,
    reads: Vec<R>,
    /// Number of ticks since the round was last requested.
    ticks: u32,
    is_lost: bool,
}

impl<R> Rounds<R> {
    pub(crate) fn new() -> Rounds<R> {
        Rounds {
            waiting: Vec::new(),
            in_flight: None,
            last_number: 0,
            confirmed: BTreeMap::new(),
        }
    }

    /// Adds a read to the next round.
    pub(crate) fn add(&mut self, read: R) {
        self.waiting.push(read);
    }

    /// Returns whether reads wait for a round that can begin now.
    pub(crate) fn is_due(&self) -> bool {
        self.in_flight.is_none() && !self.waiting.is_empty()
    }

    /// Returns the number of the round to request now, if one is due or its request seems to be lost.
    pub(crate) fn next(&mut self) -> Option<u64> {
        if let Some(round) = &mut self.in_flight {
            let is_lost = std::mem::take(&mut round.is_lost);
            return is_lost.then_some(round.number);
        }
        if !self.is_due() {
            return None;
        }

        // Each round has a new number, so that a late response to an abandoned one can't serve later reads.
        self.last_number += 1;
        let reads = std::mem::take(&mut self.waiting);
        self.in_flight = Some(Round {
            number: self.last_number,
            reads,
            ticks: 0,
            is_lost: false,
        });
        Some(self.last_number)
    }

    /// Records the leader's response to a round, whose reads then wait until the entry at `index` is applied. Responses
    /// to abandoned rounds are ignored.
    pub(crate) fn confirm(&mut self, number: u64, index: u64) {
        self.confirm_each(number, |_| index);
    }

    /// Like [`Rounds::confirm`], with an index for each read.
    pub(crate) fn confirm_each(&mut self, number: u64, index_for: impl Fn(&R) -> u64) {
        let Some(round) = self.in_flight.take_if(|round| round.number == number) else {
            return;
        };
        for read in round.reads {
            self.add_confirmed(index_for(&read), read);
        }
    }

    /// Adds a read that needs no round, and only waits until the entry at `index` is applied.
    pub(crate) fn add_confirmed(&mut self, index: u64, read: R) {
        self.confirmed.entry(index).or_default().push(read);
    }

    /// Counts a tick. If a round has no response after `timeout_ticks`, it is requested again under the same number.
    /// A response to any of the requests is valid, since the reads had arrived before the first one. With a new number,
    /// no round would ever end on a network where every response takes that long.
    pub(crate) fn tick(&mut self, timeout_ticks: u32) {
        if let Some(round) = &mut self.in_flight {
            round.ticks += 1;
            if round.ticks >= timeout_ticks {
                round.ticks = 0;
                round.is_lost = true;
            }
        }
    }

    /// Abandons the current round. Its reads wait for the next one.
    pub(crate) fn give_up(&mut self) {
        if let Some(round) = self.in_flight.take() {
            self.waiting.extend(round.reads);
        }
    }

    /// Returns the first entry that a read waits for.
    pub(crate) fn awaited(&self) -> Option<u64> {
        self.confirmed.keys().next().copied()
    }

    /// Removes and returns the reads that may be served once the entry at `applied` is applied.
    pub(crate) fn served(&mut self, applied: u64) -> Vec<R> {
        let later = self.confirmed.split_off(&applied.saturating_add(1));
        let served = std::mem::replace(&mut self.confirmed, later);
        served.into_values().flatten().collect()
    }

    /// Drops reads that are no longer wanted, because their callers have gone.
    pub(crate) fn retain(&mut self, mut is_wanted: impl FnMut(&R) -> bool) {
        self.waiting.retain(&mut is_wanted);
        if let Some(round) = &mut self.in_flight {
            round.reads.retain(&mut is_wanted);
        }
        self.confirmed.retain(|_, reads| {
            reads.retain(&mut is_wanted);
            !reads.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_join_only_later_rounds() {
        let mut rounds = Rounds::new();
        assert_eq!(rounds.next(), None);
        rounds.add("a");
        assert_eq!(rounds.next(), Some(1));
        rounds.add("b");
        assert_eq!(rounds.next(), None, "one at a time");
        rounds.confirm(1, 7);
        assert_eq!((rounds.next(), rounds.awaited()), (Some(2), Some(7)));
        assert!(rounds.served(6).is_empty());
        rounds.confirm(2, 7);
        rounds.confirm(2, 3);
        assert_eq!(rounds.served(7), ["a", "b"]);
        assert_eq!(rounds.awaited(), None);
    }

    #[test]
    fn read_rounds_without_a_response_are_repeated() {
        let mut rounds = Rounds::new();
        rounds.add("a");
        assert_eq!(rounds.next(), Some(1));
        for _ in 0..3 {
            rounds.tick(2);
            assert_eq!(rounds.next(), None);
            rounds.tick(2);
            assert_eq!((rounds.next(), rounds.next()), (Some(1), None));
        }
        rounds.add("b");
        rounds.confirm(1, 5);
        assert_eq!(rounds.next(), Some(2), "later reads need another round");
        // These are the responses to the repeated requests.
        rounds.confirm(1, 5);
        assert_eq!(rounds.served(9), ["a"]);
    }

    #[test]
    fn read_rounds_of_a_former_leader_are_abandoned() {
        let mut rounds = Rounds::new();
        rounds.add("a");
        assert_eq!(rounds.next(), Some(1));
        rounds.give_up();
        assert_eq!(rounds.next(), Some(2));
        rounds.confirm(1, 5);
        assert!(rounds.served(9).is_empty());
        rounds.confirm(2, 8);
        assert_eq!(rounds.served(9), ["a"]);
    }

    #[test]
    fn cancelled_reads_are_dropped() {
        let mut rounds = Rounds::new();
        rounds.add(1);
        rounds.add(2);
        rounds.retain(|read| *read == 2);
        assert_eq!(rounds.waiting, [2]);
        assert_eq!(rounds.next(), Some(1));
        rounds.confirm(1, 1);
        assert_eq!(rounds.awaited(), Some(1));
        rounds.retain(|_| false);
        assert_eq!((rounds.awaited(), rounds.served(1)), (None, Vec::new()));
    }
}
