//! Puts and reads, without watchers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use stentor_proto::etcdserverpb::RangeRequest;

use super::kubernetes::objects::Objects;
use super::{SHORT_REST, Size, fill, pace, settled};
use crate::figures::{Figures, Unit, median};
use crate::load::clients::{Clients, Until};
use crate::load::connection::{Call, Protocol, framed};
use crate::load::keys::Keys;
use crate::load::work::{VALUE_SIZE, Work};
use crate::target::Target;

pub(super) const FIRST_LIST: &str = "server CPU per key, first list after a restart";
pub(super) const FRESH_LIST: &str = "server CPU per key, first list after the writes";
pub(super) const REPEATED_LISTS: &str = "server CPU per key, repeated lists";
pub(super) const RESTART_TIME: &str = "restart to the first linearizable read";
pub(super) const RESTART_RSS: &str = "RSS after a restart";
pub(super) const DISK: &str = "disk";

/// Measures a kind of call. `call` names its unit in the figures.
async fn measure(
    target: &Target,
    size: Size,
    call: &str,
    clients: Clients,
    work: Work,
) -> Result<Figures> {
    let rate = format!("{call}s per second");
    let pace = pace(target, &rate);
    clients
        .start(&work, pace, Until::Elapsed(size.warm_up()))
        .await?;

    let load = async {
        clients
            .start(&work, pace, Until::Elapsed(size.phase()))
            .await
    };
    let (done, used) = target.measure(load).await?;

    let mut figures = Figures::default();
    figures.push(rate, Unit::PerSecond, done.rate());
    figures.percentiles(call, &done.latency);
    figures.push(
        format!("server CPU per {call}"),
        Unit::Micros,
        used.per(done.calls),
    );
    if done.pairs > done.calls {
        figures.push(
            "keys per second",
            Unit::PerSecond,
            done.pairs as f64 / done.elapsed.as_secs_f64(),
        );
    }
    figures.usage(&used);
    figures.responses(&done);
    Ok(figures)
}

fn put_keys(size: Size) -> Keys {
    Keys::new("put/", size.pick(100, 100_000, 1_000_000))
}

pub(super) async fn put(target: &Target, size: Size, clients: usize) -> Result<Figures> {
    let clients = Clients::connect(target.endpoints(), clients).await?;
    let work = Work::random_puts(&put_keys(size), VALUE_SIZE);
    measure(target, size, "put", clients, work).await
}

/// Puts by clients with a connection each.
pub(super) async fn put_connections(target: &Target, size: Size) -> Result<Figures> {
    let count = size.or_tiny(1_000, 20);
    let clients = Clients::connect_with(target.endpoints(), count, count, Protocol::Grpc).await?;
    let work = Work::random_puts(&put_keys(size), VALUE_SIZE);
    measure(target, size, "put", clients, work).await
}

/// Puts through the JSON gateway. HTTP/1.1 needs a connection for each client.
pub(super) async fn put_gateway(target: &Target, size: Size) -> Result<Figures> {
    let count = size.or_tiny(100, 5);
    let clients = Clients::connect_with(target.endpoints(), count, count, Protocol::Json).await?;
    let work = Work::json_puts(&put_keys(size));
    measure(target, size, "put", clients, work).await
}

/// Returns compare-and-swaps of `count` objects of 1 KiB in turn, and their keys. Creates the objects.
pub(super) async fn swaps(clients: &Clients, prefix: &str, count: u64) -> Result<(Work, Keys)> {
    let objects = Arc::new(Objects::new(prefix, count, 1_024..=1_024));
    let keys = objects.keys.clone();
    let written = Arc::clone(&objects);
    let work = Work::new("KV/Txn", move |turn| objects.write(turn.number, turn.start))
        .checked(move |turn, response| written.written(turn.number, response));
    clients.run(&work, Until::Count(count)).await?;
    Ok((work, keys))
}

pub(super) async fn swap(target: &Target, size: Size) -> Result<Figures> {
    let clients = Clients::connect(target.endpoints(), size.or_tiny(100, 5)).await?;
    let (work, _) = swaps(&clients, "/registry/pods/", size.or_tiny(10_000, 200)).await?;
    measure(target, size, "swap", clients, work).await
}

pub(super) async fn get(target: &Target, size: Size) -> Result<Figures> {
    let keys = Keys::new("get/", size.pick(200, 20_000, 1_000_000));
    fill(target, size, &keys).await?;
    let clients = Clients::connect(target.endpoints(), size.or_tiny(100, 5)).await?;
    measure(target, size, "get", clients, Work::gets(&keys)).await
}

pub(super) async fn page(target: &Target, size: Size) -> Result<Figures> {
    read_many(target, size, "page", Work::pages).await
}

