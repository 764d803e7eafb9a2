//! Clusters of three members.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use stentor_proto::etcdserverpb::PutRequest;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::{Size, calls};
use crate::figures::{Figures, Unit, median};
use crate::load::TIMEOUT;
use crate::load::connection::Call;
use crate::target::Target;

pub(super) const FAILOVER: &str = "kill of the leader to the first write accepted";

/// Measures puts of random keys. A single client uses the leader, several use all members.
pub(super) async fn put(target: &mut Target, size: Size, clients: usize) -> Result<Figures> {
    target.lead_first().await?;
    calls::put(target, size, clients).await
}

/// Measures linearizable gets through all members.
pub(super) async fn get(target: &mut Target, size: Size) -> Result<Figures> {
    target.lead_first().await?;
    calls::get(target, size).await
}

/// Measures the time from killing the leader to the first successful write. All members are running each time.
pub(super) async fn failover(target: &mut Target, size: Size) -> Result<Figures> {
    let mut times = Vec::new();
    for _ in 0..size.pick(1, 5, 15) {
        times.push(fail_over_once(target).await?.as_secs_f64() * 1e6);
    }
    let fastest = times.iter().copied().fold(f64::INFINITY, f64::min);
    let slowest = times.iter().copied().fold(0.0, f64::max);

    let mut figures = Figures::default();
    figures.push(FAILOVER, Unit::Micros, median(times));
    figures.push("the fastest", Unit::Micros, fastest);
    figures.push("the slowest", Unit::Micros, slowest);
    Ok(figures)
}

/// Kills the leader, and restarts it once another member has accepted a write. Returns the time until that write.
async fn fail_over_once(target: &mut Target) -> Result<Duration> {
    target.lead_first().await?;
    let mut survivors = Vec::new();
    for endpoint in &target.endpoints()[1..] {
        survivors.push(Call::connect(endpoint, "KV/Put").await?);
    }

    target.kill()?;
    let start = Instant::now();
    timeout(TIMEOUT, first_write(&survivors))
        .await
        .context("no write was accepted")?;
    let outage = start.elapsed();

    target.restart()?;
    // The restarted member has caught up once it accepts a put.
    for endpoint in target.endpoints() {
        write(Call::connect(endpoint, "KV/Put").await?).await?;
    }
    Ok(outage)
}

async fn write(put: Call) -> Result<()> {
    put.send(&PutRequest {
        key: "failover".into(),
        value: "v".into(),
        ..Default::default()
    })
    .await
}

/// Starts a write every 5 ms until one succeeds. Earlier ones may never return, if they went to the dead leader.
pub(super) async fn first_write(members: &[Call]) {
    let mut attempts = JoinSet::new();
    let mut ticks = interval(Duration::from_millis(5));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for member in members.iter().cycle() {
        tokio::select! {
            _ = ticks.tick() => drop(attempts.spawn_local(write(member.clone()))),
            // Errors are expected while there is no leader.
            Some(Ok(Ok(()))) = attempts.join_next() => return,
        }
    }
}
