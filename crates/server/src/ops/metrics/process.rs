//! Metrics `process_` and `os_fd_`: resource usage of this process according to the operating system. They are read on
//! demand, and are missing on systems without /proc.

use std::fmt;
use std::fs;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use tokio::runtime::Handle;

/// Clock ticks per second in /proc, which is the same on all current Linux platforms.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Debug)]
pub(crate) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        if let Some(seconds) = cpu_seconds() {
            encode(
                &mut encoder,
                "process_cpu_seconds",
                "Total user and system CPU time in seconds",
                ConstCounter::new(seconds),
            )?;
        }

        let help = "Number of violated internal invariants. Each one is a bug in Stentor; the log has details";
        encode(
            &mut encoder,
            "stentor_violated_invariants",
            help,
            ConstCounter::new(stentor_conventions::invariants::violations()),
        )?;

        // Metrics are served on the runtime of their member.
        let tasks = Handle::try_current().map_or(0, |runtime| runtime.metrics().num_alive_tasks());
        encode(
            &mut encoder,
            "stentor_tasks",
            "Number of asynchronous tasks",
            ConstGauge::new(tasks as i64),
        )?;

        let open_fds = open_files();
        let max_fds = read_number("/proc/self/limits", "Max open files");
        for (name, help, value) in [
            (
                "process_resident_memory_bytes",
                "Resident memory size in bytes",
                memory_bytes("VmRSS:"),
            ),
            (
                "process_virtual_memory_bytes",
                "Virtual memory size in bytes",
                memory_bytes("VmSize:"),
            ),
            (
                "process_open_fds",
                "Number of open file descriptors",
                open_fds,
            ),
            (
                "process_max_fds",
                "Maximum number of open file descriptors",
                max_fds,
            ),
            (
                "os_fd_used",
                "Same as process_open_fds, under etcd's name",
                open_fds,
            ),
            (
                "os_fd_limit",
                "Same as process_max_fds, under etcd's name",
                max_fds,
            ),
            (
                "process_start_time_seconds",
                "Start time of the process in Unix seconds",
                start_seconds(),
            ),
        ] {
            if let Some(value) = value {
                encode(&mut encoder, name, help, ConstGauge::new(value))?;
            }
        }
        Ok(())
    }
}

fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    metric: impl EncodeMetric,
) -> fmt::Result {
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

/// Returns a field of /proc/self/stat by its number in the manual, which starts at 1. The second field, the name of the
/// program, may contain spaces, so fields are counted after it.
fn stat_field(number: usize) -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name
        .split_whitespace()
        .nth(number.checked_sub(3)?)?
        .parse()
        .ok()
}

/// Returns a size in /proc/self/status.
pub(super) fn memory_bytes(name: &str) -> Option<f64> {
    Some(read_number("/proc/self/status", name)? * 1024.0)
}

fn cpu_seconds() -> Option<f64> {
    let user_ticks = stat_field(14)?;
    let system_ticks = stat_field(15)?;
    Some((user_ticks + system_ticks) / TICKS_PER_SECOND)
}

fn start_seconds() -> Option<f64> {
    let boot_seconds = read_number("/proc/stat", "btime ")?;
    let ticks_after_boot = stat_field(22)?;
    Some(boot_seconds + ticks_after_boot / TICKS_PER_SECOND)
}

/// Returns the number that follows `name` at the beginning of a line of a file.
fn read_number(file: &str, name: &str) -> Option<f64> {
    let text = fs::read_to_string(file).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

fn open_files() -> Option<f64> {
    let descriptors = fs::read_dir("/proc/self/fd").ok()?.count();
    // Reading the directory opens one descriptor, which is not counted.
    Some(descriptors.saturating_sub(1) as f64)
}
