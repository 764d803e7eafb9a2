//! How much watchers and compactions slow down writers. Each row compares a server with itself.
//!
//! Rows with several rounds change the order of their phases, so that changes of the machine affect all of them.

use std::time::{Duration, Instant};

use anyhow::Result;
use stentor_proto::etcdserverpb::{CompactionRequest, WatchCreateRequest};
use tokio::time::{sleep, timeout};

use super::{SHORT_REST, Size, history, history_keys, writers};
use crate::figures::{Figures, Unit, median};
use crate::load::clients::{Pace, Until, Writers};
use crate::load::connection::{Call, Protocol};
use crate::load::keys::Keys;
use crate::load::latency::Latency;
use crate::load::watchers::{Distinct, EventCounts, WatchStreams, watch_all};
use crate::target::Target;

pub(super) const COMPACTING: &str = "put p99, compacting / without";

/// Measures puts at a fixed rate, first undisturbed, then from the start of a compaction until it is done, or at least
/// as long as before.
pub(super) async fn compaction(target: &Target, size: Size) -> Result<Figures> {
    let phase = size.long_phase(30);
    let revisions = size.pick(500, 30_000, 1_000_000);
    let revision = history(target, size, 64, revisions).await?;

    let pace = Pace::Open(size.or_tiny(500.0, 200.0));
    let writers = writers(target, 16, &Keys::new("present/", 1_000), pace).await?;
    writers.run(Until::Elapsed(size.warm_up())).await?;
    let without = writers.run(Until::Elapsed(phase)).await?;

    let compact = Call::connect(target.endpoint(), "KV/Compact").await?;
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    let compacting = async {
        let start = Instant::now();
        compact.send::<()>(&request).await?;
        let took = start.elapsed();
        sleep(phase.saturating_sub(took)).await;
        Ok(took)
    };
    let ((with, took), used) = target.measure(writers.during(compacting)).await?;

    let mut figures = Figures::default();
    figures.ratio(
        COMPACTING,
        with.latency.micros(99.0),
        without.latency.micros(99.0),
    );
    figures.push("compaction took", Unit::Micros, took.as_secs_f64() * 1e6);
    figures.percentiles("put, without", &without.latency);
    figures.percentiles("put, compacting", &with.latency);
    figures.push("revisions compacted", Unit::Count, revisions as f64);
    figures.usage(&used);
    Ok(figures)
}

/// Watchers that match no put. Their number changes between the four steps of a measurement.
struct IdleWatchers<'a> {
    keys: &'a Keys,
    kind: Distinct,
    /// Number of watchers at each step.
    counts: [usize; 4],
    /// Each layer has the watchers that one step adds to the previous one.
    layers: Vec<WatchStreams>,
}

/// The cost of a put at one step in microseconds, for each round.
#[derive(Default)]
struct PutCosts {
    cpu: Vec<f64>,
    p50: Vec<f64>,
}

impl IdleWatchers<'_> {
    /// Creates or closes watchers until there are as many as this step needs.
    async fn go_to_step(&mut self, target: &Target, step: usize) -> Result<()> {
        self.layers.truncate(step);
        while self.layers.len() < step {
            let existing = self.counts[self.layers.len()];
            let wanted = self.counts[self.layers.len() + 1];

            let mut layer = WatchStreams::open(target.endpoints(), 1, 20).await?;
            layer
                .create(wanted - existing, |index| {
                    self.kind.watch(self.keys, existing as u64 + index)
                })
                .await?;
            self.layers.push(layer);
        }
        Ok(())
    }

    /// Measures puts at each step. Any event that a watcher receives is added to `delivery`.
    async fn measure_puts(
        mut self,
        target: &Target,
        size: Size,
        writers: &Writers,
        delivery: &mut EventCounts,
    ) -> Result<[PutCosts; 4]> {
        let puts = size.pick(50, 2_000, 10_000);
        let mut costs: [PutCosts; 4] = Default::default();
        let mut steps = [0, 1, 2, 3];

        for _ in 0..size.pick(1, 3, 9) {
            for step in steps {
                self.go_to_step(target, step).await?;
                // Don't measure opening or closing a million watchers.
                target.idle_for(SHORT_REST).await?;

                let (done, used) = target.measure(writers.run(Until::Count(puts))).await?;
                costs[step].cpu.push(used.per(done.calls));
                costs[step].p50.push(done.latency.micros(50.0));
                for layer in &self.layers {
                    delivery.add(layer.seen().events);
                }
            }

            self.layers.clear();
            steps.reverse();
        }
        Ok(costs)
    }
}

