//! Lease expiry. The store knows which leases exist; this module knows how long each one has left, and proposes to
//! revoke expired ones.
//!
//! [`Deadlines`] is the state machine, with time as an argument. [`Lessor`] shares it, and [`Lessor::run`] waits for
//! the next deadline. `checkpoints.rs` writes the remaining times to the store.

mod checkpoints;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use stentor_conventions::invariants::should_audit;
use stentor_conventions::{audit, harmless_bug};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::LeaseRevokeRequest;
use stentor_proto::storagepb::log_entry::Op;
use stentor_state::{StateStore, StateView};
use tokio::sync::{Notify, RwLock, watch};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::effects::{Effect, EffectListener};
use crate::error::ProposeError;
use crate::metrics::NodeMetrics;
use crate::propose::Proposer;
use crate::wait::until_instant;

/// Maximum number of leases revoked at once, so that a burst of expiries leaves room for other writes.
const MAX_EXPIRING: usize = 512;

/// Maximum TTL in seconds.
pub(crate) const MAX_TTL_SECONDS: i64 = 9_000_000_000;

// A deadline must fit into a clock that counts nanoseconds in 64 bits.
const _: () = assert!(MAX_TTL_SECONDS <= i64::MAX / 1_000_000_000);

/// Delay before a failed revocation is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Deadlines of all leases.
#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    by_id: BTreeMap<i64, LeaseTimer>,
    /// Queue of deadlines that have not passed. It may contain deadlines that were replaced since, which are skipped.
    queue: BinaryHeap<Reverse<(Instant, i64)>>,
    /// Term in which this member is the leader and revokes leases. Other members don't know any deadlines.
    term: Option<u64>,
    /// Last lease examined for a checkpoint; `None` to start with the first one.
    checkpoint_cursor: Option<i64>,
    /// True while the cluster is frozen. No lease can be revoked then, so an overdue one may still be renewed. Otherwise
    /// its renewal would wait, and hold up those of the client's other leases.
    is_frozen: bool,
}

#[derive(Debug)]
struct LeaseTimer {
    ttl_seconds: i64,
    /// Remaining time according to the store, which the lease gets after a restart. Without a checkpoint, this is the
    /// TTL.
    stored_ttl: Duration,
    deadline: Instant,
    expired: bool,
    /// True once it was renewed in this term.
    is_renewed: bool,
}

/// Result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewalResult {
    /// The lease has its full TTL again, in seconds.
    Renewed(i64),
    /// The lease has expired and is about to be revoked, so it can't be renewed.
    Expired,
    /// There is no such lease.
    Gone,
    /// This member is not the leader, so it doesn't know the lease's deadline.
    NotLeader,
}

impl Deadlines {
    fn set(&mut self, id: i64, ttl_seconds: i64, stored_ttl: Duration, deadline: Instant) {
        let lease = LeaseTimer {
            ttl_seconds,
            stored_ttl,
            deadline,
            expired: false,
            is_renewed: self.by_id.contains_key(&id),
        };
        self.by_id.insert(id, lease);
        self.queue.push(Reverse((deadline, id)));

        // Renewals leave obsolete deadlines in the queue. Remove them before they outnumber the leases by far.
        if self.queue.len() > 64 + 4 * self.by_id.len() {
            let by_id = &self.by_id;
            self.queue.retain(|Reverse((at, id))| {
                by_id.get(id).is_some_and(|lease| lease.deadline == *at)
            });
        }
    }

    fn is_expired(&self, id: i64, now: Instant) -> bool {
        self.by_id
            .get(&id)
            .is_some_and(|lease| lease.expired || (lease.deadline <= now && !self.is_frozen))
    }

