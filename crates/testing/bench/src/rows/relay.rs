//! Watchers at relays: processes of `stentor relay` in front of the server, which is their source.

use std::time::Duration;

use anyhow::Result;

use super::{Size, deliver, fill, settled, writers};
use crate::figures::{Figures, Unit};
use crate::load::clients::{Pace, Until, Writers};
use crate::load::keys::Keys;
use crate::load::latency::Latency;
use crate::load::watchers::{EventCounts, WatchStreams, watch_all, watch_key};
use crate::target::Target;

pub(super) const SHARE: &str = "source CPU for watchers, relayed over direct";
pub(super) const ADDED: &str = "added event p50";
pub(super) const MEMORY: &str = "relay RSS with 1,000,000 watchers";

/// Puts at the source at a fixed rate, each of which matches every watcher.
struct Puts<'a> {
    source: &'a Target,
    size: Size,
    keys: Keys,
    writers: Writers,
    rate: f64,
    delivery: EventCounts,
}

/// Result of a measured phase. CPU times are in microseconds per put.
struct RelayPhase {
    source_cpu: f64,
    serving_cpu: f64,
    latency: Latency,
}

impl<'a> Puts<'a> {
    async fn connect(source: &'a Target, size: Size, rate: f64) -> Result<Puts<'a>> {
        let keys = Keys::new("relay/", 100);
        let writers = writers(source, 4, &keys, Pace::Open(rate)).await?;
        Ok(Puts {
            source,
            size,
            keys,
            writers,
            rate,
            delivery: EventCounts::default(),
        })
    }

    /// Ends a load after the number of puts that are due within this time.
    fn until(&self, time: Duration) -> Until {
        Until::Count((time.as_secs_f64() * self.rate).ceil() as u64)
    }

    /// Measures with this number of watchers at `serving`.
    async fn measure(&mut self, serving: &Target, watchers: usize) -> Result<RelayPhase> {
        let mut streams = WatchStreams::open(
            serving.endpoints(),
            watchers.clamp(1, 10),
            watchers.clamp(1, 100),
        )
        .await?;
        streams
            .create(watchers, |_| watch_all(&self.keys, 0))
            .await?;

        let fanout = watchers as u64;
        let warm_up = self.until(self.size.warm_up());
        deliver(serving, &self.writers, warm_up, &streams, fanout).await?;

        let until = self.until(self.size.phase());
        let load = deliver(serving, &self.writers, until, &streams, fanout);
        let ((done, at_serving), at_source) = self.source.measure(load).await?;

        let seen = streams.seen();
        self.delivery.add(seen.events);
        Ok(RelayPhase {
            source_cpu: at_source.per(done.calls),
            serving_cpu: at_serving.per(done.calls),
            latency: seen.latency.clone(),
        })
    }

    fn finish(self, mut figures: Figures) -> Result<Figures> {
        figures.push("puts per second", Unit::PerSecond, self.rate);
        figures.push("source RSS", Unit::Bytes, self.source.resident()?);
        figures.delivery(self.delivery);
        Ok(figures)
    }
}

/// CPU time of the source without watchers, with 10,000 at a relay, and with 10,000 of its own.
pub(super) async fn cost(source: &Target, size: Size) -> Result<Figures> {
    let watchers = size.or_tiny(10_000, 20);
    // The rate is so low that each event needs a response of its own.
    let mut puts = Puts::connect(source, size, 10.0).await?;

    let alone = puts.measure(source, 0).await?.source_cpu;
    let relayed = puts.measure(&source.start_relay()?, watchers).await?;
    let direct = puts.measure(source, watchers).await?.source_cpu;

    let mut figures = Figures::default();
    figures.ratio(
        SHARE,
        (relayed.source_cpu - alone).max(0.0),
        (direct - alone).max(1.0),
    );
    figures.push("source CPU per put, none watching", Unit::Micros, alone);
    figures.push(
        "source CPU per put, relayed",
        Unit::Micros,
        relayed.source_cpu,
    );
    figures.push("source CPU per put, direct", Unit::Micros, direct);
    figures.push(
        "relay CPU per event",
        Unit::Micros,
        relayed.serving_cpu / watchers as f64,
    );
    figures.push("watchers", Unit::Count, watchers as f64);
    puts.finish(figures)
}

/// Time from the start of a put to its event, directly and through a relay.
pub(super) async fn latency(source: &Target, size: Size) -> Result<Figures> {
    let mut puts = Puts::connect(source, size, 200.0).await?;
    let direct = puts.measure(source, 1).await?;
    let relayed = puts.measure(&source.start_relay()?, 1).await?;

    let mut figures = Figures::default();
    figures.latency("direct event", &direct.latency);
    figures.latency("relayed event", &relayed.latency);
    figures.push(
        ADDED,
        Unit::Micros,
        (relayed.latency.micros(50.0) - direct.latency.micros(50.0)).max(0.0),
    );
    figures.push("relay CPU per put", Unit::Micros, relayed.serving_cpu);
    puts.finish(figures)
}

/// Memory of a relay with many keys and ten watchers of each, after every watcher has received an event.
pub(super) async fn memory(source: &Target, size: Size) -> Result<Figures> {
    let keys = Keys::new("relay/", size.pick(100, 10_000, 100_000));
    let watchers = 10 * keys.count();
    let relay = source.start_relay()?;
    let mut streams = WatchStreams::open(relay.endpoints(), 10, 100).await?;
    let empty = relay.resident()?;

    streams
        .create(watchers as usize, |index| watch_key(keys.get(index)))
        .await?;
    let idle = settled(&relay, size).await?;

    fill(source, size, &keys).await?;
    streams.expect(watchers).await?;
    let filled = settled(&relay, size).await?;

    // The goal applies only to the full number of watchers.
    let name = match size {
        Size::Full => MEMORY,
        Size::Tiny | Size::Quick => "relay RSS",
    };
    let mut figures = Figures::default();
    figures.push(name, Unit::Bytes, filled);
    figures.push("relay RSS, empty", Unit::Bytes, empty);
    figures.push(
        "RSS per idle watcher",
        Unit::Bytes,
        (idle - empty) / watchers as f64,
    );
    figures.push("watchers", Unit::Count, watchers as f64);
    figures.delivery(streams.seen().events);
    Ok(figures)
}
