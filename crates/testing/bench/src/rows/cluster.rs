//! Clusters of three members.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use stentor_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::events::CPU;
use super::{Size, calls, deliver, writers};
use crate::figures::{Figures, Unit, median};
use crate::load::TIMEOUT;
use crate::load::clients::{Done, Pace, Until};
use crate::load::connection::Call;
use crate::load::keys::Keys;
use crate::load::watchers::{Delivery, Streams, watch_key};
use crate::target::{Target, Used};

pub(super) const SHARE: &str = "fan-out through all: the busiest member's part";
pub(super) const FAILOVER: &str = "kill of the leader to the first write accepted";

/// Measures puts of random keys. A single client uses the leader, several use all members.
pub(super) async fn put(target: &mut Target, size: Size, clients: usize) -> Result<Figures> {
    target.lead_first().await?;
    calls::put(target, size, clients).await
}

/// Measures linearizable gets through all members.
pub(super) async fn get(target: &mut Target, size: Size) -> Result<Figures> {
    target.lead_first().await?;
    calls::get(target, size, false).await
}

/// Measures watchers of one key on the leader, then spread over all members. Events have a fixed rate, so both cases
/// have the same work.
pub(super) async fn fanout(target: &mut Target, size: Size) -> Result<Figures> {
    target.lead_first().await?;
    let (watchers, connections) = size.or_tiny((1_200, 12), (24, 3));
    let keys = Keys::new("fanout/", 1);
    let phase = Until::Elapsed(size.phase());
    let writers = writers(target, 4, &keys, Pace::Open(size.or_tiny(200.0, 100.0))).await?;
    writers.run(Until::Elapsed(size.warm_up())).await?;
    let per_put = |done: &Done, used: &Used| -> Vec<f64> {
        used.members.iter().map(|cpu| cpu.as_secs_f64() * 1e6 / done.calls as f64).collect()
    };
    let (done, used) = target.measure(writers.run(phase.clone())).await?;
    let unwatched = per_put(&done, &used);
    let mut newest = done.revision;

    let mut figures = Figures::default();
    let mut delivery = Delivery::default();
    let mut busiest = Vec::new();
    for endpoints in [&target.endpoints()[..1], target.endpoints()] {
        let mut streams = Streams::open(endpoints, connections, connections).await?;
        // "From now on" would include earlier writes on a member that has not applied them yet.
        streams
            .create(watchers, |_| WatchCreateRequest { start_revision: newest + 1, ..watch_key(keys.get(0)) })
            .await?;
        let (done, used) = deliver(target, &writers, phase.clone(), &streams, watchers as u64).await?;
        newest = done.revision;
        let watched = per_put(&done, &used);
        let of_events = watched.iter().zip(&unwatched).map(|(with, without)| (with - without).max(0.0));
        busiest.push(of_events.clone().fold(0.0, f64::max));
        delivery.add(streams.seen().events);
        if endpoints.len() > 1 {
            figures.push(CPU, Unit::Micros, used.per(done.calls * watchers as u64));
            figures.push(format!("{CPU}, puts aside"), Unit::Micros, of_events.sum::<f64>() / watchers as f64);
            figures.puts(&done);
            figures.latency("event", &streams.seen().latency);
            figures.usage(&used);
        }
    }
    figures.ratio(SHARE, busiest[1], busiest[0]);
    figures.delivery(delivery);
    Ok(figures)
}

/// Measures the time from killing the leader to the first successful write. All members are running each time.
pub(super) async fn failover(target: &mut Target, size: Size) -> Result<Figures> {
    let mut times = Vec::new();
    for _ in 0..size.pick(1, 5, 15) {
        target.lead_first().await?;
        let mut survivors = Vec::new();
        for endpoint in &target.endpoints()[1..] {
            survivors.push(Call::connect(endpoint, "KV/Put").await?);
        }
        target.kill()?;
        let start = Instant::now();
        timeout(TIMEOUT, first_write(&survivors)).await.context("no write was accepted")?;
        times.push(start.elapsed().as_secs_f64() * 1e6);
        target.restart()?;
        // The restarted member has caught up once it accepts a put.
        for endpoint in target.endpoints() {
            write(Call::connect(endpoint, "KV/Put").await?).await?;
        }
    }
    let mut figures = Figures::default();
    figures.push(FAILOVER, Unit::Micros, median(times.clone()));
    figures.push("the fastest", Unit::Micros, times.iter().copied().fold(f64::INFINITY, f64::min));
    figures.push("the slowest", Unit::Micros, times.iter().copied().fold(0.0, f64::max));
    Ok(figures)
}

async fn write(put: Call) -> Result<()> {
    put.send(&PutRequest { key: "failover".into(), value: "v".into(), ..Default::default() }).await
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
