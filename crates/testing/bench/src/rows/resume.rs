//! Agents that watch a prefix each, and resume together after many changes of other keys.

use std::ops::Range;

use anyhow::Result;
use bytes::Bytes;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{RequestOp, TxnRequest, WatchCreateRequest};

use super::cluster::first_write;
use super::{SHORT_REST, Size};
use crate::figures::{Figures, Unit, median};
use crate::load::clients::{Clients, Pace, Until};
use crate::load::connection::{Call, Endpoint};
use crate::load::keys::Keys;
use crate::load::latency::now;
use crate::load::watchers::{Delivery, Streams, watch_all, watch_prefix};
use crate::load::work::{PUTS_PER_FILL, Turn, VALUE_SIZE, Work, put};
use crate::target::Target;

pub(super) const RESTART: &str = "server CPU, 300 agents after a restart";
pub(super) const SPREAD: &str = "server CPU, 500 agents from spread revisions";
pub(super) const ONE_STREAM: &str = "server CPU, 200 watchers on one stream";
pub(super) const GROWTH: &str = "server CPU, 500 agents, 200,000 / 20,000 changes";
pub(super) const BUSY: &str = "server CPU per event, 1,000 busy agents";
pub(super) const ONE_RANGE: &str = "server CPU per event, 500 watchers of one range";
pub(super) const LAST_EVENT: &str = "first connection to last event";
pub(super) const SLOWEST_PUT: &str = "put max";

/// The revision of the first write to a new store.
const FIRST: i64 = 2;

/// Number of prefixes over which [`write_elsewhere`] spreads its changes.
const BUSY_PREFIXES: u64 = 1_000;

/// Puts values of 1 KiB in transactions of `together` keys. Returns the last revision.
async fn write(
    target: &Target,
    numbers: Range<u64>,
    together: u64,
    key: impl Fn(u64) -> Bytes + Send + Sync + 'static,
) -> Result<i64> {
    let transactions = (numbers.end - numbers.start) / together;
    let request = move |turn: Turn| {
        let first = numbers.start + turn.number * together;
        let put = |number| RequestOp { request: Some(Request::RequestPut(put(key(number), 1_024, turn))) };
        TxnRequest { success: (first..first + together).map(put).collect(), ..Default::default() }
    };
    let clients = Clients::connect(target.endpoints(), 8).await?;
    Ok(clients.run(&Work::new("KV/Txn", request), Until::Count(transactions)).await?.revision)
}

async fn write_elsewhere(target: &Target, size: Size, numbers: Range<u64>) -> Result<i64> {
    let key = |number| format!("other/{}/{number}", number % BUSY_PREFIXES).into();
    let revision = write(target, numbers, PUTS_PER_FILL, key).await?;
    target.idle_for(size.rest()).await?;
    Ok(revision)
}

/// Puts one key for each agent. Returns the last revision.
async fn assign(endpoints: &[Endpoint], agents: &Keys) -> Result<i64> {
    let clients = Clients::connect(endpoints, 64).await?;
    Ok(clients.run(&Work::puts(agents, VALUE_SIZE), Until::Count(agents.count())).await?.revision)
}

fn resume(prefix: Bytes, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { start_revision, ..watch_prefix(prefix) }
}

/// Measures resumes, and checks their events.
struct Resumes {
    size: Size,
    delivery: Delivery,
}

impl Resumes {
    /// Returns the server's CPU time in microseconds, from connecting until the watchers have all `events`. Each
    /// has its own connection.
    async fn cpu<T>(
        &mut self,
        target: &Target,
        watchers: u64,
        watch: impl Fn(u64) -> WatchCreateRequest,
        then: impl Future<Output = Result<T>>,
        events: u64,
    ) -> Result<f64> {
        let work = async {
            let mut streams = Streams::open(target.endpoints(), watchers as usize, watchers as usize).await?;
            streams.create(watchers as usize, watch).await?;
            then.await?;
            streams.expect(events).await?;
            Ok(streams)
        };
        let (streams, used) = target.measure(work).await?;
        self.delivery.add(streams.seen().events);
        drop(streams);
        target.idle_for(SHORT_REST.min(self.size.rest())).await?;
        Ok(used.per(1))
    }

    /// Returns how much more CPU time it takes to resume, than to start at the current revision. Agents get their event
    /// after they have reconnected to a server that was killed.
    async fn after_restart(&mut self, target: &mut Target, count: u64) -> Result<f64> {
        let mut costs = [Vec::new(), Vec::new()];
        for round in 0..self.size.or_tiny(5, 1) {
            for (start, costs) in [FIRST, 0].into_iter().zip(&mut costs) {
                let agents = Keys::new(&format!("restart/{round}/{start}/"), count);
                target.restart()?;
                let watch = |agent| resume(agents.get(agent), start);
                costs.push(self.cpu(target, count, watch, assign(target.endpoints(), &agents), count).await?);
            }
        }
        let [resumed, current] = costs.map(median);
        Ok(resumed - current)
    }

