//! Samples the resources of the members and the latency of calls, and decides whether they have levelled off.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use parking_lot::Mutex;
use stentor_harness::process::disk;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::chaos::load::RESPONSE_TIMEOUT;
use crate::chaos::testbed::{MEMBERS, Metrics, Testbed, process_status};

/// Share by which the last quarter may differ from the second.
const TOLERANCE: f64 = 0.1;
const MB: f64 = 1e6;

/// Columns that each member has, with their metrics and units.
const METRICS: [(&str, &str, f64); 9] = [
    ("memory_MB", "process_resident_memory_bytes", MB),
    ("descriptors", "process_open_fds", 1.0),
    ("tasks", "stentor_tasks", 1.0),
    ("data_MB", "etcd_mvcc_db_total_size_in_use_in_bytes", MB),
    ("cpu_s", "process_cpu_seconds_total", 1.0),
    // These help to explain any growth.
    ("store_MB", "stentor_store_file_bytes", MB),
    ("index_MB", r#"stentor_memory_bytes{part="index"}"#, MB),
    ("engine_MB", r#"stentor_memory_bytes{part="engine"}"#, MB),
    ("other_MB", r#"stentor_memory_bytes{part="other"}"#, MB),
];

/// Columns that must level off, for each member and for the load.
const LEVEL_OF_MEMBERS: [&str; 5] = ["memory_MB", "files_MB", "descriptors", "tasks", "threads"];
const LEVEL_OF_LOAD: [&str; 5] = [
    "responses",
    "write_p50_ms",
    "write_p99_ms",
    "read_p50_ms",
    "read_p99_ms",
];

/// A kind of call whose latency is sampled.
#[derive(Clone, Copy)]
pub(super) enum BulkCall {
    Write,
    Read,
}

/// A row of samples.csv, with the names of its columns. A value is missing if its member didn't respond.
struct SampleRow {
    quarter: usize,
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
    quarter: usize,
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

    /// Assigns the following samples to a quarter, from 1 to 4.
    pub(super) fn enter_quarter(&self, quarter: usize) {
        self.state.lock().quarter = quarter;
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

    /// Adds a sample to the current quarter and to the file.
    fn append(&self, values: Vec<(String, Option<f64>)>) {
        let mut state = self.state.lock();
        let sample = SampleRow {
            quarter: state.quarter,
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
    /// Something hasn't levelled off, or has no samples.
    pub(super) fn judge(&self) -> Result<()> {
        let samples = &self.state.lock().samples;
        let unsteady = compare_quarters(samples);
        print_file_sizes(samples);
        print_cpu_times(samples);

        ensure!(
            unsteady.is_empty(),
            "not level, or without samples: {}",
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
        format!("quarter,{}\n", names.join(","))
    }

    fn row(&self) -> String {
        let values: Vec<_> = self
            .values
            .iter()
            .map(|(_, value)| format!("{:.2}", value.unwrap_or(f64::NAN)))
            .collect();
        format!("{},{}", self.quarter, values.join(","))
    }
}

/// Returns the values of a column in these quarters.
fn column(samples: &[SampleRow], name: &str, quarters: &[usize]) -> Vec<f64> {
    samples
        .iter()
        .filter(|sample| quarters.contains(&sample.quarter))
        .filter_map(|sample| sample.get(name))
        .collect()
}

/// Prints the second quarter beside the last. Returns the columns that haven't levelled off.
fn compare_quarters(samples: &[SampleRow]) -> Vec<String> {
    let of_members = LEVEL_OF_MEMBERS
        .iter()
        .flat_map(|name| (0..MEMBERS).map(move |n| format!("m{n}_{name}")));

    let mut unsteady = Vec::new();
    println!("\n{:16}{:>12}{:>12}", "quarter", "second", "last");
    for name in of_members.chain(LEVEL_OF_LOAD.map(String::from)) {
        let second = typical(column(samples, &name, &[2]));
        let last = typical(column(samples, &name, &[4]));
        let percent = (last / second - 1.0) * 100.0;
        println!("{name:16}{second:12.1}{last:12.1}{percent:+8.1} %");

        if !is_level(second, last) {
            unsteady.push(name);
        }
    }
    unsteady
}

/// Prints the size of each member's files, relative to the data in use.
fn print_file_sizes(samples: &[SampleRow]) {
    println!("\nafter the first quarter, typically and at most:");
    for member in 0..MEMBERS {
        let files = column(samples, &format!("m{member}_files_MB"), &[2, 3, 4]);
        let most = files.iter().copied().fold(f64::NAN, f64::max);
        let data = typical(column(samples, &format!("m{member}_data_MB"), &[2, 3, 4]));
        println!(
            "m{member}: files are {:.2} and {:.2} times the {data:.0} MB in use",
            typical(files) / data,
            most / data
        );
    }
}

fn print_cpu_times(samples: &[SampleRow]) {
    let minutes = column(samples, "minutes", &[1, 2, 3, 4]);
    let seconds = 60.0 * minutes.last().copied().unwrap_or_default();
    println!("\nCPU time in {seconds:.0} s:");

    let members = (0..MEMBERS).map(|member| format!("m{member}"));
    for name in members.chain(["tool".to_owned()]) {
        let counter = column(samples, &format!("{name}_cpu_s"), &[1, 2, 3, 4]);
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

fn is_level(second: f64, last: f64) -> bool {
    (last / second - 1.0).abs() <= TOLERANCE
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stays_at_100(last: &[f64]) -> bool {
        is_level(100.0, typical(last.to_vec()))
    }

    #[test]
    fn growth_and_missing_samples_are_detected() {
        assert!(
            stays_at_100(&[105.0, 2_000.0, 0.0, 110.0]),
            "a fault doesn't count"
        );
        assert!(!stays_at_100(&[100.0, 110.0, 120.0, 130.0]));
        assert!(!stays_at_100(&[]));
    }
}
