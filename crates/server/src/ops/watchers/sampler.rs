//! Logs slow watchers and updates their metrics, once a second.

use std::sync::Arc;
use std::time::Duration;

use stentor_node::Environment;
use stentor_watch::engine::{Gauges, WatcherReport};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::{info, warn};

use super::lag::{Now, WatcherLag};
use super::slow::{SlowPeriod, SlowWatchers, SlownessChange, StreamIdentity};
use super::streams::{MonitoredStream as _, Streams, state_name};
use crate::ops::metrics::MemberMetrics;

/// Interval between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of log lines of each kind per sample. When a network fails, thousands of streams stall at once.
const MAX_LINES_PER_KIND: usize = 10;

/// Maximum number of characters of a range in the log.
const RANGE_CHARS: usize = 128;

/// Monitors the watchers of a member.
pub(crate) struct Sampler<S> {
    streams: Arc<S>,
    metrics: MemberMetrics,
    environment: Environment,
    begun: Instant,
    /// State for detecting slow watchers, or `None` if this is disabled.
    slow: Option<SlowWatchers>,
}

impl<S: Streams> Sampler<S> {
    /// Creates a sampler that reports watchers with a lag of more than `slow_after`. 0 disables these reports.
    pub(crate) fn new(
        streams: Arc<S>,
        slow_after: Duration,
        metrics: MemberMetrics,
        environment: Environment,
    ) -> Self {
        let slow = (!slow_after.is_zero()).then(|| SlowWatchers::new(slow_after));
        Sampler {
            streams,
            metrics,
            environment,
            begun: Instant::now(),
            slow,
        }
    }

    /// Takes samples. Never returns.
    pub(crate) async fn run(mut self) {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.sample();
        }
    }

    /// Visits all streams once, updates the lag metrics, and logs the streams that became slow or recovered.
    fn sample(&mut self) {
        self.streams.begin_sample();
        let (tip, skips) = (self.streams.revisions(), self.streams.skips());
        let now = Now::at(tip, &skips, (self.environment.wall_unix_ms)());
        let now_ms = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);

        let mut slow_sample = self.slow.as_mut().map(|slow| slow.sample(now, now_ms));
        let mut slowest = WatcherLag::default();
        let mut gauges = Gauges {
            bytes: self.streams.held_bytes(),
            ..Gauges::default()
        };
        let metrics = &self.metrics.watch;
        for stream in self.streams.streams() {
            let report = stream.report();
            gauges.add(&report);

            let lag = now.of_stream(&report);
            slowest = slowest.max(lag);
            if report.watchers > 0 {
                metrics.observe_stream(lag.ms);
            }
            if let Some(slow_sample) = &mut slow_sample {
                slow_sample.add_stream(&stream, &report);
            }
        }

        let (slow_count, changes) = slow_sample.map(|sample| sample.end()).unwrap_or_default();
        let slow_count = i64::try_from(slow_count).unwrap_or(i64::MAX);
        metrics.slow_watchers.set(slow_count);
        metrics.set_slowest(slowest.revisions, slowest.ms);
        self.metrics.set_watchers(&gauges);
        self.streams.count(&self.metrics);

        log_changes(changes);
    }
}

/// Logs up to [`MAX_LINES_PER_KIND`] slow streams and as many recovered ones, and only the number of the rest.
fn log_changes(changes: Vec<SlownessChange>) {
    let mut slow_streams = 0;
    let mut recovered_streams = 0;

    for change in changes {
        let count_of_kind = if matches!(change, SlownessChange::Slow { .. }) {
            &mut slow_streams
        } else {
            &mut recovered_streams
        };
        *count_of_kind += 1;
        if *count_of_kind > MAX_LINES_PER_KIND {
            continue;
        }

        match change {
            SlownessChange::Slow {
                stream,
                count,
                worst,
                lag,
            } => log_slow(&stream, count, &worst, lag),
            SlownessChange::Recovered { stream, period } => {
                log_recovered(&stream, &period, "slow watchers have caught up")
            }
            SlownessChange::Ended { stream, period } => {
                log_recovered(&stream, &period, "a stream with slow watchers has ended")
            }
        }
    }

    if slow_streams > MAX_LINES_PER_KIND {
        warn!(
            streams = slow_streams - MAX_LINES_PER_KIND,
            "watchers of more streams are slow"
        );
    }
    if recovered_streams > MAX_LINES_PER_KIND {
        info!(
            streams = recovered_streams - MAX_LINES_PER_KIND,
            "slow watchers of more streams have caught up, or their streams have ended"
        );
    }
}

fn log_slow(stream: &StreamIdentity, count: u64, worst: &WatcherReport, lag: WatcherLag) {
    warn!(
        stream = stream.id,
        remote = stream.label.peer_text(),
        user = stream.label.user,
        user_agent = stream.label.user_agent,
        slow_watchers = count,
        worst_watch_id = worst.id,
        worst_range = truncate(&format!("{:?}", worst.range)),
        worst_state = state_name(worst.state),
        lag_ms = lag.ms,
        lag_revisions = lag.revisions,
        "watchers are slow"
    );
}

fn log_recovered(stream: &StreamIdentity, period: &SlowPeriod, message: &'static str) {
    info!(
        stream = stream.id,
        remote = stream.label.peer_text(),
        user = stream.label.user,
        user_agent = stream.label.user_agent,
        slow_watchers = period.count,
        slow_for_ms = period.lasted_ms,
        worst_lag_ms = period.lag.ms,
        worst_lag_revisions = period.lag.revisions,
        "{message}"
    );
}

/// Returns the text, or its beginning if it is too long.
fn truncate(text: &str) -> String {
    match text.char_indices().nth(RANGE_CHARS) {
        Some((at, _)) => format!("{}...", &text[..at]),
        None => text.to_owned(),
    }
}
