//! Measured figures with units.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::clients::Done;
use crate::histogram::Histogram;
use crate::target::{Target, Used};
use crate::watchers::Streams;
use crate::writers::Written;

/// Units.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    /// Microseconds.
    Micros,
    /// Events per second.
    PerSecond,
    /// Bytes.
    Bytes,
    /// A count.
    Count,
    /// A fraction; 1 is everything.
    Share,
}

/// A measured value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Figure {
    /// Name, unique within a workload.
    pub name: String,
    /// Unit of the value.
    pub unit: Unit,
    /// The value, or the median of several rounds.
    pub value: f64,
    /// Lowest and highest value of several rounds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<[f64; 2]>,
    /// Position on a curve.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub point: Option<Point>,
    /// The only correct value, if any. Checked for each round.
    #[serde(skip)]
    pub wanted: Option<f64>,
}

/// Position on a curve.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Point {
    /// Name of the curve: the measured quantity.
    pub curve: String,
    /// Name of the horizontal quantity.
    pub against: String,
    /// Horizontal value.
    pub x: f64,
}

impl Figure {
    /// Creates a figure of a single round.
    pub fn new(name: impl Into<String>, unit: Unit, value: f64) -> Figure {
        Figure { name: name.into(), unit, value, spread: None, point: None, wanted: None }
    }

    /// Formats a value in this figure's unit.
    pub fn show(&self, value: f64) -> String {
        Figure::new("", self.unit, value).to_string()
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let v = self.value;
        match self.unit {
            Unit::Micros if v >= 10_000.0 => write!(f, "{:.1} ms", v / 1000.0),
            Unit::Micros if v >= 100.0 => write!(f, "{v:.0} us"),
            Unit::Micros => write!(f, "{v:.3} us"),
            Unit::PerSecond => write!(f, "{v:.0}/s"),
            Unit::Bytes if v.abs() >= 1e6 => write!(f, "{:.1} MB", v / 1e6),
            Unit::Bytes if v.abs() >= 1e4 => write!(f, "{:.1} kB", v / 1e3),
            Unit::Bytes => write!(f, "{v:.0} B"),
            Unit::Count => write!(f, "{v:.0}"),
            Unit::Share => write!(f, "{v:.3}"),
        }
    }
}

/// Figures of a workload, in display order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Figures(pub Vec<Figure>);

impl Figures {
    /// Adds a figure.
    pub fn push(&mut self, name: impl Into<String>, unit: Unit, value: f64) {
        self.0.push(Figure::new(name, unit, value));
    }

    /// Adds a point on a curve, such as `puts per second` against 100 `clients`.
    pub fn point(&mut self, curve: &str, against: &str, x: usize, unit: Unit, value: f64) {
        let point = Point { curve: curve.to_owned(), against: against.to_owned(), x: x as f64 };
        self.0.push(Figure { point: Some(point), ..Figure::new(format!("{curve}, {x} {against}"), unit, value) });
    }

    /// Adds a count. Any value other than `wanted` means a server error.
    pub fn exactly(&mut self, name: impl Into<String>, count: u64, wanted: u64) {
        let figure = Figure::new(name, Unit::Count, count as f64);
        self.0.push(Figure { wanted: Some(wanted as f64), ..figure });
    }

    /// Lists server errors: missing, repeated or reordered events, and wrong responses.
    pub fn faults(&self) -> Vec<String> {
        let fault = |figure: &Figure| {
            let wanted = figure.wanted.filter(|wanted| *wanted != figure.value)?;
            Some(format!("{}: {figure}, not {}", figure.name, figure.show(wanted)))
        };
        self.0.iter().filter_map(fault).collect()
    }

    /// Returns the value with this name.
    pub fn get(&self, name: &str) -> Option<f64> {
        self.0.iter().find(|figure| figure.name == name).map(|figure| figure.value)
    }

    /// Adds percentiles of a latency, if there is any.
    pub fn latency(&mut self, name: &str, latency: &Histogram) {
        if !latency.is_empty() {
            self.push(format!("{name} p50"), Unit::Micros, latency.percentile(50.0) as f64 / 1e3);
            self.push(format!("{name} p99"), Unit::Micros, latency.percentile(99.0) as f64 / 1e3);
        }
    }

