//! Resource usage of processes, as accounted by Linux.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

/// Unit of process times in `/proc`. Linux uses this value on every server architecture.
const TICK: Duration = Duration::from_millis(10);

/// CPU time of a process at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cpu {
    /// CPU time of each living thread, in nanoseconds.
    threads: BTreeMap<u32, u64>,
    /// CPU time of the process including ended threads, in whole ticks.
    process: Duration,
}

impl Cpu {
    /// Reads the CPU time of a process.
    pub(crate) fn of(pid: u32) -> Result<Cpu> {
        let threads = thread_nanos(pid)?;

        let path = format!("/proc/{pid}/stat");
        let stat = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
        let ticks =
            process_ticks(&stat).with_context(|| format!("{path} is not as expected: {stat}"))?;

        Ok(Cpu {
            threads,
            process: TICK * u32::try_from(ticks).unwrap_or(u32::MAX),
        })
    }

    /// Reads the CPU time of this process.
    pub(crate) fn own() -> Result<Cpu> {
        Cpu::of(std::process::id())
    }

    /// Returns the CPU time used since `earlier`. Uses the exact per-thread times, unless ended threads have used more
    /// than the rounding error of the process time.
    pub(crate) fn since(&self, earlier: &Cpu) -> Duration {
        let used = self.threads.iter().map(|(thread, now)| {
            let before = earlier.threads.get(thread).copied().unwrap_or(0);
            now.saturating_sub(before)
        });
        let living = Duration::from_nanos(used.sum());
        let process = self.process.saturating_sub(earlier.process);
        // User and system time may each be off by a tick.
        if process > living + 2 * TICK {
            process
        } else {
            living.max(process.saturating_sub(2 * TICK))
        }
    }
}

/// Reads the CPU time of each living thread of a process, by thread id.
fn thread_nanos(pid: u32) -> Result<BTreeMap<u32, u64>> {
    let directory = format!("/proc/{pid}/task");
    let entries = fs::read_dir(&directory).with_context(|| format!("cannot read {directory}"))?;

    let mut threads = BTreeMap::new();
    for entry in entries {
        let entry = entry?;
        let Some(thread) = task_id(&entry) else {
            continue;
        };

        // The thread may have ended meanwhile.
        if let Ok(text) = fs::read_to_string(entry.path().join("schedstat"))
            && let Some(first_field) = text.split_whitespace().next()
            && let Ok(nanos) = first_field.parse()
        {
            threads.insert(thread, nanos);
        }
    }
    Ok(threads)
}

/// Returns the id of the process or thread that a directory in `/proc` describes, if any.
fn task_id(entry: &fs::DirEntry) -> Option<u32> {
    entry.file_name().to_str()?.parse().ok()
}

/// Returns how long the current thread has run, or has waited for a CPU.
pub(crate) fn busy_time_of_thread() -> Result<Duration> {
    let path = "/proc/thread-self/schedstat";
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    let nanos = text.split_whitespace().take(2).map(str::parse::<u64>);
    Ok(Duration::from_nanos(nanos.sum::<Result<_, _>>()?))
}

/// Measures how much CPU time the host of a virtual machine gives to others, which makes all times longer.
pub(crate) struct Steal {
    stolen: u64,
    total: u64,
}

impl Steal {
    /// Begins to measure.
    pub(crate) fn start() -> Result<Steal> {
        Steal::parse(&fs::read_to_string("/proc/stat")?).context("/proc/stat is not as expected")
    }

    fn parse(stat: &str) -> Option<Steal> {
        let ticks = stat
            .split_whitespace()
            .skip(1)
            .take(8)
            .map(|word| word.parse().ok());
        let ticks: Vec<u64> = ticks.collect::<Option<_>>()?;
        Some(Steal {
            stolen: *ticks.get(7)?,
            total: ticks.iter().sum(),
        })
    }

    /// Returns the stolen share of all CPU time since the start.
    pub(crate) fn share(&self) -> Result<f64> {
        let now = Steal::start()?;
        Ok(now.stolen.saturating_sub(self.stolen) as f64
            / now.total.saturating_sub(self.total).max(1) as f64)
    }
}

/// Name of the figure for [`Steal::share`].
pub(crate) const STOLEN: &str = "share of CPU time stolen by the host";

/// Parses user and system time from `/proc/PID/stat`.
fn process_ticks(stat: &str) -> Option<u64> {
    Some(stat_field(stat, 14)? + stat_field(stat, 15)?)
}

/// Returns a field of `/proc/PID/stat` by its number in proc(5).
fn stat_field(stat: &str, number: usize) -> Option<u64> {
    // The second field is the program name in parentheses, which may contain any character.
    stat.rsplit_once(')')?
        .1
        .split_whitespace()
        .nth(number - 3)?
        .parse()
        .ok()
}

/// Returns a process and its children.
pub(crate) fn family(parent: u32) -> Result<Vec<u32>> {
    let children = fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| task_id(&entry))
        .filter(|&pid| is_child_of(pid, parent));
    Ok(children.chain([parent]).collect())
}

