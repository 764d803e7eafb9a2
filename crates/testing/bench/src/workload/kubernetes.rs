//! The requests of a Kubernetes API server. docs/reference/benchmarks/rows.md explains the rates.

use std::cmp::Reverse;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use stentor_proto::etcdserverpb::{CompactionRequest, LeaseRevokeRequest, RangeRequest};
use tokio::time::{Instant, sleep_until};

use super::lease::ids;
use super::{Options, quiet};
use crate::clients::{Clients, Done, Load, PER_CONNECTION, Pace, Work};
use crate::connection::{Call, Windows};
use crate::figures::{Figures, Unit};
use crate::goals::{Goal, Threshold};
use crate::scan::Answer;
use crate::schedule::Until;
use crate::target::Target;
use crate::watchers::Streams;
use crate::wire::{Keys, Watch, framed};
use crate::work::{Gets, Grants, ObjectRead, ObjectReads, ObjectWrites, Objects};

pub(super) const GOALS: [Goal; 1] = [Goal::new("server CPUs", Threshold::TimesAtMost(0.25))];

/// Seconds between two renewals of a node's lease.
const LEASE_RENEWAL: f64 = 10.0;
/// Seconds between two updates of a node's unchanged status.
const NODE_STATUS: f64 = 300.0;
/// Pods on each node.
const PODS_PER_NODE: u64 = 30;
/// Seconds from the creation of a pod to its deletion.
const POD_LIFETIME: f64 = 7_200.0;
/// Writes of a pod during its lifetime.
const WRITES_PER_POD: f64 = 7.0;
/// Reads of a pod during its lifetime.
const READS_PER_POD: f64 = 3.0;
/// Events about a pod during its lifetime.
const EVENTS_PER_POD: f64 = 5.0;
/// Seconds between two counts of each resource type.
const COUNTS: f64 = 60.0;
/// Seconds between two complete lists of each resource type, which verify the watch cache.
const CACHE_CHECKS: f64 = 300.0;
/// Keys per page of these lists.
const PAGE: u64 = 10_000;
/// Lists of events per second and node.
const EVENT_LISTS: f64 = 1.0 / 5_000.0;
/// Keys per page of a user's list.
const USER_PAGE: i64 = 500;
/// Interval of progress requests, and of reads of the current revision, while consistent lists wait for the cache.
const PROGRESS: Duration = Duration::from_millis(100);
/// Seconds between two compactions of the history.
const COMPACTION: f64 = 300.0;
/// Resource types without writes.
const IDLE_TYPES: u64 = 61;
/// Connections for watches.
const WATCH_CONNECTIONS: usize = 4;

/// Indexes of resource types. Leases and nodes come first.
const PODS: usize = 2;
const EVENTS: usize = 3;

/// Objects of a cluster, and the requests of the measured time.
struct Cluster {
    nodes: f64,
    seconds: f64,
    /// Leases, nodes, pods, events, and the types without writes.
    types: Vec<Arc<Objects>>,
    /// Events that exist at the start. Their leases end during the measurement.
    old_events: u64,
    first_lease: i64,
    /// Events that share a lease.
    per_lease: u64,
    /// The newest revision that the API server knows.
    newest: Arc<AtomicI64>,
}

impl Cluster {
    fn new(nodes: u64, seconds: f64, per_lease: u64) -> Cluster {
        let pods = nodes * PODS_PER_NODE;
        let new_events = times(pods as f64 * EVENTS_PER_POD / POD_LIFETIME, seconds);
        let old_events = new_events.div_ceil(per_lease) * per_lease;
        let first_lease = ids();
        // The names of events are unique, also if the server has some of an earlier run.
        let prefix = format!("/registry/events/default/pod.{first_lease:x}.");
        let events = Objects::new(&prefix, old_events + new_events, 600..=800);
        let mut types = vec![
            Objects::new("/registry/leases/kube-node-lease/node-", nodes, 400..=400),
            Objects::new("/registry/minions/node-", nodes, 8_000..=12_000),
            Objects::new("/registry/pods/default/pod-", pods, 3_000..=8_000),
            events.with_leases(first_lease, per_lease),
        ];
        let idle = |n| Objects::new(&format!("/registry/type-{n:02}/default/object-"), nodes / 50, 500..=2_000);
        types.extend((0..IDLE_TYPES).map(idle));
        let types = types.into_iter().map(Arc::new).collect();
        let (nodes, newest) = (nodes as f64, Arc::default());
        Cluster { nodes, seconds, types, old_events, first_lease, per_lease, newest }
    }