    /// Like [`Resumes::after_restart`], for agents that have missed one change each. Their revisions are spread over
    /// `starts`.
    async fn missed(&mut self, target: &Target, count: u64, connections: u64, starts: Range<i64>) -> Result<f64> {
        let agents = Keys::new(&format!("task/{}/", starts.end), count);
        assign(target.endpoints(), &agents).await?;
        let start = |agent| starts.start + (starts.end - starts.start) * agent as i64 / count as i64;
        let mut costs = Vec::new();
        for _ in 0..self.size.or_tiny(21, 1) {
            let mut cpu = async |start: &dyn Fn(u64) -> i64, events| {
                // Connecting costs the same in both cases, and varies by more than their difference.
                let mut streams = Streams::open(target.endpoints(), connections as usize, connections as usize).await?;
                target.idle_for(SHORT_REST.min(self.size.rest())).await?;
                let work = async {
                    streams.create(count as usize, |agent| resume(agents.get(agent), start(agent))).await?;
                    streams.expect(events).await
                };
                let ((), used) = target.measure(work).await?;
                self.delivery.add(streams.seen().events);
                anyhow::Ok(used.per(1))
            };
            costs.push(cpu(&start, count).await? - cpu(&|_| 0, 0).await?);
        }
        Ok(median(costs))
    }
}

async fn nothing() -> Result<()> {
    Ok(())
}

/// Measures the CPU time of resuming, as history grows.
pub(super) async fn cost(target: &mut Target, size: Size) -> Result<Figures> {
    let [few, some, many] = [20_000, 50_000, 200_000].map(|changes| changes / size.pick(100, 10, 1));
    let scaled = |watchers: u64| watchers / size.or_tiny(1, 50);
    let mut resumes = Resumes { size, delivery: Delivery::default() };
    let mut figures = Figures::default();

    let agents = scaled(500);
    let last = write_elsewhere(target, size, 0..few).await?;
    let over_few = resumes.missed(target, agents, agents, FIRST..last).await?;
    write_elsewhere(target, size, few..some).await?;
    figures.push(ONE_STREAM, Unit::Micros, resumes.missed(target, scaled(200), 1, FIRST..FIRST).await?);
    figures.push(RESTART, Unit::Micros, resumes.after_restart(target, scaled(300)).await?);
    let last = write_elsewhere(target, size, some..some + many).await?;
    let first = last + 1 - (many / PUTS_PER_FILL).cast_signed();
    let over_many = resumes.missed(target, agents, agents, first..last).await?;
    figures.push(SPREAD, Unit::Micros, over_many);
    figures.ratio(GROWTH, over_many, over_few);

    // The index helps least if every change concerns somebody.
    let busy = scaled(BUSY_PREFIXES);
    let events = busy * many / BUSY_PREFIXES;
    let watch = |agent| resume(format!("other/{agent}/").into(), first);
    let cpu = resumes.cpu(target, busy, watch, nothing(), events).await?;
    figures.push(BUSY, Unit::Micros, cpu / events as f64);

    let shared = Keys::new("shared/", many);
    let inside = shared.clone();
    let outside = Keys::new("beside/", many);
    let key = move |number: u64| if number.is_multiple_of(10) { inside.get(number) } else { outside.get(number) };
    let last = write(target, 0..many, 10, key).await?;
    target.idle_for(size.rest()).await?;
    let missed = |watcher| (watcher + 1) * (many / 10) / agents;
    let events = (0..agents).map(missed).sum();
    let watch = |watcher| watch_all(&shared, last + 1 - missed(watcher).cast_signed());
    let cpu = resumes.cpu(target, agents, watch, nothing(), events).await?;
    figures.push(ONE_RANGE, Unit::Micros, cpu / events as f64);

    figures.delivery(resumes.delivery);
    Ok(figures)
}

/// Measures a large fleet that reconnects after its server was restarted, or after the leader of its cluster has died.
/// Each agent has missed one change at the start of history, and then gets a new one.
pub(super) async fn fleet(target: &mut Target, size: Size) -> Result<Figures> {
    let agents = Keys::new("task/", size.pick(20, 1_000, 10_000));
    assign(target.endpoints(), &agents).await?;
    write_elsewhere(target, size, 0..100 * agents.count()).await?;
    let endpoints = if target.endpoints().len() == 1 {
        target.restart()?;
        target.endpoints()
    } else {
        target.lead_first().await?;
        target.kill()?;
        &target.endpoints()[1..]
    };
    for endpoint in endpoints {
        first_write(&[Call::connect(endpoint, "KV/Put").await?]).await;
    }
    let start = now();
    let reconnect = async {
        let count = agents.count() as usize;
        let mut streams = Streams::open(endpoints, count, count).await?;
        streams.create(count, |agent| resume(agents.get(agent), FIRST)).await?;
        assign(endpoints, &agents).await?;
        streams.expect(2 * agents.count()).await?;
        Ok(streams)
    };
    let puts = Work::puts(&Keys::new("meanwhile/", 100), VALUE_SIZE);
    let (done, streams) = Clients::connect(endpoints, 1).await?.during(&puts, Pace::Open(200.0), reconnect).await?;
    let mut figures = Figures::default();
    figures.push(LAST_EVENT, Unit::Seconds, (streams.seen().last_event - start) as f64 / 1e9);
    figures.push(SLOWEST_PUT, Unit::Micros, done.all_right()?.latency.micros(100.0));
    figures.delivery(streams.seen().events);
    Ok(figures)
}