    fn renew(&mut self, id: i64, now: Instant) -> RenewalResult {
        match self.by_id.get(&id) {
            None if self.term.is_none() => RenewalResult::NotLeader,
            None => RenewalResult::Gone,
            // Its revocation may be in the log already, so a renewal would promise time that the lease doesn't get.
            Some(_) if self.is_expired(id, now) => RenewalResult::Expired,
            Some(lease) => {
                let ttl_seconds = lease.ttl_seconds;
                let stored_ttl = lease.stored_ttl;
                self.set(id, ttl_seconds, stored_ttl, now + seconds(ttl_seconds));
                RenewalResult::Renewed(ttl_seconds)
            }
        }
    }

    /// Returns up to `max_count` expired leases. Each lease is returned only once.
    fn expire(&mut self, now: Instant, max_count: usize) -> Vec<i64> {
        let mut expired = Vec::new();
        while expired.len() < max_count
            && !self.is_frozen
            && let Some(&Reverse((at, id))) = self.queue.peek()
            && at <= now
        {
            self.queue.pop();
            if let Some(lease) = self.by_id.get_mut(&id)
                && lease.deadline == at
                && !lease.expired
            {
                lease.expired = true;
                expired.push(id);
            }
        }
        expired
    }

    /// Marks a lease as due again after revoking it failed.
    fn retry(&mut self, id: i64) {
        if let Some(lease) = self.by_id.get_mut(&id) {
            lease.expired = false;
            self.queue.push(Reverse((lease.deadline, id)));
        }
    }

    /// Removes an expired lease that no longer exists. Does nothing if a new lease has the same id.
    fn forget_expired(&mut self, id: i64) {
        if self.by_id.get(&id).is_some_and(|lease| lease.expired) {
            self.by_id.remove(&id);
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let Reverse((at, _)) = self.queue.peek()?;
        (!self.is_frozen).then_some(*at)
    }

    /// Checks that exactly the leases of the store will expire, each after its own TTL.
    fn audit(&self, view: &StateView) {
        let timed: BTreeMap<_, _> = self
            .by_id
            .iter()
            .map(|(id, timer)| (*id, timer.ttl_seconds))
            .collect();
        let stored: BTreeMap<_, _> = view
            .leases()
            .iter()
            .map(|(id, lease)| (id.get(), lease.ttl_seconds))
            .collect();
        audit!(
            timed == stored,
            "the lessor has the leases and TTLs {timed:?}, but the store has {stored:?}"
        );
        audit!(
            self.is_frozen == view.is_frozen(),
            "the lessor and the store disagree on whether the cluster is frozen"
        );

        let queued: BTreeSet<_> = self.queue.iter().map(|Reverse(entry)| *entry).collect();
        for (id, timer) in &self.by_id {
            audit!(
                timer.expired || queued.contains(&(timer.deadline, *id)),
                "lease {id:x} would never expire, since its deadline is not queued"
            );
        }
    }
}

/// Converts a TTL. It may come from disk and have any value, so it is limited to what can be added to an `Instant`.
fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.clamp(0, MAX_TTL_SECONDS).unsigned_abs())
}

/// Deadlines of all leases, shared by the calls that grant, renew and revoke them.
pub(crate) struct Lessor {
    deadlines: Mutex<Deadlines>,
    /// Notified when the earliest deadline changes, to wake the task that revokes leases.
    changed: Notify,
    /// Notified when leases end, to wake the callers that wait for it.
    ended: watch::Sender<()>,
    /// Keeps checkpoints and resets in order in the log. Held for writing while leases are checkpointed, and for
    /// reading while a checkpoint is reset.
    checkpoints: RwLock<()>,
    metrics: NodeMetrics,
}

impl Lessor {
    /// Creates a lessor without leases.
    pub(crate) fn new(metrics: NodeMetrics) -> Lessor {
        Lessor {
            deadlines: Mutex::default(),
            changed: Notify::new(),
            ended: watch::Sender::default(),
            checkpoints: RwLock::default(),
            metrics,
        }
    }

