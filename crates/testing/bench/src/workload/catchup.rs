//! Watchers that start in the past.

use anyhow::{Context, Result};

use super::{Options, history, quiet};
use crate::clock;
use crate::connection::Windows;
use crate::figures::{Delivery, Figure, Figures, Unit, micros_each};
use crate::goals::{Goal, Threshold};
use crate::target::{Target, Used};
use crate::watchers::Streams;
use crate::wire::{Keys, Watch};
use crate::writers::{Writers, Written};

const MEMORY: &str = "events per second from memory";
const DISK: &str = "events per second from disk";
const GROWTH: &str = "server CPU per event, longest / shortest from disk";

pub(super) const GOALS: [Goal; 2] =
    [Goal::new(MEMORY, Threshold::TimesAtLeast(10.0)), Goal::new(DISK, Threshold::TimesAtLeast(5.0))];
pub(super) const LENGTH_GOALS: [Goal; 1] = [Goal::new(GROWTH, Threshold::AtMost(1.25))];

/// Results of several replays.
struct Replays {
    events: u64,
    seconds: f64,
    used: Used,
    streams: Streams,
}

impl Replays {
    fn rate(&self) -> f64 {
        self.events as f64 / self.seconds.max(1e-9)
    }

    fn cost(&self) -> Cost {
        let time = self.seconds * 1e6 / self.events.max(1) as f64;
        Cost { time, cpu: micros_each(self.used.server, self.events) }
    }
}

/// Measures 20 streams that replay 20,000 revisions, from memory and from disk.
pub(super) async fn run(target: &mut Target, options: &Options) -> Result<Figures> {
    let revisions = options.revisions.unwrap_or(options.each(200, 5_000, 20_000, 20_000));
    let streams = options.streams.unwrap_or(options.pick(3, 20, 20));
    let keys = Keys::new("history/", 1_000, 32);
    let writers = Writers::connect(target.endpoint(), options.writers.unwrap_or(32)).await?;
    let written = history(target, options, &writers, &keys, revisions).await?;
    let mut figures = Figures::default();
    let (mut rates, mut cpu, mut last) = (Vec::new(), Vec::new(), None);
    let mut delivery = Delivery::default();
    for _ in 0..options.pick(1, 3, 5) {
        let replays = replay(target, options, streams, &keys, &written, revisions).await?;
        rates.push(replays.rate());
        cpu.push(replays.cost().cpu);
        delivery.add(Delivery::of(&replays.streams, replays.events));
        last = Some(replays.used);
    }
    figures.push(MEMORY, Unit::PerSecond, super::median(rates));
    figures.push("server CPU per event from memory", Unit::Micros, super::median(cpu));
    figures.own(&last.context("nothing was replayed")?);
    figures.push("server RSS", Unit::Bytes, target.resident()? as f64);
    figures.delivered("", delivery);
    if target.restarts() {
        to_disk(target, options).await?;
        let (mut rates, mut cpu, mut delivery) = (Vec::new(), Vec::new(), Delivery::default());
        for _ in 0..options.each(1, 1, 3, 5) {
            target.restart_cold()?;
            let replays = replay(target, options, streams, &keys, &written, revisions).await?;
            rates.push(replays.rate());
            cpu.push(replays.cost().cpu);
            delivery.add(Delivery::of(&replays.streams, replays.events));
        }
        figures.push(DISK, Unit::PerSecond, super::median(rates));
        figures.push("server CPU per event from disk", Unit::Micros, super::median(cpu));
        figures.push("server RSS after a restart", Unit::Bytes, target.resident()? as f64);
        figures.delivered(" from disk", delivery);
    }
    Ok(figures)
}

/// Flushes the log into the store. Otherwise a restart would load the history into memory.
async fn to_disk(target: &mut Target, options: &Options) -> Result<()> {
    target.restart_flushing()?;
    quiet(target, options.rest()).await
}

