//! All rows with their goals. docs/reference/benchmarks/rows.md describes their loads.

use super::{
    Measure, Row, auth, calls, cluster, disturbance, events, kubernetes, memory, postgres, relay, replay, resume,
};
use crate::goals::Goal;
use crate::goals::Limit::{AtLeast, AtMost, AtMostOr, TimesAtLeast, TimesAtMost};
use crate::load::watchers::Distinct;
use crate::target::Setup;

const PER_PUT: &str = "server CPU per put";
const PER_GET: &str = "server CPU per get";
const PER_SWAP: &str = "server CPU per swap";
const PER_EVENT: &str = events::CPU;

const OTHER_PUTS: &[Goal] = &[Goal(PER_PUT, TimesAtMost(0.5))];
const GETS: &[Goal] = &[Goal(PER_GET, TimesAtMost(1.0 / 3.0)), Goal("gets per second", TimesAtLeast(1.5))];
const OTHER_GETS: &[Goal] = &[Goal(PER_GET, TimesAtMost(0.5))];
const STREAMS: &[Goal] = &[Goal(PER_EVENT, TimesAtMost(0.25))];
const SMALL_STORE: &[Goal] = &[Goal(memory::AFTER_PUTS, TimesAtMost(1.0)), Goal(memory::WITH_FILES, TimesAtMost(1.0))];
const FLEET: &[Goal] = &[Goal(resume::LAST_EVENT, AtMost(3.0)), Goal(resume::SLOWEST_PUT, AtMost(100_000.0))];

/// Creates a row of the suite `quick`.
const fn quick(name: &'static str, measure: Measure, goals: &'static [Goal]) -> Row {
    Row { name, measure, goals, setup: Setup::Single, is_quick: true, has_peer: true }
}

const fn row(name: &'static str, measure: Measure, goals: &'static [Goal]) -> Row {
    Row { is_quick: false, ..quick(name, measure, goals) }
}

impl Row {
    const fn on(self, setup: Setup) -> Row {
        Row { setup, ..self }
    }

    const fn without_peer(self) -> Row {
        Row { has_peer: false, ..self }
    }
}

