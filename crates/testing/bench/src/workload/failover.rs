//! Time from kill -9 of the leader to the first successful write.

use std::slice;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use stentor_proto::etcdserverpb::PutRequest;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::cluster::lead_first;
use super::{Options, median};
use crate::connection::{Call, Connection, Windows};
use crate::endpoint::Endpoint;
use crate::figures::{Figures, Unit};
use crate::goals::{Goal, Threshold};
use crate::scan::Answer;
use crate::target::Target;
use crate::watchers::TIMEOUT;
use crate::wire::framed;

const TIME: &str = "kill of the leader to the first write accepted";
/// Interval between write attempts. Earlier attempts may never return, if they were forwarded to the dead leader.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(5);

pub(super) const GOALS: [Goal; 1] = [Goal::new(TIME, Threshold::TimesAtMost(1.0))];

/// Kills the leader several times. All members are running each time.
pub(super) async fn run(target: &mut Target, options: &Options) -> Result<Figures> {
    if !target.restarts() {
        bail!("only members that were started by this program can be killed");
    }
    let rounds = options.pick(1, 5, 15);
    let mut times = Vec::new();
    for round in 0..rounds {
        lead_first(target).await?;
        let survivors = connect(&target.endpoints()[1..]).await?;
        target.kill()?;
        let start = Instant::now();
        timeout(TIMEOUT, first_write(&survivors)).await.context("no write was accepted")??;
        times.push(start.elapsed().as_secs_f64() * 1e6);
        target.restart().with_context(|| format!("round {round}"))?;
        // The restarted member has caught up once it accepts a put.
        for endpoint in target.endpoints() {
            put(&connect(slice::from_ref(endpoint)).await?[0]).await?;
        }
    }
    let mut figures = Figures::default();
    let [fastest, slowest] = [f64::min as fn(f64, f64) -> f64, f64::max].map(|f| times.iter().copied().reduce(f));
    figures.push(TIME, Unit::Micros, median(times));
    figures.push("the fastest", Unit::Micros, fastest.unwrap_or_default());
    figures.push("the slowest", Unit::Micros, slowest.unwrap_or_default());
    figures.push("server RSS", Unit::Bytes, target.resident()? as f64);
    figures.push("answers", Unit::Count, f64::from(rounds));
    figures.push("wrong answers", Unit::Count, 0.0);
    Ok(figures)
}

async fn connect(endpoints: &[Endpoint]) -> Result<Vec<Call>> {
    let mut calls = Vec::new();
    for endpoint in endpoints {
        calls.push(Connection::open(endpoint, Windows::LARGE).await?.method("etcdserverpb.KV/Put")?);
    }
    Ok(calls)
}

async fn put(call: &Call) -> Result<()> {
    let put = PutRequest { key: "failover".into(), value: "v".into(), ..Default::default() };
    let mut answer = Answer::default();
    call.exchange(framed(&put), |message| answer.read(message)).await
}

/// Writes to all members repeatedly until one succeeds.
async fn first_write(members: &[Call]) -> Result<()> {
    let mut tries = JoinSet::new();
    let mut ticks = interval(ATTEMPT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut next = members.iter().cycle();
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let call = next.next().context("no member accepts writes")?.clone();
                tries.spawn_local(async move { put(&call).await });
            }
            // Errors are expected while there is no leader.
            Some(Ok(Ok(()))) = tries.join_next() => return Ok(()),
        }
    }
}
