//! Statistics of a check's writes.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use super::TimedWrite;

/// The latencies and errors of the writes so far.
#[derive(Debug, Default)]
pub(super) struct LoadReport {
    latency_seconds: Vec<f64>,
    pub(super) errors: BTreeMap<String, usize>,
    pub(super) took: Duration,
}

/// Maximum duration of a write, in seconds.
const MAX_WRITE_SECONDS: f64 = 0.5;
/// Maximum standard deviation of the write latency, in seconds.
const MAX_DEVIATION_SECONDS: f64 = 0.1;
/// Minimum throughput as a fraction of the requested rate.
const MIN_RATE_FRACTION: f64 = 0.9;

impl LoadReport {
    pub(super) fn record(&mut self, write: TimedWrite) {
        match write {
            Ok(took) => self.latency_seconds.push(took.as_secs_f64()),
            Err(why) => *self.errors.entry(why).or_default() += 1,
        }
    }

    fn slowest(&self) -> f64 {
        self.latency_seconds.iter().copied().fold(0.0, f64::max)
    }

    fn deviation(&self) -> f64 {
        let count = self.latency_seconds.len().max(1) as f64;
        let mean = self.latency_seconds.iter().sum::<f64>() / count;
        (self
            .latency_seconds
            .iter()
            .map(|s| (s - mean).powi(2))
            .sum::<f64>()
            / count)
            .sqrt()
    }

    /// Formats one line per kind of error.
    pub(super) fn errors_text(&self) -> String {
        let lines: String = self
            .errors
            .iter()
            .map(|(why, count)| format!("FAIL: ERROR({why}) -> {count}\n"))
            .collect();
        format!("FAIL: too many errors\n{lines}")
    }

    /// Returns the text of the report, and whether all criteria were met.
    pub(super) fn evaluate(&self, rate: u32) -> (String, bool) {
        let mut out = String::new();
        let mut passed = self.errors.is_empty();
        if !passed {
            out += &self.errors_text();
        }

        for criterion in self.criteria(rate) {
            passed &= criterion.is_ok();
            let _ = match criterion {
                Ok(text) => writeln!(out, "PASS: {text}"),
                Err(text) => writeln!(out, "FAIL: {text}"),
            };
        }

        out += if passed { "PASS\n" } else { "FAIL\n" };
        (out, passed)
    }

    /// Describes the throughput, the maximum latency and the deviation. Each is an error if it violates its limit.
    fn criteria(&self, rate: u32) -> [Result<String, String>; 3] {
        let achieved_rate =
            self.latency_seconds.len() as f64 / self.took.as_secs_f64().max(f64::MIN_POSITIVE);
        // Round the value, because the last write ends slightly before or after the test.
        let rounded_rate = achieved_rate.round();
        let throughput = if achieved_rate >= f64::from(rate) * MIN_RATE_FRACTION {
            Ok(format!("Throughput is {rounded_rate} writes/s"))
        } else {
            Err(format!("Throughput too low: {rounded_rate} writes/s"))
        };

        let slowest = self.slowest();
        let latency = if slowest <= MAX_WRITE_SECONDS {
            Ok(format!("Slowest request took {slowest:.6}s"))
        } else {
            Err(format!("Slowest request took too long: {slowest:.6}s"))
        };

        let deviation_seconds = self.deviation();
        let deviation = if deviation_seconds <= MAX_DEVIATION_SECONDS {
            Ok(format!("Stddev is {deviation_seconds:.6}s"))
        } else {
            Err(format!("Stddev too high: {deviation_seconds:.6}s"))
        };

        [throughput, latency, deviation]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(rounded_rate: &[TimedWrite]) -> LoadReport {
        let mut report = LoadReport {
            took: Duration::from_secs(1),
            ..Default::default()
        };
        for write in rounded_rate {
            report.record(write.clone());
        }
        report
    }

    #[test]
    fn enough_fast_writes_pass() {
        let (text, passed) = report(&vec![Ok(Duration::from_millis(10)); 100]).evaluate(100);
        assert!(passed);
        let expected = "PASS: Throughput is 100 writes/s\nPASS: Slowest request took 0.010000s\nPASS: Stddev is 0.000000s\nPASS\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn each_violated_limit_fails() {
        let fast = Ok(Duration::from_millis(10));
        for (rounded_rate, says) in [
            (vec![fast.clone(); 50], "Throughput too low: 50 writes/s"),
            (
                [vec![fast.clone(); 99], vec![Ok(Duration::from_secs(1))]].concat(),
                "Slowest request took too long",
            ),
            (
                [
                    vec![fast.clone(); 90],
                    vec![Ok(Duration::from_millis(490)); 10],
                ]
                .concat(),
                "Stddev too high",
            ),
            (
                [vec![fast; 100], vec![Err("no".to_owned())]].concat(),
                "ERROR(no) -> 1",
            ),
        ] {
            let (text, passed) = report(&rounded_rate).evaluate(100);
            assert!(
                !passed && text.contains(says) && text.ends_with("FAIL\n"),
                "{text}"
            );
        }
    }
}
