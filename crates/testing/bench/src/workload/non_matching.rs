//! Effect of watchers that match no put on the cost of a put.

use anyhow::Result;

use super::{MIN_IDLE_TIME, Options, median, quiet};
use crate::connection::Windows;
use crate::figures::{Delivery, Figures, Unit, micros_each};
use crate::goals::{Goal, Threshold};
use crate::target::Target;
use crate::watchers::Streams;
use crate::wire::{Keys, Watch};
use crate::writers::{Job, Pace, Until, Writers};

const KEYS: &str = "CPU per put, most keys / none";
const RANGES: &str = "CPU per put, most ranges / none";

pub(super) const GOALS: [Goal; 2] =
    [Goal::new(KEYS, Threshold::AtMost(1.05)), Goal::new(RANGES, Threshold::AtMost(1.05))];

/// Number of streams per step.
const STREAMS: usize = 20;

/// Kind of watchers.
struct Kind {
    name: &'static str,
    ratio: &'static str,
    watch: fn(u64, Vec<u8>) -> Watch,
}

const KINDS: [Kind; 2] = [
    Kind { name: "keys", ratio: KEYS, watch: |_, key| Watch::key(key) },
    Kind { name: "ranges", ratio: RANGES, watch: Watch::range },
];

/// Results of a phase, in microseconds.
#[derive(Clone, Copy)]
struct Cost {
    cpu: f64,
    p50: f64,
}

/// Measures CPU time per put for growing numbers of watchers, first of keys, then of ranges.
pub(super) async fn run(target: &Target, options: &Options) -> Result<Figures> {
    let most = options.watchers.unwrap_or(options.each(1_000, 20_000, 100_000, 1_000_000));
    let counts: Vec<usize> = [most / 100, most / 10, most].into_iter().filter(|n| *n > 0).collect();
    let writers = Writers::connect(target.endpoint(), options.writers.unwrap_or(16)).await?;
    let mut job = Job {
        keys: Keys::new("written/", 1_000, 32),
        value_size: options.value_size(),
        writers: writers.count(),
        pace: Pace::Closed,
        until: Until::Count(options.each(200, 5_000, 20_000, 40_000)),
    };
    writers.run(job.clone()).await?;
    job.until = Until::Count(options.each(100, 2_000, 5_000, 10_000));
    let (mut ratios, mut figures) = (Figures::default(), Figures::default());
    let mut received = 0;
    for Kind { name, ratio, watch } in KINDS {
        let mut costs: Vec<Vec<Cost>> = vec![Vec::new(); counts.len() + 1];
        for round in 0..options.each(1, 3, 9, 9) {
            let mut watchers = WatcherLayers { layers: Vec::new(), keys: Keys::new("other/", most as u64, 32), watch };
            // Alternate between growing and shrinking, so that neither the longer history nor changes of the machine
            // look like an effect of the number.
            for step in 0..costs.len() {
                let index = if round % 2 == 0 { step } else { counts.len() - step };
                watchers.resize(target, counts.get(..index).unwrap_or_default()).await?;
                let cost = phase(target, &writers, &job).await?;
                costs.get_mut(index).into_iter().for_each(|costs| costs.push(cost));
                received += watchers.received();
            }
        }
        let medians: Vec<Cost> = costs.iter().map(|costs| middle(costs)).collect();
        for (count, cost) in std::iter::once(&0).chain(&counts).zip(&medians) {
            figures.push(format!("server CPU per put, {count} {name}"), Unit::Micros, cost.cpu);
            figures.push(format!("put p50, {count} {name}"), Unit::Micros, cost.p50);
        }
        let [none, all] = [medians.first(), medians.last()].map(|cost| cost.map_or(0.0, |cost| cost.cpu));
        ratios.push(ratio, Unit::Share, all / none.max(1e-9));
    }
    ratios.0.append(&mut figures.0);
    ratios.push("server RSS", Unit::Bytes, target.resident()? as f64);
    ratios.delivered("", Delivery { received, ..Delivery::default() });
    Ok(ratios)
}

async fn phase(target: &Target, writers: &Writers, job: &Job) -> Result<Cost> {
    let meter = target.meter()?;
    let written = writers.run(job.clone()).await?;
    let cpu = micros_each(meter.read()?.server, written.puts);
    Ok(Cost { cpu, p50: written.latency.percentile(50.0) as f64 / 1e3 })
}

fn middle(costs: &[Cost]) -> Cost {
    let of = |part: fn(&Cost) -> f64| median(costs.iter().map(part).collect());
    Cost { cpu: of(|cost| cost.cpu), p50: of(|cost| cost.p50) }
}

/// The watchers as layers: each adds the difference to the next number.
struct WatcherLayers {
    layers: Vec<Streams>,
    keys: Keys,
    watch: fn(u64, Vec<u8>) -> Watch,
}

impl WatcherLayers {
    /// Number of received events. There should be none.
    fn received(&self) -> u64 {
        self.layers.iter().map(|layer| layer.seen(|seen| seen.events)).sum()
    }

    /// Opens or closes layers to match `counts`.
    async fn resize(&mut self, target: &Target, counts: &[usize]) -> Result<()> {
        self.layers.truncate(counts.len());
        while let Some(&count) = counts.get(self.layers.len()) {
            let below = self.layers.len().checked_sub(1).and_then(|i| counts.get(i)).copied().unwrap_or(0);
            let mut layer = Streams::connect(target.endpoint(), 1, Windows::LARGE).await?;
            layer.open(STREAMS).await?;
            let (keys, watch) = (self.keys.clone(), self.watch);
            let watch = |index| watch(below as u64 + index, keys.get(below as u64 + index));
            layer.create(count - below, watch).await?;
            self.layers.push(layer);
        }
        // Don't measure opening or closing a million watchers.
        quiet(target, MIN_IDLE_TIME).await
    }
}
