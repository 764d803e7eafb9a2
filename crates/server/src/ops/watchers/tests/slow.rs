use std::time::Duration;

use super::super::lag::Now;
use super::super::slow::{SlowWatchers, SlownessChange};
use super::*;

/// Takes a sample every second.
struct Samples {
    slow: SlowWatchers,
    seconds: u64,
}

impl Samples {
    fn new(limit_seconds: u64) -> Samples {
        Samples {
            slow: SlowWatchers::new(Duration::from_secs(limit_seconds)),
            seconds: 0,
        }
    }

    /// Takes the next sample. Returns the number of slow watchers, and what has changed.
    fn next(&mut self, fake: &Fake) -> (u64, Vec<String>) {
        self.seconds += 1;
        let skips = Default::default();
        let mut sample = self.slow.sample(
            Now {
                skips: &skips,
                revision: revision(REVISION),
                unix_ms: NOW,
            },
            self.seconds * 1_000,
        );
        for stream in fake.streams() {
            sample.add_stream(&stream, &stream.report());
        }
        let (count, changes) = sample.end();

        let text = |change| match change {
            SlownessChange::Slow {
                stream,
                count,
                worst,
                lag,
            } => {
                format!(
                    "{} slow: {count}, worst {} by {} ms",
                    stream.id, worst.id, lag.ms
                )
            }
            SlownessChange::Recovered { stream, period } => {
                format!(
                    "{} recovered: {} by {} ms for {} ms",
                    stream.id, period.count, period.lag.ms, period.lasted_ms
                )
            }
            SlownessChange::Ended { stream, period } => {
                format!("{} ended: {}", stream.id, period.count)
            }
        };
        (count, changes.into_iter().map(text).collect())
    }
}

#[test]
fn slow_watchers_are_reported_once_with_their_recovery() {
    let mut samples = Samples::new(10);
    let mut told = Vec::new();
    for second in 1..=30 {
        let (count, changes) = samples.next(&Fake::of([
            stalled(1, 0..10_000, second),
            stalled(2, 0..1, 0),
        ]));
        assert_eq!(count, if second < 10 { 0 } else { 10_000 }, "{second}");
        told.extend(changes.into_iter().map(|change| (second, change)));
    }
    assert_eq!(
        told,
        [(10, "1 slow: 10000, worst 0 by 10001 ms".to_owned())]
    );

    // The period continues as long as the lag exceeds half the limit.
    assert_eq!(
        samples.next(&Fake::of([stalled(1, 0..10_000, 6)])),
        (10_000, vec![])
    );

    let (count, changes) = samples.next(&Fake::of([stalled(1, 0..10_000, 0)]));
    assert_eq!(
        (count, changes),
        (
            0,
            vec!["1 recovered: 10000 by 30001 ms for 21000 ms".to_owned()]
        )
    );
    assert_eq!(
        samples.next(&Fake::of([stalled(1, 0..10_000, 0)])),
        (0, vec![])
    );
}

#[test]
fn the_end_of_a_slow_stream_is_reported_if_its_beginning_was() {
    let mut samples = Samples::new(2);
    for second in 1..=3 {
        samples.next(&Fake::of([stalled(1, 0..3, second), stalled(2, 0..1, 1)]));
    }
    let (count, changes) = samples.next(&Fake::default());
    assert_eq!((count, changes), (0, vec!["1 ended: 3".to_owned()]));
    assert!(
        samples.slow.is_empty(),
        "nothing is kept of streams that are gone"
    );
}

/// A watcher that replays old history is hours behind by commit time, but only for a moment at each event.
#[test]
fn short_replays_of_old_history_are_not_slow() {
    let mut samples = Samples::new(10);
    for second in 0..100 {
        let replaying = stalled(1, second..second + 3, 3_600);
        assert_eq!(
            samples.next(&Fake::of([replaying])),
            (0, vec![]),
            "{second}"
        );
    }
    let mut slow_at = Vec::new();
    for second in 0..20 {
        let (count, changes) = samples.next(&Fake::of([stalled(1, 200..201, 3_600)]));
        assert_eq!(count, u64::from(second >= 9));
        slow_at.extend(changes.iter().map(|_| second));
    }
    assert_eq!(slow_at, [9], "a watcher that stays behind is slow");
}

#[test]
fn busy_watchers_that_keep_up_are_not_slow() {
    let mut samples = Samples::new(10);
    let fake = Fake::of([(1, vec![watcher(1, "k", WatcherState::Victim, (900, 900))])]);
    for _ in 0..100 {
        assert_eq!(samples.next(&fake), (0, vec![]));
    }
    assert_eq!(
        fake.visited(),
        0,
        "a stream that is hardly behind is not visited"
    );
}