/// Measures one stream that replays histories of growing length, from memory and from disk. Beyond the step from memory
/// to disk, the cost per event must stay constant.
pub(super) async fn length(target: &mut Target, options: &Options) -> Result<Figures> {
    let longest = options.revisions.unwrap_or(options.each(1_000, 40_000, 200_000, 1_000_000));
    let lengths = lengths(longest, options.each(100, 4_000, 10_000, 10_000));
    let keys = Keys::new("history/", 1_000, 32);
    let writers = Writers::connect(target.endpoint(), options.writers.unwrap_or(32)).await?;
    let mut written = Written::default();
    let mut figures = Figures::default();
    let mut delivery = Delivery::default();
    for &length in &lengths {
        let more = history(target, options, &writers, &keys, length - written.puts).await?;
        written.first_revision = if written.puts == 0 { more.first_revision } else { written.first_revision };
        (written.puts, written.last_revision) = (length, more.last_revision);
        let mut costs = Vec::new();
        // A short replay is too quick to measure: repeat it and use the median.
        for _ in 0..(longest / length / 2).clamp(3, 15) {
            let replay = replay(target, options, 1, &keys, &written, length).await?;
            delivery.add(Delivery::of(&replay.streams, length));
            costs.push(replay.cost());
        }
        push_costs(&mut figures, &format!("of {length}"), costs);
    }
    if target.restarts() {
        to_disk(target, options).await?;
        let mut each = Vec::new();
        for &length in &lengths {
            written.first_revision = written.last_revision - i64::try_from(length)? + 1;
            let mut costs = Vec::new();
            for _ in 0..options.pick(1, 3, 3) {
                target.restart_cold()?;
                let replay = replay(target, options, 1, &keys, &written, length).await?;
                delivery.add(Delivery::of(&replay.streams, length));
                costs.push(replay.cost());
            }
            each.push(push_costs(&mut figures, &format!("of {length} from disk"), costs));
        }
        let growth = each.last().unwrap_or(&0.0) / each.first().unwrap_or(&1.0);
        figures.0.insert(0, Figure::new(GROWTH, Unit::Share, growth));
    }
    figures.push("server RSS", Unit::Bytes, target.resident()? as f64);
    figures.delivered("", delivery);
    Ok(figures)
}

/// Cost of a replay per event, in microseconds.
#[derive(Clone, Copy)]
struct Cost {
    time: f64,
    cpu: f64,
}

/// Adds the median costs. Returns the CPU time.
fn push_costs(figures: &mut Figures, name: &str, costs: Vec<Cost>) -> f64 {
    let time = super::median(costs.iter().map(|cost| cost.time).collect());
    figures.push(format!("time per event {name}"), Unit::Micros, time);
    let cpu = super::median(costs.iter().map(|cost| cost.cpu).collect());
    figures.push(format!("server CPU per event {name}"), Unit::Micros, cpu);
    cpu
}

/// Returns lengths in steps of ten from the shortest to the longest.
fn lengths(longest: u64, shortest: u64) -> Vec<u64> {
    let mut lengths: Vec<u64> =
        std::iter::successors(Some(shortest), |length| Some(length * 10)).take_while(|l| *l < longest).collect();
    lengths.push(longest);
    lengths
}

/// Replays all revisions on a number of streams, each with its own connection.
async fn replay(
    target: &Target,
    options: &Options,
    count: usize,
    keys: &Keys,
    written: &Written,
    revisions: u64,
) -> Result<Replays> {
    let connections = options.connections.unwrap_or(count);
    let mut streams = Streams::connect(target.endpoint(), connections, Windows::LARGE).await?;
    streams.open(count).await?;
    let events = revisions * count as u64;
    let meter = target.meter()?;
    let start = clock::now();
    streams.create(count, |_| Watch::all(keys, written.first_revision)).await?;
    streams.wait("events", events, |seen| seen.events).await?;
    let used = meter.read()?;
    let seconds = streams.seen(|seen| seen.last_event.saturating_sub(start)) as f64 / 1e9;
    Ok(Replays { events, seconds, used, streams })
}

#[cfg(test)]
mod tests {
    use super::lengths;

    #[test]
    fn history_lengths_grow_tenfold() {
        assert_eq!(lengths(1_000_000, 10_000), [10_000, 100_000, 1_000_000]);
        assert_eq!(lengths(200_000, 10_000), [10_000, 100_000, 200_000]);
        assert_eq!(lengths(5, 100), [5]);
    }
}