/// Measures CPU time per put for growing numbers of watchers that match no put, first of keys, then of ranges.
pub(super) async fn non_matching(target: &Target, size: Size) -> Result<Figures> {
    let most = size.pick(1_000, 20_000, 1_000_000);
    let counts = [0, most / 100, most / 10, most];
    let keys = Keys::new("other/", most as u64);
    let writers = writers(target, 16, &Keys::new("written/", 1_000), Pace::Closed).await?;
    writers
        .run(Until::Count(size.pick(100, 5_000, 40_000)))
        .await?;

    let mut figures = Figures::default();
    let mut delivery = EventCounts::default();
    for (name, kind) in [("keys", Distinct::Keys), ("ranges", Distinct::Ranges)] {
        let watchers = IdleWatchers {
            keys: &keys,
            kind,
            counts,
            layers: Vec::new(),
        };
        let costs = watchers
            .measure_puts(target, size, &writers, &mut delivery)
            .await?;

        let cpu = costs.each_ref().map(|costs| median(costs.cpu.clone()));
        figures.ratio(&format!("CPU per put, most {name} / none"), cpu[3], cpu[0]);
        for (step, count) in counts.into_iter().enumerate() {
            figures.push(
                format!("server CPU per put, {count} {name}"),
                Unit::Micros,
                cpu[step],
            );
            let p50 = median(costs[step].p50.clone());
            figures.push(format!("put p50, {count} {name}"), Unit::Micros, p50);
        }
    }

    figures.push("server RSS", Unit::Bytes, target.resident()?);
    figures.delivery(delivery);
    Ok(figures)
}

/// Measures put latency without a watcher, and with one that repeatedly replays a long history: either at a realistic
/// client's pace, or as fast as possible, which takes a CPU of its own.
pub(super) async fn behind(target: &Target, size: Size) -> Result<Figures> {
    let revisions: u64 = size.pick(500, 20_000, 500_000);
    let newest = history(target, size, 32, revisions).await?;
    let watch = watch_all(&history_keys(), newest - revisions.cast_signed() + 1);
    let writers = writers(target, 1, &Keys::new("present/", 1_000), Pace::Closed).await?;
    writers.run(Until::Elapsed(size.warm_up())).await?;

    let mut none = Latency::default();
    let mut fast = HistoryReplayer::default();
    let mut paced = HistoryReplayer {
        pace: Some(100_000.0),
        ..HistoryReplayer::default()
    };
    for round in 0..size.pick(1, 2, 8) {
        let mut order = [None, Some(&mut paced), Some(&mut fast)];
        order.rotate_left(round % 3);
        for reader in order {
            if let Some(reader) = reader {
                let replays = reader.replay(target, size.phase(), &watch, revisions);
                let (done, ()) = writers.during(replays).await?;
                reader.puts.add(&done.latency);
            } else {
                let done = writers.run(Until::Elapsed(size.phase())).await?;
                none.add(&done.latency);
            }
        }
    }

    let mut figures = Figures::default();
    let mut delivery = EventCounts::default();
    figures.latency("put, no reader", &none);
    for (name, reader) in [("reader of 100,000/s", paced), ("fastest reader", fast)] {
        figures.ratio(
            &format!("put p99, {name} / none"),
            reader.puts.micros(99.0),
            none.micros(99.0),
        );
        figures.latency(&format!("put, {name}"), &reader.puts);
        figures.push(
            format!("events per second, {name}"),
            Unit::PerSecond,
            reader.events as f64 / reader.seconds,
        );
        delivery.add(reader.delivery);
    }

    figures.push("server RSS", Unit::Bytes, target.resident()?);
    figures.delivery(delivery);
    Ok(figures)
}

#[derive(Default)]
struct HistoryReplayer {
    /// Maximum events per second.
    pace: Option<f64>,
    events: u64,
    seconds: f64,
    /// Events of completed replays, and the disorder of all.
    delivery: EventCounts,
    /// Latency of puts while it reads.
    puts: Latency,
}

impl HistoryReplayer {
    /// Replays history repeatedly until the time is over. The last replay remains incomplete.
    async fn replay(
        &mut self,
        target: &Target,
        time: Duration,
        watch: &WatchCreateRequest,
        length: u64,
    ) -> Result<()> {
        let start = Instant::now();
        // A paced reader needs small windows, or they would absorb everything at once.
        let protocol = if self.pace.is_some() {
            Protocol::GrpcWithSmallWindows
        } else {
            Protocol::Grpc
        };

        while start.elapsed() < time {
            let mut streams = WatchStreams::open_with(target.endpoints(), 1, 1, protocol).await?;
            streams.pace(self.pace);
            streams.create(1, |_| watch.clone()).await?;
            let remaining = time.saturating_sub(start.elapsed());
            let completed = timeout(remaining, streams.expect(length)).await;

            let events = streams.seen().events;
            self.events += events.received;
            match completed {
                Ok(Ok(())) => self.delivery.add(events),
                Ok(Err(error)) => return Err(error),
                // The time is over, so the missing events don't count as lost.
                Err(_) => self.delivery.disordered += events.disordered,
            }
        }

        self.seconds += start.elapsed().as_secs_f64();
        Ok(())
    }
}