    fn keys(&self, of: usize) -> Result<&Keys> {
        Ok(self.types.get(of).context("no such resource type")?.keys())
    }

    /// Number of keys of a type at the start.
    fn existing(&self, of: usize) -> u64 {
        if of == EVENTS { self.old_events } else { self.types.get(of).map_or(0, |objects| objects.keys().count()) }
    }

    fn newest(&self) -> i64 {
        self.newest.load(Ordering::Relaxed)
    }

    /// Returns the total number of leases, and how many end during the measurement.
    fn leases(&self) -> (u64, u64) {
        let events = self.types.get(EVENTS).map_or(0, |events| events.keys().count());
        (events.div_ceil(self.per_lease), self.old_events / self.per_lease)
    }

    /// Number of events created during the measurement.
    fn new_events(&self) -> u64 {
        self.types.get(EVENTS).map_or(0, |events| events.keys().count() - self.old_events)
    }

    fn writes(&self, order: Vec<(usize, u64)>) -> ObjectWrites {
        ObjectWrites::new(self.types.clone(), order, Arc::clone(&self.newest))
    }

    /// Creates all objects that exist at the start.
    fn creation(&self) -> ObjectWrites {
        let objects = |of| (0..self.existing(of)).map(move |index| (of, index));
        self.writes((0..self.types.len()).flat_map(objects).collect())
    }

    /// Pods created per second, which is also the number of those deleted.
    fn new_pods(&self) -> f64 {
        self.nodes * PODS_PER_NODE as f64 / POD_LIFETIME
    }

    /// Updates since the compaction before the last one. The next compaction removes what they have replaced.
    fn past_updates(&self) -> ObjectWrites {
        let [leases, nodes, pods, _] = self.rates();
        self.writes(interleaved(&[leases, nodes, pods].map(|rate| times(rate, self.seconds.min(COMPACTION)))))
    }

    /// Renewals of leases, updates of nodes and pods, and new events per second.
    fn rates(&self) -> [f64; 4] {
        [
            self.nodes / LEASE_RENEWAL,
            self.nodes / NODE_STATUS,
            self.new_pods() * WRITES_PER_POD,
            self.new_pods() * EVENTS_PER_POD,
        ]
    }

    /// Renewals of leases, updates of nodes and pods, and new events.
    fn updates(&self) -> ObjectWrites {
        let order = interleaved(&self.rates().map(|rate| times(rate, self.seconds)));
        let object = |(of, number)| (of, if of == EVENTS { self.old_events + number } else { number });
        self.writes(order.into_iter().map(object).collect())
    }

    /// Lists, counts, and reads of the current revision.
    fn lists(&self) -> Result<ObjectReads> {
        let range = |keys: &Keys, first| {
            let (key, end) = (keys.get(first), keys.range().1);
            RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() }
        };
        let (mut counts, mut pages) = (Vec::new(), Vec::new());
        for of in (0..self.types.len()).filter(|of| *of != EVENTS) {
            let (keys, count) = (self.keys(of)?, self.existing(of));
            let counted = RangeRequest { count_only: true, ..range(keys, 0) };
            counts.push(ObjectRead { range: counted, pinned: false, count: Some(count) });
            for first in (0..count).step_by(PAGE as usize) {
                let page = RangeRequest { limit: PAGE.cast_signed(), ..range(keys, first) };
                pages.push(ObjectRead { range: page, pinned: true, count: Some(count - first) });
            }
        }
        pages.sort_by_key(|page| Reverse(page.count));
        let events = RangeRequest { limit: USER_PAGE, ..range(self.keys(EVENTS)?, 0) };
        // There is no such key: the API server reads only the revision in the header.
        let revision = RangeRequest { key: "/registry/pods".into(), limit: 1, ..Default::default() };
        let kinds = [
            (counts.len() as f64 / COUNTS, counts),
            (pages.len() as f64 / CACHE_CHECKS, pages),
            (self.nodes * EVENT_LISTS, vec![ObjectRead { range: events, ..Default::default() }]),
            (1.0 / PROGRESS.as_secs_f64(), vec![ObjectRead { range: revision, count: Some(0), ..Default::default() }]),
        ];
        let totals = kinds.each_ref().map(|(rate, _)| times(*rate, self.seconds));
        let read = |(kind, number): (usize, u64)| {
            let (_, reads) = kinds.get(kind)?;
            // A short measurement has requests of all sizes in the right proportion, including the largest.
            let each = reads.len() as u64;
            let number = number * each / each.min(*totals.get(kind)?).max(1);
            reads.get((number % each) as usize).cloned()
        };
        let reads = interleaved(&totals).into_iter().filter_map(read).collect();
        Ok(ObjectReads::new(reads, Arc::clone(&self.newest)))
    }
}

