//! Keeps this member's [`Clock`](crate::local::Clock) at the cluster time. The leader follows the median of the voters'
//! system clocks, and the other members follow the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use stentor_mvcc::history::CLOCK_TOLERANCE_MS;
use stentor_proto::storagepb::ClockJump;
use stentor_proto::storagepb::log_entry::Op;
use stentor_state::Caller;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::Membership;
use crate::local::{Bounds, Trust};

/// Time for which the median must differ before the cluster time jumps to it. Shorter errors have no effect.
const JUMP_DELAY: Duration = Duration::from_secs(60);

/// Interval at which warnings about clock drift are repeated.
const WARNING_PERIOD: Duration = Duration::from_secs(60);

/// A reading of another member's clocks.
pub(super) struct Reading {
    pub(super) member: u64,
    pub(super) system: Bounds,
    pub(super) cluster: Option<Bounds>,
    pub(super) is_doubtful: bool,
}

/// State kept between comparisons of the clocks.
#[derive(Default)]
pub(super) struct Comparisons {
    /// Time at which the cluster time will jump to the median, if the two still differ then.
    jumps_at: Option<Instant>,
    warned_at: Option<Instant>,
}

impl Membership {
    /// Sets the clock for the first time. Writes of keys wait until it is set, just as they wait for a leader.
    pub(super) async fn set_clock(&self) {
        let mut may_guess_at = None;
        loop {
            self.leadership.wait_for_leader().await;
            if self.local.is_leader() {
                // Members that start together need a moment to reach each other.
                let at = may_guess_at
                    .get_or_insert(Instant::now() + self.local.settings.election_timeout);
                self.choose_time(Instant::now() >= *at).await;
            } else if let Some(leader) = self.leadership.leader()
                && let Some(reading) = self.probe(leader).await
            {
                self.follow(&reading);
            }
            if self.local.clock.origin().is_some() {
                return;
            }
            sleep(self.local.settings.heartbeat_interval).await;
        }
    }

    /// Sets the clock of a leader that doesn't know the cluster time, if enough members respond.
    async fn choose_time(&self, may_guess: bool) {
        let clock = &self.local.clock;
        // On a journal, a running member counts for the median before it is listed. After a restore, nobody is listed until
        // the clock is set, so asking only the listed members would wait forever.
        let mut others = BTreeSet::from_iter(
            self.local
                .other_members()
                .into_iter()
                .chain(self.backend.timekeepers()),
        );
        others.remove(&self.local.id());
        let mut probes: FuturesUnordered<_> = others.into_iter().map(|id| self.probe(id)).collect();
        let mut readings = Vec::new();
        while !self.median(&readings).is_some_and(Bounds::is_narrow)
            && let Some(reading) = probes.next().await
        {
            if reading.as_ref().is_some_and(|reading| self.follow(reading)) {
                return;
            }
            readings.extend(reading);
        }
        let Some(median) = self
            .median(&readings)
            .filter(|median| median.is_narrow() || may_guess)
        else {
            return;
        };
        // If the clocks disagree, take the earliest. A time before the newest change can't be right, though.
        let origin = median.low.max(self.origin_of_newest_change());
        clock.set(
            origin,
            Trust::doubtful_if(!median.is_narrow() || origin - median.high > CLOCK_TOLERANCE_MS),
        );
    }

    /// Takes the cluster time from another member. Returns false if that member doesn't know it either.
    fn follow(&self, reading: &Reading) -> bool {
        let Some(theirs) = reading.cluster else {
            return false;
        };
        let own = self
            .local
            .clock
            .origin()
            .filter(|own| theirs.nearest(*own) == *own);
        // Being behind does less harm than being ahead, since the times of changes never decrease.
        self.local.clock.set(
            own.unwrap_or(theirs.low),
            Trust::doubtful_if(reading.is_doubtful),
        );
        true
    }

    /// Adjusts the clock to the readings of the other members, and reports drift.
    pub(super) async fn compare_clocks(&self, readings: &[Reading], comparisons: &mut Comparisons) {
        match self.median(readings).filter(|_| self.local.is_leader()) {
            Some(median) => self.follow_median(median, comparisons).await,
            None => {
                comparisons.jumps_at = None;
                if let Some(leader) = readings
                    .iter()
                    .find(|reading| Some(reading.member) == self.leadership.leader())
                {
                    self.follow(leader);
                }
            }
        }
        self.report_drift(readings, comparisons);
    }

