//! Decides how long a write waits. Has no I/O or clock.
//!
//! Each backlog has a timeline, on which every write *books* (reserves) the time needed to process its
//! events. A write waits until the earlier bookings are over (Zhang's VirtualClock, 1990).

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_proto::storagepb::log_entry::Op;
use tokio::time::Instant;

use super::{BacklogReport, TICK};
use crate::metrics::BacklogKind;

/// Time in which a backlog's delay per event falls to zero unless it is reported again, so writes speed up gradually.
pub const FADE: Duration = Duration::from_secs(2);

// A backlog is reported again before it has faded.
const _: () = assert!(TICK.as_millis() < FADE.as_millis());

/// Maximum number of backlogs, since each write is compared with all of them. Those with the longest lag stay.
const MAX_BACKLOGS: usize = 256;

pub(super) struct Schedule {
    /// The longest that a write waits.
    max_wait: Duration,
    /// Keyed by [`BacklogReport::stream`].
    timelines: BTreeMap<Option<u64>, BacklogTimeline>,
}

struct BacklogTimeline {
    backlog: BacklogReport,
    reported_at: Instant,
    /// End of the last booking.
    booked_until: Instant,
}

impl Schedule {
    pub(super) fn new(max_wait: Duration) -> Schedule {
        Schedule {
            max_wait,
            timelines: BTreeMap::new(),
        }
    }

    /// Adds or updates a backlog.
    pub(super) fn report(&mut self, now: Instant, backlog: BacklogReport) {
        self.expire(now);

        let id = backlog.stream;
        let booked_until = self
            .timelines
            .get(&id)
            .map_or(now, |timeline| timeline.booked_until);
        self.timelines.insert(
            id,
            BacklogTimeline {
                backlog,
                reported_at: now,
                booked_until,
            },
        );

        if self.timelines.len() > MAX_BACKLOGS
            && let Some((&id, _)) = self
                .timelines
                .iter()
                .min_by_key(|(_, timeline)| timeline.backlog.late_millis)
        {
            self.timelines.remove(&id);
        }
    }

    /// Reserves time for a write in each backlog. Returns the longest of the resulting waits and its cause,
    /// or `None` if the write needn't wait.
    ///
    /// The write is entitled to 1/`shares` of the allowed rate, so it waits at most `shares` times its own
    /// cost.
    pub(super) fn book(
        &mut self,
        now: Instant,
        op: &Op,
        shares: usize,
    ) -> Option<(Duration, BacklogKind)> {
        self.expire(now);

        let mut longest = (Duration::ZERO, None);
        for (stream, timeline) in &mut self.timelines {
            let cost = timeline.cost_of(now, op);
            // Let writes pass up to half a tick early, so that they form small bursts that share a sync.
            // Subtracting instants saturates at zero.
            let queue_delay = timeline.booked_until - (now + TICK / 2);
            timeline.booked_until =
                now + (timeline.booked_until - now + cost).min(self.max_wait + TICK / 2);

            let wait = queue_delay.min(cost.saturating_mul(shares as u32));
            longest = longest.max((wait, *stream));
        }

        match longest {
            (Duration::ZERO, _) => None,
            (wait, Some(_)) => Some((wait, BacklogKind::Watchers)),
            (wait, None) => Some((wait, BacklogKind::Compaction)),
        }
    }

    fn expire(&mut self, now: Instant) {
        self.timelines
            .retain(|_, timeline| now - timeline.reported_at < FADE);
    }
}

impl BacklogTimeline {
    /// Returns the time needed to process the events of a write. It fades to zero as the report ages.
    fn cost_of(&self, now: Instant, op: &Op) -> Duration {
        let events = self.backlog.events_of(op);
        let as_reported = Duration::from_nanos(self.backlog.nanos_per_event.saturating_mul(events));
        as_reported.mul_f64(1.0 - (now - self.reported_at).div_duration_f64(FADE))
    }
}
