//! Agents that watch a prefix each, and resume together after many changes of other keys.

use std::ops::Range;

use anyhow::Result;
use bytes::Bytes;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::etcdserverpb::request_op::Request;

use super::cluster::first_write;
use super::{SHORT_REST, Size};
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Pace, Until};
use crate::load::connection::{Call, Endpoint};
use crate::load::keys::Keys;
use crate::load::latency::now;
use crate::load::watchers::{EventCounts, WatchStreams, watch_all, watch_prefix};
use crate::load::work::{PUTS_PER_FILL, VALUE_SIZE, Work, put, transaction};
use crate::target::Target;

pub(super) const SPREAD: &str = "server CPU, 500 agents from spread revisions";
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
    let work = Work::new("KV/Txn", move |turn| {
        let first = numbers.start + turn.number * together;
        let puts = (first..first + together).map(|number| put(key(number), 1_024, turn));
        transaction(puts.map(Request::RequestPut))
    });

    let clients = Clients::connect(target.endpoints(), 8).await?;
    let done = clients.run(&work, Until::Count(transactions)).await?;
    Ok(done.revision)
}

async fn write_elsewhere(target: &Target, numbers: Range<u64>) -> Result<i64> {
    write(target, numbers, PUTS_PER_FILL, |number| {
        format!("other/{}/{number}", number % BUSY_PREFIXES).into()
    })
    .await
}

/// Puts one key for each agent. Returns the last revision.
async fn assign(endpoints: &[Endpoint], agents: &Keys) -> Result<i64> {
    let clients = Clients::connect(endpoints, 64).await?;
    Ok(clients
        .run(
            &Work::puts(agents, VALUE_SIZE),
            Until::Count(agents.count()),
        )
        .await?
        .revision)
}

fn resume(prefix: Bytes, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        start_revision,
        ..watch_prefix(prefix)
    }
}

/// Returns the server's CPU time in microseconds, from connecting until the watchers have all `events`. Each has its
/// own connection.
async fn cpu(
    target: &Target,
    watchers: u64,
    events: u64,
    watch: impl Fn(u64) -> WatchCreateRequest,
) -> Result<(f64, EventCounts)> {
    target.idle_for(SHORT_REST).await?;
    let work = async {
        let mut streams =
            WatchStreams::open(target.endpoints(), watchers as usize, watchers as usize).await?;
        streams.create(watchers as usize, watch).await?;
        streams.expect(events).await?;
        Ok(streams)
    };
    let (streams, used) = target.measure(work).await?;
    Ok((used.per(1), streams.seen().events))
}

/// Measures agents that have missed one change each, and then agents that have missed all changes between them.
pub(super) async fn cost(target: &Target, size: Size) -> Result<Figures> {
    let [older, changes] = [50_000, 200_000].map(|changes| changes / size.pick(100, 10, 1));
    let first = write_elsewhere(target, 0..older).await? + 1;
    let last = write_elsewhere(target, older..older + changes).await?;
    target.idle_for(size.rest()).await?;
    let mut figures = Figures::default();

    let count = size.or_tiny(500, 10);
    let agents = Keys::new("task/", count);
    assign(target.endpoints(), &agents).await?;
    let (micros, mut delivery) = cpu(target, count, count, |agent| {
        let start_revision = first + (last - first) * agent as i64 / count as i64;
        resume(agents.get(agent), start_revision)
    })
    .await?;
    figures.push(SPREAD, Unit::Micros, micros);

    // The index helps least if every change concerns somebody.
    let count = size.or_tiny(BUSY_PREFIXES, 20);
    let events = count * changes / BUSY_PREFIXES;
    let (micros, busy) = cpu(target, count, events, |agent| {
        resume(format!("other/{agent}/").into(), first)
    })
    .await?;
    figures.push(BUSY, Unit::Micros, micros / events as f64);

    delivery.add(busy);
    figures.delivery(delivery);
    Ok(figures)
}

/// Measures watchers of the same range, each of which resumes from another revision.
pub(super) async fn one_range(target: &Target, size: Size) -> Result<Figures> {
    let changes: u64 = size.pick(2_000, 20_000, 200_000);
    let watchers: u64 = size.or_tiny(500, 10);
    let [shared, inside, outside] =
        ["shared/", "shared/", "beside/"].map(|prefix| Keys::new(prefix, changes));

    // Each revision has ten changes, one of which is in the watched range.
    let last = write(target, 0..changes, 10, move |number| {
        if number.is_multiple_of(10) {
            inside.get(number)
        } else {
            outside.get(number)
        }
    })
    .await?;
    target.idle_for(size.rest()).await?;

    let missed: Vec<u64> = (1..=watchers)
        .map(|rank| rank * (changes / 10) / watchers)
        .collect();
    let events = missed.iter().sum();
    let (micros, delivery) = cpu(target, watchers, events, |watcher| {
        watch_all(&shared, last + 1 - missed[watcher as usize].cast_signed())
    })
    .await?;

    let mut figures = Figures::default();
    figures.push(ONE_RANGE, Unit::Micros, micros / events as f64);
    figures.delivery(delivery);
    Ok(figures)
}

/// Measures a large fleet that reconnects after its server was restarted, or after the leader of its cluster has died.
/// Each agent has missed one change at the start of history, and then gets a new one.
pub(super) async fn fleet(target: &mut Target, size: Size) -> Result<Figures> {
    let agents = Keys::new("task/", size.pick(20, 1_000, 10_000));
    assign(target.endpoints(), &agents).await?;
    write_elsewhere(target, 0..100 * agents.count()).await?;
    target.idle_for(size.rest()).await?;
    let endpoints = crash(target).await?;

    let start = now();
    let reconnect = async {
        let count = agents.count() as usize;
        let mut streams = WatchStreams::open(endpoints, count, count).await?;
        streams
            .create(count, |agent| resume(agents.get(agent), FIRST))
            .await?;
        assign(endpoints, &agents).await?;
        streams.expect(2 * agents.count()).await?;
        Ok(streams)
    };
    let puts = Work::puts(&Keys::new("meanwhile/", 100), VALUE_SIZE);
    let (done, streams) = Clients::connect(endpoints, 1)
        .await?
        .during(&puts, Pace::Open(200.0), reconnect)
        .await?;

    let mut figures = Figures::default();
    figures.push(
        LAST_EVENT,
        Unit::Seconds,
        (streams.seen().last_event - start) as f64 / 1e9,
    );
    figures.push(SLOWEST_PUT, Unit::Micros, done.latency.micros(100.0));
    figures.exactly("puts refused or wrong", done.refused + done.wrong, 0);
    figures.delivery(streams.seen().events);
    Ok(figures)
}

/// Restarts a single server, or kills the leader of a cluster. Returns the running members once they accept writes.
async fn crash(target: &mut Target) -> Result<&[Endpoint]> {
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
    Ok(endpoints)
}
