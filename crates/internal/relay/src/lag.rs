//! Measures how far the copy is behind the source.

use std::collections::VecDeque;
use std::time::Duration;

use stentor_proto::Revision;
use tokio::time::Instant;

/// Time without a response from the source after which the copy no longer counts as current. The relay asks every
/// second.
const SILENCE: Duration = Duration::from_secs(3);

/// Distance between the copy and the source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// Number of known revisions that the copy lacks.
    pub revisions: u64,
    /// Time since the relay learned of the oldest of them, or since it last heard from a source that is lost or
    /// silent.
    pub time: Duration,
}

/// Times at which the relay learned of the revisions that it lacks.
#[derive(Debug, Default)]
pub(crate) struct LagTracker {
    /// The last revision of each group, and the time of its first one.
    missing: VecDeque<(Revision, Instant)>,
    disconnected_at: Option<Instant>,
    /// Start of the last successful request for the source's newest revision.
    responded_at: Option<Instant>,
    /// The revision of a copy that is behind, and when it was first seen there.
    stalled: Option<(Revision, Instant)>,
}

impl LagTracker {
    /// Records that the source has reached `revision`, while the copy is at `copied`.
    pub(crate) fn saw(&mut self, revision: Revision, copied: Revision, now: Instant) {
        // With a precision of 1 %, memory grows with the logarithm of the lag.
        let precision = (self.lag(copied, now).time / 100).max(Duration::from_millis(1));
        match self.missing.back_mut() {
            Some((last, at)) if revision <= *last || now - *at < precision => {
                *last = revision.max(*last)
            }
            _ => self.missing.push_back((revision, now)),
        }
    }

    pub(crate) fn set_connected(&mut self, is_connected: bool, now: Instant) {
        self.disconnected_at = (!is_connected).then(|| self.disconnected_at.unwrap_or(now));
        if is_connected {
            self.responded_at.get_or_insert(now);
        }
    }

    pub(crate) fn source_responded(&mut self, asked_at: Instant) {
        self.responded_at = self.responded_at.max(Some(asked_at));
    }

    /// Returns for how long the source has not responded.
    pub(crate) fn silence(&self, now: Instant) -> Duration {
        self.responded_at.map_or(Duration::ZERO, |at| now - at)
    }

    /// Returns for how long the source has been silent or could not be watched, or for how long the copy has stayed at
    /// the revision `copied` although it is behind. Call it regularly.
    pub(crate) fn outage(&mut self, copied: Revision, now: Instant) -> Duration {
        let is_behind = self.lag(copied, now).revisions > 0;
        let unchanged = self.stalled.filter(|(revision, _)| *revision == copied);
        self.stalled = is_behind.then(|| unchanged.unwrap_or((copied, now)));
        let since = [
            self.disconnected_at,
            self.responded_at,
            self.stalled.map(|(_, since)| since),
        ];
        since
            .into_iter()
            .flatten()
            .min()
            .map_or(Duration::ZERO, |since| now - since)
    }

    /// Returns the lag of a copy at the revision `copied`.
    pub(crate) fn lag(&mut self, copied: Revision, now: Instant) -> Lag {
        while self
            .missing
            .front()
            .is_some_and(|(revision, _)| *revision <= copied)
        {
            self.missing.pop_front();
        }
        // A stalled connection looks healthy until its pings time out.
        let silent_since = self.responded_at.filter(|at| now - *at >= SILENCE);
        let missing_since = self.missing.front().map(|(_, at)| *at);
        let since = [missing_since, self.disconnected_at, silent_since]
            .into_iter()
            .flatten()
            .min();
        Lag {
            revisions: self
                .missing
                .back()
                .map_or(0, |(newest, _)| newest.get().abs_diff(copied.get())),
            time: since.map_or(Duration::ZERO, |since| now - since),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_is_the_age_of_the_oldest_missing_revision() {
        let mut tracker = LagTracker::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let revision = |number| Revision::new(number as i64).unwrap();
        for n in 2..=100_000 {
            tracker.saw(revision(n), Revision::FIRST, at(n));
        }
        assert!(tracker.missing.len() < 1_000);
        let lag = tracker.lag(revision(40_000), at(100_000));
        assert_eq!(lag.revisions, 60_000);
        assert!((59_999..60_600).contains(&lag.time.as_millis()), "{lag:?}");
        assert_eq!(tracker.lag(revision(100_000), at(100_000)), Lag::default());

        tracker.set_connected(false, at(101_000));
        tracker.set_connected(false, at(102_000));
        assert_eq!(
            tracker.lag(revision(100_000), at(103_000)).time,
            Duration::from_secs(2)
        );
        tracker.set_connected(true, at(103_000));
        assert_eq!(tracker.lag(revision(100_000), at(104_000)), Lag::default());
    }

    #[test]
    fn a_copy_that_is_stuck_has_an_outage_and_a_slow_one_has_none() {
        let mut tracker = LagTracker::default();
        let start = Instant::now();
        let revision = |number| Revision::new(number).unwrap();
        tracker.saw(revision(9), revision(1), start);
        let outages =
            [(1, 0), (2, 50), (2, 120), (3, 130), (9, 140), (9, 900)].map(|(copied, seconds)| {
                tracker
                    .outage(revision(copied), start + Duration::from_secs(seconds))
                    .as_secs()
            });
        assert_eq!(outages, [0, 0, 70, 0, 0, 0]);
    }

    #[test]
    fn the_lag_of_a_silent_source_counts_from_its_last_response() {
        let mut tracker = LagTracker::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        tracker.source_responded(start);
        assert_eq!(tracker.lag(Revision::FIRST, at(2)), Lag::default());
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
        assert_eq!(tracker.lag(Revision::FIRST, at(41)), Lag::default());
    }
}