    /// Starts to revoke expired leases, as the leader of `term`. Each lease in the store gets the time of its last
    /// checkpoint, or its full TTL without one. `grace` is added, since its holder may have been unable to find the
    /// leader for that long.
    pub(crate) fn promote(&self, term: u64, view: impl FnOnce() -> StateView, grace: Duration) {
        let mut deadlines = self.deadlines.lock();
        // Deadlines of an earlier term are obsolete: other leaders may have renewed the leases since.
        *deadlines = Deadlines {
            term: Some(term),
            ..Deadlines::default()
        };

        // Take the view under the lock, so that `granted` and `revoked` see every lease change that the view
        // lacks.
        let view = view();
        deadlines.is_frozen = view.is_frozen();
        let start = Instant::now() + grace;
        for (id, lease) in view.leases().iter() {
            let stored_ttl = seconds(lease.remaining_seconds.unwrap_or(lease.ttl_seconds));
            deadlines.set(id.get(), lease.ttl_seconds, stored_ttl, start + stored_ttl);
        }
        drop(deadlines);

        self.changed.notify_one();
        // Callers that wait for a lease to end may find it renewed.
        self.ended.send_replace(());
    }

    /// Stops expiring leases, because another member is the leader now.
    pub(crate) fn demote(&self) {
        let previous = mem::take(&mut *self.deadlines.lock());
        if previous.term.is_some() {
            self.changed.notify_one();
            // Callers that wait for a lease to end must ask the new leader.
            self.ended.send_replace(());
        }
    }

    /// Returns the term in which this member revokes leases, if it does.
    pub(crate) fn term(&self) -> Option<u64> {
        self.deadlines.lock().term
    }

    /// Returns whether each of these leases has a deadline.
    pub(super) fn knows_all(&self, ids: &[i64]) -> bool {
        let deadlines = self.deadlines.lock();
        ids.iter().all(|id| deadlines.by_id.contains_key(id))
    }

    /// Records that a lease was granted.
    fn granted(&self, id: i64, ttl_seconds: i64) {
        let deadline = Instant::now() + seconds(ttl_seconds);
        let mut deadlines = self.deadlines.lock();
        if deadlines.term.is_none() {
            return;
        }

        let is_first = deadlines.next_deadline().is_none_or(|next| deadline < next);
        deadlines.set(id, ttl_seconds, seconds(ttl_seconds), deadline);
        drop(deadlines);

        if is_first {
            self.changed.notify_one();
        }
    }

    /// Records that a lease was revoked.
    fn revoked(&self, id: i64) {
        self.deadlines.lock().by_id.remove(&id);
        self.ended.send_replace(());
    }

    /// Returns a receiver that is notified whenever a lease ends.
    pub(crate) fn ended(&self) -> watch::Receiver<()> {
        self.ended.subscribe()
    }

    /// Renews leases and returns the full TTL of each in seconds, or 0 if it doesn't exist. An expired lease can't be
    /// renewed: in this case the function renews the others, and waits until that lease is revoked.
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not the leader.
    pub(crate) async fn renew(&self, ids: &[i64]) -> Result<Vec<i64>, EtcdError> {
        // An expired lease adds no TTL below, so the loop repeats after waiting for it. That renews the other
        // leases again, which is needed because clients count a TTL from the response.
        loop {
            let mut ttls = Vec::with_capacity(ids.len());
            for (id, renewal) in ids.iter().zip(self.renew_now(ids)) {
                match renewal {
                    RenewalResult::Renewed(ttl_seconds) => ttls.push(ttl_seconds),
                    RenewalResult::Gone => ttls.push(0),
                    RenewalResult::NotLeader => return Err(EtcdError::NotLeader),
                    // The lease isn't reported as gone yet: its keys still exist, and a new leader would extend it.
                    RenewalResult::Expired => self.wait_while_expired(*id).await,
                }
            }

            if ttls.len() == ids.len() {
                let renewed = ttls.iter().filter(|ttl| **ttl > 0).count();
                self.metrics.lease.renewed.inc_by(renewed as u64);
                return Ok(ttls);
            }
        }
    }