/// Number of requests at a rate per second, at least one.
fn times(rate: f64, seconds: f64) -> u64 {
    (rate * seconds).round().max(1.0) as u64
}

/// Distributes requests of several kinds evenly. Returns the kind of each request, and its number within the kind.
fn interleaved(counts: &[u64]) -> Vec<(usize, u64)> {
    let due = |count: u64, number: u64| (number as f64 + 0.5) / count as f64;
    let requests = |(kind, &count): (usize, &u64)| (0..count).map(move |number| (due(count, number), kind, number));
    let mut order: Vec<_> = counts.iter().enumerate().flat_map(requests).collect();
    order.sort_by(|a, b| a.0.total_cmp(&b.0));
    order.into_iter().map(|(_, kind, number)| (kind, number)).collect()
}

/// Runs the requests of an API server at their fixed rates, with a watch of each resource type.
pub(super) async fn run(target: &Target, options: &Options) -> Result<Figures> {
    // The leases of events last an hour.
    let seconds = options.seconds.unwrap_or(options.each(0.2, 3.0, 15.0, COMPACTION)).clamp(0.1, 3_000.0);
    let nodes = options.nodes.unwrap_or(options.each(10, 200, 500, 5_000)).max(1);
    let cluster = Cluster::new(nodes, seconds, options.each(10, 100, 1_000, 1_000));
    create(target, options, &cluster).await?;
    let mut streams = Streams::connect(target.endpoint(), WATCH_CONNECTIONS, Windows::LARGE).await?;
    streams.open(WATCH_CONNECTIONS).await?;
    let prefixes: Vec<_> = cluster.types.iter().map(|objects| objects.keys().range()).collect();
    let watch = |index: u64| {
        let (key, range_end) = prefixes.get(index as usize).cloned().unwrap_or_default();
        Watch { key, range_end, start_revision: cluster.newest() + 1, prev_kv: true, progress_notify: true }
    };
    streams.create(prefixes.len(), watch).await?;
    streams.time_events(true);

    let (writes, lists) = (cluster.updates(), cluster.lists()?);
    let gets = Gets::new(cluster.keys(PODS)?, false)?;
    let gets_count = times(cluster.new_pods() * READS_PER_POD, seconds);
    let (writes_count, lists_count) = (writes.count(), lists.count());
    let works: [(Arc<dyn Work>, u64); 3] =
        [(Arc::new(writes), writes_count), (Arc::new(gets), gets_count), (Arc::new(lists), lists_count)];
    let mut clients = Vec::new();
    for _ in &works {
        clients.push(Clients::connect(slice::from_ref(target.endpoint()), PER_CONNECTION, PER_CONNECTION).await?);
    }
    let meter = target.meter()?;
    let loads = clients.iter().zip(works).map(|(clients, (work, count))| {
        let (pace, until) = (Pace::Open(count as f64 / seconds), Until::Count(count));
        clients.start(Load { work, clients: clients.count(), pace, until, record: false })
    });
    let loads: Vec<_> = loads.collect();
    let deleted = maintain(&mut streams, &cluster).await?;
    let mut done = Vec::new();
    for load in loads {
        done.push(load.await?);
    }
    let expected = done.first().map_or(0, |writes| writes.calls) + deleted;
    streams.wait("events", expected, |seen| seen.events).await?;
    let used = meter.read()?;
    let unanswered = streams.wait_answered().await;

    let mut figures = Figures::default();
    figures.server(target, &used)?;
    let mut sum = Done::default();
    for (name, done) in ["write", "get", "list"].into_iter().zip(&done) {
        figures.percentiles(name, &done.latency);
        figures.push(format!("{name}s per second"), Unit::PerSecond, done.rate());
        sum.calls += done.calls;
        sum.wrong += done.wrong;
        sum.refused += done.refused;
        sum.late.add(&done.late);
    }
    streams.seen(|seen| figures.latency("event", &seen.latency));
    streams.seen(|seen| figures.latency("progress", &seen.progress));
    figures.push("sent late p99", Unit::Micros, sum.late.percentile(99.0) as f64 / 1e3);
    figures.push("nodes", Unit::Count, cluster.nodes);
    figures.push("events by leases that ended", Unit::Count, deleted as f64);
    figures.own(&used);
    figures.exactly("progress not answered", unanswered, 0);
    let without_prev = expected.saturating_sub(streams.seen(|seen| seen.with_prev));
    figures.exactly("events without previous value", without_prev, cluster.new_events());
    figures.answers(&sum);
    figures.delivery(&streams, expected);
    Ok(figures)
}

