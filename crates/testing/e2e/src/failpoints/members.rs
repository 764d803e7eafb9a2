//! Failpoints in a cluster of three: one member is killed while the others continue, and slow disks.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use stentor_harness::process::Server;
use stentor_proto::etcdserverpb::{PutRequest, RangeRequest, StatusRequest};

use super::control::Control;
use super::{FAILPOINT_TIMEOUT, Options, Work, check_end, work_for};
use crate::client::Client;
use crate::crash::Report;

/// Keep a short log, so that lagging members need a snapshot.
const FLAGS: [&str; 2] = ["--snapshot-count=50", "--snapshot-catchup-entries=20"];
/// Number of writes between checks.
const WRITES: u64 = 100;

pub(super) struct Cluster {
    servers: Vec<Server>,
    pub(super) controls: Vec<Control>,
    /// Acknowledged pairs.
    written: BTreeMap<Bytes, Bytes>,
    sent: u64,
}

/// Kills a member at each of these failpoints.
pub(super) async fn run(options: &Options, points: &[String], report: &mut Report) -> Result<()> {
    let mut servers = Server::start_cluster(&options.server, 3, &FLAGS)?;
    let controls = servers.iter_mut().map(Control::of).collect::<Result<_>>()?;
    let mut cluster = Cluster { servers, controls, written: BTreeMap::new(), sent: 0 };
    for n in 0..cluster.servers.len() {
        cluster.servers[n].restart()?;
    }
    for point in points {
        let reached = match work_for(point) {
            Work::Lag => cluster.crash_during_snapshot(point).await,
            _ => cluster.crash_follower(point).await,
        };
        let member = reached.with_context(|| point.clone())?;
        cluster.check(member).await.with_context(|| format!("after the crash at {point}"))?;
        report.add("crashes at a failpoint", 1);
        report.add("crashes in a cluster of three", 1);
    }
    cluster.slow_follower(report).await.context("a follower's disk was slow")?;
    cluster.slow_leader(report).await.context("the leader's disk was slow")?;
    report.add("acknowledged writes", cluster.written.len());
    Ok(())
}

impl Cluster {
    /// Kills a follower. Returns which one, after restarting it.
    async fn crash_follower(&mut self, point: &str) -> Result<usize> {
        let follower = self.follower().await?;
        self.controls[follower].set(point, "panic")?;
        self.write(WRITES).await?;
        check_end(point, &mut self.servers[follower]).await?;
        self.servers[follower].restart()?;
        Ok(follower)
    }

    /// Kills a member that receives a snapshot. Returns which one, after restarting it.
    async fn crash_during_snapshot(&mut self, point: &str) -> Result<usize> {
        let follower = self.follower().await?;
        let deadline = Instant::now() + FAILPOINT_TIMEOUT;
        loop {
            self.servers[follower].kill();
            self.write(WRITES).await?;
            self.servers[follower].set_variable("GOFAIL_FAILPOINTS", Some(&format!("{point}=panic")));
            self.servers[follower].spawn()?;
            // The member has either ended or caught up, if the log of the others still contained the missing entries.
            if !self.catches_up(follower).await? {
                break;
            }
            ensure!(Instant::now() < deadline, "the member has caught up from the log, without a snapshot");
        }
        check_end(point, &mut self.servers[follower]).await?;
        self.servers[follower].set_variable("GOFAIL_FAILPOINTS", None);
        self.servers[follower].restart()?;
        Ok(follower)
    }

    /// Returns true once a restarted member has applied the last write, or false if its process has ended.
    async fn catches_up(&mut self, member: usize) -> Result<bool> {
        let deadline = Instant::now() + FAILPOINT_TIMEOUT;
        let (key, value) = self.written.last_key_value().context("nothing was written")?;
        let (key, value) = (key.clone(), value.clone());
        let mut client = Client::lazy(&self.servers[member].endpoint())?;
        while Instant::now() < deadline {
            if self.servers[member].exit_status()?.is_some() {
                return Ok(false);
            }
            let range = RangeRequest { key: key.clone(), ..RangeRequest::default() };
            match client.kv.range(range).await {
                Ok(found) if found.get_ref().kvs.first().is_some_and(|pair| pair.value == value) => return Ok(true),
                _ => tokio::time::sleep(super::POLL_INTERVAL).await,
            }
        }
        bail!("the member has neither ended nor caught up; the end of its log:\n{}", self.servers[member].log_tail())
    }

    /// Writes a number of pairs through the leader.
    pub(super) async fn write(&mut self, count: u64) -> Result<()> {
        let deadline = Instant::now() + FAILPOINT_TIMEOUT;
        let mut client = Client::lazy(&self.servers[self.leader().await?].endpoint())?;
        let until = self.sent + count;
        while self.sent < until {
            // Keys are in the order of their writes.
            let (key, value) = (Bytes::from(format!("{:08}", self.sent)), Bytes::from(format!("value {}", self.sent)));
            let put = PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() };
            match client.kv.put(put).await {
                Ok(_) => {
                    self.written.insert(key, value);
                    self.sent += 1;
                }
                Err(status) if Instant::now() > deadline => return Err(status).context("no write was accepted"),
                // There may be a new leader.
                Err(_) => client = Client::lazy(&self.servers[self.leader().await?].endpoint())?,
            }
        }
        Ok(())
    }

    /// Checks that this member has all acknowledged writes.
    pub(super) async fn check(&mut self, member: usize) -> Result<()> {
        let mut client = Client::connect(&self.servers[member].endpoint()).await?;
        let everything = Bytes::from_static(b"\0");
        let range = RangeRequest { key: everything.clone(), range_end: everything, ..RangeRequest::default() };
        // This read is linearizable, so it waits for the member to catch up.
        let pairs = client.kv.range(range).await?.into_inner().kvs;
        let found: BTreeMap<_, _> = pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
        let lost = self.written.iter().find(|(key, value)| found.get(*key) != Some(value));
        ensure!(lost.is_none(), "{lost:?} was acknowledged, but is missing");
        ensure!(found.len() == self.written.len(), "{} pairs of {}", found.len(), self.written.len());
        Ok(())
    }

    pub(super) async fn follower(&self) -> Result<usize> {
        Ok((self.leader().await? + 1) % self.servers.len())
    }

    /// Returns the leader.
    pub(super) async fn leader(&self) -> Result<usize> {
        let deadline = Instant::now() + FAILPOINT_TIMEOUT;
        while Instant::now() < deadline {
            for (n, server) in self.servers.iter().enumerate() {
                let mut client = Client::lazy(&server.endpoint())?;
                let Ok(status) = client.maintenance.status(StatusRequest {}).await else { continue };
                let status = status.into_inner();
                if status.leader != 0 && status.header.is_some_and(|header| header.member_id == status.leader) {
                    return Ok(n);
                }
            }
            tokio::time::sleep(super::POLL_INTERVAL).await;
        }
        bail!("no leader for {FAILPOINT_TIMEOUT:?}")
    }
}
