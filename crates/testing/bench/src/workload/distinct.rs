//! Effect of watchers of distinct keys on writers.

use std::time::Duration;

use anyhow::Result;

use super::{MIN_IDLE_TIME, Options, median, quiet};
use crate::connection::Windows;
use crate::figures::{Delivery, Figures, Unit, micros_each};
use crate::goals::{Goal, Threshold};
use crate::histogram::Histogram;
use crate::target::Target;
use crate::watchers::Streams;
use crate::wire::{Keys, Watch};
use crate::writers::{Job, Pace, Until, Writers};

const RATIO: &str = "put rate with / without";

pub(super) const GOALS: [Goal; 1] = [Goal::new(RATIO, Threshold::AtLeast(0.95))];

/// Watchers during a phase.
#[derive(Clone, Copy)]
enum WatchedKeys {
    Unwatched,
    /// Watchers of the written keys: each put causes one event.
    Written,
    /// Watchers of other keys: no put causes an event.
    Others,
}

/// Results of all phases with the same watchers.
#[derive(Default)]
struct Phases {
    rates: Vec<f64>,
    puts: u64,
    server: Duration,
    put: Histogram,
    event: Histogram,
    delivery: Delivery,
}

/// Compares writing with 10,000 watchers of distinct keys on 100 streams, and without any, alternately on the same
/// server.
pub(super) async fn run(target: &Target, options: &Options) -> Result<Figures> {
    let watchers = options.watchers.unwrap_or(options.pick(50, 10_000, 10_000));
    let writers = Writers::connect(target.endpoint(), options.writers.unwrap_or(1)).await?;
    let job = Job {
        keys: Keys::new("distinct/", watchers as u64, 32),
        value_size: options.value_size(),
        writers: writers.count(),
        pace: Pace::Closed,
        until: Until::Elapsed(options.phase() / 2),
    };
    writers.run(job.clone()).await?;
    let [mut without, mut with, mut others] = [(); 3].map(|()| Phases::default());
    for round in 0..options.each(1, 2, 5, 9) {
        let mut order = [
            (WatchedKeys::Unwatched, &mut without),
            (WatchedKeys::Written, &mut with),
            (WatchedKeys::Others, &mut others),
        ];
        // Rotate the order, so that changes of the machine affect all phases.
        order.rotate_left(round % 3);
        for (watched_keys, phases) in order {
            phases.run(target, options, &writers, &job, watched_keys).await?;
        }
    }
    let mut figures = Figures::default();
    let base = without.rate().max(1e-9);
    figures.push(RATIO, Unit::Share, with.rate() / base);
    figures.push("put rate beside others / without", Unit::Share, others.rate() / base);
    for (name, phases) in [("with", &with), ("beside others", &others), ("without", &without)] {
        figures.push(format!("puts per second {name}"), Unit::PerSecond, phases.rate());
        figures.push(format!("server CPU per put {name}"), Unit::Micros, micros_each(phases.server, phases.puts));
        figures.latency(&format!("put {name}"), &phases.put);
    }
    figures.latency("event", &with.event);
    figures.push("server RSS", Unit::Bytes, target.resident()? as f64);
    let mut delivery = with.delivery;
    delivery.add(others.delivery);
    figures.delivered("", delivery);
    Ok(figures)
}

impl Phases {
    async fn run(
        &mut self,
        target: &Target,
        options: &Options,
        writers: &Writers,
        job: &Job,
        watched_keys: WatchedKeys,
    ) -> Result<()> {
        let connections = options.connections.unwrap_or(options.pick(2, 10, 10));
        let mut streams = Streams::connect(target.endpoint(), connections, Windows::LARGE).await?;
        let watched = match watched_keys {
            WatchedKeys::Unwatched => None,
            WatchedKeys::Written => Some(job.keys.clone()),
            WatchedKeys::Others => Some(Keys::new("elsewhere/", job.keys.count(), 32)),
        };
        if let Some(keys) = watched {
            streams.open(options.streams.unwrap_or(options.pick(5, 100, 100))).await?;
            streams.create(usize::try_from(keys.count())?, |index| Watch::key(keys.get(index))).await?;
        }
        quiet(target, MIN_IDLE_TIME).await?;
        streams.time_events(true);
        let meter = target.meter()?;
        let written = writers.run(job.clone()).await?;
        let expected = if let WatchedKeys::Written = watched_keys { written.puts } else { 0 };
        streams.wait("events", expected, |seen| seen.events).await?;
        self.server += meter.read()?.server;
        self.rates.push(written.rate());
        self.puts += written.puts;
        self.put.add(&written.latency);
        streams.seen(|seen| self.event.add(&seen.latency));
        self.delivery.add(Delivery::of(&streams, expected));
        Ok(())
    }

    /// Median rate of the phases.
    fn rate(&self) -> f64 {
        median(self.rates.clone())
    }
}
