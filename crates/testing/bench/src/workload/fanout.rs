//! Puts that match every watcher.

use anyhow::Result;

use super::{CPU, Options, cost_of_a_put, push_cost};
use crate::connection::Windows;
use crate::figures::{Delivery, Figures, Unit};
use crate::goals::{Goal, Threshold};
use crate::target::Target;
use crate::watchers::Streams;
use crate::wire::{Keys, Watch};
use crate::writers::{Job, Pace, Until, Writers};

pub(super) const KEY_GOALS: [Goal; 2] =
    [Goal::new(CPU, Threshold::TimesAtMost(0.125)), Goal::new("put p50", Threshold::TimesAtMost(0.35))];
pub(super) const RANGE_GOALS: [Goal; 2] =
    [Goal::new(CPU, Threshold::TimesAtMost(0.125)), Goal::new("put p50", Threshold::TimesAtMost(0.15))];
pub(super) const STREAMS_GOALS: [Goal; 1] = [Goal::new(CPU, Threshold::TimesAtMost(1.0 / 3.0))];

/// Arrangement of the watchers.
struct WatcherLayout {
    watchers: usize,
    streams: usize,
    connections: usize,
}

/// 1,000 watchers of one key on 10 streams with a connection each.
pub(super) async fn key(target: &Target, options: &Options) -> Result<Figures> {
    let streams = options.streams.unwrap_or(options.pick(2, 10, 10));
    let layout = WatcherLayout {
        watchers: options.watchers.unwrap_or(options.pick(20, 1_000, 1_000)),
        streams,
        connections: options.connections.unwrap_or(streams),
    };
    let keys = Keys::new("fanout/", 1, 32);
    let watch = Watch::key(keys.get(0));
    measure(target, options, &layout, &keys, &watch).await
}

/// 10,000 watchers of one range on 100 streams and 10 connections.
pub(super) async fn range(target: &Target, options: &Options) -> Result<Figures> {
    let layout = WatcherLayout {
        watchers: options.watchers.unwrap_or(options.pick(50, 10_000, 10_000)),
        streams: options.streams.unwrap_or(options.pick(5, 100, 100)),
        connections: options.connections.unwrap_or(options.pick(2, 10, 10)),
    };
    let keys = Keys::new("fanout/", 100, 32);
    let watch = Watch::all(&keys, 0);
    measure(target, options, &layout, &keys, &watch).await
}

/// 100 streams on one connection, each with a watcher of the same key.
pub(super) async fn streams(target: &Target, options: &Options) -> Result<Figures> {
    let streams = options.streams.unwrap_or(options.pick(5, 100, 100));
    one_each(target, options, streams, options.connections.unwrap_or(1)).await
}

/// 1,000 connections with one stream and watcher each, all of the same key, so that no two events share a packet.
pub(super) async fn connections(target: &Target, options: &Options) -> Result<Figures> {
    let connections = options.connections.unwrap_or(options.pick(5, 1_000, 1_000));
    one_each(target, options, options.streams.unwrap_or(connections), connections).await
}

/// Streams with one watcher each, all of the same key.
async fn one_each(target: &Target, options: &Options, streams: usize, connections: usize) -> Result<Figures> {
    let layout = WatcherLayout { watchers: options.watchers.unwrap_or(streams), streams, connections };
    let keys = Keys::new("fanout/", 1, 32);
    let watch = Watch::key(keys.get(0));
    measure(target, options, &layout, &keys, &watch).await
}

/// Events per second for growing numbers of watchers of one key, on 10 connections.
pub(super) async fn scale(target: &Target, options: &Options) -> Result<Figures> {
    let most = options.watchers.unwrap_or(options.pick(20, 1_000, 10_000)).max(1);
    let mut steps: Vec<usize> = [1, 10, 100, 1_000].into_iter().filter(|step| *step < most).collect();
    steps.push(most);
    let keys = Keys::new("fanout/", 1, 32);
    let watch = Watch::key(keys.get(0));
    let mut figures = Figures::default();
    let mut delivery = Delivery::default();
    for watchers in steps {
        let connections = options.connections.unwrap_or(options.pick(2, 10, 10)).min(watchers);
        let layout = WatcherLayout { watchers, streams: watchers, connections };
        let step = measure(target, options, &layout, &keys, &watch).await?;
        for name in ["events per second", CPU, "put p50", "event p99"] {
            if let Some(figure) = step.0.iter().find(|figure| figure.name == name) {
                figures.point(name, "watchers", watchers, figure.unit, figure.value);
            }
        }
        let get = |name| step.get(name).unwrap_or_default();
        figures.push(format!("generator CPUs, {watchers} watchers"), Unit::Share, get("generator CPUs"));
        let count = |name| get(name) as u64;
        delivery.add(Delivery {
            expected: count("events expected"),
            received: count("events received"),
            disordered: count("events out of order or twice"),
        });
    }
    figures.push("server RSS", Unit::Bytes, target.resident()? as f64);
    figures.delivered("", delivery);
    Ok(figures)
}

async fn measure(
    target: &Target,
    options: &Options,
    layout: &WatcherLayout,
    keys: &Keys,
    watch: &Watch,
) -> Result<Figures> {
    let writers = Writers::connect(target.endpoint(), options.writers.unwrap_or(1)).await?;
    let mut job = Job {
        keys: keys.clone(),
        value_size: options.value_size(),
        writers: writers.count(),
        pace: Pace::Closed,
        until: Until::Elapsed(options.warm_up()),
    };
    writers.run(job.clone()).await?;
    let put_cost =
        cost_of_a_put(target, &writers, &Job { until: Until::Elapsed(options.phase()), ..job.clone() }).await?;

    let mut streams = Streams::connect(target.endpoint(), layout.connections, Windows::LARGE).await?;
    streams.open(layout.streams).await?;
    streams.create(layout.watchers, |_| watch.clone()).await?;
    let fanout = layout.watchers as u64;
    let mut expected = writers.run(job.clone()).await?.puts * fanout;
    streams.wait("events", expected, |seen| seen.events).await?;

    job.until = Until::Elapsed(options.phase());
    streams.time_events(true);
    let meter = target.meter()?;
    let written = writers.run(job).await?;
    let due = written.puts * fanout;
    expected += due;
    streams.wait("events", expected, |seen| seen.events).await?;
    let used = meter.read()?;

    let mut figures = Figures::default();
    push_cost(&mut figures, used.server, written.puts, due, put_cost);
    figures.push("events per second", Unit::PerSecond, due as f64 / used.elapsed.as_secs_f64());
    figures.written(&written);
    streams.seen(|seen| figures.latency("event", &seen.latency));
    figures.push("server RSS", Unit::Bytes, target.resident()? as f64);
    figures.own(&used);
    figures.delivery(&streams, expected);
    Ok(figures)
}
