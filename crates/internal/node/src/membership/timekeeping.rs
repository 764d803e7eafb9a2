//! Keeps this member's [`Clock`](crate::local_state::Clock) at the cluster time. The leader follows the
//! median of the voters' system clocks, and the other members follow the leader.
//!
//! Clocks are compared by their *origin*: the time that they would have shown when this member started.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use stentor_mvcc::history::CLOCK_TOLERANCE_MS;
use stentor_proto::storagepb::ClockJump;
use stentor_proto::storagepb::log_entry::Op;
use stentor_state::Caller;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use super::Membership;
use crate::local_state::{Bounds, Trust};
use crate::wait::until;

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

impl Comparisons {
    /// Returns whether the cluster time should jump now. The first call schedules the jump after `delay`.
    fn is_jump_due(&mut self, delay: Duration) -> bool {
        let jumps_at = *self.jumps_at.get_or_insert(Instant::now() + delay);
        jumps_at <= Instant::now()
    }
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
                self.choose_time(*at).await;
            } else if let Some(leader) = self.leadership.leader()
                && let Some(reading) = self.probe_while_leading(leader).await
            {
                self.follow(&reading);
            }

            if self.local.clock.origin().is_some() {
                return;
            }
            sleep(self.local.settings.heartbeat_interval).await;
        }
    }

    /// Reads the clocks of the leader, unless it is replaced before it responds.
    async fn probe_while_leading(&self, leader: u64) -> Option<Reading> {
        let status = self.local.raft_status.clone();
        tokio::select! {
            biased;
            reading = self.probe(leader) => reading,
            _ = until(status, move |status| status.leader != Some(leader)) => None,
        }
    }

    /// Sets the clock of a leader that doesn't know the cluster time yet.
    ///
    /// Takes the time from any member that knows it, and otherwise from the median of the system clocks.
    /// Before `may_guess_at`, that median must be known precisely. Leaves the clock unset if too few members
    /// respond.
    async fn choose_time(&self, may_guess_at: Instant) {
        let responses_due = Instant::now() + self.local.settings.response_timeout();

        // On a journal, a running member counts for the median before it is listed. After a restore, nobody is listed until
        // the clock is set, so asking only the listed members would wait forever.
        let mut others = BTreeSet::from_iter(self.local.other_members());
        others.extend(self.backend.timekeepers());
        others.remove(&self.local.id());

        let mut probes: FuturesUnordered<_> = others.into_iter().map(|id| self.probe(id)).collect();
        let mut readings = Vec::new();
        while !probes.is_empty() && !self.median(&readings).is_some_and(Bounds::is_narrow) {
            let reading = tokio::select! {
                biased;
                reading = probes.next() => reading.flatten(),
                // Writes are waiting, so a silent minority mustn't hold up the rest.
                () = sleep_until(responses_due), if self.median(&readings).is_some() => break,
            };
            let Some(reading) = reading else { continue };
            if self.follow(&reading) {
                return;
            }
            readings.push(reading);
        }

        let may_guess = Instant::now() >= may_guess_at;
        let median = match self.median(&readings) {
            Some(median) if median.is_narrow() || may_guess => median,
            _ => return,
        };

        // If the clocks disagree, take the earliest. A time before the newest change can't be right, though.
        let origin = median.low.max(self.origin_of_newest_change());
        let is_doubtful = !median.is_narrow() || origin - median.high > CLOCK_TOLERANCE_MS;
        self.local
            .clock
            .set(origin, Trust::doubtful_if(is_doubtful));
    }

    /// Takes the cluster time from another member. Returns false if that member doesn't know it either.
    fn follow(&self, reading: &Reading) -> bool {
        let Some(their_origin) = reading.cluster else {
            return false;
        };

        let clock = &self.local.clock;
        let origin = match clock.origin() {
            // This member's clock is within the bounds of the reading already.
            Some(own_origin) if their_origin.nearest(own_origin) == own_origin => own_origin,
            // Being behind does less harm than being ahead, since the times of changes never decrease.
            _ => their_origin.low,
        };
        clock.set(origin, Trust::doubtful_if(reading.is_doubtful));
        true
    }

    /// Adjusts the clock to the readings of the other members, and reports drift.
    pub(super) async fn compare_clocks(&self, readings: &[Reading], comparisons: &mut Comparisons) {
        if let Some(median) = self.median(readings)
            && self.local.is_leader()
        {
            self.follow_median(median, comparisons).await;
        } else {
            comparisons.jumps_at = None;
            let of_leader = readings
                .iter()
                .find(|reading| Some(reading.member) == self.leadership.leader());
            if let Some(reading) = of_leader {
                self.follow(reading);
            }
        }

        self.report_drift(readings, comparisons);
    }

    /// Moves the leader's clock to the median of the system clocks. A small difference is corrected at once.
    /// A large one must usually persist for [`JUMP_DELAY`], and is then recorded in the log as a *jump*.
    async fn follow_median(&self, median: Bounds, comparisons: &mut Comparisons) {
        let clock = &self.local.clock;
        let Some(own_origin) = clock.origin() else {
            return;
        };
        let newest_change = self.origin_of_newest_change();
        let old_origin = own_origin.max(newest_change);
        let new_origin = median.nearest(own_origin);

        if (new_origin - old_origin).abs() <= CLOCK_TOLERANCE_MS {
            comparisons.jumps_at = None;
            let is_doubtful = clock.is_doubtful() && !median.is_narrow();
            clock.set(new_origin, Trust::doubtful_if(is_doubtful));
            return;
        }

        // Jump at once if the newest change is dated in the future, which freezes the times of later changes.
        let is_stuck = newest_change - own_origin > CLOCK_TOLERANCE_MS;
        // Also jump at once to correct an initial guess. That took the earliest clock, so it can only be
        // behind.
        let was_guessed = clock.is_doubtful() && new_origin > old_origin;
        let delay = if was_guessed {
            Duration::ZERO
        } else {
            JUMP_DELAY
        };
        if !is_stuck && !comparisons.is_jump_due(delay) {
            clock.set(own_origin, Trust::Doubtful);
            return;
        }

        // The clock is set first, so that no change with the old time follows the jump in the log.
        clock.set(new_origin, Trust::Doubtful);
        let jump = Op::ClockJump(ClockJump {
            from_unix_ms: clock.time_of(old_origin, Instant::now()),
            to_unix_ms: clock.time_of(new_origin, Instant::now()),
            ..ClockJump::default()
        });
        if self.writes.write(&Caller::Member, jump).await.is_err() {
            // The next comparison tries again.
            clock.set(own_origin, Trust::Doubtful);
            return;
        }

        warn!(
            by_ms = new_origin - old_origin,
            "the cluster time has jumped: earlier revisions can't be found reliably by time"
        );
        comparisons.jumps_at = None;
        clock.set(new_origin, Trust::doubtful_if(!median.is_narrow()));
    }

    /// Publishes how far this machine's clock is from the cluster time, and warns of clocks that differ too much.
    fn report_drift(&self, readings: &[Reading], comparisons: &mut Comparisons) {
        let system = self.local.clock.system_origin();
        let Some(cluster) = self.local.clock.origin() else {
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

        let mut known = Vec::new();
        for &voter in &voters {
            if voter == self.local.id() {
                known.push(self.local.clock.system_origin());
            } else if let Some(reading) = readings.iter().find(|reading| reading.member == voter) {
                known.push(reading.system);
            }
        }

        Bounds::median(&known, voters.len())
    }

    /// Returns the origin of a clock that now shows the time of the newest change.
    fn origin_of_newest_change(&self) -> i64 {
        self.local
            .clock
            .origin_of(self.local.view().latest_unix_ms(), Instant::now())
            .low
    }
}
