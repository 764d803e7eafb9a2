//! Failpoints in a cluster of three: one member is killed while the others continue, and slow disks.

use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::Processes;
use stentor_harness::requests::put;
use stentor_proto::etcdserverpb::RangeRequest;

use super::control::Control;
use super::{FAILPOINT_TIMEOUT, Options, Work, check_end, work_for};
use crate::report::Report;

/// Keep a short log, so that lagging members need a snapshot.
const FLAGS: [&str; 2] = ["--snapshot-count=50", "--snapshot-catchup-entries=20"];
/// Number of writes between checks.
const WRITES: u64 = 100;

/// A cluster with failpoints, and what was written to it.
pub(super) struct Trial {
    cluster: Processes,
    pub(super) controls: Vec<Control>,
    /// Number of acknowledged writes: see [`pair`].
    written: u64,
}

/// Returns the key and the value of a write. Keys are in the order of their writes.
fn pair(number: u64) -> (String, String) {
    (format!("{number:08}"), format!("value {number}"))
}

/// Kills a member at each of these failpoints.
pub(super) async fn run(options: &Options, points: &[String], report: &mut Report) -> Result<()> {
    let mut cluster = Processes::new(&options.server, 3, &FLAGS)?;
    let controls = cluster.servers.iter_mut().map(Control::of).collect();
    let mut trial = Trial {
        cluster: cluster.start()?,
        controls,
        written: 0,
    };

    for point in points {
        let reached = match work_for(point) {
            Work::Lag => trial.crash_during_snapshot(point).await,
            _ => trial.crash_follower(point).await,
        };
        let member = reached.with_context(|| point.clone())?;
        trial
            .check(member)
            .await
            .with_context(|| format!("after the crash at {point}"))?;
        report.add("crashes at a failpoint", 1);
        report.add("crashes in a cluster of three", 1);
    }

    trial
        .slow_follower(report)
        .await
        .context("a follower's disk was slow")?;
    trial
        .slow_leader(report)
        .await
        .context("the leader's disk was slow")?;
    report.add("acknowledged writes", trial.written as usize);
    Ok(())
}

impl Trial {
    /// Kills a follower. Returns which one, after restarting it.
    async fn crash_follower(&mut self, point: &str) -> Result<usize> {
        let follower = self.follower().await?;
        self.controls[follower].set(point, "panic")?;
        self.write(WRITES).await?;
        check_end(point, &mut self.cluster[follower]).await?;
        self.cluster[follower].restart()?;
        Ok(follower)
    }

    /// Kills a member that receives a snapshot. Returns which one, after restarting it.
    async fn crash_during_snapshot(&mut self, point: &str) -> Result<usize> {
        let follower = self.follower().await?;
        let deadline = Instant::now() + FAILPOINT_TIMEOUT;
        loop {
            self.cluster[follower].kill();
            self.write(WRITES).await?;
            self.cluster[follower]
                .set_variable("GOFAIL_FAILPOINTS", Some(&format!("{point}=panic")));
            self.cluster[follower].spawn()?;

            // The member has either ended or caught up, if the log of the others still contained the missing entries.
            if !self.catches_up(follower).await? {
                break;
            }
            ensure!(
                Instant::now() < deadline,
                "the member has caught up from the log, without a snapshot"
            );
        }

        check_end(point, &mut self.cluster[follower]).await?;
        self.cluster[follower].set_variable("GOFAIL_FAILPOINTS", None);
        self.cluster[follower].restart()?;
        Ok(follower)
    }

    /// Returns true once a restarted member has applied the last write, or false if its process has ended.
    async fn catches_up(&mut self, member: usize) -> Result<bool> {
        let deadline = Instant::now() + FAILPOINT_TIMEOUT;
        let (key, value) = pair(self.written - 1);
        while Instant::now() < deadline {
            if self.cluster[member].exit_status()?.is_some() {
                return Ok(false);
            }
            match self.cluster.get(member, &key).await {
                Ok(Some(found)) if found == value => return Ok(true),
                _ => tokio::time::sleep(super::POLL_INTERVAL).await,
            }
        }
        bail!(
            "the member has neither ended nor caught up; the end of its log:\n{}",
            self.cluster[member].log_tail()
        )
    }

    /// Writes a number of pairs through the leader.
    pub(super) async fn write(&mut self, count: u64) -> Result<()> {
        let deadline = Instant::now() + FAILPOINT_TIMEOUT;
        let mut client = self.cluster.kv(self.leader().await?);
        let until = self.written + count;
        while self.written < until {
            let (key, value) = pair(self.written);
            match client.put(put(&key, value)).await {
                Ok(_) => self.written += 1,
                Err(status) if Instant::now() > deadline => {
                    return Err(status).context("no write was accepted");
                }
                // There may be a new leader.
                Err(_) => client = self.cluster.kv(self.leader().await?),
            }
        }
        Ok(())
    }

    /// Checks that this member has all acknowledged writes.
    pub(super) async fn check(&mut self, member: usize) -> Result<()> {
        let everything = Bytes::from_static(b"\0");
        let range = RangeRequest {
            key: everything.clone(),
            range_end: everything,
            ..RangeRequest::default()
        };
        // This read is linearizable, so it waits for the member to catch up.
        let pairs = self.cluster.kv(member).range(range).await?.into_inner().kvs;

        for (found, (key, value)) in pairs.iter().zip((0..self.written).map(pair)) {
            ensure!(
                found.key == key && found.value == value,
                "{key} was acknowledged, but is missing"
            );
        }
        ensure!(
            pairs.len() as u64 == self.written,
            "{} pairs of {}",
            pairs.len(),
            self.written
        );
        Ok(())
    }

    pub(super) async fn follower(&self) -> Result<usize> {
        Ok((self.leader().await? + 1) % self.cluster.servers.len())
    }

    /// Returns the member that claims to lead. The others needn't agree, since a failpoint may end them at any time.
    pub(super) async fn leader(&self) -> Result<usize> {
        let deadline = Instant::now() + FAILPOINT_TIMEOUT;
        while Instant::now() < deadline {
            for n in self.cluster.members() {
                let Ok(status) = self.cluster.status(n).await else {
                    continue;
                };
                if status.leader != 0
                    && let Some(header) = status.header
                    && header.member_id == status.leader
                {
                    return Ok(n);
                }
            }
            tokio::time::sleep(super::POLL_INTERVAL).await;
        }
        bail!("no leader for {FAILPOINT_TIMEOUT:?}")
    }
}