#[rustfmt::skip]
pub(crate) static ROWS: &[Row] = &[
    quick("kubernetes", |t, s| Box::pin(kubernetes::run(t, s)), &[Goal("server CPUs", TimesAtMost(0.35))]),
    quick("put-1", |t, s| Box::pin(calls::put(t, s, 1)), &[
        Goal("puts per second", TimesAtLeast(1.7)),
        Goal("put p50", TimesAtMost(0.75)),
        Goal(PER_PUT, TimesAtMost(1.0 / 3.0)),
    ]),
    quick("put-100", |t, s| Box::pin(calls::put(t, s, 100)), &[
        Goal("puts per second", TimesAtLeast(2.2)),
        Goal("put p99", TimesAtMost(0.35)),
        Goal(PER_PUT, TimesAtMost(1.0 / 3.0)),
    ]),
    row("put-1000", |t, s| Box::pin(calls::put_connections(t, s)), OTHER_PUTS),
    row("put-tls", |t, s| Box::pin(calls::put(t, s, 100)), OTHER_PUTS).on(Setup::Tls),
    row("put-auth", |t, s| Box::pin(calls::put(t, s, 100)), OTHER_PUTS).on(Setup::Auth),
    row("put-gateway", |t, s| Box::pin(calls::put_gateway(t, s)), OTHER_PUTS),
    quick("swap", |t, s| Box::pin(calls::swap(t, s)), &[Goal(PER_SWAP, TimesAtMost(0.3))]),
    quick("get", |t, s| Box::pin(calls::get(t, s, false)), GETS),
    quick("get-serializable", |t, s| Box::pin(calls::get(t, s, true)), GETS),
    row("get-tls", |t, s| Box::pin(calls::get(t, s, false)), OTHER_GETS).on(Setup::Tls),
    row("get-auth", |t, s| Box::pin(calls::get(t, s, false)), OTHER_GETS).on(Setup::Auth),
    quick("page", |t, s| Box::pin(calls::page(t, s)), &[Goal("pages per second", TimesAtLeast(50.0))]),
    quick("count", |t, s| Box::pin(calls::count(t, s)), &[Goal("counts per second", TimesAtLeast(1_000.0))]),
    quick("list", |t, s| Box::pin(calls::list(t, s)), &[
        Goal(calls::REPEATED_LISTS, TimesAtMost(1.0 / 15.0)),
        Goal(calls::FIRST_LIST, TimesAtMost(0.25)),
    ]),
    row("list-first", |t, s| Box::pin(calls::first_list(t, s)), &[Goal(calls::FRESH_LIST, TimesAtMost(0.4))]),
    row("list-concurrent", |t, s| Box::pin(memory::concurrent_lists(t, s)), &[
        Goal(memory::GROWTH, AtMost(150e6)),
        Goal(memory::SLOWDOWN, AtMost(2.0)),
    ]).without_peer(),
    quick("permissions", |t, s| Box::pin(auth::permissions(t, s)), &[
        Goal(auth::PUT_RATIO, AtMost(1.02)),
        Goal(auth::GET_RATIO, AtMost(1.02)),
    ]),
    quick("logins", |t, s| Box::pin(auth::logins(t, s)), &[Goal(auth::LOGIN_RATIO, AtMost(3.0))]),
    quick("put-compaction", |t, s| Box::pin(disturbance::compaction(t, s)), &[Goal(disturbance::COMPACTING, AtMost(1.2))]),
    row("put-memory", |t, s| Box::pin(memory::after_puts(t, s)), SMALL_STORE),
    row("put-steady", |t, s| Box::pin(memory::steady_writes(t, s)), &[Goal(memory::PEAK, TimesAtMost(1.0))]),
    quick("idle-connections", |t, s| Box::pin(memory::connections(t, s)), &[Goal(memory::CONNECTION, TimesAtMost(0.5))]),
    quick("restart", |t, s| Box::pin(calls::restart(t, s)), &[
        Goal(calls::RESTART_TIME, TimesAtMost(0.125)),
        Goal(calls::RESTART_RSS, TimesAtMost(0.5)),
        Goal(calls::DISK, TimesAtMost(0.6)),
    ]),

    quick("fanout-key", |t, s| Box::pin(events::fanout_key(t, s)), &[
        Goal(PER_EVENT, TimesAtMost(0.125)),
        Goal("put p50", TimesAtMost(0.35)),
    ]),
    quick("fanout-range", |t, s| Box::pin(events::fanout_range(t, s)), &[
        Goal(PER_EVENT, TimesAtMost(0.125)),
        Goal("put p50", TimesAtMost(0.15)),
    ]),
    quick("fanout-streams", |t, s| Box::pin(events::fanout_streams(t, s, 1)), STREAMS),
    row("fanout-streams-1000", |t, s| Box::pin(events::fanout_streams(t, s, 10)), STREAMS),
    quick("distinct", |t, s| Box::pin(disturbance::distinct(t, s)), &[Goal(disturbance::WATCHED, AtLeast(0.95))]),
    quick("idle-keys", |t, s| Box::pin(memory::watchers(t, s, Distinct::Keys)), &[
        Goal(memory::WATCHER, AtMost(150.0)),
        Goal(memory::MILLION, AtMost(200e6)),
    ]),
    quick("idle-ranges", |t, s| Box::pin(memory::watchers(t, s, Distinct::Ranges)), &[Goal(memory::WATCHER, AtMost(220.0))]),
    quick("idle-streams", |t, s| Box::pin(memory::streams(t, s)), &[Goal(memory::STREAM, AtMost(5_000.0))]),
    quick("catchup", |t, s| Box::pin(replay::catchup(t, s)), &[
        Goal("events per second from memory", TimesAtLeast(10.0)),
        Goal("events per second from disk", TimesAtLeast(5.0)),
    ]),
    quick("catchup-length", |t, s| Box::pin(replay::length(t, s)), &[Goal(replay::GROWTH, AtMost(1.25))]).without_peer(),
    row("resume", |t, s| Box::pin(resume::cost(t, s)), &[
        Goal(resume::RESTART, TimesAtMost(0.25)),
        Goal(resume::SPREAD, TimesAtMost(0.25)),
        Goal(resume::ONE_STREAM, TimesAtMost(0.25)),
        Goal(resume::GROWTH, AtMost(1.5)),
        Goal(resume::BUSY, TimesAtMost(1.0)),
        Goal(resume::ONE_RANGE, TimesAtMost(1.0)),
    ]),
    row("resume-restart", |t, s| Box::pin(resume::fleet(t, s)), FLEET).without_peer(),
    row("resume-failover", |t, s| Box::pin(resume::fleet(t, s)), FLEET).on(Setup::Cluster).without_peer(),
    quick("non-matching", |t, s| Box::pin(disturbance::non_matching(t, s)), &[
        Goal("CPU per put, most keys / none", AtMost(1.05)),
        Goal("CPU per put, most ranges / none", AtMost(1.05)),
    ]).without_peer(),
    quick("prev-kv", |t, s| Box::pin(events::prev_kv(t, s)), &[
        Goal(PER_EVENT, TimesAtMost(0.25)),
        Goal("event p99", AtMost(100_000.0)),
    ]),
    quick("progress", |t, s| Box::pin(events::progress(t, s)), &[Goal("progress p99", AtMostOr(20_000.0, "put p99"))]),
    quick("behind", |t, s| Box::pin(disturbance::behind(t, s)), &[
        Goal("put p99, reader of 100,000/s / none", AtMost(1.2)),
        Goal("put p99, fastest reader / none", AtMost(1.2)),
    ]),
    // A stream buffers at most 64 KiB of events, plus the buffers of its connection.
    quick("slow", |t, s| Box::pin(memory::slow_streams(t, s)), &[Goal(memory::SLOW_STREAM, AtMost(131_072.0))]),

    row("relay-cost", |t, s| Box::pin(relay::cost(t, s)), &[Goal(relay::SHARE, AtMost(0.02))]),
    row("relay-latency", |t, s| Box::pin(relay::latency(t, s)), &[Goal(relay::ADDED, AtMost(1_000.0))]),
    row("relay-memory", |t, s| Box::pin(relay::memory(t, s)), &[Goal(relay::MEMORY, AtMost(300e6))]).without_peer(),
    row("relay-scale", |t, s| Box::pin(relay::scale(t, s)), &[Goal(relay::GROWTH, AtMost(1.25))]).without_peer(),

    row("cluster-put-1", |t, s| Box::pin(cluster::put(t, s, 1)), &[Goal("put p50", TimesAtMost(0.75))]).on(Setup::Cluster),
    row("cluster-put-100", |t, s| Box::pin(cluster::put(t, s, 100)), &[Goal("puts per second", TimesAtLeast(2.0))])
        .on(Setup::Cluster),
    row("cluster-memory", |t, s| Box::pin(memory::after_puts(t, s)), SMALL_STORE).on(Setup::Cluster),
    row("cluster-get", |t, s| Box::pin(cluster::get(t, s)), OTHER_GETS).on(Setup::Cluster),
    // A third, plus 10 % for the members' own work.
    row("cluster-fanout", |t, s| Box::pin(cluster::fanout(t, s)), &[Goal(cluster::SHARE, AtMost(0.367))]).on(Setup::Cluster),
    row("failover", |t, s| Box::pin(cluster::failover(t, s)), &[Goal(cluster::FAILOVER, TimesAtMost(1.0))]).on(Setup::Cluster),

    row("postgres-swap", |t, s| Box::pin(postgres::swap(t, s, 1)), &[
        Goal(postgres::CPU, TimesAtMost(0.2)),
        Goal(postgres::RATE, TimesAtLeast(5.0)),
    ]).on(Setup::Postgres),
    row("postgres-swap-3", |t, s| Box::pin(postgres::swap(t, s, 3)), &[Goal(postgres::CPU, TimesAtMost(0.5))])
        .on(Setup::Postgres),
    row("postgres-events", |t, s| Box::pin(postgres::events(t, s)), &[
        Goal(postgres::QUIET, TimesAtMost(1.0)),
        Goal(postgres::BUSY, TimesAtMost(1.0)),
    ]).on(Setup::Postgres),
    row("postgres-idle", |t, s| Box::pin(postgres::idle(t, s)), &[Goal(postgres::MEMORY, TimesAtMost(1.0))])
        .on(Setup::Postgres),
];

