//! Measured figures with units.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::load::clients::Done;
use crate::load::latency::Latency;
use crate::load::watchers::{EventCounts, WatchObservations};
use crate::target::Used;

/// Suffixes of the names of figures; see [`Figures::add_equal_rates`].
pub(crate) const AT_FULL_LOAD: &str = ", at full load";
pub(crate) const AT_EQUAL_RATES: &str = ", at equal rates";

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Unit {
    Micros,
    Seconds,
    PerSecond,
    Bytes,
    Count,
    Ratio,
}

impl Unit {
    pub(crate) fn show(self, value: f64) -> String {
        match self {
            Unit::Micros if value >= 10_000.0 => format!("{:.1} ms", value / 1000.0),
            Unit::Micros if value >= 100.0 => format!("{value:.0} us"),
            Unit::Micros => format!("{value:.3} us"),
            Unit::Seconds if value >= 1.0 => format!("{value:.2} s"),
            Unit::Seconds => format!("{value:.3} s"),
            Unit::PerSecond => format!("{value:.0}/s"),
            Unit::Bytes if value.abs() >= 1e6 => format!("{:.1} MB", value / 1e6),
            Unit::Bytes if value.abs() >= 1e4 => format!("{:.1} kB", value / 1e3),
            Unit::Bytes => format!("{value:.0} B"),
            Unit::Count => format!("{value:.0}"),
            Unit::Ratio => format!("{value:.3}"),
        }
    }

    /// Formats a value and its spread for the documents, with two significant digits.
    pub(crate) fn round(self, value: f64, spread: Option<[f64; 2]>) -> String {
        let names: &[&str] = match self {
            Unit::Micros => &[" µs", " ms", " s"],
            Unit::Bytes => &[" B", " kB", " MB", " GB"],
            Unit::Seconds => &[" s"],
            Unit::PerSecond => &["/s"],
            Unit::Count | Unit::Ratio => &[""],
        };
        let step = ((value.log10() / 3.0) as usize).min(names.len() - 1);
        let scale = 1e3_f64.powi(step as i32);

        let mut text = two_digits(value / scale) + names[step];
        if let Some(spread) = spread {
            let [low, high] = spread.map(|bound| two_digits(bound / scale));
            text += &format!(" ({low}–{high})");
        }
        text
    }
}

fn two_digits(value: f64) -> String {
    let rounded = format!("{value:.1e}").parse().unwrap_or(value);
    let decimals = if rounded == 0.0 {
        0
    } else {
        (1.0 - rounded.abs().log10().floor()) as usize
    };
    format!("{rounded:.decimals$}")
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Figure {
    /// Unique within a row.
    pub(crate) name: String,
    pub(crate) unit: Unit,
    /// The value, or the median of several rounds.
    pub(crate) value: f64,
    /// Lowest and highest value of several rounds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) spread: Option<[f64; 2]>,
    /// The only correct value, if there is one.
    #[serde(skip)]
    wanted: Option<f64>,
}

impl Figure {
    fn new(name: impl Into<String>, unit: Unit, value: f64) -> Figure {
        Figure {
            name: name.into(),
            unit,
            value,
            spread: None,
            wanted: None,
        }
    }

    fn is_latency_or_memory(&self) -> bool {
        matches!(self.unit, Unit::Micros | Unit::Bytes) && !self.name.contains("CPU")
    }

    /// Describes the fault, if the value differs from the only correct one.
    fn fault(&self) -> Option<String> {
        let wanted = self.wanted?;
        (wanted != self.value).then(|| format!("{}: {self}, not {wanted}", self.name))
    }

    /// Returns this figure with its median and spread over several rounds.
    fn median_over(&self, rounds: &[Figures]) -> Figure {
        let mut values: Vec<f64> = rounds
            .iter()
            .filter_map(|figures| figures.get(&self.name))
            .collect();
        values.sort_by(f64::total_cmp);

        let spread = match values[..] {
            [low, .., high] => Some([low, high]),
            _ => None,
        };
        Figure {
            value: median(values),
            spread,
            wanted: None,
            ..self.clone()
        }
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.unit.show(self.value))?;
        match self.spread {
            Some([low, high]) if high > low => {
                write!(f, " ({} to {})", self.unit.show(low), self.unit.show(high))
            }
            _ => Ok(()),
        }
    }
}

/// Figures of a row, in display order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Figures(pub(crate) Vec<Figure>);

impl Figures {
    pub(crate) fn push(&mut self, name: impl Into<String>, unit: Unit, value: f64) {
        self.0.push(Figure::new(name, unit, value));
    }

    /// Adds the ratio of two values.
    pub(crate) fn ratio(&mut self, name: &str, value: f64, base: f64) {
        self.push(name, Unit::Ratio, value / base.max(1e-9));
    }

    /// Adds a count. Any value other than `wanted` means a server error.
    pub(crate) fn exactly(&mut self, name: impl Into<String>, count: u64, wanted: u64) {
        self.0.push(Figure {
            wanted: Some(wanted as f64),
            ..Figure::new(name, Unit::Count, count as f64)
        });
    }

    /// Adds p50 and p99 of a latency.
    pub(crate) fn latency(&mut self, name: &str, latency: &Latency) {
        self.some_percentiles(name, latency, &[("p50", 50.0), ("p99", 99.0)]);
    }

