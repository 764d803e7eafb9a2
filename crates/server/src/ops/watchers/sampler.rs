//! Logs slow watchers and updates their metrics, once a second.

use std::sync::Arc;
use std::time::Duration;

use stentor_node::Environment;
use stentor_watch::engine::{Gauges, WatcherReport};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::{info, warn};

use super::lag::{Lag, Now};
use super::slow::{Change, SlowPeriod, SlowWatchers, StreamIdentity};
use super::streams::{OpenStream as _, Streams, state_name};
use crate::ops::metrics::Metrics;

/// Interval between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of log lines of each kind per sample. When a network fails, thousands of streams stall at once.
const LINES: usize = 10;

/// Maximum number of characters of a range in the log.
const RANGE_CHARS: usize = 128;

/// Monitors the watchers of a member.
pub(crate) struct Sampler<S> {
    streams: Arc<S>,
    metrics: Metrics,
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
        metrics: Metrics,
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

    /// Takes one sample.
    fn sample(&mut self) {
        self.streams.begin_sample();
        let now = Now::at(self.streams.revisions(), (self.environment.wall_unix_ms)());
        let now_ms = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut slow = self.slow.as_mut().map(|slow| slow.sample(now, now_ms));
        let mut slowest = Lag::default();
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
            if let Some(slow) = &mut slow {
                slow.add_stream(&stream, &report);
            }
        }
        let (count, changes) = slow.map_or_else(Default::default, super::slow::Sample::end);
        metrics
            .slow_watchers
            .set(i64::try_from(count).unwrap_or(i64::MAX));
        metrics.set_slowest(slowest.revisions, slowest.ms);
        self.metrics.set_watchers(&gauges);
        self.streams.count(&self.metrics);
        log_changes(changes);
    }
}

/// Logs changes: the first ones of each kind individually, and the number of the others.
fn log_changes(changes: Vec<Change>) {
    let mut slow = 0;
    let mut over = 0;
    for change in changes {
        let count_of_kind = if matches!(change, Change::Slow { .. }) {
            &mut slow
        } else {
            &mut over
        };
        *count_of_kind += 1;
        if *count_of_kind > LINES {
            continue;
        }
        match change {
            Change::Slow {
                stream,
                count,
                worst,
                lag,
            } => log_slow(&stream, count, &worst, lag),
            Change::Recovered { stream, period } => {
                log_recovered(&stream, &period, "slow watchers have caught up")
            }
            Change::Ended { stream, period } => {
                log_recovered(&stream, &period, "a stream with slow watchers has ended")
            }
        }
    }
    if slow > LINES {
        warn!(streams = slow - LINES, "watchers of more streams are slow");
    }
    if over > LINES {
        info!(
            streams = over - LINES,
            "slow watchers of more streams have caught up, or their streams have ended"
        );
    }
}

fn log_slow(stream: &StreamIdentity, count: u64, worst: &WatcherReport, lag: Lag) {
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

fn log_recovered(stream: &StreamIdentity, period: &SlowPeriod, what: &'static str) {
    info!(
        stream = stream.id,
        remote = stream.label.peer_text(),
        user = stream.label.user,
        user_agent = stream.label.user_agent,
        slow_watchers = period.count,
        slow_for_ms = period.lasted_ms,
        worst_lag_ms = period.lag.ms,
        worst_lag_revisions = period.lag.revisions,
        "{what}"
    );
}

/// Returns the text, or its beginning if it is too long.
fn truncate(text: &str) -> String {
    match text.char_indices().nth(RANGE_CHARS) {
        Some((at, _)) => format!("{}...", &text[..at]),
        None => text.to_owned(),
    }
}
