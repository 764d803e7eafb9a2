//! Decides when a lease is renewed, and tracks what is known about it. Free of I/O and clocks.

use std::time::Duration;

use tokio::time::Instant;

use crate::transport::Random;

/// State of a [`Lease`](crate::Lease).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaseState {
    /// The lease is valid, unless another client revokes it.
    #[non_exhaustive]
    Alive {
        /// Time at which the lease expires without a further renewal. It is counted from when the last renewal was
        /// sent, so it is never later than the server's own deadline, provided that both clocks run at the same speed
        /// and this host was not suspended.
        valid_until: std::time::Instant,
    },
    /// The lease was not renewed in time, or is being revoked, so it may have expired. It becomes `Alive` again if a
    /// renewal succeeds.
    Doubtful,
    /// The lease and its keys are gone. This state is final.
    Lost(LeaseLoss),
}

/// Reason for the loss of a [`Lease`](crate::Lease).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LeaseLoss {
    /// The server doesn't know the lease: it expired or was revoked by another client.
    Gone,
    /// This program has revoked the lease.
    Revoked,
    /// Renewal has stopped because the runtime or the last handle is gone, and revoking failed. The lease expires on
    /// the server.
    Closed,
}

/// Known facts about a lease, from which its state at any time is derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Validity {
    /// Time until which the server certainly keeps the lease: counted from when the renewal was sent, which is before
    /// the server restarted its timer.
    valid_until: Instant,
    phase: LeasePhase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeasePhase {
    Renewing,
    /// The lease is being revoked and may be gone at any moment.
    Revoking,
    Lost(LeaseLoss),
}

/// State of the renewals of one lease.
#[derive(Debug)]
pub(super) struct RenewalSchedule {
    ttl: Duration,
    validity: Validity,
    /// Time of the next renewal.
    due: Instant,
    /// True while a renewal waits for its response.
    is_in_flight: bool,
    /// True if subscribers know that the lease may have expired.
    doubt_reported: bool,
    random: Random,
}

/// Next action of the keeper.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tick {
    /// Send a renewal.
    pub(super) send: bool,
    /// Notify the lease's handles that it may have expired.
    pub(super) report_doubt: bool,
}

impl Validity {
    pub(super) fn state(&self, now: Instant) -> LeaseState {
        match self.phase {
            LeasePhase::Lost(loss) => LeaseState::Lost(loss),
            LeasePhase::Renewing if now < self.valid_until => LeaseState::Alive {
                valid_until: self.valid_until.into_std(),
            },
            LeasePhase::Renewing | LeasePhase::Revoking => LeaseState::Doubtful,
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        matches!(self.phase, LeasePhase::Lost(_))
    }
}

impl RenewalSchedule {
    /// Creates the state of a new lease. `sent` is the time at which the grant was requested.
    pub(super) fn new(ttl: Duration, sent: Instant, random: Random) -> RenewalSchedule {
        let validity = Validity {
            valid_until: sent + ttl,
            phase: LeasePhase::Renewing,
        };
        let mut renewal = RenewalSchedule {
            ttl,
            validity,
            due: sent,
            is_in_flight: false,
            doubt_reported: false,
            random,
        };

        renewal.due = sent + renewal.interval();
        renewal
    }

    pub(super) fn validity(&self) -> Validity {
        self.validity
    }

    /// Returns when [`tick`](Self::tick) must be called next, or `None` if that is unnecessary.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        if self.validity.phase != LeasePhase::Renewing {
            return None;
        }

