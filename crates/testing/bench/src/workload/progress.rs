//! Progress requests under load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, MissedTickBehavior};

use super::Options;
use crate::connection::Windows;
use crate::figures::{Figures, Unit};
use crate::goals::{Goal, Threshold};
use crate::target::Target;
use crate::watchers::Streams;
use crate::wire::{Keys, Watch};
use crate::writers::{Job, Pace, Until, Writers};

pub(super) const GOALS: [Goal; 1] = [Goal::new("progress p99", Threshold::AtMostOr(20_000.0, "put p99"))];

/// Interval between the requests of a client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// Number of written keys. Client `n` watches key `n`.
const KEYS: u64 = 1_000;

/// 100 clients with a stream and a watcher each request progress every 100 ms during full write load, which
/// occasionally matches their watchers.
pub(super) async fn run(target: &Target, options: &Options) -> Result<Figures> {
    let clients = options.streams.unwrap_or(options.pick(5, 100, 100)).clamp(1, KEYS as usize);
    let writers = Writers::connect(target.endpoint(), options.writers.unwrap_or(32)).await?;
    let connections = options.connections.unwrap_or(options.pick(2, 10, 10));
    let mut streams = Streams::connect(target.endpoint(), connections, Windows::LARGE).await?;
    let keys = Keys::new("progress/", KEYS, 32);
    streams.open(clients).await?;
    streams.create(clients, |index| Watch::key(keys.get(index))).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let job = Job {
        keys,
        value_size: options.value_size(),
        writers: writers.count(),
        pace: Pace::Closed,
        until: Until::Stopped(Arc::clone(&stop)),
    };
    streams.time_events(true);
    let meter = target.meter()?;
    let writing = writers.start(job)?;
    let sent = send_requests(&mut streams, clients, options.phase() * 2).await;
    stop.store(true, Ordering::Relaxed);
    let written = writing.await?;
    let sent = sent?;
    // The last responses arrive after writing has stopped, at the latest.
    let unanswered = streams.wait_answered().await;
    let expected = written.puts / KEYS * clients as u64 + (written.puts % KEYS).min(clients as u64);
    streams.wait("events", expected, |seen| seen.events).await?;
    let used = meter.read()?;

    let mut figures = Figures::default();
    streams.seen(|seen| figures.latency("progress", &seen.progress));
    figures.written(&written);
    streams.seen(|seen| figures.latency("event", &seen.latency));
    figures.push("progress asked", Unit::Count, sent as f64);
    figures.exactly("progress not answered", unanswered, 0);
    figures.push("server RSS", Unit::Bytes, target.resident()? as f64);
    figures.own(&used);
    figures.delivery(&streams, expected);
    Ok(figures)
}

/// Lets the clients send requests in turn for some time. Returns the number of requests.
async fn send_requests(streams: &mut Streams, clients: usize, time: Duration) -> Result<u64> {
    let end = Instant::now() + time;
    let mut ticks = tokio::time::interval(REQUEST_INTERVAL / u32::try_from(clients)?);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut sent = 0;
    for client in (0..clients).cycle() {
        ticks.tick().await;
        if Instant::now() >= end {
            break;
        }
        streams.ask_progress(client)?;
        sent += 1;
    }
    Ok(sent)
}
