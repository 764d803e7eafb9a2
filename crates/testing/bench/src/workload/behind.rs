//! Effect of a watcher that is far behind on writers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Options, history};
use crate::connection::Windows;
use crate::figures::{Delivery, Figures, Unit};
use crate::goals::{Goal, Threshold};
use crate::histogram::Histogram;
use crate::target::Target;
use crate::watchers::Streams;
use crate::wire::{Keys, Watch};
use crate::writers::{Job, Pace, Until, Writers};

const PACED: &str = "put p99, reader of 100,000/s / none";
const FAST: &str = "put p99, fastest reader / none";

pub(super) const GOALS: [Goal; 2] = [Goal::new(PACED, Threshold::AtMost(1.2)), Goal::new(FAST, Threshold::AtMost(1.2))];

/// Events per second that a realistic client can process.
const READER: f64 = 100_000.0;

/// Measures put latency without a watcher, and with one that repeatedly replays 500,000 revisions: either at a client's
/// pace, or as fast as possible, which takes a CPU of its own.
pub(super) async fn run(target: &Target, options: &Options) -> Result<Figures> {
    let revisions = options.revisions.unwrap_or(options.each(500, 20_000, 100_000, 500_000));
    let old = Keys::new("history/", 1_000, 32);
    let past = Writers::connect(target.endpoint(), 32).await?;
    let written = history(target, options, &past, &old, revisions).await?;
    let watch = Watch::all(&old, written.first_revision);
    let writers = Writers::connect(target.endpoint(), options.writers.unwrap_or(1)).await?;
    let job = Job {
        keys: Keys::new("present/", 1_000, 32),
        value_size: options.value_size(),
        writers: writers.count(),
        pace: Pace::Closed,
        until: Until::Elapsed(options.warm_up()),
    };
    writers.run(job.clone()).await?;
    let [mut none, mut paced, mut fast] = [(); 3].map(|()| Histogram::default());
    let mut paced_replays = Replays { pace: Some(READER), ..Replays::default() };
    let mut fast_replays = Replays::default();
    for round in 0..options.each(1, 2, 4, 8) {
        let mut order =
            [(&mut none, None), (&mut paced, Some(&mut paced_replays)), (&mut fast, Some(&mut fast_replays))];
        // Rotate the order, so that changes of the machine affect all phases.
        order.rotate_left(round % 3);
        for (latency, replays) in order {
            let stop = Arc::new(AtomicBool::new(false));
            let writing = writers.start(Job { until: Until::Stopped(Arc::clone(&stop)), ..job.clone() })?;
            let read = match replays {
                Some(replays) => replays.run(target, options.phase(), &watch, revisions).await,
                None => {
                    tokio::time::sleep(options.phase()).await;
                    Ok(())
                }
            };
            stop.store(true, Ordering::Relaxed);
            latency.add(&writing.await?.latency);
            read?;
        }
    }
    let mut figures = Figures::default();
    let [none_p99, paced_p99, fast_p99] = [&none, &paced, &fast].map(|h| h.percentile(99.0) as f64);
    figures.push(PACED, Unit::Share, paced_p99 / none_p99.max(1.0));
    figures.push(FAST, Unit::Share, fast_p99 / none_p99.max(1.0));
    figures.latency("put, no reader", &none);
    for (name, latency, replays) in
        [("reader of 100,000/s", &paced, &paced_replays), ("fastest reader", &fast, &fast_replays)]
    {
        figures.latency(&format!("put, {name}"), latency);
        figures.push(format!("events per second, {name}"), Unit::PerSecond, replays.events as f64 / replays.seconds);
    }
    figures.push("server RSS", Unit::Bytes, target.resident()? as f64);
    let mut delivery = paced_replays.delivery;
    delivery.add(fast_replays.delivery);
    figures.delivered("", delivery);
    Ok(figures)
}

#[derive(Default)]
struct Replays {
    pace: Option<f64>,
    events: u64,
    seconds: f64,
    /// Events of completed replays, and the disorder of all.
    delivery: Delivery,
}

impl Replays {
    /// Replays history repeatedly until the time is over. The last replay remains incomplete.
    async fn run(&mut self, target: &Target, time: Duration, watch: &Watch, revisions: u64) -> Result<()> {
        let start = Instant::now();
        // A paced reader needs small windows, or they would absorb everything at once.
        let windows = if self.pace.is_some() { Windows::STANDARD } else { Windows::LARGE };
        while start.elapsed() < time {
            let mut streams = Streams::connect(target.endpoint(), 1, windows).await?;
            streams.open(1).await?;
            self.pace.into_iter().for_each(|pace| streams.pace(pace));
            streams.create(1, |_| watch.clone()).await?;
            let whole = streams.wait("events", revisions, |seen| seen.events);
            let whole = tokio::time::timeout(time.saturating_sub(start.elapsed()), whole).await;
            let (events, disordered) = streams.seen(|seen| (seen.events, seen.disordered));
            self.events += events;
            self.delivery.disordered += disordered;
            if let Ok(ended) = whole {
                ended?;
                self.delivery.expected += revisions;
                self.delivery.received += events;
            }
        }
        self.seconds += start.elapsed().as_secs_f64();
        Ok(())
    }
}