        let due = (!self.is_in_flight).then_some(self.due);
        let doubt = (!self.doubt_reported).then_some(self.validity.valid_until);
        due.into_iter().chain(doubt).min()
    }

    /// Returns the actions that are due.
    pub(super) fn tick(&mut self, now: Instant) -> Tick {
        if self.validity.phase != LeasePhase::Renewing {
            return Tick::default();
        }

        let send = !self.is_in_flight && self.due <= now;
        self.is_in_flight |= send;

        let report_doubt = !self.doubt_reported && self.validity.valid_until <= now;
        self.doubt_reported |= report_doubt;

        Tick { send, report_doubt }
    }

    /// Records the response to a renewal. A TTL of zero means that the lease doesn't exist.
    pub(super) fn record_response(&mut self, sent: Instant, ttl: Duration) {
        self.is_in_flight = false;
        if self.validity.phase != LeasePhase::Renewing {
            return;
        }
        if ttl.is_zero() {
            self.validity.phase = LeasePhase::Lost(LeaseLoss::Gone);
            return;
        }

        self.ttl = ttl;
        self.validity.valid_until = self.validity.valid_until.max(sent + ttl);
        self.doubt_reported = false;
        self.due = sent + self.interval();
    }

    /// Records a failed renewal. The next one follows after the pause.
    pub(super) fn failed(&mut self, now: Instant, pause: Duration) {
        self.is_in_flight = false;
        self.due = now + pause.min(self.ttl / 3);
    }

    /// Stops renewals before the lease is revoked.
    pub(super) fn begin_revoking(&mut self) {
        if self.validity.phase == LeasePhase::Renewing {
            self.validity.phase = LeasePhase::Revoking;
        }
    }

    /// Records the loss. The first reason is kept.
    pub(super) fn record_loss(&mut self, loss: LeaseLoss) {
        if !self.validity.is_lost() {
            self.validity.phase = LeasePhase::Lost(loss);
        }
    }

    /// Returns a third of the TTL, or up to a tenth less, so that leases granted together are not renewed together.
    fn interval(&mut self) -> Duration {
        let third = self.ttl / 3;
        third - self.random.below(third / 10)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(30);

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn granted(sent: Instant) -> RenewalSchedule {
        RenewalSchedule::new(TTL, sent, Random::seeded(5))
    }

    fn alive(renewal: &RenewalSchedule, now: Instant) -> bool {
        matches!(renewal.validity().state(now), LeaseState::Alive { .. })
    }

    #[test]
    fn leases_are_renewed_after_a_third_of_the_ttl() {
        let start = Instant::now();
        let mut renewal = granted(start);
        let due = renewal.wake_at().unwrap();
        assert!(
            due > start + seconds(9) && due <= start + seconds(10),
            "{:?}",
            due - start
        );

        assert_eq!(renewal.tick(due - seconds(1)), Tick::default());
        assert_eq!(
            renewal.tick(due),
            Tick {
                send: true,
                report_doubt: false
            }
        );
        assert_eq!(
            renewal.tick(due),
            Tick::default(),
            "a renewal is already in flight"
        );
        assert_eq!(
            renewal.wake_at(),
            Some(start + TTL),
            "the lease becomes doubtful at that time"
        );

        renewal.record_response(due, TTL);
        let next = renewal.wake_at().unwrap();
        assert!(next > due + seconds(9) && next <= due + seconds(10));

        // Two leases granted in the same second are renewed at different times.
        let other = RenewalSchedule::new(TTL, start, Random::seeded(6));
        assert_ne!(other.wake_at().unwrap(), due);
    }

    #[test]
    fn validity_is_counted_from_when_the_renewal_was_sent() {
        let start = Instant::now();
        let mut renewal = granted(start);
        assert_eq!(
            renewal.validity().state(start + seconds(29)),
            LeaseState::Alive {
                valid_until: (start + TTL).into_std()
            }
        );
        assert!(
            !alive(&renewal, start + TTL),
            "the lease may expire exactly at its deadline"
        );

        renewal.tick(start + seconds(10));
        // The response took 15 s. The TTL counts from when the renewal was sent.
        renewal.record_response(start + seconds(10), TTL);
        assert!(alive(&renewal, start + seconds(39)) && !alive(&renewal, start + seconds(40)));

        // The response to an older renewal doesn't shorten the lease.
        renewal.record_response(start + seconds(5), TTL);
        assert!(alive(&renewal, start + seconds(39)));
    }

    #[test]
    fn an_unconfirmed_lease_becomes_doubtful_and_reports_it_once() {
        let start = Instant::now();
        let mut renewal = granted(start);
        let mut now = renewal.wake_at().unwrap();
        assert!(renewal.tick(now).send);
        renewal.failed(now, seconds(100));
        assert_eq!(
            renewal.wake_at(),
            Some(now + seconds(10)),
            "no pause is longer than the interval"
        );

        renewal.failed(now, Duration::ZERO);
        assert!(renewal.tick(now).send && alive(&renewal, now));

        now = start + TTL;
        assert_eq!(
            renewal.tick(now),
            Tick {
                send: false,
                report_doubt: true
            }
        );
        assert_eq!(renewal.validity().state(now), LeaseState::Doubtful);
        assert_eq!(renewal.tick(now + seconds(1)), Tick::default());
        assert_eq!(
            renewal.wake_at(),
            None,
            "nothing to do until the renewal is confirmed"
        );

        // The lease was alive throughout.
        renewal.record_response(now, TTL);
        assert!(alive(&renewal, now + seconds(29)));
        assert_eq!(
            renewal.tick(now + TTL),
            Tick {
                send: true,
                report_doubt: true
            }
        );
    }

    #[test]
    fn a_late_renewal_response_leaves_the_lease_doubtful() {
        let start = Instant::now();
        let mut renewal = granted(start);
        renewal.tick(start + seconds(10));
        renewal.record_response(start + seconds(10), TTL);
        // A program that was suspended for long sees the doubt immediately, even if the task has not run yet.
        assert_eq!(
            renewal.validity().state(start + seconds(3600)),
            LeaseState::Doubtful
        );
    }

    #[test]
    fn a_lost_lease_stays_lost() {
        let start = Instant::now();
        let mut renewal = granted(start);
        renewal.tick(start + seconds(10));
        renewal.record_response(start + seconds(10), Duration::ZERO);
        assert_eq!(
            renewal.validity().state(start + seconds(10)),
            LeaseState::Lost(LeaseLoss::Gone)
        );

        renewal.record_response(start + seconds(11), TTL);
        renewal.record_loss(LeaseLoss::Revoked);
        assert_eq!(
            renewal.validity().state(start + seconds(11)),
            LeaseState::Lost(LeaseLoss::Gone)
        );
        assert_eq!(
            (renewal.wake_at(), renewal.tick(start + TTL)),
            (None, Tick::default())
        );
    }

    #[test]
    fn a_lease_being_revoked_is_not_reported_as_alive() {
        let start = Instant::now();
        let mut renewal = granted(start);
        renewal.tick(start + seconds(10));
        renewal.begin_revoking();
        assert_eq!(
            renewal.validity().state(start + seconds(10)),
            LeaseState::Doubtful
        );

        renewal.record_response(start + seconds(10), TTL);
        assert_eq!(
            renewal.validity().state(start + seconds(10)),
            LeaseState::Doubtful
        );
        assert_eq!(renewal.wake_at(), None);

        renewal.record_loss(LeaseLoss::Revoked);
        assert_eq!(
            renewal.validity().state(start),
            LeaseState::Lost(LeaseLoss::Revoked)
        );
    }
}
