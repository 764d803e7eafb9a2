//! Decides which endpoints are healthy, and what to do about a silent call. Free of I/O and clocks.
//!
//! ```text
//!          a call is silent            the check fails
//! Usable ──────────────────► Suspect ──────────────────► Failed ◄── a call fails
//!    ▲                          │                           │
//!    └───── the check ends ─────┴── a check or call works ──┘
//! ```
//!
//! Calls go to usable and suspect endpoints. Suspect and failed ones have a [check](super::check) running.
//!
//! A check can't tell whether a single call was lost or is merely slow. A *hedge* helps in the first case, and harms in
//! the second. So one call tries it, and the other silent ones follow only if that has helped.

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_proto::etcdserverpb::StatusResponse;
use tokio::time::Instant;

use crate::fault::EndpointProblem;
use crate::reason::Reason;
use crate::transport::{Pauses, Purpose, Random};
use crate::{Backoff, ErrorKind};

#[derive(Debug)]
enum State {
    /// Has the time and the finding of the last check, if there was one.
    Usable(Option<(Instant, Reason)>),
    Suspect,
    Failed {
        since: Instant,
    },
}

#[derive(Debug)]
struct EndpointHealth {
    state: State,
    pauses: Pauses,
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

/// The results of earlier hedges.
#[derive(Debug, Default)]
struct HedgeOutcomes {
    next: Option<Instant>,
    /// Last time that a silent call proved to be lost.
    lost: Option<Instant>,
    slow_until: Option<Instant>,
}

/// Time for which the finding of a check is current, however many calls are silent.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time without hedges after a server has proved to be merely slow.
pub(crate) const HEDGE_COOLDOWN: Duration = Duration::from_secs(20);

/// Number of hedges after which a call waits for [`HEDGE_COOLDOWN`] before each further one.
const QUICK_HEDGES: u32 = 2;

/// Time without failures after which the next one counts as the first.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// Health of all endpoints, by their numbers.
#[derive(Debug)]
pub(crate) struct Health {
    members: BTreeMap<usize, EndpointHealth>,
    backoff: Backoff,
    random: Random,
    /// Next endpoint in round-robin order.
    next: usize,
    /// Leases have their own, so that a slow list doesn't cost a lock.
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
            members: BTreeMap::new(),
            backoff,
            random,
            next,
            outcomes: Default::default(),
        };
        (0..endpoints).for_each(|index| health.add(index));
        health
    }

    pub(crate) fn add(&mut self, index: usize) {
        let member = EndpointHealth {
            state: State::Usable(None),
            pauses: self.backoff.start(),
            healthy_since: None,
            last_problem: None,
            is_voter: false,
        };
        self.members.insert(index, member);
    }

    pub(crate) fn remove(&mut self, index: usize) {
        self.members.remove(&index);
    }

    /// Returns the usable endpoints, best first; equal ones take turns.
    pub(crate) fn candidates<R: Ord>(&mut self, rank: impl Fn(usize) -> R) -> Vec<usize> {
        let in_turn = self
            .members
            .range(self.next..)
            .chain(self.members.range(..self.next));
        let mut usable: Vec<_> = in_turn
            .filter(|(_, member)| member.is_usable())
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
        self.members
            .iter()
            .filter(|(_, member)| member.is_usable())
            .map(|(index, _)| *index)
    }

    /// Records whether an endpoint leads to a voter.
    pub(super) fn reported(&mut self, index: usize, status: &StatusResponse) {
        if let Some(member) = self.members.get_mut(&index) {
            member.is_voter = !status.is_learner;
        }
    }

    /// Returns whether any endpoint is known to lead to a voter, even one that is down.
    pub(super) fn knows_voter(&self) -> bool {
        self.members.values().any(|member| member.is_voter)
    }

    /// Returns whether a problem tells an operator more than the last one. A member that hangs passes its checks and then
    /// refuses again, and an endpoint that was down may come back as another cluster.
    pub(super) fn is_new_problem(
        &self,
        index: usize,
        problem: &EndpointProblem,
        now: Instant,
    ) -> bool {
        let Some((last, at)) = self.last_problem(index) else {
            return true;
        };
        match self.problem(index) {
            Some(_) => last != problem && !matches!(problem, EndpointProblem::Unreachable(_)),
            None => last != problem || now >= *at + HEALTHY_AFTER,
        }
    }

    /// Records a failed call or check. Returns true if the endpoint was in use, and needs a new check.
    pub(crate) fn failed(&mut self, index: usize, problem: EndpointProblem, now: Instant) -> bool {
        let Some(member) = self.members.get_mut(&index) else {
            return false;
        };
        member.last_problem = Some((problem, now));
        if !member.is_usable() {
            return false;
        }
        if member
            .healthy_since
            .take()
            .is_some_and(|since| now >= since + HEALTHY_AFTER)
        {
            member.pauses.reset();
        }
        member.state = State::Failed { since: now };
        true
    }

    /// Records a successful call or a passed check. Returns true if the endpoint had failed before.
    pub(crate) fn succeeded(&mut self, index: usize, now: Instant) -> bool {
        let Some(member) = self.members.get_mut(&index) else {
            return false;
        };
        member.healthy_since.get_or_insert(now);
        let had_failed = !member.is_usable();
        if had_failed {
            member.state = State::Usable(None);
        }
        had_failed
    }

    /// Suspects the endpoints of which nothing current is known. Returns them, since each needs a check.
    pub(super) fn suspect(&mut self, now: Instant) -> Vec<usize> {
        let mut suspects = Vec::new();
        for (&index, member) in &mut self.members {
            if let State::Usable(check) = &member.state
                && check
                    .as_ref()
                    .is_none_or(|(at, _)| *at + CHECK_INTERVAL <= now)
            {
                member.state = State::Suspect;
                suspects.push(index);
            }
        }
        suspects
    }

    /// Records the end of a check.
    pub(super) fn checked(&mut self, index: usize, finding: Reason, now: Instant) {
        if let Some(member) = self
            .members
            .get_mut(&index)
            .filter(|member| member.is_usable())
        {
            member.state = State::Usable(Some((now, finding)));
        }
    }

    /// Returns the delay before the next check of an endpoint, or `None` if it needs none.
    pub(super) fn next_check(&mut self, index: usize) -> Option<Duration> {
        let member = self.members.get_mut(&index)?;
        match member.state {
            State::Usable(_) => None,
            State::Suspect => Some(Duration::ZERO),
            State::Failed { .. } => Some(member.pauses.after_failure(&mut self.random)),
        }
    }

    /// Returns whether a silent call may hedge now.
    pub(crate) fn admits_hedge(&mut self, silence: &Silence, now: Instant) -> bool {
        let Silence {
            purpose,
            since,
            timeout,
            hedges,
            has_failed,
        } = *silence;
        let outcomes = self.outcomes(purpose);
        let seems_slow = outcomes.slow_until > Some(now)
            || (hedges >= QUICK_HEDGES && now < since + HEDGE_COOLDOWN);
        // Leases can't afford the cooldown.
        if now < since + timeout || (seems_slow && !has_failed && purpose != Purpose::Lease) {
            return false;
        }
        if outcomes.lost > Some(since) {
            return true;
        }
        let is_due = outcomes.next <= Some(now);
        if is_due {
            outcomes.next = Some(now + timeout);
        }
        is_due
    }

    /// Records that a hedge succeeded promptly, and before the attempt that it repeated.
    pub(crate) fn was_lost(&mut self, purpose: Purpose, now: Instant) {
        *self.outcomes(purpose) = HedgeOutcomes {
            lost: Some(now),
            ..HedgeOutcomes::default()
        };
    }

    /// Records that a silent attempt got its response after all.
    pub(crate) fn was_slow(&mut self, purpose: Purpose, now: Instant) {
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
        let State::Failed { since } = self.members.get(&index)?.state else {
            return None;
        };
        Some((&self.last_problem(index)?.0, since))
    }

    /// Returns what is known about an endpoint, for the error of a call that was sent at this time. If it was never
    /// sent, only a failure is of interest.
    pub(super) fn finding(&self, index: usize, sent: Option<Instant>) -> Option<Reason> {
        match &self.members.get(&index)?.state {
            State::Usable(Some((at, finding))) if sent? <= *at + CHECK_INTERVAL => {
                Some(finding.clone())
            }
            State::Suspect => sent.map(|_| "no response".into()),
            _ => Some(self.problem(index)?.0.reason().clone()),
        }
    }

    /// Returns the kind of error if every endpoint fails in the same way, and only an operator can change that.
    pub(super) fn distrust(&self) -> Option<ErrorKind> {
        let kind = |&index| match self.problem(index)?.0 {
            EndpointProblem::Untrusted(_) => Some(ErrorKind::Tls),
            EndpointProblem::Replaced(_) => Some(ErrorKind::OtherCluster),
            _ => None,
        };
        self.members
            .keys()
            .map(kind)
            .reduce(|all, next| all.filter(|_| all == next))?
    }

    /// Returns the last failure and its time.
    pub(crate) fn last_problem(&self, index: usize) -> Option<&(EndpointProblem, Instant)> {
        self.members.get(&index)?.last_problem.as_ref()
    }
}

impl EndpointHealth {
    fn is_usable(&self) -> bool {
        !matches!(self.state, State::Failed { .. })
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
        health.checked(1, "fine".into(), now);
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
