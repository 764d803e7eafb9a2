//! When, where and with which programs figures were measured.

use std::fmt;
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::figures::{Unit, median};
use crate::report::read;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// Date in UTC.
    pub(crate) date: String,
    /// Processors, memory, kernel, congestion control and file system.
    pub(crate) machine: String,
    /// Median time to append 512 bytes to a file and call `fdatasync`, in microseconds.
    pub(crate) sync_micros: f64,
    /// Commit of Stentor's binary, if known.
    pub(crate) commit: Option<String>,
    /// Version of the peer, if there is one.
    pub(crate) peer: Option<String>,
}

impl Origin {
    /// Describes this machine, whose servers store their data in the temporary directory.
    pub(crate) fn here(commit: Option<String>, peer: Option<String>) -> Result<Origin> {
        Ok(Origin {
            machine: describe_machine()?,
            date: jiff::Timestamp::now().strftime("%F").to_string(),
            sync_micros: sync_micros()?,
            commit,
            peer,
        })
    }
}

/// Returns the text for [`Origin::machine`]. Warns if the temporary directory is not on a disk.
fn describe_machine() -> Result<String> {
    let memory = read("/proc/meminfo")?;
    let processors = read("/proc/cpuinfo")?;
    let kilobytes: f64 = field(&memory, "MemTotal")
        .context("no MemTotal")?
        .trim_end_matches(" kB")
        .parse()?;

    let mounts = read("/proc/self/mounts")?;
    let file_system = file_system(&mounts, &std::env::temp_dir().canonicalize()?)
        .unwrap_or("an unknown file system");
    if matches!(file_system, "tmpfs" | "ramfs") {
        eprintln!(
            "warning: the servers' data is in memory, where syncs are free: set TMPDIR to a directory on a disk"
        );
    }

    Ok(format!(
        "{} CPUs ({}, {}), {:.0} GiB of memory, Linux {} with TCP {}, data on {file_system}",
        std::thread::available_parallelism()?,
        field(&processors, "model name").unwrap_or("unnamed"),
        std::env::consts::ARCH,
        kilobytes / f64::from(1 << 20),
        read("/proc/sys/kernel/osrelease")?.trim(),
        read("/proc/sys/net/ipv4/tcp_congestion_control")?.trim(),
    ))
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.date)?;
        if let Some(commit) = &self.commit {
            write!(f, " at commit {commit}")?;
        }

        write!(
            f,
            ": {}, where a synced write takes {}",
            self.machine,
            Unit::Micros.round(self.sync_micros, None)
        )?;

        if let Some(peer) = &self.peer {
            write!(f, ". Compared with {peer}")?;
        }
        Ok(())
    }
}

/// Returns the value of the first line `name: value`.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines()
        .filter_map(|line| line.split_once(':'))
        .find(|(key, _)| key.trim() == name)
        .map(|line| line.1.trim())
}

/// Finds the file system of a path in the table of mounts.
fn file_system<'a>(mounts: &'a str, path: &Path) -> Option<&'a str> {
    let mounts = mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(1).zip(line.split(' ').nth(2)));
    Some(
        mounts
            .filter(|(point, _)| path.starts_with(point))
            .max_by_key(|(point, _)| point.len())?
            .1,
    )
}

fn sync_micros() -> Result<f64> {
    let mut file = tempfile::tempfile()?;
    let mut times = Vec::new();
    for _ in 0..101 {
        let start = Instant::now();
        file.write_all(&[7; 512])?;
        file.sync_data()?;
        times.push(start.elapsed().as_secs_f64() * 1e6);
    }
    Ok(median(times))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_mount_is_used() {
        let mounts = "dev / ext4 rw 0 0\ntmp /tmp tmpfs rw 0 0\nother /tmpx xfs rw 0 0\n";
        assert_eq!(file_system(mounts, Path::new("/tmp/a")), Some("tmpfs"));
        assert_eq!(file_system(mounts, Path::new("/tmpy/a")), Some("ext4"));
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
    fn describes_this_machine() {
        let origin = Origin::here(Some("abc".into()), None).unwrap();
        assert!(
            origin.sync_micros > 0.0 && origin.to_string().contains("commit abc: "),
            "{origin}"
        );
    }
}