    /// Adds further percentiles of a latency, if there is any.
    pub fn percentiles(&mut self, name: &str, latency: &Histogram) {
        if !latency.is_empty() {
            for (percentile, of) in [("p50", 50.0), ("p90", 90.0), ("p99", 99.0), ("p99.9", 99.9)] {
                self.push(format!("{name} {percentile}"), Unit::Micros, latency.percentile(of) as f64 / 1e3);
            }
            self.push(format!("{name} max"), Unit::Micros, latency.max() as f64 / 1e3);
        }
    }

    /// Adds the results of writing.
    pub fn written(&mut self, written: &Written) {
        self.push("puts per second", Unit::PerSecond, written.rate());
        self.latency("put", &written.latency);
    }

    /// Adds the server's resource usage.
    ///
    /// # Errors
    /// The server has ended.
    pub fn server(&mut self, target: &Target, used: &Used) -> anyhow::Result<()> {
        let share = used.server.as_secs_f64() / used.elapsed.as_secs_f64().max(1e-9);
        self.push("server CPUs", Unit::Share, share);
        self.push("server RSS", Unit::Bytes, target.resident()? as f64);
        Ok(())
    }

    /// Adds the share of a CPU used by this program.
    pub fn own(&mut self, used: &Used) {
        self.push("generator CPUs", Unit::Share, used.own_share());
    }

    /// Adds the number of responses, and of wrong ones.
    pub fn answers(&mut self, done: &Done) {
        self.push("answers", Unit::Count, done.calls as f64);
        self.exactly("wrong answers", done.wrong, 0);
        self.push("refused", Unit::Count, done.refused as f64);
    }

    /// Removes figures of a server process that could not be inspected.
    pub fn forget_server(&mut self) {
        self.0.retain(|figure| !figure.name.contains("server CPU") && !figure.name.contains("RSS"));
    }

    /// Adds the number of received and expected events, and of reordered ones.
    pub fn delivery(&mut self, streams: &Streams, expected: u64) {
        self.delivered("", Delivery::of(streams, expected));
    }

    /// Like [`Figures::delivery`], for some streams. `which` is appended to the names, such as ` from disk`.
    pub fn delivered(&mut self, which: &str, delivery: Delivery) {
        let Delivery { expected, received, disordered } = delivery;
        self.push(format!("events expected{which}"), Unit::Count, expected as f64);
        self.exactly(format!("events received{which}"), received, expected);
        self.exactly(format!("events out of order or twice{which}"), disordered, 0);
    }
}

/// Received and expected events.
#[derive(Clone, Copy, Debug, Default)]
pub struct Delivery {
    /// Number of expected events.
    pub expected: u64,
    /// Number of received events.
    pub received: u64,
    /// Number of repeated or reordered events.
    pub disordered: u64,
}

impl Delivery {
    /// Counts the events of some streams.
    pub fn of(streams: &Streams, expected: u64) -> Delivery {
        streams.seen(|seen| Delivery { expected, received: seen.events, disordered: seen.disordered })
    }

    /// Adds other counts.
    pub fn add(&mut self, other: Delivery) {
        self.expected += other.expected;
        self.received += other.received;
        self.disordered += other.disordered;
    }
}

/// Returns the CPU time per unit in microseconds.
pub fn micros_each(cpu: std::time::Duration, pieces: u64) -> f64 {
    cpu.as_secs_f64() * 1e6 / (pieces.max(1) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_repeated_or_reordered_events_are_faults() {
        let faults = |expected, received, disordered| {
            let mut figures = Figures::default();
            figures.push("puts per second", Unit::PerSecond, 7.0);
            figures.delivered(" from disk", Delivery { expected, received, disordered });
            figures.faults()
        };
        assert!(faults(100, 100, 0).is_empty());
        assert_eq!(faults(100, 99, 0), ["events received from disk: 99, not 100"]);
        assert_eq!(faults(100, 101, 1).len(), 2);
        assert_eq!(faults(100, 100, 2), ["events out of order or twice from disk: 2, not 0"]);
    }

    #[test]
    fn wrong_responses_are_faults_but_refusals_are_not() {
        let faults = |wrong, refused| {
            let mut figures = Figures::default();
            figures.answers(&Done { calls: 10, wrong, refused, ..Done::default() });
            figures.faults()
        };
        assert!(faults(0, 3).is_empty());
        assert_eq!(faults(1, 0), ["wrong answers: 1, not 0"]);
    }
}
