//! Health of endpoints and the choice between them. Free of I/O and clocks.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::Backoff;
use crate::fault::EndpointProblem;
use crate::transport::{Pauses, Random};

#[derive(Debug)]
struct EndpointHealth {
    /// Start of the current outage, during which only its prober contacts the endpoint.
    failing_since: Option<Instant>,
    pauses: Pauses,
    /// True while a task probes the endpoint.
    has_prober: bool,
    /// Start of the current period without failures. After a long one, delays start again at the minimum.
    healthy_since: Option<Instant>,
    /// Last failure and its time, kept after recovery.
    last_problem: Option<(EndpointProblem, Instant)>,
}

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
}

/// Effect of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Failed {
    /// True if the endpoint was usable before.
    pub(crate) went_down: bool,
    /// True if a prober must be started; an endpoint has at most one.
    pub(crate) needs_prober: bool,
}

impl Health {
    /// Creates the state for endpoints numbered from 0.
    pub(crate) fn new(endpoints: usize, backoff: Backoff, mut random: Random) -> Health {
        // Clients that start together choose different endpoints.
        let next = if endpoints == 0 { 0 } else { (random.next() % endpoints as u64) as usize };
        let mut health = Health { members: BTreeMap::new(), backoff, random, next };
        (0..endpoints).for_each(|index| health.add(index));
        health
    }

    pub(crate) fn add(&mut self, index: usize) {
        let member = EndpointHealth {
            failing_since: None,
            pauses: self.backoff.start(),
            has_prober: false,
            healthy_since: None,
            last_problem: None,
        };
        self.members.insert(index, member);
    }

    pub(crate) fn remove(&mut self, index: usize) {
        self.members.remove(&index);
    }

    /// Returns the usable endpoints, best first; equal ones take turns.
    pub(crate) fn candidates<R: Ord>(&mut self, rank: impl Fn(usize) -> R) -> Vec<usize> {
        let in_turn = self.members.range(self.next..).chain(self.members.range(..self.next));
        let mut usable: Vec<_> = in_turn.filter(|(_, member)| member.is_usable()).map(|(index, _)| *index).collect();
        usable.sort_by_key(|&index| rank(index));
        if let Some(first) = usable.first() {
            self.next = first + 1;
        }
        usable
    }

    /// Returns the usable endpoints.
    pub(crate) fn usable(&self) -> impl Iterator<Item = usize> {
        self.members.iter().filter(|(_, member)| member.is_usable()).map(|(index, _)| *index)
    }

    /// Records a failed call.
    pub(crate) fn failed(&mut self, index: usize, problem: EndpointProblem, now: Instant) -> Failed {
        let Some(member) = self.members.get_mut(&index) else {
            return Failed { went_down: false, needs_prober: false };
        };
        let first = member.is_usable();
        if first && member.healthy_since.take().is_some_and(|since| now.duration_since(since) >= HEALTHY_AFTER) {
            member.pauses.reset();
        }
        member.last_problem = Some((problem, now));
        member.failing_since.get_or_insert(now);
        Failed { went_down: first, needs_prober: !std::mem::replace(&mut member.has_prober, true) }
    }

    /// Ends a prober if it has nothing left to do; returns whether it ended.
    pub(crate) fn ends_probing(&mut self, index: usize) -> bool {
        let Some(member) = self.members.get_mut(&index) else { return true };
        member.has_prober = !member.is_usable();
        !member.has_prober
    }

    /// Records an answered call. Returns true if the endpoint was unhealthy before.
    pub(crate) fn succeeded(&mut self, index: usize, now: Instant) -> bool {
        let Some(member) = self.members.get_mut(&index) else { return false };
        member.healthy_since.get_or_insert(now);
        member.failing_since.take().is_some()
    }

    /// Returns true or false, at random.
    pub(crate) fn toss(&mut self) -> bool {
        self.random.next().is_multiple_of(2)
    }

    /// Returns the delay before the next probe.
    pub(crate) fn pause(&mut self, index: usize) -> Duration {
        match self.members.get_mut(&index) {
            Some(member) => member.pauses.after_failure(&mut self.random),
            None => Duration::ZERO,
        }
    }

    /// Returns the failure of an endpoint and when it began.
    pub(crate) fn problem(&self, index: usize) -> Option<(&EndpointProblem, Instant)> {
        let member = self.members.get(&index)?;
        Some((&member.last_problem.as_ref()?.0, member.failing_since?))
    }

    /// Returns the failures of all endpoints.
    pub(crate) fn problems(&self) -> impl Iterator<Item = &EndpointProblem> {
        self.members.keys().filter_map(|&index| Some(self.problem(index)?.0))
    }

    /// Returns whether every endpoint fails because of TLS.
    pub(crate) fn is_untrusted(&self) -> bool {
        let untrusted = |&index| matches!(self.problem(index), Some((EndpointProblem::Untrusted(_), _)));
        !self.members.is_empty() && self.members.keys().all(untrusted)
    }

    /// Returns the last failure and its time.
    pub(crate) fn last_problem(&self, index: usize) -> Option<&(EndpointProblem, Instant)> {
        self.members.get(&index)?.last_problem.as_ref()
    }
}

impl EndpointHealth {
    fn is_usable(&self) -> bool {
        self.failing_since.is_none()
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
            self.candidates(|index| Some(index) == avoid).first().copied()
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
        assert_eq!(health.failed(1, down(), now), Failed { went_down: true, needs_prober: true });
        let again = Failed { went_down: false, needs_prober: false };
        assert_eq!(health.failed(1, down(), now), again, "one prober is enough");
        assert!((0..10).all(|_| health.pick(None) != Some(1)));
        assert!(!health.ends_probing(1));
        assert!(health.succeeded(1, now) && !health.succeeded(1, now));
        let failed = health.failed(1, down(), now);
        assert!(failed.went_down && !failed.needs_prober, "the previous prober is still running");
        health.succeeded(1, now);
        assert!(health.ends_probing(1));
        assert!((0..3).any(|_| health.pick(None) == Some(1)));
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
        assert!(health.ends_probing(0));
        health.failed(2, down(), Instant::now());
        health.succeeded(2, Instant::now());
        assert_eq!(health.usable().collect::<Vec<_>>(), [1, 2]);
        assert_eq!(health.last_problem(2).map(|(problem, _)| problem), Some(&down()));
    }

    #[test]
    fn delays_stay_long_for_a_flapping_endpoint() {
        let mut health = health(1);
        let mut now = Instant::now();
        for _ in 0..12 {
            health.failed(0, down(), now);
            health.pause(0);
            health.succeeded(0, now);
            now += Duration::from_millis(100);
        }
        // The delays continue at their previous level after an immediate further failure, and don't start again at
        // zero.
        health.failed(0, down(), now);
        let longest = (0..20).map(|_| health.pause(0)).max().unwrap();
        assert!(longest > Duration::from_millis(500), "{longest:?}");
        health.succeeded(0, now);
        now += HEALTHY_AFTER;
        health.failed(0, down(), now);
        assert_eq!(health.pause(0), Duration::ZERO);
        assert_eq!(health.problem(0), Some((&down(), now)));
    }
}
