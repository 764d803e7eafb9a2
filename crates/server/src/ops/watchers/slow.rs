//! Detects when watchers become slow, and when they recover.
//!
//! A watcher is slow if both of these exceed the limit:
//!
//! - Its lag: the age of its oldest undelivered event. So a busy watcher that keeps up isn't slow.
//! - The time for which it has been lagging. So a watcher that just started to replay old history isn't slow.

use std::collections::HashMap;
use std::time::Duration;

use stentor_kv_watch::StreamLabel;
use stentor_watch::engine::{StreamReport, WatcherReport};

use super::lag::{Now, WatcherLag};
use super::streams::MonitoredStream;

/// Maximum number of watchers per stream that are tracked individually. Further watchers are assumed to have been
/// lagging for as long as their stream.
const MAX_TRACKED: usize = 64;

/// Streams and watchers are tracked once their lag exceeds the limit divided by this number.
const LAG_DIVISOR: u64 = 10;

/// Change to report for a stream.
#[derive(Clone, Debug)]
pub(super) enum SlownessChange {
    /// Some watchers of the stream became slow.
    Slow {
        stream: StreamIdentity,
        /// Number of slow watchers.
        count: u64,
        /// Watcher that has been behind for the longest time.
        worst: WatcherReport,
        lag: WatcherLag,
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
    pub(super) lag: WatcherLag,
}

impl SlowPeriod {
    fn extend(&mut self, count: u64, lag: WatcherLag, now_ms: u64) {
        self.lasted_ms = now_ms - self.begun_ms;
        self.count = self.count.max(count);
        self.lag = self.lag.max(lag);
    }
}

/// State between two samples. Its size is bounded by the number of streams with a lag.
#[derive(Debug)]
pub(super) struct SlowWatchers {
    limit_ms: u64,
    /// The tracked streams, by id.
    lagging: HashMap<u64, LaggingStream>,
    /// Number of the current sample.
    samples: u64,
}

/// A stream that has had a lag for some time.
#[derive(Debug)]
struct LaggingStream {
    identity: StreamIdentity,
    /// Time at which the lag was first observed, in milliseconds of the monotonic clock.
    since_ms: u64,
    /// Number of the last sample in which the stream had a lag.
    sample: u64,
    watchers: HashMap<i64, LaggingWatcher>,
    /// Set while the stream has slow watchers.
    period: Option<SlowPeriod>,
}

/// Watcher with a lag: when it was first observed, and in which sample it was observed last.
#[derive(Clone, Copy, Debug)]
struct LaggingWatcher {
    since_ms: u64,
    sample: u64,
}

/// Slow watchers of a stream in one sample.
#[derive(Debug, Default)]
struct SlowTally {
    count: u64,
    worst: Option<WatcherReport>,
    lag: WatcherLag,
}

impl SlowWatchers {
    /// Creates the state. Watchers with a lag of more than `limit` are slow.
    pub(super) fn new(limit: Duration) -> SlowWatchers {
        let limit_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
        SlowWatchers {
            limit_ms,
            lagging: HashMap::new(),
            samples: 0,
        }
    }

    /// Starts a sample of all streams, at `now_ms` of a monotonic clock.
    pub(super) fn sample<'s>(&'s mut self, now: Now<'s>, now_ms: u64) -> Sample<'s> {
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
        self.lagging.is_empty()
    }

    /// Returns the lag above which a stream or a watcher is tracked.
    fn tracking_threshold_ms(&self) -> u64 {
        self.limit_ms / LAG_DIVISOR
    }
}

/// Sample of all streams.
pub(super) struct Sample<'s> {
    slow: &'s mut SlowWatchers,
    now: Now<'s>,
    now_ms: u64,
    count: u64,
    changes: Vec<SlownessChange>,
}

