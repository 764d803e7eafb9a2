//! Kills a server at each of its failpoints: sets the failpoint to `panic`, works until the process has ended there,
//! restarts it, and checks everything that was acknowledged.
//!
//! The server provides the list of failpoints. It is an error if one is never reached.

mod control;
mod members;
mod single;
mod slow;

use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use stentor_harness::process::Server;

use crate::report::Report;

/// Time after which a failpoint counts as unreachable.
const FAILPOINT_TIMEOUT: Duration = Duration::from_secs(60);
/// Polling interval for a starting member.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SIGABRT: i32 = 6;

/// Options of a run.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Options {
    /// The server, built with failpoints.
    pub server: PathBuf,
    pub seed: u64,
}

/// Operations besides writes that trigger a failpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    /// None.
    Writes,
    /// Compactions that wait for their space to be reclaimed.
    Compact,
    Defragment,
    /// Streamed ranges.
    Stream,
    /// Adding and removing learners.
    Members,
    /// Writes in a cluster, on a follower.
    Replicate,
    /// A member of a cluster has missed so much that it needs the whole store.
    Lag,
}

/// Returns the work that reaches a failpoint.
fn work_for(point: &str) -> Work {
    match point {
        "defragBeforeCopy" => Work::Defragment,
        "beforeRangeStreamChunk" => Work::Stream,
        "beforeApplyOneConfChange" => Work::Members,
        "raftBeforeFollowerSend" => Work::Replicate,
        "raftBeforeApplySnap" | "raftAfterApplySnap" | "applyBeforeOpenSnapshot" => Work::Lag,
        compaction if compaction.starts_with("compact") => Work::Compact,
        _ => Work::Writes,
    }
}

/// Kills the server at each of its failpoints.
///
/// # Errors
/// The failpoint was not reached, or acknowledged data is lost or inconsistent. The error names the failpoint.
pub async fn run(options: &Options) -> Result<Report> {
    let mut report = Report::default();
    let rest = single::run(options, &mut report).await?;
    members::run(options, &rest, &mut report).await?;
    Ok(report)
}

/// Waits until the process has ended, and checks that it did so at this failpoint.
async fn check_end(point: &str, server: &mut Server) -> Result<()> {
    let status = server.ended().await?;
    let log = server.log_tail();

    let is_logged = log
        .lines()
        .any(|line| line.contains("a failpoint ends the process") && line.contains(point));
    let ended_there = status.signal() == Some(SIGABRT) && is_logged;
    ensure!(
        ended_there,
        "the process has ended with {status}, but not at {point}; the end of its log:\n{log}"
    );
    Ok(())
}
