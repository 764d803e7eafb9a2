//! Decides how long a write waits. Has no I/O or clock.
//!
//! Each backlog has a timeline, on which writes book the time that their events take (Zhang's VirtualClock, 1990).

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_proto::storagepb::log_entry::Op;
use tokio::time::Instant;

use super::{Backlog, TICK};
use crate::metrics::BacklogKind;

/// Time in which a backlog's delay per event falls to zero unless it is reported again, so writes speed up gradually.
pub const FADE: Duration = Duration::from_secs(2);

/// Maximum number of backlogs, since each write is compared with all of them. Those with the longest lag stay.
const MAX_BACKLOGS: usize = 256;

pub(super) struct Schedule {
    /// The longest that a write waits.
    max_wait: Duration,
    /// Keyed by [`Backlog::stream`].
    timelines: BTreeMap<Option<u64>, Timeline>,
}

struct Timeline {
    backlog: Backlog,
    reported: Instant,
    /// End of the last booking.
    end: Instant,
}

impl Schedule {
    pub(super) fn new(max_wait: Duration) -> Schedule {
        Schedule {
            max_wait,
            timelines: BTreeMap::new(),
        }
    }

    /// Adds or updates a backlog.
    pub(super) fn report(&mut self, now: Instant, backlog: Backlog) {
        self.expire(now);

        let id = backlog.stream;
        let end = self.timelines.get(&id).map_or(now, |timeline| timeline.end);
        self.timelines.insert(
            id,
            Timeline {
                backlog,
                reported: now,
                end,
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

    /// Books a write on each timeline, and returns how long it has to wait, if at all. The write's fair share is
    /// 1/`shares` of a timeline, so it waits at most `shares` times its own span.
    pub(super) fn book(
        &mut self,
        now: Instant,
        op: &Op,
        shares: usize,
    ) -> Option<(Duration, BacklogKind)> {
        self.expire(now);

        let mut longest = (Duration::ZERO, None);
        for (stream, timeline) in &mut self.timelines {
            let span = timeline.span(now, op);
            // Writes pass in small bursts, so that they still share their syncs.
            let ahead = timeline.end - (now + TICK / 2);
            timeline.end = now + (timeline.end - now + span).min(self.max_wait + TICK / 2);

            let wait = ahead.min(span.saturating_mul(shares as u32));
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
            .retain(|_, timeline| now - timeline.reported < FADE);
    }
}

impl Timeline {
    /// Returns the time that the events of a write take.
    fn span(&self, now: Instant, op: &Op) -> Duration {
        let events = self.backlog.events_of(op);
        let as_reported = Duration::from_nanos(self.backlog.nanos_per_event.saturating_mul(events));
        as_reported.mul_f64(1.0 - (now - self.reported).div_duration_f64(FADE))
    }
}
