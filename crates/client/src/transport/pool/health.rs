//! Decides which endpoints are healthy, and what to do about a silent call. Free of I/O and clocks.
//!
//! ```text
//!          a call is silent            the check fails
//! Usable ──────────────────► Suspect ──────────────────► Failed ◄── a call fails
//!    ▲                          │                           │
//!    └───── the check ends ─────┴── a check or call works ──┘
//! ```
//!
//! Calls go to usable and suspect endpoints. Suspect and failed endpoints have a [check](super::check) running. The
//! *finding* of a check describes its result, for error messages.
//!
//! A call is *silent* if it has received no data for a while. A check can't tell whether such a call was lost or is
//! merely slow. A *hedge*, which is a second attempt in parallel, helps in the first case and adds load in the second.
//! So one call tries a hedge, and the other silent calls follow only if it helped.

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_proto::etcdserverpb::StatusResponse;
use tokio::time::Instant;

use crate::fault::EndpointProblem;
use crate::reason::Reason;
use crate::transport::{Purpose, Random, RetryDelays};
use crate::{Backoff, ErrorKind};

#[derive(Debug)]
enum HealthState {
    /// Has the time and the finding of the last check, if there was one.
    Usable(Option<(Instant, Reason)>),
    Suspect,
    Failed {
        since: Instant,
    },
}

#[derive(Debug)]
struct EndpointHealth {
    state: HealthState,
    retry_delays: RetryDelays,
    /// Start of the current period without failures. After a long one, delays start again at the minimum.
    healthy_since: Option<Instant>,
    /// Last failure and its time, kept after recovery.
    last_problem: Option<(EndpointProblem, Instant)>,
    /// True if its last status was that of a voter.
    is_voter: bool,
}

/// A call that receives nothing.
pub(crate) struct Silence {
    pub(crate) purpose: Purpose,
    pub(crate) since: Instant,
    /// Time in which a response is expected.
    pub(crate) timeout: Duration,
    /// Number of hedges that the call has had.
    pub(crate) hedges: u32,
    /// True if its connection has proved unhealthy.
    pub(crate) has_failed: bool,
}

/// A time in which no endpoint is usable.
pub(super) struct Outage {
    /// When the last endpoint failed.
    pub(super) since: Instant,
    /// Every endpoint has failed again at or after this time.
    confirmed_at: Instant,
    /// Number of endpoints.
    pub(super) endpoints: usize,
}

impl Outage {
    /// Returns whether every endpoint has been tried in vain since `time`. The clock alone can't show that: an endpoint
    /// may have recovered while its check was hanging, or while the process was suspended.
    pub(super) fn has_lasted_until(&self, time: Instant) -> bool {
        self.confirmed_at >= time
    }
}

/// The results of earlier hedges.
#[derive(Debug, Default)]
struct HedgeOutcomes {
    /// Earliest time at which the next call may try a hedge.
    next_trial_at: Option<Instant>,
    /// Last time that a silent call proved to be lost.
    last_lost_at: Option<Instant>,
    /// End of the cooldown after a server has proved to be merely slow.
    slow_until: Option<Instant>,
}

/// Time for which the finding of a check stays valid. Silent calls trigger no new check meanwhile.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time without hedges after a server has proved to be merely slow.
pub(crate) const HEDGE_COOLDOWN: Duration = Duration::from_secs(20);

/// Number of hedges after which a call waits for [`HEDGE_COOLDOWN`] before each further one.
const QUICK_HEDGES: u32 = 2;

/// Time without failures after which the next one counts as the first.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// Health of all endpoints, by index.
#[derive(Debug)]
pub(crate) struct Health {
    endpoints: BTreeMap<usize, EndpointHealth>,
    backoff: Backoff,
    random: Random,
    /// Next endpoint in round-robin order.
    next: usize,
    /// Hedge outcomes of ordinary calls (index 0) and of lease calls (index 1). They are separate so that a slow list
    /// can't delay a renewal, and so lose the client a lock.
    outcomes: [HedgeOutcomes; 2],
}

impl Health {
    /// Creates the state for endpoints numbered from 0.
    pub(crate) fn new(endpoints: usize, backoff: Backoff, mut random: Random) -> Health {
        // Clients that start together choose different endpoints.
        let next = if endpoints == 0 {
            0
        } else {
            (random.next() % endpoints as u64) as usize
        };

        let mut health = Health {
            endpoints: BTreeMap::new(),
            backoff,
            random,
            next,
            outcomes: Default::default(),
        };
        for index in 0..endpoints {
            health.add(index);
        }
        health
    }