fn is_child_of(pid: u32, parent: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat"))
        .is_ok_and(|stat| stat_field(&stat, 4) == Some(parent.into()))
}

/// Returns the CPU time that a process and its children have used so far, including the children that have ended.
pub(crate) fn family_cpu(parent: u32) -> Result<Duration> {
    // A child may have ended meanwhile.
    let living = family(parent)?
        .into_iter()
        .filter_map(|pid| Cpu::of(pid).ok());
    let living: Duration = living.map(|cpu| cpu.since(&Cpu::default())).sum();
    Ok(living + ended_children_cpu(parent)?)
}

/// Returns the CPU time of the children that have ended, and for which the process has waited.
pub(crate) fn ended_children_cpu(parent: u32) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{parent}/stat"))?;
    let (user, system) = stat_field(&stat, 16)
        .zip(stat_field(&stat, 17))
        .context("no times of children")?;
    Ok(TICK * u32::try_from(user + system)?)
}

/// Returns the resident memory of a process in bytes, without mapped files: the kernel can reclaim those. etcd maps its
/// database, while Stentor's files are in the same page cache without being mapped.
pub(crate) fn resident(pid: u32) -> Result<u64> {
    memory(pid, "RssAnon:")
}

/// Like [`resident`], with mapped files such as the program itself: what `ps` and `top` show.
pub(crate) fn resident_with_files(pid: u32) -> Result<u64> {
    memory(pid, "VmRSS:")
}

fn memory(pid: u32, label: &str) -> Result<u64> {
    let path = format!("/proc/{pid}/status");
    let status = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let kilobytes = status.lines().find_map(|line| line.strip_prefix(label));
    let kilobytes = kilobytes.and_then(|text| {
        text.trim()
            .trim_end_matches(" kB")
            .trim()
            .parse::<u64>()
            .ok()
    });
    Ok(kilobytes.with_context(|| format!("{path} has no line {label}"))? * 1024)
}

/// Returns the number of the last CPU on which this process may run.
pub(crate) fn last_allowed_cpu() -> Result<u32> {
    let status = fs::read_to_string("/proc/self/status")?;
    let list = status
        .lines()
        .find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    let last = list.and_then(|list| list.trim().rsplit([',', '-']).next()?.parse().ok());
    last.context("/proc/self/status lists no CPUs")
}

/// Waits until the file system of a directory has written everything.
pub(crate) fn sync_file_system(directory: &Path) -> Result<()> {
    let directory = File::open(directory)?;
    #[cfg(target_os = "linux")]
    rustix::fs::syncfs(&directory)?;
    Ok(directory.sync_all()?)
}

/// Evicts the files of a directory from the page cache. No process may have them mapped.
pub(crate) fn forget(directory: &Path) -> Result<()> {
    for entry in
        fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?
    {
        let path = entry?.path();
        if path.is_dir() {
            forget(&path)?;
        }
        if !path.is_file() {
            continue;
        }

        let file = match File::open(&path) {
            // A running server may have removed it meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            file => file.with_context(|| format!("cannot open {}", path.display()))?,
        };

        // Only data on disk can be evicted.
        file.sync_all()?;
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
    fn cpu_time_includes_ended_threads() {
        let before = Cpu::own().unwrap();
        let spinner = std::thread::spawn(|| {
            let start = Cpu::own().unwrap();
            while Cpu::own().unwrap().since(&start) < Duration::from_millis(100) {
                std::hint::black_box((0..1000).sum::<u64>());
            }
        });
        spinner.join().unwrap();

        let used = Cpu::own().unwrap().since(&before);
        // The thread has ended, so both process times may be off by two ticks.
        assert!(used >= Duration::from_millis(40), "{used:?}");
        assert!(resident(std::process::id()).unwrap() > 100_000);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
    fn cpu_time_of_a_family_includes_ended_children() {
        // The child spins until its limit of one second ends it.
        let script = "(ulimit -c 0; ulimit -t 1; while :; do :; done); echo; read line";
        let piped = std::process::Stdio::piped;
        let mut shell = std::process::Command::new("sh");
        let mut shell = shell
            .args(["-c", script])
            .stdin(piped())
            .stdout(piped())
            .stderr(piped())
            .spawn()
            .unwrap();
        std::io::Read::read_exact(shell.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        assert!(family(std::process::id()).unwrap().contains(&shell.id()));
        assert!(family_cpu(shell.id()).unwrap() >= Duration::from_millis(500));
        shell.wait().unwrap();
    }

    #[test]
    fn stolen_time_is_a_part_of_all_time_without_guests() {
        let steal = Steal::parse("cpu  1 2 3 4 5 6 7 8 100 200\ncpu0 1 2 3").unwrap();
        assert_eq!((steal.stolen, steal.total), (8, 36));
    }

    #[test]
    fn parses_a_stat_line_with_an_unusual_name() {
        let line = "12 (a) b (c)) S 1 2 3 4 5 6 7 8 9 10 400 25 0 0 20 0 1 0 99";
        assert_eq!(process_ticks(line), Some(425));
    }
}
