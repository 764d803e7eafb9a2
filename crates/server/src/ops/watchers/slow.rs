//! Detects when watchers become slow, and when they recover.
//!
//! A watcher is slow if two times exceed the limit. The first one is the time since its oldest undelivered event was
//! committed: a watcher that is busy but keeps up is not slow. The second one is the time for which it has been
//! observed with a lag: a watcher that has just started to replay old history is not slow either.

use std::collections::HashMap;
use std::time::Duration;

use stentor_kv_watch::StreamLabel;
use stentor_watch::engine::{StreamReport, WatcherReport};

use super::lag::{Lag, Now};
use super::streams::OpenStream;

/// Maximum number of watchers per stream that are tracked individually. Beyond it, only the stream's totals are used.
const MAX_TRACKED: usize = 64;

/// Divisor of the limit. The watchers of a stream are examined individually only if the lag of the stream exceeds this
/// part of the limit.
const LAG_DIVISOR: u64 = 10;

/// Change to report for a stream.
#[derive(Clone, Debug)]
pub(super) enum Change {
    /// Some watchers of the stream became slow.
    Slow {
        stream: StreamIdentity,
        /// Number of slow watchers.
        count: u64,
        /// Watcher that has been behind for the longest time.
        worst: WatcherReport,
        lag: Lag,
    },
    /// No watcher of the stream is slow any more.
    Recovered {
        stream: StreamIdentity,
        period: SlowPeriod,
    },
    /// The stream ended while watchers were slow.
    Ended {
        stream: StreamIdentity,
        period: SlowPeriod,
    },
}

/// Identity of a stream, kept after it has ended.
#[derive(Clone, Debug)]
pub(super) struct StreamIdentity {
    pub(super) id: u64,
    pub(super) label: StreamLabel,
}

/// Period in which watchers of a stream were slow.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlowPeriod {
    /// Start of the period, in milliseconds of the monotonic clock.
    begun_ms: u64,
    /// Duration of the period.
    pub(super) lasted_ms: u64,
    /// Maximum number of watchers that were slow at the same time.
    pub(super) count: u64,
    /// Maximum time and number of revisions by which a watcher was behind.
    pub(super) lag: Lag,
}

impl SlowPeriod {
    fn extend(&mut self, count: u64, lag: Lag, now_ms: u64) {
        self.lasted_ms = now_ms - self.begun_ms;
        self.count = self.count.max(count);
        self.lag = self.lag.max(lag);
    }
}

/// State between two samples. Its size is bounded by the number of streams with a lag.
#[derive(Debug)]
pub(super) struct SlowWatchers {
    limit_ms: u64,
    late: HashMap<u64, LaggingStream>,
    samples: u64,
}

/// A stream that has had a lag for some time.
#[derive(Debug)]
struct LaggingStream {
    known: StreamIdentity,
    /// Time at which the lag was first observed, in milliseconds of the monotonic clock.
    since_ms: u64,
    /// Number of the last sample in which the stream had a lag.
    sample: u64,
    watchers: HashMap<i64, Seen>,
    period: Option<SlowPeriod>,
}

/// Watcher with a lag: when it was first observed, and in which sample it was observed last.
#[derive(Clone, Copy, Debug)]
struct Seen {
    since_ms: u64,
    sample: u64,
}

/// Slow watchers of a stream in one sample.
#[derive(Debug, Default)]
struct Found {
    count: u64,
    worst: Option<WatcherReport>,
    lag: Lag,
}

impl SlowWatchers {
    /// Creates the state. Watchers with a lag of more than `limit` are slow.
    pub(super) fn new(limit: Duration) -> SlowWatchers {
        let limit_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
        SlowWatchers {
            limit_ms,
            late: HashMap::new(),
            samples: 0,
        }
    }

    /// Starts a sample of all streams, at `now_ms` of a monotonic clock.
    pub(super) fn sample(&mut self, now: Now, now_ms: u64) -> Sample<'_> {
        self.samples += 1;
        Sample {
            slow: self,
            now,
            now_ms,
            count: 0,
            changes: Vec::new(),
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.late.is_empty()
    }

    fn late_ms(&self) -> u64 {
        self.limit_ms / LAG_DIVISOR
    }
}

/// Sample of all streams.
pub(super) struct Sample<'s> {
    slow: &'s mut SlowWatchers,
    now: Now,
    now_ms: u64,
    count: u64,
    changes: Vec<Change>,
}