    pub(crate) fn add(&mut self, index: usize) {
        let endpoint = EndpointHealth {
            state: HealthState::Usable(None),
            retry_delays: self.backoff.start(),
            healthy_since: None,
            last_problem: None,
            is_voter: false,
        };
        self.endpoints.insert(index, endpoint);
    }

    pub(crate) fn remove(&mut self, index: usize) {
        self.endpoints.remove(&index);
    }

    /// Returns the usable endpoints, best first; equal ones take turns.
    pub(crate) fn candidates<R: Ord>(&mut self, rank: impl Fn(usize) -> R) -> Vec<usize> {
        let round_robin = self
            .endpoints
            .range(self.next..)
            .chain(self.endpoints.range(..self.next));
        let mut usable: Vec<_> = round_robin
            .filter(|(_, endpoint)| endpoint.is_usable())
            .map(|(index, _)| *index)
            .collect();
        usable.sort_by_key(|&index| rank(index));

        if let Some(first) = usable.first() {
            self.next = first + 1;
        }
        usable
    }

    /// Returns the usable endpoints.
    pub(crate) fn usable(&self) -> impl Iterator<Item = usize> {
        self.endpoints
            .iter()
            .filter(|(_, endpoint)| endpoint.is_usable())
            .map(|(index, _)| *index)
    }

    /// Records whether an endpoint leads to a voter.
    pub(super) fn record_status(&mut self, index: usize, status: &StatusResponse) {
        if let Some(endpoint) = self.endpoints.get_mut(&index) {
            endpoint.is_voter = !status.is_learner;
        }
    }

    /// Returns whether any endpoint is known to lead to a voter, even one that is down.
    pub(super) fn knows_voter(&self) -> bool {
        self.endpoints.values().any(|endpoint| endpoint.is_voter)
    }

    /// Returns whether a problem is worth logging.
    ///
    /// Repetitions aren't, even after a brief recovery: a member that hangs may pass its checks and then fail again.
    /// While an endpoint is down, only a new problem other than being unreachable counts, such as coming back as
    /// another cluster.
    pub(super) fn is_new_problem(
        &self,
        index: usize,
        problem: &EndpointProblem,
        now: Instant,
    ) -> bool {
        let Some((last, at)) = self.last_problem(index) else {
            return true;
        };

        let is_different = last != problem;
        let is_down = self.problem(index).is_some();
        if is_down {
            is_different && !matches!(problem, EndpointProblem::Unreachable(_))
        } else {
            is_different || now >= *at + HEALTHY_AFTER
        }
    }

    /// Records a failed call or check. Returns true if the endpoint was in use, and needs a new check.
    pub(crate) fn failed(&mut self, index: usize, problem: EndpointProblem, now: Instant) -> bool {
        let Some(endpoint) = self.endpoints.get_mut(&index) else {
            return false;
        };

        endpoint.last_problem = Some((problem, now));
        if !endpoint.is_usable() {
            return false;
        }

        if let Some(since) = endpoint.healthy_since.take()
            && now >= since + HEALTHY_AFTER
        {
            endpoint.retry_delays.reset();
        }
        endpoint.state = HealthState::Failed { since: now };
        true
    }

    /// Records a successful call or a passed check. Returns true if the endpoint had failed before.
    pub(crate) fn succeeded(&mut self, index: usize, now: Instant) -> bool {
        let Some(endpoint) = self.endpoints.get_mut(&index) else {
            return false;
        };
        endpoint.healthy_since.get_or_insert(now);

        let had_failed = !endpoint.is_usable();
        if had_failed {
            endpoint.state = HealthState::Usable(None);
        }
        had_failed
    }

    /// Marks the usable endpoints without a recent check as suspect. Returns their indexes, for the caller to start
    /// checks.
    pub(super) fn suspect(&mut self, now: Instant) -> Vec<usize> {
        let mut suspects = Vec::new();
        for (&index, endpoint) in &mut self.endpoints {
            let needs_check = match endpoint.state {
                HealthState::Usable(None) => true,
                HealthState::Usable(Some((checked_at, _))) => checked_at + CHECK_INTERVAL <= now,
                HealthState::Suspect | HealthState::Failed { .. } => false,
            };
            if needs_check {
                endpoint.state = HealthState::Suspect;
                suspects.push(index);
            }
        }
        suspects
    }

    /// Records the end of a check.
    pub(super) fn record_finding(&mut self, index: usize, finding: Reason, now: Instant) {
        if let Some(endpoint) = self.endpoints.get_mut(&index)
            && endpoint.is_usable()
        {
            endpoint.state = HealthState::Usable(Some((now, finding)));
        }
    }

