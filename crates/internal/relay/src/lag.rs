//! Measures how far the copy is behind the source.

use std::collections::VecDeque;
use std::time::Duration;

use stentor_proto::Revision;
use tokio::time::Instant;

/// Time without a response from the source after which the copy no longer counts as current. The relay asks every
/// second.
pub(crate) const MAX_SILENCE: Duration = Duration::from_secs(3);

/// Distance between the copy and the source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyLag {
    /// Number of known revisions that the copy lacks.
    pub revisions: u64,
    /// Time since the relay learned of the oldest missing revision, or since it last heard from a source that is lost
    /// or silent.
    pub time: Duration,
}

/// Times at which the relay learned of the revisions that it lacks.
#[derive(Debug, Default)]
pub(crate) struct LagTracker {
    /// The missing revisions in groups, oldest first: the last revision of each group, and when its first revision was
    /// seen.
    missing: VecDeque<(Revision, Instant)>,
    disconnected_at: Option<Instant>,
    /// Start of the last successful request for the source's newest revision.
    responded_at: Option<Instant>,
    /// While the copy is behind: its revision, and since when it has stayed there.
    stalled: Option<(Revision, Instant)>,
}

impl LagTracker {
    /// Records that the source has reached `revision`, while the copy is at `copied`.
    pub(crate) fn record_source_revision(
        &mut self,
        revision: Revision,
        copied: Revision,
        now: Instant,
    ) {
        // Group revisions that arrive within 1 % of the current lag, so that memory grows only logarithmically with the
        // lag.
        let precision = (self.lag(copied, now).time / 100).max(Duration::from_millis(1));

        match self.missing.back_mut() {
            Some((last, at)) if revision <= *last || now - *at < precision => {
                *last = revision.max(*last)
            }
            _ => self.missing.push_back((revision, now)),
        }
    }

    pub(crate) fn set_connected(&mut self, is_connected: bool, now: Instant) {
        if is_connected {
            self.disconnected_at = None;
            self.responded_at.get_or_insert(now);
        } else {
            self.disconnected_at.get_or_insert(now);
        }
    }

    pub(crate) fn source_responded(&mut self, asked_at: Instant) {
        self.responded_at = self.responded_at.max(Some(asked_at));
    }

    /// Returns for how long the source has not responded.
    pub(crate) fn silence(&self, now: Instant) -> Duration {
        self.responded_at.map_or(Duration::ZERO, |at| now - at)
    }

    /// Returns the duration of the longest current problem: the source is silent, it can't be watched, or the copy is
    /// behind and stuck at `copied`. Call it regularly.
    pub(crate) fn outage(&mut self, copied: Revision, now: Instant) -> Duration {
        let is_behind = self.lag(copied, now).revisions > 0;
        self.stalled = match self.stalled {
            _ if !is_behind => None,
            Some((revision, since)) if revision == copied => Some((revision, since)),
            _ => Some((copied, now)),
        };

        let stalled_at = self.stalled.map(|(_, since)| since);
        time_since_earliest([self.disconnected_at, self.responded_at, stalled_at], now)
    }

    /// Returns whether the source has responded to a later request while the copy stayed behind, as of the last call of
    /// [`outage`](Self::outage). The cause is then no fault that all members of the source share.
    pub(crate) fn is_left_behind(&self) -> bool {
        self.stalled
            .is_some_and(|(_, since)| self.responded_at > Some(since))
    }

    /// Returns the lag of a copy at the revision `copied`.
    pub(crate) fn lag(&mut self, copied: Revision, now: Instant) -> CopyLag {
        while let Some((revision, _)) = self.missing.front()
            && *revision <= copied
        {
            self.missing.pop_front();
        }

        // Count silence too, since a stalled connection looks healthy until its pings time out.
        let silent_since = self.responded_at.filter(|at| now - *at >= MAX_SILENCE);
        let missing_since = self.missing.front().map(|(_, at)| *at);

        CopyLag {
            revisions: self
                .missing
                .back()
                .map_or(0, |(newest, _)| newest.get().abs_diff(copied.get())),
            time: time_since_earliest([missing_since, self.disconnected_at, silent_since], now),
        }
    }
}

/// Returns the time since the earliest of some instants, or zero if none is set.
fn time_since_earliest(instants: [Option<Instant>; 3], now: Instant) -> Duration {
    let earliest = instants.into_iter().flatten().min();
    earliest.map_or(Duration::ZERO, |earliest| now - earliest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revision(number: u64) -> Revision {
        Revision::new(number as i64).unwrap()
    }

    #[test]
    fn the_lag_is_the_age_of_the_oldest_missing_revision() {
        let mut tracker = LagTracker::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);

        for n in 2..=100_000 {
            tracker.record_source_revision(revision(n), Revision::FIRST, at(n));
        }
        assert!(tracker.missing.len() < 1_000);

        let lag = tracker.lag(revision(40_000), at(100_000));
        assert_eq!(lag.revisions, 60_000);
        assert!((59_999..60_600).contains(&lag.time.as_millis()), "{lag:?}");
        assert_eq!(
            tracker.lag(revision(100_000), at(100_000)),
            CopyLag::default()
        );

        tracker.set_connected(false, at(101_000));
        tracker.set_connected(false, at(102_000));
        assert_eq!(
            tracker.lag(revision(100_000), at(103_000)).time,
            Duration::from_secs(2)
        );
        tracker.set_connected(true, at(103_000));
        assert_eq!(
            tracker.lag(revision(100_000), at(104_000)),
            CopyLag::default()
        );
    }

    #[test]
    fn a_copy_that_is_stuck_has_an_outage_and_a_slow_one_has_none() {
        let mut tracker = LagTracker::default();
        let start = Instant::now();
        tracker.record_source_revision(revision(9), revision(1), start);

        let outages =
            [(1, 0), (2, 50), (2, 120), (3, 130), (9, 140), (9, 900)].map(|(copied, seconds)| {
                tracker
                    .outage(revision(copied), start + Duration::from_secs(seconds))
                    .as_secs()
            });
        assert_eq!(outages, [0, 0, 70, 0, 0, 0]);
    }

    #[test]
    fn a_copy_is_left_behind_only_while_it_is_stuck_and_the_source_responds() {
        let mut tracker = LagTracker::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        tracker.source_responded(start);
        tracker.record_source_revision(revision(9), revision(1), start);
        tracker.outage(revision(1), start);

        tracker.outage(revision(1), at(10));
        assert!(!tracker.is_left_behind());

        tracker.source_responded(at(11));
        tracker.outage(revision(1), at(11));
        assert!(tracker.is_left_behind());

        tracker.source_responded(at(12));
        tracker.outage(revision(2), at(12));
        assert!(!tracker.is_left_behind());
    }

    #[test]
    fn the_lag_of_a_silent_source_counts_from_its_last_response() {
        let mut tracker = LagTracker::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);

        tracker.source_responded(start);
        assert_eq!(tracker.lag(Revision::FIRST, at(2)), CopyLag::default());
        assert_eq!(
            tracker.lag(Revision::FIRST, at(9)).time,
            Duration::from_secs(9)
        );

        tracker.set_connected(false, at(12));
        assert_eq!(
            tracker.lag(Revision::FIRST, at(39)).time,
            Duration::from_secs(39)
        );

        tracker.set_connected(true, at(40));
        tracker.source_responded(at(40));
        assert_eq!(tracker.lag(Revision::FIRST, at(41)), CopyLag::default());
    }
}
