//! Watchers at relays: processes of `stentor relay` in front of the server, which is their source.

use anyhow::Result;

use super::idle::settled;
use super::{Options, fill};
use crate::connection::Windows;
use crate::figures::{Delivery, Figures, Unit, micros_each};
use crate::goals::{Goal, Threshold};
use crate::histogram::Histogram;
use crate::target::Target;
use crate::watchers::Streams;
use crate::wire::{Keys, Watch};
use crate::writers::{Job, Pace, Until, Writers};

const SHARE: &str = "source CPU for watchers, relayed over direct";
const ADDED: &str = "added event p50";
const MEMORY: &str = "relay RSS with 1,000,000 watchers";
const GROWTH: &str = "relay CPU per event, most relays over one";

pub(super) const COST_GOALS: [Goal; 1] = [Goal::new(SHARE, Threshold::AtMost(0.02))];
pub(super) const LATENCY_GOALS: [Goal; 1] = [Goal::new(ADDED, Threshold::AtMost(1_000.0))];
pub(super) const MEMORY_GOALS: [Goal; 1] = [Goal::new(MEMORY, Threshold::AtMost(300e6))];
pub(super) const SCALE_GOALS: [Goal; 1] = [Goal::new(GROWTH, Threshold::AtMost(1.25))];

/// Puts at the source at a fixed rate, each of which matches every watcher.
struct Puts<'a> {
    source: &'a Target,
    options: &'a Options,
    writers: Writers,
    rate: f64,
    delivery: Delivery,
}

/// Result of a measured phase. CPU times are in microseconds per put.
struct Phase {
    source_cpu: f64,
    serving_cpu: f64,
    latency: Histogram,
}

impl<'a> Puts<'a> {
    async fn connect(source: &'a Target, options: &'a Options, rate: f64) -> Result<Puts<'a>> {
        let writers = Writers::connect(source.endpoint(), options.writers.unwrap_or(4)).await?;
        Ok(Puts { source, options, writers, rate: options.rate.unwrap_or(rate), delivery: Delivery::default() })
    }

    /// Measures with this number of watchers at each process of `serving`.
    async fn measure(&mut self, serving: &Target, watchers: usize) -> Result<Phase> {
        let (options, processes) = (self.options, serving.endpoints().len());
        let keys = Keys::new("relay/", 100, 32);
        let in_total = |each: usize| each.min(watchers).max(1) * processes;
        let connections = in_total(options.connections.unwrap_or(10));
        let mut streams = Streams::connect_all(serving.endpoints(), connections, Windows::LARGE).await?;
        streams.open(in_total(options.streams.unwrap_or(100))).await?;
        streams.create(watchers * processes, |_| Watch::all(&keys, 0)).await?;
        let fanout = (watchers * processes) as u64;
        let job = |time: std::time::Duration| Job {
            keys: keys.clone(),
            value_size: options.value_size(),
            writers: self.writers.count(),
            pace: Pace::Open(self.rate),
            until: Until::Count((time.as_secs_f64() * self.rate).ceil() as u64),
        };
        let mut expected = self.writers.run(job(options.warm_up())).await?.puts * fanout;
        streams.wait("events", expected, |seen| seen.events).await?;

        streams.time_events(true);
        let (at_source, at_serving) = (self.source.meter()?, serving.meter()?);
        let puts = self.writers.run(job(options.phase())).await?.puts;
        expected += puts * fanout;
        streams.wait("events", expected, |seen| seen.events).await?;
        self.delivery.add(Delivery::of(&streams, expected));
        Ok(Phase {
            source_cpu: micros_each(at_source.read()?.server, puts),
            serving_cpu: micros_each(at_serving.read()?.server, puts),
            latency: streams.seen(|seen| seen.latency.clone()),
        })
    }

    fn finish(self, mut figures: Figures) -> Result<Figures> {
        figures.push("puts per second", Unit::PerSecond, self.rate);
        figures.push("source RSS", Unit::Bytes, self.source.resident()? as f64);
        figures.delivered("", self.delivery);
        Ok(figures)
    }
}