    /// Returns the delay before the next check of an endpoint, or `None` if it needs none.
    pub(super) fn next_check(&mut self, index: usize) -> Option<Duration> {
        let endpoint = self.endpoints.get_mut(&index)?;
        match endpoint.state {
            HealthState::Usable(_) => None,
            HealthState::Suspect => Some(Duration::ZERO),
            HealthState::Failed { .. } => Some(endpoint.retry_delays.next_delay(&mut self.random)),
        }
    }

    /// Returns whether a silent call may hedge now.
    pub(crate) fn try_admit_hedge(&mut self, silence: &Silence, now: Instant) -> bool {
        let Silence {
            purpose,
            since,
            timeout,
            hedges,
            has_failed,
        } = *silence;
        if now < since + timeout {
            return false;
        }

        // A hedge only adds to the load of a slow server. Lease calls hedge anyway, since a lease could expire during
        // the cooldown.
        let outcomes = self.outcomes(purpose);
        let seems_slow = outcomes.slow_until > Some(now)
            || (hedges >= QUICK_HEDGES && now < since + HEDGE_COOLDOWN);
        if seems_slow && !has_failed && purpose != Purpose::Lease {
            return false;
        }

        // Another call's hedge has succeeded while this call was silent, so this call is probably lost too.
        if outcomes.last_lost_at > Some(since) {
            return true;
        }

        // Otherwise, one call per timeout finds out whether a hedge helps.
        let is_due = outcomes.next_trial_at <= Some(now);
        if is_due {
            outcomes.next_trial_at = Some(now + timeout);
        }
        is_due
    }

    /// Records that a hedge succeeded promptly, and before the attempt that it repeated.
    pub(crate) fn record_lost_call(&mut self, purpose: Purpose, now: Instant) {
        *self.outcomes(purpose) = HedgeOutcomes {
            last_lost_at: Some(now),
            ..HedgeOutcomes::default()
        };
    }

    /// Records that a silent attempt got its response after all.
    pub(crate) fn record_slow_server(&mut self, purpose: Purpose, now: Instant) {
        self.outcomes(purpose).slow_until = Some(now + HEDGE_COOLDOWN);
    }

    fn outcomes(&mut self, purpose: Purpose) -> &mut HedgeOutcomes {
        &mut self.outcomes[usize::from(purpose == Purpose::Lease)]
    }

    /// Returns true or false, at random.
    pub(crate) fn flip_coin(&mut self) -> bool {
        self.random.next().is_multiple_of(2)
    }

    /// Returns the failure of an endpoint and when it began.
    pub(crate) fn problem(&self, index: usize) -> Option<(&EndpointProblem, Instant)> {
        let HealthState::Failed { since } = self.endpoints.get(&index)?.state else {
            return None;
        };
        let (problem, _) = self.last_problem(index)?;
        Some((problem, since))
    }

    /// Describes an endpoint's health for the error of a call that was sent at `sent`. For a call that was never sent,
    /// only failed endpoints are described.
    pub(super) fn finding(&self, index: usize, sent: Option<Instant>) -> Option<Reason> {
        match (&self.endpoints.get(&index)?.state, sent) {
            (HealthState::Usable(Some((at, finding))), Some(sent))
                if sent <= *at + CHECK_INTERVAL =>
            {
                Some(finding.clone())
            }
            (HealthState::Suspect, Some(_)) => Some("no response".into()),
            _ => {
                let (problem, _) = self.problem(index)?;
                Some(problem.reason().clone())
            }
        }
    }

    /// Returns the error kind if all endpoints fail because of TLS, or all because their cluster was replaced. Only an
    /// operator can fix either.
    pub(super) fn common_trust_failure(&self) -> Option<ErrorKind> {
        let mut common_kind = None;
        for &index in self.endpoints.keys() {
            let kind = match self.problem(index)? {
                (EndpointProblem::Untrusted(_), _) => ErrorKind::Tls,
                (EndpointProblem::Replaced(_), _) => ErrorKind::OtherCluster,
                _ => return None,
            };

            if common_kind.is_some_and(|common| common != kind) {
                return None;
            }
            common_kind = Some(kind);
        }
        common_kind
    }

    /// Returns the present outage, if all endpoints have failed. The endpoint `failing` is failing again right now.
    pub(super) fn outage(&self, failing: usize, now: Instant) -> Option<Outage> {
        let mut since = None;
        let mut confirmed_at = now;
        for &index in self.endpoints.keys() {
            let (_, failed_since) = self.problem(index)?;
            since = since.max(Some(failed_since));
            if index != failing {
                let (_, last_failed_at) = self.last_problem(index)?;
                confirmed_at = confirmed_at.min(*last_failed_at);
            }
        }

        Some(Outage {
            since: since?,
            confirmed_at,
            endpoints: self.endpoints.len(),
        })
    }

