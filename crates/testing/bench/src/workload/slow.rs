//! Clients that stop reading, next to healthy ones.

use anyhow::Result;

use super::{Options, quiet};
use crate::connection::Windows;
use crate::figures::{Delivery, Figures, Unit, micros_each};
use crate::goals::{Goal, Threshold};
use crate::target::Target;
use crate::watchers::Streams;
use crate::wire::{Keys, Watch};
use crate::writers::{Job, Pace, Until, Writers};

const RSS_PER_STREAM: &str = "RSS held per slow stream";

// A stream buffers at most 64 KiB of events, plus the buffers of its connection.
pub(super) const GOALS: [Goal; 1] = [Goal::new(RSS_PER_STREAM, Threshold::AtMost(131_072.0))];

/// Writes without, then with streams that don't read. Each has its own connection with the initial HTTP/2 windows. At
/// the end these resume, and must receive everything.
pub(super) async fn run(target: &Target, options: &Options) -> Result<Figures> {
    let slow_count = options.streams.unwrap_or(options.each(3, 100, 400, 400));
    let healthy_count = options.pick(2, 10, 10);
    let keys = Keys::new("slow/", 1_000, 32);
    let writers = Writers::connect(target.endpoint(), options.writers.unwrap_or(8)).await?;
    let job = Job {
        keys: keys.clone(),
        value_size: options.value_size.unwrap_or(1_024),
        writers: writers.count(),
        pace: Pace::Closed,
        until: Until::Count(options.revisions.unwrap_or(options.each(1_000, 4_000, 20_000, 100_000))),
    };
    let mut healthy = Streams::connect(target.endpoint(), healthy_count, Windows::LARGE).await?;
    healthy.open(healthy_count).await?;
    healthy.create(healthy_count, |_| Watch::all(&keys, 0)).await?;
    // Any load fills buffers and caches at first.
    let mut expected = 0;
    for _ in 0..3 {
        expected += writers.run(job.clone()).await?.puts * healthy_count as u64;
        healthy.wait("events", expected, |seen| seen.events).await?;
    }

    let mut figures = Figures::default();
    let mut grown = [0.0; 2];
    let mut cpu = [0.0; 2];
    let mut slow = Streams::connect(target.endpoint(), slow_count, Windows::STANDARD).await?;
    let mut owed = 0;
    for (phase, name) in ["event alone", "event beside slow"].into_iter().enumerate() {
        if phase == 1 {
            slow.open(slow_count).await?;
            slow.create(slow_count, |_| Watch::all(&keys, 0)).await?;
            slow.pause(true);
        }
        quiet(target, options.rest()).await?;
        let before = target.resident()? as f64;
        healthy.time_events(true);
        let meter = target.meter()?;
        let written = writers.run(job.clone()).await?;
        expected += written.puts * healthy_count as u64;
        healthy.wait("events", expected, |seen| seen.events).await?;
        let used = meter.read()?;
        owed = written.puts * slow_count as u64;
        if let (Some(grown), Some(cpu)) = (grown.get_mut(phase), cpu.get_mut(phase)) {
            *grown = target.resident()? as f64 - before;
            *cpu = micros_each(used.server, written.puts);
        }
        healthy.seen(|seen| figures.latency(name, &seen.latency));
        figures.latency(if phase == 0 { "put alone" } else { "put beside slow" }, &written.latency);
    }
    let [alone, beside] = grown;
    let held = ((beside - alone) / slow_count as f64).max(0.0);
    figures.0.insert(0, crate::figures::Figure::new(RSS_PER_STREAM, Unit::Bytes, held));
    figures.push("server CPU per put alone", Unit::Micros, cpu[0]);
    figures.push("server CPU per put beside slow", Unit::Micros, cpu[1]);
    figures.push("server RSS", Unit::Bytes, target.resident()? as f64);
    slow.pause(false);
    slow.wait("events of slow streams", owed, |seen| seen.events).await?;
    figures.delivered(" by slow", Delivery::of(&slow, owed));
    figures.delivery(&healthy, expected);
    Ok(figures)
}