/// Creates and updates all objects, and waits for the server's background work.
async fn create(target: &Target, options: &Options, cluster: &Cluster) -> Result<()> {
    let clients = Clients::connect(slice::from_ref(target.endpoint()), options.pick(8, 64, 64), PER_CONNECTION).await?;
    let (objects, updates) = (cluster.creation(), cluster.past_updates());
    let counts = [cluster.leases().0, objects.count(), updates.count()];
    let steps: [Arc<dyn Work>; 3] = [Arc::new(Grants::from(cluster.first_lease)), Arc::new(objects), Arc::new(updates)];
    for (work, count) in steps.into_iter().zip(counts) {
        let load =
            Load { work, clients: clients.count(), pace: Pace::Closed, until: Until::Count(count), record: false };
        clients.run(load).await?.all_right()?;
    }
    quiet(target, options.rest()).await
}

/// Requests progress, compacts the history, and ends the leases of old events, at fixed times. Returns the number of
/// deleted events.
async fn maintain(streams: &mut Streams, cluster: &Cluster) -> Result<u64> {
    let (compact, revoke) = (streams.call("etcdserverpb.KV/Compact")?, streams.call("etcdserverpb.Lease/LeaseRevoke")?);
    let start = Instant::now();
    let time = Duration::from_secs_f64(cluster.seconds);
    let leases = cluster.leases().1;
    let (mut compactable, mut compacted) = (cluster.newest(), 0);
    let kinds =
        [times(1.0 / PROGRESS.as_secs_f64(), cluster.seconds), times(1.0 / COMPACTION, cluster.seconds), leases];
    for (kind, number) in interleaved(&kinds) {
        let count = kinds.get(kind).copied().unwrap_or(1);
        sleep_until(start + time.mul_f64((number as f64 + 0.5) / count as f64)).await;
        match kind {
            0 => streams.ask_progress(number as usize % streams.len())?,
            1 => {
                // The API server keeps the history since the previous compaction.
                let revision = std::mem::replace(&mut compactable, cluster.newest());
                // A very short measurement may have no write since the previous compaction.
                if revision > compacted {
                    compacted = revision;
                    send(&compact, framed(&CompactionRequest { revision, physical: false })).await?;
                }
            }
            _ => {
                // The server does the same when a lease expires, but not at a predictable time.
                let id = cluster.first_lease.saturating_add_unsigned(number);
                send(&revoke, framed(&LeaseRevokeRequest { id })).await?;
            }
        }
    }
    Ok(leases * cluster.per_lease)
}

async fn send(call: &Call, request: bytes::Bytes) -> Result<()> {
    let mut answer = Answer::default();
    call.exchange(request, |message| answer.read(message)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_distributed_evenly() {
        let order = interleaved(&[4, 2, 1]);
        let kinds: Vec<_> = order.iter().map(|(kind, _)| *kind).collect();
        assert_eq!(kinds, [0, 1, 0, 2, 0, 1, 0]);
        assert_eq!(order.iter().filter(|(kind, _)| *kind == 0).map(|(_, n)| *n).collect::<Vec<_>>(), [0, 1, 2, 3]);
    }

    #[test]
    fn rates_match_a_cluster_of_5000_nodes() {
        let cluster = Cluster::new(5_000, 60.0, 1_000);
        assert_eq!(cluster.existing(PODS), 150_000);
        // 500 lease renewals, 17 node updates, 146 pod updates and 104 events per second.
        assert_eq!(cluster.updates().count(), 30_000 + 1_000 + 8_750 + 6_250);
        assert_eq!((cluster.leases(), cluster.new_events()), ((14, 7), 6_250));
        // 64 counts, 16 of 78 pages, 60 lists of events, and 600 reads of the revision.
        assert_eq!(cluster.lists().unwrap().count(), 64 + 16 + 60 + 600);
    }
}
