//! Clusters of three members: total cost and cost per member.

use std::slice;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use stentor_proto::etcdserverpb::{StatusRequest, StatusResponse};

use super::{CPU, Options, unary};
use crate::connection::{Connection, Windows};
use crate::figures::{Delivery, Figures, Unit, micros_each};
use crate::goals::{Goal, Threshold};
use crate::target::Target;
use crate::watchers::Streams;
use crate::wire::{Keys, Watch, framed};
use crate::writers::{Job, Pace, Until, Writers, Written};

const SHARE: &str = "fan-out through all: the busiest member's part";

pub(super) const PUT_1_GOALS: [Goal; 1] = [Goal::new("put p50", Threshold::TimesAtMost(0.75))];
pub(super) const PUT_100_GOALS: [Goal; 1] = [Goal::new("puts per second", Threshold::TimesAtLeast(2.0))];
pub(super) const GET_GOALS: [Goal; 1] = [Goal::new("server CPU per get", Threshold::TimesAtMost(0.5))];
/// A third, plus 10 % for the members' own work.
pub(super) const FANOUT_GOALS: [Goal; 1] = [Goal::new(SHARE, Threshold::AtMost(0.367))];

/// Measures puts of random keys. A single client uses the leader, several use all members.
pub(super) async fn put(target: &mut Target, options: &Options, clients: usize) -> Result<Figures> {
    lead_first(target).await?;
    unary::put(target, options, clients).await
}

/// Measures linearizable gets through all members.
pub(super) async fn get(target: &mut Target, options: &Options) -> Result<Figures> {
    lead_first(target).await?;
    unary::get(target, options, false).await
}

/// Measures watchers of one key on the leader, then spread over all members. Events have a fixed rate, so both cases
/// have the same work.
pub(super) async fn fanout(target: &mut Target, options: &Options) -> Result<Figures> {
    lead_first(target).await?;
    let watchers = options.watchers.unwrap_or(options.pick(24, 1_200, 1_200));
    let connections = options.connections.unwrap_or(options.pick(3, 12, 12));
    let keys = Keys::new("fanout/", 1, 32);
    let job = Job {
        keys: keys.clone(),
        value_size: options.value_size(),
        writers: options.writers.unwrap_or(4),
        pace: Pace::Open(options.rate.unwrap_or(options.pick(100.0, 200.0, 200.0))),
        until: Until::Elapsed(options.phase()),
    };
    let writers = Writers::connect(target.endpoint(), job.writers).await?;
    writers.run(Job { until: Until::Elapsed(options.warm_up()), ..job.clone() }).await?;
    let none = Phase::run(target, &writers, &job, None).await?;

    let mut newest = none.written.last_revision;
    let mut figures = Figures::default();
    let mut delivery = Delivery::default();
    let mut costs = Vec::new();
    for everywhere in [false, true] {
        let endpoints = if everywhere { target.endpoints() } else { slice::from_ref(target.endpoint()) };
        let mut streams = Streams::connect_all(endpoints, connections, Windows::LARGE).await?;
        streams.open(connections).await?;
        // "From now on" would include earlier writes on a member that has not applied them yet.
        let next = Watch { start_revision: newest + 1, ..Watch::key(keys.get(0)) };
        streams.create(watchers, |_| next.clone()).await?;
        streams.time_events(true);
        let phase = Phase::run(target, &writers, &job, Some((&streams, watchers as u64))).await?;
        newest = phase.written.last_revision;
        let of_events = phase.additional_cost(&none);
        costs.push(of_events.iter().copied().fold(0.0, f64::max));
        if everywhere {
            let sum: f64 = phase.each.iter().sum();
            figures.push(CPU, Unit::Micros, sum / phase.fanout);
            figures.push(format!("{CPU}, puts aside"), Unit::Micros, of_events.iter().sum::<f64>() / phase.fanout);
            figures.written(&phase.written);
            streams.seen(|seen| figures.latency("event", &seen.latency));
            figures.push("generator CPUs", Unit::Share, phase.own_share);
        }
        delivery.add(Delivery::of(&streams, phase.written.puts * watchers as u64));
    }
    if let [alone, busiest] = costs[..] {
        figures.push(SHARE, Unit::Share, busiest / alone.max(1e-9));
    }
    figures.push("server RSS", Unit::Bytes, target.resident()? as f64);
    figures.delivered("", delivery);
    Ok(figures)
}

/// Costs of a phase.
struct Phase {
    written: Written,
    /// CPU time per put on each member, in microseconds.
    each: Vec<f64>,
    /// Events per put.
    fanout: f64,
    own_share: f64,
}

impl Phase {
    async fn run(target: &Target, writers: &Writers, job: &Job, watch: Option<(&Streams, u64)>) -> Result<Phase> {
        let meter = target.meter()?;
        let written = writers.run(job.clone()).await?;
        let mut fanout = 0;
        if let Some((streams, watchers)) = watch {
            streams.wait("events", written.puts * watchers, |seen| seen.events).await?;
            fanout = watchers;
        }
        let own_share = meter.read()?.own_share();
        let each: Vec<f64> =
            meter.members()?.into_iter().map(|used: Duration| micros_each(used, written.puts)).collect();
        ensure!(target.endpoints().len() == each.len(), "the processes of some members are unknown");
        Ok(Phase { written, each, fanout: fanout as f64, own_share })
    }

    /// Additional cost of each member compared with another phase.
    fn additional_cost(&self, other: &Phase) -> Vec<f64> {
        self.each.iter().zip(&other.each).map(|(with, without)| (with - without).max(0.0)).collect()
    }
}

/// Moves the leader to the front.
pub(super) async fn lead_first(target: &mut Target) -> Result<()> {
    for member in 0..target.endpoints().len() {
        if status(target, member).await?.is_some_and(|status| leads(&status)) {
            target.put_first(member);
            return Ok(());
        }
    }
    anyhow::bail!("{} has no leader", target.name)
}

fn leads(status: &StatusResponse) -> bool {
    status.leader != 0 && status.header.as_ref().is_some_and(|header| header.member_id == status.leader)
}

/// Returns a member's status.
async fn status(target: &Target, member: usize) -> Result<Option<StatusResponse>> {
    let endpoint = target.endpoints().get(member).context("no such member")?;
    let call = Connection::open(endpoint, Windows::LARGE).await?.method("etcdserverpb.Maintenance/Status")?;
    let mut body = None;
    let read = |message: &[u8]| {
        body = Some(Bytes::copy_from_slice(message));
        Ok(())
    };
    call.exchange(framed(&StatusRequest::default()), read).await?;
    body.map(|body| StatusResponse::decode(body).context("invalid status")).transpose()
}