impl Sample<'_> {
    /// Adds a stream to the sample. Its watchers are visited only if one of them has had a lag for some time.
    pub(super) fn add_stream(&mut self, stream: &impl OpenStream, report: &StreamReport) {
        if self.now.of_stream(report).ms <= self.slow.late_ms() {
            if let Some(late) = self.slow.late.remove(&report.id)
                && let Some(period) = late.period
            {
                self.changes.push(Change::Recovered {
                    stream: late.known,
                    period,
                });
            }
            return;
        }
        let limit_ms = self.slow.limit_ms;
        let late_ms = self.slow.late_ms();
        let sample = self.slow.samples;
        let late = self
            .slow
            .late
            .entry(report.id)
            .or_insert_with(|| LaggingStream::new(report, self.now_ms));
        late.sample = sample;
        // A period ends at half the limit, so that a lag close to the limit doesn't start and end it repeatedly.
        let slow_ms = if late.period.is_some() {
            limit_ms / 2
        } else {
            limit_ms
        };

        // A stalled stream may have a million watchers. Once it was reported, its totals are enough.
        let lag = self.now.of_stream(report);
        if let Some(period) = &mut late.period
            && report.unsynced == 0
            && lag.ms > slow_ms
        {
            period.extend(report.victims, lag, self.now_ms);
            self.count += report.victims;
            return;
        }

        let mut found = Found::default();
        stream.watchers(&mut |watcher| {
            let lag = self.now.of_watcher(&watcher);
            if lag.ms <= late_ms {
                return;
            }
            let late_for_ms = self.now_ms - late.seen(watcher.id, self.now_ms);
            if lag.ms > slow_ms && late_for_ms >= limit_ms - late_ms {
                found.add(watcher, lag);
            }
        });
        late.watchers.retain(|_, seen| seen.sample == sample);
        self.count += found.count;
        self.changes.extend(late.update(found, self.now_ms));
    }

    /// Ends the sample, after every open stream was added. Returns the number of slow watchers, and what has changed.
    pub(super) fn end(mut self) -> (u64, Vec<Change>) {
        let sample = self.slow.samples;
        let gone = self.slow.late.extract_if(|_, late| late.sample != sample);
        self.changes.extend(gone.filter_map(|(_, late)| {
            Some(Change::Ended {
                stream: late.known,
                period: late.period?,
            })
        }));
        (self.count, self.changes)
    }
}

impl LaggingStream {
    fn new(report: &StreamReport, now_ms: u64) -> LaggingStream {
        let known = StreamIdentity {
            id: report.id,
            label: report
                .label
                .as_deref()
                .map(StreamLabel::parse)
                .unwrap_or_default(),
        };
        LaggingStream {
            known,
            since_ms: now_ms,
            sample: 0,
            watchers: HashMap::new(),
            period: None,
        }
    }

    /// Records that a watcher has a lag, and returns the time since when it does.
    fn seen(&mut self, id: i64, now_ms: u64) -> u64 {
        if let Some(seen) = self.watchers.get_mut(&id) {
            seen.sample = self.sample;
            return seen.since_ms;
        }
        if self.watchers.len() >= MAX_TRACKED {
            return self.since_ms;
        }
        self.watchers.insert(
            id,
            Seen {
                since_ms: now_ms,
                sample: self.sample,
            },
        );
        now_ms
    }

    /// Derives the change to report from the slow watchers found.
    fn update(&mut self, Found { count, worst, lag }: Found, now_ms: u64) -> Option<Change> {
        let stream = self.known.clone();
        match (worst, &mut self.period) {
            (Some(worst), None) => {
                self.period = Some(SlowPeriod {
                    begun_ms: now_ms,
                    lasted_ms: 0,
                    count,
                    lag,
                });
                Some(Change::Slow {
                    stream,
                    count,
                    worst,
                    lag,
                })
            }
            (Some(_), Some(period)) => {
                period.extend(count, lag, now_ms);
                None
            }
            (None, _) => self
                .period
                .take()
                .map(|period| Change::Recovered { stream, period }),
        }
    }
}

impl Found {
    fn add(&mut self, watcher: WatcherReport, lag: Lag) {
        self.count += 1;
        if self.worst.is_none() || lag.ms > self.lag.ms {
            self.worst = Some(watcher);
            self.lag = lag;
        }
    }
}