    /// Waits until an expired lease is revoked, or the term ends.
    async fn wait_while_expired(&self, id: i64) {
        let mut ended = self.ended.subscribe();
        while self.deadlines.lock().is_expired(id, Instant::now()) {
            // This can't fail, since the lessor holds the sender.
            let _ = ended.changed().await;
        }
    }

    /// Renews those leases that haven't expired, without waiting for the others.
    pub(super) fn renew_now(&self, ids: &[i64]) -> Vec<RenewalResult> {
        let mut deadlines = self.deadlines.lock();
        let previous_deadline = deadlines.next_deadline();
        let now = Instant::now();
        let renewals = ids.iter().map(|id| deadlines.renew(*id, now)).collect();
        let is_earlier = deadlines.next_deadline() < previous_deadline;
        drop(deadlines);

        if is_earlier {
            // The old deadline can be later than the new one, since it includes the grace period after a leader change.
            self.changed.notify_one();
        }
        renewals
    }

    /// Returns the remaining time of a lease, or `None` if it doesn't exist.
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not the leader.
    pub(crate) fn remaining(&self, id: i64) -> Result<Option<Duration>, EtcdError> {
        let deadlines = self.deadlines.lock();
        if deadlines.term.is_none() {
            return Err(EtcdError::NotLeader);
        }

        let lease = deadlines.by_id.get(&id);
        Ok(lease.map(|lease| lease.deadline.saturating_duration_since(Instant::now())))
    }

    /// Revokes leases when they expire, until stopped.
    pub(crate) async fn run(self: Arc<Self>, proposer: Proposer) {
        let mut is_failing = false;
        loop {
            let next = self.deadlines.lock().next_deadline();
            tokio::select! {
                biased;
                () = self.changed.notified() => continue,
                () = until_instant(next) => {}
            }

            let Some((term, expired)) = self.take_expired() else {
                continue;
            };
            let errors = self.revoke_all(&expired, term, &proposer).await;

            if let Some(error) = errors.first() {
                if !mem::replace(&mut is_failing, true) {
                    warn!(leases = errors.len(), %error, "can't revoke expired leases: retrying");
                }
                sleep(RETRY_DELAY).await;
            } else if !expired.is_empty() && mem::take(&mut is_failing) {
                info!("revoking expired leases works again");
            }
        }
    }

    /// Returns this leader's term, and the leases to revoke in it now. Returns `None` if this member doesn't lead.
    fn take_expired(&self) -> Option<(u64, Vec<i64>)> {
        let mut deadlines = self.deadlines.lock();
        let term = deadlines.term;
        let expired = deadlines.expire(Instant::now(), MAX_EXPIRING);
        drop(deadlines);

        // If another member has just become the leader, there are no deadlines left.
        if term.is_none() && !expired.is_empty() {
            // Nothing is revoked, and the next leader sets new deadlines.
            harmless_bug!("{} leases have expired without a leader", expired.len());
        }
        Some((term?, expired))
    }

    /// Revokes expired leases concurrently, and returns the errors of the revocations that have failed.
    async fn revoke_all(&self, ids: &[i64], term: u64, proposer: &Proposer) -> Vec<ProposeError> {
        let results = join_all(ids.iter().map(|id| self.revoke(*id, term, proposer))).await;
        let failed: Vec<_> = results.into_iter().filter_map(Result::err).collect();

        // Leases that could not be revoked are due again and are counted later.
        let revoked = ids.len() - failed.len();
        self.metrics.server.lease_expired.inc_by(revoked as u64);
        failed
    }