/// CPU time of the source without watchers, with 10,000 at a relay, and with 10,000 of its own.
pub(super) async fn cost(source: &Target, options: &Options) -> Result<Figures> {
    let watchers = options.watchers.unwrap_or(options.pick(20, 10_000, 10_000)).max(1);
    // The rate is so low that each event needs a response of its own.
    let mut puts = Puts::connect(source, options, 10.0).await?;
    let alone = puts.measure(source, 0).await?.source_cpu;
    let relayed = puts.measure(&source.start_relays(1)?, watchers).await?;
    let direct = puts.measure(source, watchers).await?.source_cpu;
    let mut figures = Figures::default();
    figures.push(SHARE, Unit::Share, (relayed.source_cpu - alone).max(0.0) / (direct - alone).max(1.0));
    figures.push("source CPU per put, none watching", Unit::Micros, alone);
    figures.push("source CPU per put, relayed", Unit::Micros, relayed.source_cpu);
    figures.push("source CPU per put, direct", Unit::Micros, direct);
    figures.push("relay CPU per event", Unit::Micros, relayed.serving_cpu / watchers as f64);
    figures.push("watchers", Unit::Count, watchers as f64);
    puts.finish(figures)
}

/// Time from the start of a put to its event, directly and through a relay.
pub(super) async fn latency(source: &Target, options: &Options) -> Result<Figures> {
    let watchers = options.watchers.unwrap_or(1).max(1);
    let mut puts = Puts::connect(source, options, 200.0).await?;
    let direct = puts.measure(source, watchers).await?;
    let relayed = puts.measure(&source.start_relays(1)?, watchers).await?;
    let mut figures = Figures::default();
    figures.latency("direct event", &direct.latency);
    figures.latency("relayed event", &relayed.latency);
    let get = |name| figures.get(name).unwrap_or_default();
    figures.push(ADDED, Unit::Micros, (get("relayed event p50") - get("direct event p50")).max(0.0));
    figures.push("relay CPU per put", Unit::Micros, relayed.serving_cpu);
    puts.finish(figures)
}

/// Memory of a relay with 100,000 keys and ten watchers of each, after every watcher has received an event.
pub(super) async fn memory(source: &Target, options: &Options) -> Result<Figures> {
    let count = options.keys.unwrap_or(options.pick(100, 10_000, 100_000)).max(1);
    let watchers = options.watchers.unwrap_or(10 * count as usize).max(1);
    let keys = Keys::new("relay/", count, 32);
    let relay = source.start_relays(1)?;
    let mut streams = Streams::connect(relay.endpoint(), options.connections.unwrap_or(10), Windows::LARGE).await?;
    streams.open(options.streams.unwrap_or(100)).await?;
    let empty = relay.resident()? as f64;
    streams.create(watchers, |index| Watch::key(keys.get(index % count))).await?;
    let idle = settled(&relay, options).await?;
    fill(source, options, &keys).await?;
    streams.wait("events", watchers as u64, |seen| seen.events).await?;
    let filled = settled(&relay, options).await?;
    let mut figures = Figures::default();
    figures.push(if watchers == 1_000_000 { MEMORY } else { "relay RSS" }, Unit::Bytes, filled);
    figures.push("relay RSS, empty", Unit::Bytes, empty);
    figures.push("RSS per idle watcher", Unit::Bytes, (idle - empty) / watchers as f64);
    figures.push("watchers", Unit::Count, watchers as f64);
    figures.push("keys", Unit::Count, count as f64);
    figures.delivery(&streams, watchers as u64);
    Ok(figures)
}

/// CPU time per event for growing numbers of relays, each with the same number of watchers.
pub(super) async fn scale(source: &Target, options: &Options) -> Result<Figures> {
    let watchers = options.watchers.unwrap_or(options.pick(10, 2_500, 2_500)).max(1);
    let mut puts = Puts::connect(source, options, 10.0).await?;
    let (mut figures, mut costs) = (Figures::default(), Vec::new());
    for &relays in options.pick::<&[usize]>(&[1, 2], &[1, 2, 4], &[1, 2, 4, 8]) {
        let phase = puts.measure(&source.start_relays(relays)?, watchers).await?;
        let cost = phase.serving_cpu / (relays * watchers) as f64;
        figures.point("relay CPU per event", "relays", relays, Unit::Micros, cost);
        figures.point("source CPU per put", "relays", relays, Unit::Micros, phase.source_cpu);
        costs.push(cost);
    }
    if let [one, .., most] = costs[..] {
        figures.push(GROWTH, Unit::Share, most / one.max(1e-9));
    }
    figures.push("watchers per relay", Unit::Count, watchers as f64);
    puts.finish(figures)
}