pub(super) async fn count(target: &Target, size: Size) -> Result<Figures> {
    read_many(target, size, "count", |keys| {
        Work::range(counting(keys), keys.count())
    })
    .await
}

fn counting(keys: &Keys) -> RangeRequest {
    RangeRequest {
        count_only: true,
        ..keys.all()
    }
}

async fn read_many(
    target: &Target,
    size: Size,
    call: &str,
    work: fn(&Keys) -> Work,
) -> Result<Figures> {
    let keys = Keys::new("many/", size.pick(1_500, 100_000, 1_000_000));
    fill(target, size, &keys).await?;
    let clients = Clients::connect(target.endpoints(), 1).await?;
    measure(target, size, call, clients, work(&keys)).await
}

/// Lists all keys in one response: first after a restart, then again and again while one in 1,000 keys changes.
pub(super) async fn list(target: &mut Target, size: Size) -> Result<Figures> {
    let keys = Keys::new("list/", size.pick(500, 50_000, 300_000));
    fill(target, size, &keys).await?;

    // etcd 3.5.0 to 3.5.2 lose writes when they are killed before their periodic commit.
    tokio::time::sleep(Duration::from_millis(300)).await;
    target.restart()?;
    target.idle_for(size.rest()).await?;

    let clients = Clients::connect_with(target.endpoints(), 8, 8, Protocol::Grpc).await?;
    let all = RangeRequest {
        key: keys.get(0),
        limit: i64::MAX,
        ..keys.all()
    };
    let list = Work::range(all, keys.count());
    let puts = Work::random_puts(&keys, VALUE_SIZE);
    let changed_keys = keys.count().div_ceil(1_000);

    let lists = async {
        let mut costs = Vec::new();
        for _ in 0..size.pick(2, 6, 21) {
            let (_, used) = target.measure(clients.run(&list, Until::Count(1))).await?;
            costs.push(used.per(keys.count()));
            clients.run(&puts, Until::Count(changed_keys)).await?;
        }
        Ok(costs)
    };
    let (mut costs, used) = target.measure(lists).await?;

    let mut figures = Figures::default();
    figures.push(FIRST_LIST, Unit::Micros, costs.remove(0));
    figures.push(REPEATED_LISTS, Unit::Micros, median(costs));
    figures.push("keys", Unit::Count, keys.count() as f64);
    figures.usage(&used);
    Ok(figures)
}

/// Lists all keys in one response, twice, just after many clients have written them.
pub(super) async fn first_list(target: &Target, size: Size) -> Result<Figures> {
    let keys = Keys::new("list/", size.pick(500, 50_000, 300_000));
    let clients = Clients::connect(target.endpoints(), size.or_tiny(300, 5)).await?;
    clients
        .run(&Work::scattered_puts(&keys), Until::Count(keys.count()))
        .await?;

    let list = Work::range(keys.all(), keys.count());
    let mut figures = Figures::default();
    for (name, cost) in [
        ("first", FRESH_LIST),
        ("second", "server CPU per key, second list"),
    ] {
        target.idle_for(SHORT_REST).await?;
        let (_, used) = target.measure(clients.run(&list, Until::Count(1))).await?;
        figures.push(cost, Unit::Micros, used.per(keys.count()));
        figures.push(
            format!("the {name} list took"),
            Unit::Micros,
            used.elapsed.as_secs_f64() * 1e6,
        );
    }

    figures.push("keys", Unit::Count, keys.count() as f64);
    figures.push("server RSS", Unit::Bytes, target.resident()?);
    Ok(figures)
}

/// Repeatedly kills and restarts a server with many keys.
pub(super) async fn restart(target: &mut Target, size: Size) -> Result<Figures> {
    let keys = Keys::new("restart/", size.pick(500, 100_000, 1_000_000));
    fill(target, size, &keys).await?;
    let get = framed(&RangeRequest {
        key: keys.get(keys.count() / 2),
        ..Default::default()
    });

    let mut times = Vec::new();
    let mut lost = 0;
    for _ in 0..size.pick(1, 3, 5) {
        let start = Instant::now();
        target.restart()?;
        let range = Call::connect(target.endpoint(), "KV/Range").await?;
        range.scan(get.clone()).await?;
        times.push(start.elapsed().as_secs_f64() * 1e6);

        let found = range.scan(framed(&counting(&keys))).await?.count;
        lost = lost.max(keys.count().saturating_sub(found));
    }

    let mut figures = Figures::default();
    figures.push(RESTART_TIME, Unit::Micros, median(times));
    // Measure both servers equally long after their first read, since they release memory needed only for the start.
    figures.push(RESTART_RSS, Unit::Bytes, settled(target, size).await?);
    figures.push(DISK, Unit::Bytes, target.on_disk()?);
    figures.push("keys", Unit::Count, keys.count() as f64);
    figures.exactly("acknowledged keys that are lost", lost, 0);
    Ok(figures)
}