/// The lines of the overview: row, figure, and description.
pub(crate) const HEADLINES: [(&str, &str, &str); 14] = [
    ("kubernetes", "server CPUs", "Kubernetes, 5,000 nodes (CPUs)"),
    ("put-100", PER_PUT, "Put, 100 clients"),
    ("put-1000", PER_PUT, "Put, 1,000 connections"),
    ("put-tls", PER_PUT, "Put with TLS"),
    ("put-gateway", PER_PUT, "Put as JSON over HTTP/1.1"),
    ("swap", PER_SWAP, "Compare-and-swap of 1 KiB"),
    ("get", PER_GET, "Linearizable get"),
    ("page", "server CPU per page", "List of 1,000 keys"),
    ("list-first", calls::FRESH_LIST, "First list of 300,000 keys, per key"),
    ("fanout-key", PER_EVENT, "Event, 1,000 watchers of a key"),
    ("fanout-streams-1000", PER_EVENT, "Event, 1,000 streams of one watcher"),
    ("prev-kv", PER_EVENT, "Event with 4 KB and prev_kv"),
    ("catchup", "server CPU per event from memory", "Replayed event"),
    ("resume", resume::SPREAD, "500 agents resume over 200,000 other changes"),
];

/// The lines of the overview about a relay, whose source is Stentor or etcd.
pub(crate) const RELAY_HEADLINES: [(&str, &str, &str); 6] = [
    ("relay-cost", relay::DIRECT, "Source CPU per put, with 10,000 watchers of its own"),
    ("relay-cost", relay::RELAYED, "Source CPU per put, with these watchers at a relay"),
    ("relay-cost", relay::PER_EVENT, "Relay CPU per event"),
    ("relay-latency", "direct event p50", "From a put to its event, at the source (p50)"),
    ("relay-latency", "relayed event p50", "From a put to its event, at a relay (p50)"),
    ("relay-latency", "relayed event p99", "From a put to its event, at a relay (p99)"),
];