    async fn follow_median(&self, median: Bounds, comparisons: &mut Comparisons) {
        let clock = &self.local.clock;
        let Some(own) = clock.origin() else { return };
        let newest_change = self.origin_of_newest_change();
        let from = own.max(newest_change);
        let to = median.nearest(own);
        if (to - from).abs() <= CLOCK_TOLERANCE_MS {
            comparisons.jumps_at = None;
            return clock.set(
                to,
                Trust::doubtful_if(clock.is_doubtful() && !median.is_narrow()),
            );
        }
        // A change from the future keeps the times of all later ones from advancing.
        let is_stuck = newest_change - own > CLOCK_TOLERANCE_MS;
        // A guess is the earliest of the clocks, so it can only be behind.
        let was_guessed = clock.is_doubtful() && to > from;
        let delay = if was_guessed {
            Duration::ZERO
        } else {
            JUMP_DELAY
        };
        if !is_stuck && *comparisons.jumps_at.get_or_insert(Instant::now() + delay) > Instant::now()
        {
            return clock.set(own, Trust::Doubtful);
        }
        // The clock is set first, so that no change with the old time follows the jump in the log.
        clock.set(to, Trust::Doubtful);
        let [from_unix_ms, to_unix_ms] =
            [from, to].map(|origin| clock.time_of(origin, Instant::now()));
        let jump = ClockJump {
            from_unix_ms,
            to_unix_ms,
            ..ClockJump::default()
        };
        if self
            .writes
            .write(&Caller::Member, Op::ClockJump(jump))
            .await
            .is_err()
        {
            // The next comparison tries again.
            return clock.set(own, Trust::Doubtful);
        }
        warn!(
            by_ms = to - from,
            "the cluster time has jumped: earlier revisions can't be found reliably by time"
        );
        comparisons.jumps_at = None;
        clock.set(to, Trust::doubtful_if(!median.is_narrow()));
    }

    fn report_drift(&self, readings: &[Reading], comparisons: &mut Comparisons) {
        let (system, Some(cluster)) = (self.local.clock.system_origin(), self.local.clock.origin())
        else {
            return;
        };
        let ahead_ms = system.ahead_of(Bounds {
            low: cluster,
            high: cluster,
        });
        self.local
            .metrics
            .clock_offset_seconds
            .set(ahead_ms as f64 / 1_000.0);
        if comparisons
            .warned_at
            .is_some_and(|at| at.elapsed() < WARNING_PERIOD)
        {
            return;
        }
        if ahead_ms.abs() > CLOCK_TOLERANCE_MS {
            comparisons.warned_at = Some(Instant::now());
            warn!(
                ahead_ms,
                "high clock drift: this machine's clock differs from the cluster time; check NTP"
            );
        }
        for reading in readings {
            let ahead_ms = reading.system.ahead_of(system);
            if ahead_ms.abs() > CLOCK_TOLERANCE_MS {
                comparisons.warned_at = Some(Instant::now());
                let member = format!("{:x}", reading.member);
                warn!(
                    member,
                    ahead_ms,
                    "high clock drift: another member's clock differs from this one; check NTP"
                );
            }
        }
    }

    /// Returns the median of the voters' system clocks, if most of them are known.
    fn median(&self, readings: &[Reading]) -> Option<Bounds> {
        let voters = self.backend.timekeepers();
        let clock_of = |voter: &u64| match *voter == self.local.id() {
            true => Some(self.local.clock.system_origin()),
            false => readings
                .iter()
                .find(|reading| reading.member == *voter)
                .map(|reading| reading.system),
        };
        Bounds::median(
            &voters.iter().filter_map(clock_of).collect::<Vec<_>>(),
            voters.len(),
        )
    }

    /// Returns the origin of a clock that now shows the time of the newest change.
    fn origin_of_newest_change(&self) -> i64 {
        self.local
            .clock
            .origin_of(self.local.view().latest_unix_ms(), Instant::now())
            .low
    }
}