    /// Returns the last failure and its time.
    pub(crate) fn last_problem(&self, index: usize) -> Option<&(EndpointProblem, Instant)> {
        self.endpoints.get(&index)?.last_problem.as_ref()
    }
}

impl EndpointHealth {
    fn is_usable(&self) -> bool {
        !matches!(self.state, HealthState::Failed { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health(endpoints: usize) -> Health {
        Health::new(endpoints, Backoff::default(), Random::seeded(3))
    }

    fn down() -> EndpointProblem {
        EndpointProblem::Unreachable("refused".into())
    }

    impl Health {
        /// Picks an endpoint other than `avoid`, if possible.
        fn pick(&mut self, avoid: Option<usize>) -> Option<usize> {
            self.candidates(|index| Some(index) == avoid)
                .first()
                .copied()
        }
    }

    #[test]
    fn endpoints_take_turns_and_failed_ones_are_skipped() {
        let mut health = health(3);
        let now = Instant::now();
        let mut seen: Vec<_> = (0..6).filter_map(|_| health.pick(None)).collect();
        assert_eq!(seen[..3], seen[3..]);
        seen.truncate(3);
        seen.sort();
        assert_eq!(seen, [0, 1, 2]);

        assert!(health.failed(1, down(), now));
        assert!(!health.failed(1, down(), now), "one check is enough");
        assert!((0..10).all(|_| health.pick(None) != Some(1)));

        assert!(health.next_check(1).is_some());
        assert!(health.succeeded(1, now) && !health.succeeded(1, now));
        assert_eq!(health.next_check(1), None);
        assert!((0..3).any(|_| health.pick(None) == Some(1)));
    }

    #[test]
    fn suspects_stay_in_use_and_are_checked_once_per_interval() {
        let mut health = health(2);
        let now = Instant::now();
        health.failed(0, down(), now);
        assert_eq!(health.suspect(now), [1]);
        assert!(health.suspect(now).is_empty());
        assert_eq!(health.pick(None), Some(1));

        health.record_finding(1, "fine".into(), now);
        assert!(health.suspect(now).is_empty());
        assert_eq!(health.finding(1, Some(now)), Some("fine".into()));
        assert_eq!(health.finding(1, Some(now + 2 * CHECK_INTERVAL)), None);
        assert_eq!(health.suspect(now + CHECK_INTERVAL), [1]);
    }

    #[test]
    fn the_avoided_endpoint_is_used_only_if_it_is_the_last_one() {
        let mut health = health(2);
        assert!((0..10).all(|_| health.pick(Some(0)) == Some(1)));
        health.failed(1, down(), Instant::now());
        assert_eq!(health.pick(Some(0)), Some(0));
        health.failed(0, down(), Instant::now());
        assert_eq!(health.pick(None), None);
        assert_eq!(self::health(0).pick(None), None);
    }

    #[test]
    fn endpoints_keep_their_numbers_when_others_change() {
        let mut health = health(2);
        health.add(2);
        health.remove(0);
        let mut seen: Vec<_> = (0..2).filter_map(|_| health.pick(None)).collect();
        seen.sort();
        assert_eq!(seen, [1, 2]);
        assert_eq!(health.next_check(0), None);

        health.failed(2, down(), Instant::now());
        health.succeeded(2, Instant::now());
        assert_eq!(health.usable().collect::<Vec<_>>(), [1, 2]);
        assert_eq!(
            health.last_problem(2).map(|(problem, _)| problem),
            Some(&down())
        );
    }

    #[test]
    fn delays_stay_long_for_a_flapping_endpoint() {
        let mut health = health(1);
        let mut now = Instant::now();
        for _ in 0..12 {
            health.failed(0, down(), now);
            health.next_check(0).unwrap();
            health.succeeded(0, now);
            now += Duration::from_millis(100);
        }

        // The delays continue at their previous level after an immediate further failure, and don't start again at
        // zero.
        health.failed(0, down(), now);
        let longest = (0..20)
            .map(|_| health.next_check(0).unwrap())
            .max()
            .unwrap();
        assert!(longest > Duration::from_millis(500), "{longest:?}");

        health.succeeded(0, now);
        now += HEALTHY_AFTER;
        health.failed(0, down(), now);
        assert_eq!(health.next_check(0).unwrap(), Duration::ZERO);
        assert_eq!(health.problem(0), Some((&down(), now)));
    }
}