    /// Adds five percentiles of a latency.
    pub(crate) fn percentiles(&mut self, name: &str, latency: &Latency) {
        let all = [
            ("p50", 50.0),
            ("p90", 90.0),
            ("p99", 99.0),
            ("p99.9", 99.9),
            ("max", 100.0),
        ];
        self.some_percentiles(name, latency, &all);
    }

    fn some_percentiles(&mut self, name: &str, latency: &Latency, percentiles: &[(&str, f64)]) {
        if latency.count() == 0 {
            return;
        }

        for (label, percentile) in percentiles {
            self.push(
                format!("{name} {label}"),
                Unit::Micros,
                latency.micros(*percentile),
            );
        }
    }

    /// Adds the rate and latency of puts.
    pub(crate) fn puts(&mut self, done: &Done) {
        self.push("puts per second", Unit::PerSecond, done.rate());
        self.latency("put", &done.latency);
    }

    /// Adds the resource usage of the server and of this program.
    pub(crate) fn usage(&mut self, used: &Used) {
        self.ratio(
            "server CPUs",
            used.server().as_secs_f64(),
            used.elapsed.as_secs_f64(),
        );
        self.push("server RSS", Unit::Bytes, used.resident);
        self.ratio(
            "generator CPUs",
            used.own.as_secs_f64(),
            used.elapsed.as_secs_f64(),
        );
    }

    /// Adds the number of responses, of wrong ones, and of refused calls.
    pub(crate) fn responses(&mut self, done: &Done) {
        self.push("responses", Unit::Count, done.calls as f64);
        self.exactly("wrong responses", done.wrong, 0);
        self.push("refused", Unit::Count, done.refused as f64);
    }

    /// Adds the numbers of expected, received and disordered events.
    pub(crate) fn delivery(&mut self, delivery: EventCounts) {
        self.push("events expected", Unit::Count, delivery.expected as f64);
        self.exactly("events received", delivery.received, delivery.expected);
        self.exactly("events out of order or twice", delivery.disordered, 0);
    }

    /// Adds the number of events that lack the previous value, for watchers that have all requested it.
    pub(crate) fn previous_values(&mut self, seen: &WatchObservations) {
        let missing = seen.events.received - seen.with_prev;
        self.exactly("events without previous value", missing, 0);
    }

    /// Marks the latencies and the memory as those of a load whose rate depends on the server.
    pub(crate) fn mark_as_full_load(&mut self) {
        for figure in &mut self.0 {
            if figure.is_latency_or_memory() {
                figure.name += AT_FULL_LOAD;
            }
        }
    }

    /// Adds the figures of the same load at equal rates. Its latencies and memory take the place of those at full load.
    pub(crate) fn add_equal_rates(&mut self, equal: Figures) {
        self.mark_as_full_load();

        for mut figure in equal.0 {
            if !figure.is_latency_or_memory() {
                figure.name += AT_EQUAL_RATES;
            }
            self.0.push(figure);
        }
    }

    pub(crate) fn find(&self, name: &str) -> Option<&Figure> {
        self.0.iter().find(|figure| figure.name == name)
    }

    pub(crate) fn get(&self, name: &str) -> Option<f64> {
        Some(self.find(name)?.value)
    }

    /// Returns the ratio of a figure to that of a peer, if both are known.
    pub(crate) fn compared_with(&self, peer: &Figures, name: &str) -> Option<f64> {
        Some(self.get(name)? / peer.get(name).filter(|theirs| *theirs > 0.0)?)
    }

    /// Lists server errors: missing, repeated or reordered events, and wrong responses.
    pub(crate) fn faults(&self) -> Vec<String> {
        self.0.iter().filter_map(Figure::fault).collect()
    }

    /// Returns the median and the spread of each figure.
    pub(crate) fn median(rounds: &[Figures]) -> Figures {
        let Some(Figures(first)) = rounds.first() else {
            return Figures::default();
        };
        let medians = first.iter().map(|figure| figure.median_over(rounds));
        Figures(medians.collect())
    }
}

/// Returns the median, or NaN if there are no values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_get_two_significant_digits() {
        assert_eq!(
            [0.0, 0.00614, 0.996, 9.96, 21_237.0].map(two_digits),
            ["0", "0.0061", "1.0", "10", "21000"]
        );
        assert_eq!(
            Unit::Micros.round(2_720.0, Some([903.0, 28_966.0])),
            "2.7 ms (0.90–29)"
        );
    }

    fn faults(received: u64, disordered: u64, wrong: u64) -> Vec<String> {
        let mut figures = Figures::default();
        figures.delivery(EventCounts {
            expected: 100,
            received,
            disordered,
        });
        figures.responses(&Done {
            calls: 10,
            wrong,
            refused: 3,
            ..Done::default()
        });
        figures.faults()
    }

    #[test]
    fn lost_or_disordered_events_and_wrong_responses_are_faults() {
        assert!(faults(100, 0, 0).is_empty(), "refusals are no faults");
        assert_eq!(faults(99, 0, 0), ["events received: 99, not 100"]);
        assert_eq!(
            faults(100, 2, 1),
            [
                "events out of order or twice: 2, not 0",
                "wrong responses: 1, not 0"
            ]
        );
    }
}