    /// Revokes one lease. If this fails, the lease becomes due again.
    async fn revoke(&self, id: i64, term: u64, proposer: &Proposer) -> Result<(), ProposeError> {
        let revocation = Op::LeaseRevoke(LeaseRevokeRequest { id });
        // A new leader extends the lease, so the revocation must not be applied in a later term.
        match proposer.propose(term, revocation).await {
            Ok(_) => Ok(()),
            // The lease was revoked by another caller.
            Err(ProposeError::Etcd(EtcdError::LeaseNotFound)) => {
                self.deadlines.lock().forget_expired(id);
                Ok(())
            }
            Err(error) => {
                self.deadlines.lock().retry(id);
                // If a freeze has refused the revocation, the lease can be renewed again.
                self.ended.send_replace(());
                Err(error)
            }
        }
    }
}

impl EffectListener for Lessor {
    fn notify(&self, effect: Effect<'_>, store: &StateStore) {
        match effect {
            Effect::LeaseGranted { id, ttl_seconds } => {
                self.metrics.lease.ttl.observe(ttl_seconds as f64);
                self.granted(id, ttl_seconds);
            }
            Effect::LeaseRevoked { id } => self.revoked(id),
            Effect::FreezeChanged => {
                self.deadlines.lock().is_frozen = store.view().is_frozen();
                self.changed.notify_one();
                self.ended.send_replace(());
            }
            // Only a member that no longer leads gets a store, but the news of that may still be on its way here.
            Effect::StoreReplaced => self.demote(),
            _ => {}
        }
    }

