//! Distributes runs over several processes. Threads would make runs depend on each other, because tokio's task ids are
//! unique per process.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;

use anyhow::{Context as _, Result, ensure};

use crate::reached::Reached;

/// Result of some runs.
#[derive(Default)]
pub(crate) struct Summary {
    /// Number of failed runs.
    pub(crate) failed: u64,
    /// Situations reached by all runs.
    pub(crate) reached: Reached,
}

/// Prefix of output lines that are meant for the parent process.
const REPORT_PREFIX: &str = "= ";
const FAILED: &str = "failed";
/// Reports a finished run.
const RUN: &str = "= run";
/// Number of runs between progress messages.
const PROGRESS_INTERVAL: u64 = 100;

/// Reports a finished run to the parent process.
pub(crate) fn report_run() {
    println!("{RUN}");
}

impl Summary {
    /// Reports the result to the parent process.
    pub(crate) fn report(&self) {
        println!("{REPORT_PREFIX}{FAILED} {}", self.failed);
        self.reached
            .rows()
            .iter()
            .for_each(|(name, count)| println!("{REPORT_PREFIX}{name} {count}"));
    }

    /// Adds a reported line. Returns `None` if it is not a report.
    fn take(&mut self, line: &str) -> Option<()> {
        let (name, count) = line.strip_prefix(REPORT_PREFIX)?.split_once(' ')?;
        let counter = if name == FAILED {
            &mut self.failed
        } else {
            self.reached.count_of(name)?
        };
        *counter += count.parse::<u64>().ok()?;
        Some(())
    }
}

/// Splits the runs between `jobs` processes with the arguments of this one, forwards their output, and prints progress.
pub(crate) fn share(jobs: u64, runs: u64) -> Result<Summary> {
    let mut children = (0..jobs)
        .map(|part| start(part, jobs))
        .collect::<Result<Vec<_>>>()?;

    let (lines, printed) = mpsc::channel();
    for child in &mut children {
        let output = child
            .stdout
            .take()
            .context("a process has no standard output")?;
        let lines = lines.clone();
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if lines.send(line).is_err() {
                    break;
                }
            }
        });
    }
    drop(lines);

    let mut found = Summary::default();
    let mut done = 0;
    for line in printed {
        if line == RUN {
            done += 1;
            if done % PROGRESS_INTERVAL == 0 && done < runs {
                println!("{done} of {runs} runs");
            }
        } else if found.take(&line).is_none() {
            println!("{line}");
        }
    }

    for mut child in children {
        let status = child.wait()?;
        ensure!(
            status.success(),
            "a process of the simulation ended with {status}"
        );
    }
    Ok(found)
}

fn start(part: u64, of: u64) -> Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).args([
        "--part",
        &part.to_string(),
        "--of",
        &of.to_string(),
    ]);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("can't start a process of the simulation")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_processes_report_to_their_parent() {
        let mut found = Summary::default();
        for line in ["= failed 2", "= kills 3", "= kills 4"] {
            assert_eq!(found.take(line), Some(()), "{line}");
        }
        assert_eq!((found.failed, found.reached.kills), (2, 7));
        for line in [
            "seed 3 failed; repeat it",
            "= unheard_of 1",
            "= kills many",
            "= kills",
        ] {
            assert_eq!(found.take(line), None, "{line}");
        }
    }
}