impl Sample<'_> {
    /// Adds a stream to the sample. Its watchers are visited only if its lag exceeds the tracking threshold.
    pub(super) fn add_stream(&mut self, stream: &impl MonitoredStream, report: &StreamReport) {
        let lag = self.now.of_stream(report);
        if lag.ms <= self.slow.tracking_threshold_ms() {
            self.forget_stream(report.id);
            return;
        }

        let limit_ms = self.slow.limit_ms;
        let tracking_threshold_ms = self.slow.tracking_threshold_ms();
        let sample = self.slow.samples;
        let lagging = self
            .slow
            .lagging
            .entry(report.id)
            .or_insert_with(|| LaggingStream::new(report, self.now_ms));
        lagging.sample = sample;

        // A slow stream recovers only at half the limit, so that a lag near the limit doesn't make it flap.
        let slow_threshold_ms = if lagging.period.is_some() {
            limit_ms / 2
        } else {
            limit_ms
        };

        // A stalled stream may have a million watchers. If it was already reported and all its lagging watchers are
        // blocked (`victims`), use its totals instead of visiting them.
        if let Some(period) = &mut lagging.period
            && report.unsynced == 0
            && lag.ms > slow_threshold_ms
        {
            period.extend(report.victims, lag, self.now_ms);
            self.count += report.victims;
            return;
        }

        let mut tally = SlowTally::default();
        stream.watchers(&mut |watcher| {
            let lag = self.now.of_watcher(&watcher);
            if lag.ms <= tracking_threshold_ms {
                return;
            }

            // Tracking starts only at the threshold, so that much of the limit has already passed by then.
            let tracked_for_ms = self.now_ms - lagging.track_watcher(watcher.id, self.now_ms);
            if lag.ms > slow_threshold_ms && tracked_for_ms >= limit_ms - tracking_threshold_ms {
                tally.add(watcher, lag);
            }
        });
        // Forget the watchers that caught up or were cancelled.
        lagging.watchers.retain(|_, seen| seen.sample == sample);

        self.count += tally.count;
        self.changes.extend(lagging.update(tally, self.now_ms));
    }

    /// Stops tracking a stream that has caught up, and reports that if it was slow.
    fn forget_stream(&mut self, id: u64) {
        if let Some(lagging) = self.slow.lagging.remove(&id)
            && let Some(period) = lagging.period
        {
            let stream = lagging.identity;
            self.changes
                .push(SlownessChange::Recovered { stream, period });
        }
    }

    /// Ends the sample, after every open stream was added. Returns the number of slow watchers, and what has changed.
    pub(super) fn end(mut self) -> (u64, Vec<SlownessChange>) {
        let sample = self.slow.samples;
        let ended_streams = self
            .slow
            .lagging
            .extract_if(|_, lagging| lagging.sample != sample);
        for (_, lagging) in ended_streams {
            if let Some(period) = lagging.period {
                let stream = lagging.identity;
                self.changes.push(SlownessChange::Ended { stream, period });
            }
        }

        (self.count, self.changes)
    }
}

impl LaggingStream {
    fn new(report: &StreamReport, now_ms: u64) -> LaggingStream {
        let identity = StreamIdentity {
            id: report.id,
            label: report
                .label
                .as_deref()
                .map(StreamLabel::parse)
                .unwrap_or_default(),
        };

        LaggingStream {
            identity,
            since_ms: now_ms,
            sample: 0,
            watchers: HashMap::new(),
            period: None,
        }
    }

    /// Records that a watcher is lagging in this sample, and returns the time at which it was first seen lagging.
    fn track_watcher(&mut self, id: i64, now_ms: u64) -> u64 {
        if let Some(seen) = self.watchers.get_mut(&id) {
            seen.sample = self.sample;
            return seen.since_ms;
        }
        if self.watchers.len() >= MAX_TRACKED {
            return self.since_ms;
        }

        self.watchers.insert(
            id,
            LaggingWatcher {
                since_ms: now_ms,
                sample: self.sample,
            },
        );
        now_ms
    }

    /// Starts, extends or ends the stream's slow period, and returns the change to report, if any.
    fn update(&mut self, tally: SlowTally, now_ms: u64) -> Option<SlownessChange> {
        let SlowTally { count, worst, lag } = tally;
        let stream = self.identity.clone();
        match (worst, &mut self.period) {
            (Some(worst), None) => {
                self.period = Some(SlowPeriod {
                    begun_ms: now_ms,
                    lasted_ms: 0,
                    count,
                    lag,
                });
                Some(SlownessChange::Slow {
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
                .map(|period| SlownessChange::Recovered { stream, period }),
        }
    }
}

impl SlowTally {
    fn add(&mut self, watcher: WatcherReport, lag: WatcherLag) {
        self.count += 1;
        if self.worst.is_none() || lag.ms > self.lag.ms {
            self.worst = Some(watcher);
            self.lag = lag;
        }
    }
}