    fn audit(&self, store: &StateStore) {
        let view = store.view();
        if should_audit(view.leases().len()) {
            let deadlines = self.deadlines.lock();
            if deadlines.term.is_some() {
                deadlines.audit(&view);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_mvcc::{LogPosition, Options};
    use stentor_proto::etcdserverpb::LeaseGrantRequest;
    use stentor_proto::storagepb::LogEntry;
    use stentor_state::StateStore;

    use super::*;
    use crate::metrics::tests::metrics;

    #[tokio::test(start_paused = true)]
    async fn a_lease_expires_once_and_at_its_last_deadline() {
        let mut deadlines = Deadlines {
            term: Some(1),
            ..Deadlines::default()
        };
        let start = Instant::now();
        deadlines.set(7, 10, seconds(10), start + seconds(10));
        deadlines.set(8, 20, seconds(20), start + seconds(20));

        assert_eq!(
            deadlines.renew(7, start + seconds(9)),
            RenewalResult::Renewed(10)
        );
        assert!(deadlines.expire(start + seconds(12), 9).is_empty());
        assert_eq!(deadlines.expire(start + seconds(30), 1), [7]);
        assert_eq!(deadlines.expire(start + seconds(30), 9), [8]);
        assert!(deadlines.expire(start + seconds(30), 9).is_empty());

        assert_eq!(
            deadlines.renew(7, start + seconds(30)),
            RenewalResult::Expired
        );
        deadlines.retry(7);
        assert_eq!(deadlines.expire(start + seconds(31), 9), [7]);
        assert_eq!(deadlines.renew(9, start), RenewalResult::Gone);

        // Another member has revoked both leases, and granted one of them again.
        deadlines.set(7, 10, seconds(10), start + seconds(50));
        deadlines.forget_expired(7);
        deadlines.forget_expired(8);
        assert_eq!(deadlines.by_id.into_keys().collect::<Vec<_>>(), [7]);
    }

    /// Creates a store with one lease per TTL, numbered from 1.
    fn store_with(ttls: &[i64]) -> StateStore {
        let store = StateStore::open(
            MemoryEngine::open(&Disk::new()).unwrap(),
            Options::default(),
        )
        .unwrap();
        for (ttl, id) in ttls.iter().copied().zip(1..) {
            // Written directly to the store, since the service would refuse some of these TTLs.
            let op = Op::LeaseGrant(LeaseGrantRequest { id, ttl });
            let entry = LogEntry {
                op: Some(op),
                ..LogEntry::default()
            };
            let index = u64::try_from(id).unwrap();
            store
                .apply(&[entry], LogPosition { term: 1, index })
                .unwrap()[0]
                .as_ref()
                .unwrap();
        }
        store
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_term_resets_all_deadlines() {
        let store = store_with(&[10, 20]);
        let grace = seconds(1);
        let lessor = Lessor::new(metrics().1);
        lessor.promote(2, || store.view(), grace);
        tokio::time::advance(seconds(12)).await;
        assert_eq!(lessor.deadlines.lock().expire(Instant::now(), 9), [1]);
        // Another member was the leader in term 3 and may have renewed both leases.
        let promoted = async { lessor.promote(4, || store.view(), grace) };
        let (renewed, ()) = tokio::join!(tokio::time::timeout(grace, lessor.renew(&[1])), promoted);
        assert_eq!(
            (renewed, lessor.remaining(2)),
            (Ok(Ok(vec![10])), Ok(Some(seconds(21))))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn deadlines_do_not_outlive_their_store() {
        let lessor = Lessor::new(metrics().1);
        lessor.promote(2, || store_with(&[10]).view(), Duration::ZERO);

        let received = store_with(&[20, 30]);
        lessor.notify(Effect::StoreReplaced, &received);
        lessor.audit(&received);
        assert_eq!(lessor.remaining(1), Err(EtcdError::NotLeader));
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_lease_does_not_shorten_the_others_of_its_batch() {
        let store = store_with(&[1, 10]);
        let lessor = Lessor::new(metrics().1);
        lessor.promote(2, || store.view(), Duration::ZERO);
        tokio::time::advance(seconds(9)).await;
        let revoked = async {
            tokio::time::advance(seconds(5)).await;
            lessor.revoked(1);
        };
        let (ttls, ()) = tokio::join!(lessor.renew(&[1, 2]), revoked);
        assert_eq!(ttls, Ok(vec![0, 10]));
        assert_eq!(lessor.remaining(2), Ok(Some(seconds(10))));
    }

    #[tokio::test(start_paused = true)]
    async fn leases_resume_with_any_stored_ttl() {
        let store = store_with(&[
            i64::MIN,
            -1,
            0,
            1,
            MAX_TTL_SECONDS,
            MAX_TTL_SECONDS + 1,
            i64::MAX,
        ]);
        let grace = seconds(1);
        let lessor = Lessor::new(metrics().1);
        assert!(
            lessor.remaining(4).is_err() && lessor.renew(&[4]).await.is_err(),
            "only the leader knows the remaining time"
        );

        lessor.promote(2, || store.view(), grace);
        let left: Vec<_> = (1..=7)
            .map(|id| lessor.remaining(id).unwrap().unwrap())
            .collect();
        let max_count = seconds(MAX_TTL_SECONDS) + grace;
        assert_eq!(
            left,
            [
                grace,
                grace,
                grace,
                grace * 2,
                max_count,
                max_count,
                max_count
            ]
        );

        assert_eq!(lessor.renew(&[7]).await, Ok(vec![i64::MAX]), "as granted");
        assert_eq!(lessor.renew(&[8]).await, Ok(vec![0]));

        lessor.demote();
        assert!(lessor.remaining(7).is_err() && lessor.renew(&[7]).await.is_err());

        lessor.granted(9, 5);
        lessor.promote(3, || store.view(), grace);
        assert_eq!(
            lessor.remaining(9),
            Ok(None),
            "it was granted while another was the leader, and is not in the store"
        );
        assert_eq!(
            lessor.remaining(4),
            Ok(Some(grace * 2)),
            "a new leader grants the full TTL again"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_renewals_use_constant_memory() {
        let mut deadlines = Deadlines::default();
        let start = Instant::now();
        deadlines.set(1, 60, seconds(60), start + seconds(60));
        for n in 0..10_000 {
            assert_eq!(
                deadlines.renew(1, start + Duration::from_millis(n)),
                RenewalResult::Renewed(60)
            );
        }
        assert!(deadlines.queue.len() < 100);
    }
}
