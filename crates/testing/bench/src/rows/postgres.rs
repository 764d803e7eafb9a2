//! Servers that keep their data in PostgreSQL. The peer is kine, so all writes are Kubernetes' transactions.

use anyhow::Result;

use super::calls::swaps;
use super::{Size, settled};
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Done, Pace, Until};
use crate::load::connection::Protocol;
use crate::load::watchers::{WatchStreams, watch_all};
use crate::load::work::Work;
use crate::target::Target;

pub(super) const CPU: &str = "CPU per swap, servers and database";
pub(super) const RATE: &str = "swaps per second";
pub(super) const QUIET: &str = "event on a member without writes p99";
pub(super) const BUSY: &str = "event on a member with writes p99";
pub(super) const MEMORY: &str = "RSS per cluster, server and database";
const CONNECTIONS: &str = "connections to the database";

/// The pace of the writers on each member in [`events`].
const EVENTS_PACE: Pace = Pace::Open(200.0);

/// Measures 100 clients that are spread over the members of one cluster.
pub(super) async fn swap(target: &mut Target, size: Size, members: usize) -> Result<Figures> {
    for _ in 1..members {
        target.add_to_database(0)?;
    }
    let count = size.or_tiny(100, 6);
    let clients = Clients::connect_with(target.endpoints(), count, 6, Protocol::Grpc).await?;
    let (work, _) = swaps(&clients, "/registry/pods/", size.or_tiny(3_000, 200)).await?;

    let pace = super::pace(target, RATE);
    let until = Until::Elapsed(size.long_phase(15));
    let load = async { clients.start(&work, pace, until).await };
    let (done, used) = target.measure(load).await?;
    let in_database = used.database.as_secs_f64() * 1e6 / done.calls.max(1) as f64;

    let mut figures = Figures::default();
    figures.push(RATE, Unit::PerSecond, done.rate());
    figures.push(CPU, Unit::Micros, used.per(done.calls) + in_database);
    figures.push("server CPU per swap", Unit::Micros, used.per(done.calls));
    figures.push("database CPU per swap", Unit::Micros, in_database);
    figures.latency("swap", &done.latency);
    figures.push(CONNECTIONS, Unit::Count, target.database()?.connections()?);
    figures.usage(&used);
    figures.responses(&done);
    Ok(figures)
}

/// Measures the time from a write through one member to its event on another. kine looks for changes once a second and
/// after each of its own writes, so the second member is measured both without writes and with them.
pub(super) async fn events(target: &mut Target, size: Size) -> Result<Figures> {
    target.add_to_database(0)?;
    let (first, second) = target.endpoints().split_at(1);
    let writers = Clients::connect(first, 16).await?;
    let other_writers = Clients::connect(second, 16).await?;

    // One key for each swap of a phase, so that the swaps of a server that falls behind don't conflict.
    let count = size.pick(100, 200, 2_000);
    let (work, keys) = swaps(&writers, "/registry/pods/", count).await?;
    let (other_work, _) = swaps(&other_writers, "/registry/leases/", count).await?;

    let mut streams = WatchStreams::open(second, 1, 1).await?;
    // "From now on" would include earlier writes on a member that has not seen them yet.
    let newest = other_writers
        .run(&other_work, Until::Count(1))
        .await?
        .revision;
    streams.create(1, |_| watch_all(&keys, newest + 1)).await?;

    let mut figures = Figures::default();
    let done = deliver_swaps(&writers, &work, &streams, size).await?;
    figures.latency("event on a member without writes", &streams.seen().latency);

    let delivery = deliver_swaps(&writers, &work, &streams, size);
    let (other_done, _) = other_writers
        .during(&other_work, EVENTS_PACE, delivery)
        .await?;
    other_done.all_right()?;
    figures.latency("event on a member with writes", &streams.seen().latency);
    figures.latency("swap", &done.latency);
    figures.delivery(streams.seen().events);
    Ok(figures)
}

/// Swaps objects for one phase, and waits until their watcher has all events.
async fn deliver_swaps(
    writers: &Clients,
    work: &Work,
    streams: &WatchStreams,
    size: Size,
) -> Result<Done> {
    streams.time_events();
    let until = Until::Elapsed(size.long_phase(10));
    let done = writers.start(work, EVENTS_PACE, until).await?.all_right()?;
    streams.expect(done.calls).await?;
    Ok(done)
}

/// Measures clusters of one member in the same database, each with a few keys and a watcher.
pub(super) async fn idle(target: &mut Target, size: Size) -> Result<Figures> {
    let clusters = size.pick(2, 10, 50);
    for cluster in 1..clusters {
        target.add_to_database(cluster)?;
    }

    let mut watchers = Vec::new();
    for endpoint in target.endpoints().chunks(1) {
        let (_, keys) = swaps(&Clients::connect(endpoint, 1).await?, "/registry/pods/", 10).await?;
        let mut streams = WatchStreams::open(endpoint, 1, 1).await?;
        streams.create(1, |_| watch_all(&keys, 0)).await?;
        watchers.push(streams);
    }

    let in_servers = settled(target, size).await? / clusters as f64;
    let used = target.measure_rest(size.long_phase(10)).await?;
    let seconds = used.elapsed.as_secs_f64();
    let database = target.database()?;
    let in_database = database.resident()? / clusters as f64;

    let mut figures = Figures::default();
    figures.push(MEMORY, Unit::Bytes, in_servers + in_database);
    figures.push("server RSS per cluster", Unit::Bytes, in_servers);
    figures.push("database RSS per cluster", Unit::Bytes, in_database);
    figures.push(CONNECTIONS, Unit::Count, database.connections()?);
    figures.ratio("server CPUs", used.server().as_secs_f64(), seconds);
    figures.ratio("database CPUs", used.database.as_secs_f64(), seconds);
    figures.push("clusters", Unit::Count, clusters as f64);
    Ok(figures)
}
