//! Samples the resources of the members and the latency of calls, and decides whether they have grown.

use std::fs::{self, File};
use std::io::Write as _;
use std::ops::{Range, RangeBounds};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use parking_lot::Mutex;
use stentor_harness::process::disk;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::{LAST_QUARTER, LEADER, SECOND_QUARTER, growth, tombstones};
use crate::chaos::load::RESPONSE_TIMEOUT;
use crate::chaos::testbed::{MEMBERS, Metrics, Testbed, process_status};

const MB: f64 = 1e6;

/// The metric of the oldest revision whose events a member has.
pub(super) const OLDEST_EVENT: &str = r#"stentor_watch_oldest_revision{reach="events"}"#;

/// Columns that each member has, with their metrics and units.
const METRICS: [(&str, &str, f64); 12] = [
    ("memory_MB", "process_resident_memory_bytes", MB),
    ("descriptors", "process_open_fds", 1.0),
    ("tasks", "stentor_tasks", 1.0),
    ("data_MB", "etcd_mvcc_db_total_size_in_use_in_bytes", MB),
    ("cpu_s", "process_cpu_seconds_total", 1.0),
    ("oldest_event", OLDEST_EVENT, 1.0),
    (
        "oldest_tombstone",
        r#"stentor_watch_oldest_revision{reach="net_changes"}"#,
        1.0,
    ),
    // These help to explain any growth.
    ("tombstones_MB", tombstones::METRIC, MB),
    ("store_MB", "stentor_store_file_bytes", MB),
    ("index_MB", r#"stentor_memory_bytes{part="index"}"#, MB),
    ("engine_MB", r#"stentor_memory_bytes{part="engine"}"#, MB),
    ("other_MB", r#"stentor_memory_bytes{part="other"}"#, MB),
];

/// A part of a round.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Phase {
    /// Lasts until the cluster has recovered.
    #[default]
    Fault,
    /// The whole load runs on a healthy cluster. Only these samples are judged.
    Calm,
    /// The load stops, and the checkers run.
    Checks,
}

/// A kind of call whose latency is sampled.
#[derive(Clone, Copy)]
pub(super) enum BulkCall {
    Write,
    Read,
}

/// A row of samples.csv, with the names of its columns. A value is missing if its member didn't respond.
struct SampleRow {
    round: u32,
    phase: Phase,
    values: Vec<(String, Option<f64>)>,
}

/// The samples of a run, and their sources.
pub(super) struct Samples {
    directory: PathBuf,
    file: File,
    /// The client address and the data directory of each member.
    members: Vec<(String, PathBuf)>,
    state: Mutex<SamplerState>,
}

#[derive(Default)]
struct SamplerState {
    round: u32,
    phase: Phase,
    processes: [Option<u32>; MEMBERS],
    /// Latencies since the last sample, by [`BulkCall`].
    latencies: [Vec<Duration>; 2],
    samples: Vec<SampleRow>,
}

impl Samples {
    /// Creates the files in `directory`.
    pub(super) fn create(directory: &Path, testbed: &Testbed) -> Result<Samples> {
        Command::new("gnuplot")
            .arg("--version")
            .output()
            .context("cannot start gnuplot")?;

        fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        fs::write(
            directory.join("endurance.gnuplot"),
            include_str!("endurance.gnuplot"),
        )?;

        Ok(Samples {
            directory: directory.to_owned(),
            file: File::create(directory.join("samples.csv"))?,
            members: testbed
                .processes
                .servers
                .iter()
                .map(|server| (server.address(), server.data_dir()))
                .collect(),
            state: Mutex::default(),
        })
    }

    /// Assigns the following samples to a round, counted from 1, and to one of its phases.
    pub(super) fn enter(&self, round: u32, phase: Phase) {
        let mut state = self.state.lock();
        state.round = round;
        state.phase = phase;
    }

    /// Returns how many different revisions above `revision` a column of the usual leader has shown.
    pub(super) fn steps_beyond(&self, name: &str, revision: i64) -> usize {
        let mut steps = column(&self.state.lock().samples, &format!("m{LEADER}_{name}"), ..);
        steps.retain(|step| *step > revision as f64);
        steps.dedup();
        steps.len()
    }

    /// Learns the process ids. Call this after a restart.
    pub(super) fn set_processes(&self, testbed: &Testbed) {
        self.state.lock().processes = std::array::from_fn(|member| testbed.processes[member].pid());
    }

    pub(super) fn record(&self, call: BulkCall, latency: Duration) {
        self.state.lock().latencies[call as usize].push(latency);
    }

    /// Takes samples, and appends each to the file. Never returns.
    pub(super) async fn take_every(self: Arc<Self>, period: Duration) {
        let begun = Instant::now();
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

        loop {
            ticks.tick().await;
            let values = self.measure(begun.elapsed()).await;
            self.append(values);
        }
    }

    /// Returns the current value of each column.
    async fn measure(&self, elapsed: Duration) -> Vec<(String, Option<f64>)> {
        let mut values = vec![("minutes".to_owned(), Some(elapsed.as_secs_f64() / 60.0))];
        values.extend(self.of_load().map(|(name, value)| (name.to_owned(), value)));

        let of_members = join_all((0..MEMBERS).map(|member| self.of_member(member))).await;
        values.extend(of_members.into_iter().flatten());
        values
    }

    /// Adds a sample to the current round and to the file.
    fn append(&self, values: Vec<(String, Option<f64>)>) {
        let mut state = self.state.lock();
        let sample = SampleRow {
            round: state.round,
            phase: state.phase,
            values,
        };

        let header = if state.samples.is_empty() {
            sample.header()
        } else {
            String::new()
        };
        if let Err(error) = writeln!(&self.file, "{header}{}", sample.row()) {
            // The verdict doesn't need the file.
            eprintln!("cannot write a sample: {error}");
        }

        state.samples.push(sample);
    }

    fn of_load(&self) -> [(&'static str, Option<f64>); 7] {
        let [mut writes, mut reads] = std::mem::take(&mut self.state.lock().latencies);
        writes.sort_unstable();
        reads.sort_unstable();

        let responses = writes
            .iter()
            .chain(&reads)
            .filter(|latency| **latency < RESPONSE_TIMEOUT)
            .count();
        let memory_kib = process_status(std::process::id(), "VmRSS:").ok();
        let memory_mb = memory_kib.map(|kib| (kib << 10) as f64 / MB);

        [
            ("responses", Some(responses as f64)),
            ("write_p50_ms", percentile(&writes, 50)),
            ("write_p99_ms", percentile(&writes, 99)),
            ("read_p50_ms", percentile(&reads, 50)),
            ("read_p99_ms", percentile(&reads, 99)),
            ("tool_memory_MB", memory_mb),
            ("tool_cpu_s", own_cpu_seconds()),
        ]
    }

    async fn of_member(&self, member: usize) -> Vec<(String, Option<f64>)> {
        let (address, directory) = &self.members[member];
        let metrics = timeout(RESPONSE_TIMEOUT, Metrics::fetch(address)).await;
        let metrics = metrics.ok().and_then(Result::ok).unwrap_or_default();

        let process = self.state.lock().processes[member];
        let threads = process.and_then(|process| process_status(process, "Threads:").ok());
        let values = [
            (
                "files_MB",
                disk::usage(directory).ok().map(|bytes| bytes as f64 / MB),
            ),
            ("threads", threads.map(|threads| threads as f64)),
        ];

        let scraped = METRICS
            .map(|(name, metric, unit)| (name, metrics.get(metric).map(|value| value / unit)));
        values
            .into_iter()
            .chain(scraped)
            .map(|(name, value)| (format!("m{member}_{name}"), value))
            .collect()
    }

    /// Prints the results.
    ///
    /// # Errors
    /// Something has grown, or has no samples.
    pub(super) fn judge(&self) -> Result<()> {
        let samples = &self.state.lock().samples;
        let unsteady = compare_quarters(samples);
        print_file_sizes(samples);
        print_cpu_times(samples);

        ensure!(
            unsteady.is_empty(),
            "grown, or without samples: {}",
            unsteady.join(", ")
        );
        Ok(())
    }

    /// Writes endurance.svg.
    pub(super) fn plot(&self) -> Result<()> {
        let status = Command::new("gnuplot")
            .arg("endurance.gnuplot")
            .current_dir(&self.directory)
            .status()?;
        ensure!(status.success(), "gnuplot has ended with {status}");
        Ok(())
    }
}

impl SampleRow {
    fn get(&self, column: &str) -> Option<f64> {
        self.values.iter().find(|(name, _)| name == column)?.1
    }

    fn header(&self) -> String {
        let names: Vec<_> = self.values.iter().map(|(name, _)| name.as_str()).collect();
        format!("round,phase,{}\n", names.join(","))
    }

    fn row(&self) -> String {
        let values: Vec<_> = self
            .values
            .iter()
            .map(|(_, value)| format!("{:.2}", value.unwrap_or(f64::NAN)))
            .collect();
        format!("{},{:?},{}", self.round, self.phase, values.join(","))
    }
}

/// Returns the values of a column in these rounds.
fn column(samples: &[SampleRow], name: &str, rounds: impl RangeBounds<u32>) -> Vec<f64> {
    samples
        .iter()
        .filter(|sample| rounds.contains(&sample.round))
        .filter_map(|sample| sample.get(name))
        .collect()
}

/// Returns the level of a column in each of these rounds, or `None` if one has no samples.
fn levels(samples: &[SampleRow], name: &str, rounds: Range<u32>) -> Option<Vec<f64>> {
    growth::levels(rounds.map(|round| {
        samples
            .iter()
            .filter(|sample| sample.round == round && sample.phase == Phase::Calm)
            .filter_map(|sample| sample.get(name))
            .collect()
    }))
}

/// Returns the columns that must not grow, with their tolerances in percent.
fn judged_columns() -> Vec<(String, f64)> {
    let mut columns = Vec::new();
    for (name, tolerance) in growth::OF_MEMBERS {
        columns.extend((0..MEMBERS).map(|member| (format!("m{member}_{name}"), tolerance)));
    }
    columns.extend(growth::OF_LOAD.map(|(name, tolerance)| (name.to_owned(), tolerance)));
    columns
}

/// Prints the second quarter beside the last. Returns the columns that have grown or lack samples.
fn compare_quarters(samples: &[SampleRow]) -> Vec<String> {
    let mut unsteady = Vec::new();
    println!("\nlevels in the second quarter and in the last, and their smallest rise:");
    for (name, tolerance) in judged_columns() {
        let second = levels(samples, &name, SECOND_QUARTER);
        let last = levels(samples, &name, LAST_QUARTER);
        let Some((second, last)) = second.zip(last) else {
            unsteady.push(name);
            continue;
        };

        let percent = growth::percent(&second, &last);
        println!("{name:16}{second:6.1?} {last:6.1?}{percent:+7.1} % (at most {tolerance})");
        if percent > tolerance {
            unsteady.push(name);
        }
    }
    unsteady
}

/// Prints the size of each member's files, relative to the data in use.
fn print_file_sizes(samples: &[SampleRow]) {
    println!("\nafter the first quarter, typically and at most:");
    for member in 0..MEMBERS {
        let files = column(
            samples,
            &format!("m{member}_files_MB"),
            SECOND_QUARTER.start..,
        );
        let most = files.iter().copied().fold(f64::NAN, f64::max);
        let data = typical(column(
            samples,
            &format!("m{member}_data_MB"),
            SECOND_QUARTER.start..,
        ));
        println!(
            "m{member}: files are {:.2} and {:.2} times the {data:.0} MB in use",
            typical(files) / data,
            most / data
        );
    }
}

fn print_cpu_times(samples: &[SampleRow]) {
    let minutes = column(samples, "minutes", ..);
    let seconds = 60.0 * minutes.last().copied().unwrap_or_default();
    println!("\nCPU time in {seconds:.0} s:");

    let members = (0..MEMBERS).map(|member| format!("m{member}"));
    for name in members.chain(["tool".to_owned()]) {
        let counter = column(samples, &format!("{name}_cpu_s"), ..);
        let used = counter.windows(2).map(|pair| increase(pair[0], pair[1]));
        println!("{name}: {:.0} s", used.sum::<f64>());
    }
}

/// Returns the growth of a counter, which a restart may have reset.
fn increase(before: f64, after: f64) -> f64 {
    if after < before {
        after
    } else {
        after - before
    }
}

/// Returns a percentile of sorted latencies, in milliseconds.
fn percentile(sorted: &[Duration], percent: usize) -> Option<f64> {
    sorted.get(sorted.len() * percent / 100).map(millis)
}

fn millis(time: &Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn own_cpu_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The user and system times, in hundredths of a second.
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    times
        .map(|ticks| Some(ticks.parse::<f64>().ok()? / 100.0))
        .sum()
}

/// Returns the mean of the middle half, or NaN without values. Unlike the mean, it leaves out the time of faults.
/// Unlike the median, it doesn't jump between small counts.
fn typical(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = &values[values.len() / 4..values.len() - values.len() / 4];
    middle.iter().sum::<f64>() / middle.len() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges two hours with one sample a minute. One column has a `value` for each minute, and the others are level.
    fn fails(name: &str, value: impl Fn(u32) -> Option<f64>) -> bool {
        let samples: Vec<_> = (0..120)
            .map(|minute| sample(minute, name, value(minute)))
            .collect();
        let unsteady = compare_quarters(&samples);
        assert!(unsteady.iter().all(|column| column == name), "{unsteady:?}");
        !unsteady.is_empty()
    }

    fn sample(minute: u32, name: &str, value: Option<f64>) -> SampleRow {
        let mut values = vec![(name.to_owned(), value)];
        values.extend(
            judged_columns()
                .into_iter()
                .map(|(name, _)| (name, Some(1.0))),
        );
        SampleRow {
            round: 1 + minute / 10,
            phase: if minute % 10 < 3 {
                Phase::Fault
            } else {
                Phase::Calm
            },
            values,
        }
    }

    /// Judges a column that is 100, except that it is `value` in these minutes.
    fn fails_with(name: &str, value: f64, is_affected: impl Fn(u32) -> bool) -> bool {
        fails(name, |minute| {
            Some(if is_affected(minute) { value } else { 100.0 })
        })
    }

    #[test]
    fn the_smallest_leak_that_is_caught_adds_the_tolerance_in_an_hour() {
        for (name, tolerance) in judged_columns() {
            for (share, is_caught) in [(0.9, false), (1.0, true)] {
                // The value is 100 after the first hour.
                let per_minute = share * tolerance / 60.0;
                let has_failed = fails(&name, |minute| {
                    Some(100.0 + per_minute * (f64::from(minute) - 60.0))
                });
                assert_eq!(has_failed, is_caught, "{name} at {share}");
            }
        }
    }

    #[test]
    fn peaks_and_faults_do_not_hide_a_leak() {
        assert!(fails("m0_memory_MB", |minute| match minute % 10 {
            0..3 => Some(1.0),
            3..7 => Some(1_000.0),
            _ => Some(100.0 + f64::from(minute) / 4.0),
        }));
    }

    #[test]
    fn a_fall_is_no_failure() {
        assert!(!fails_with("m1_descriptors", 50.0, |minute| minute >= 90));
    }

    #[test]
    fn warming_up_is_no_growth() {
        assert!(!fails_with("m0_files_MB", 50.0, |minute| minute < 40));
    }

    #[test]
    fn a_noisy_machine_is_no_growth() {
        let name = "read_p99_ms";
        assert!(!fails_with(name, 126.0, |minute| minute >= 90));
        assert!(!fails_with(name, 900.0, |minute| minute >= 100));
        assert!(!fails_with(name, 900.0, |minute| minute >= 90 && minute % 2 == 1));
        assert!(fails_with(name, 200.0, |minute| minute >= 90));
    }

    #[test]
    fn a_round_without_samples_is_a_failure() {
        assert!(fails("m2_tasks", |minute| (minute < 110).then_some(100.0)));
    }
}
