//! The requests of a Kubernetes API server.
//!
//! The intervals are those of Kubernetes 1.34, and the watches those of its API server in the row [`kwok`](super::kwok).
//! The sizes of objects, the lives of pods and the lists are assumptions. Pods are updated instead of created and
//! deleted, so that their number stays constant. Work that recurs every five minutes gets its share of the measured time.

pub(crate) mod objects;

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::Result;
use stentor_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, WatchCreateRequest,
};
use tokio::time::{Instant, sleep_until};

use self::objects::Objects;
use super::Size;
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Done, Pace, Until};
use crate::load::keys::Keys;
use crate::load::watchers::{WatchObservations, WatchStreams, watch_all};
use crate::load::work::Work;
use crate::target::{Target, Used};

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
const IDLE_TYPES: u64 = 53;

/// Indexes of resource types. Leases and nodes come first.
const PODS: usize = 2;
const EVENTS: usize = 3;

/// Objects of a cluster, and the requests of the measured time.
struct ClusterModel {
    nodes: f64,
    seconds: f64,
    /// Leases, nodes, pods, events, and the types without writes.
    types: Arc<[Objects]>,
    /// Events that exist at the start. Their leases end during the measurement.
    old_events: u64,
    /// Events that are created during the measurement.
    new_events: u64,
    first_lease: i64,
    /// Events that share a lease.
    per_lease: u64,
    /// The newest revision that the API server knows.
    newest: Arc<AtomicI64>,
}

/// A list or a count.
#[derive(Clone)]
struct PlannedRead {
    range: RangeRequest,
    /// Whether it reads at the newest revision known when it is sent, like the next pages of a list.
    pinned: bool,
    /// Number of keys in the range, if it doesn't change.
    count: Option<u64>,
}

impl PlannedRead {
    fn count_of(keys: &Keys) -> PlannedRead {
        PlannedRead {
            range: RangeRequest {
                key: keys.get(0),
                count_only: true,
                ..keys.all()
            },
            pinned: false,
            count: Some(keys.count()),
        }
    }

    /// Returns the pages of a complete list, which verifies the watch cache.
    fn pages_of(keys: &Keys) -> impl Iterator<Item = PlannedRead> {
        let first_keys = (0..keys.count()).step_by(PAGE as usize);
        first_keys.map(|first| PlannedRead {
            range: RangeRequest {
                key: keys.get(first),
                limit: PAGE.cast_signed(),
                ..keys.all()
            },
            pinned: true,
            count: Some(keys.count() - first),
        })
    }

    /// Returns the first page of a user's list.
    fn user_page_of(keys: &Keys) -> PlannedRead {
        PlannedRead {
            range: RangeRequest {
                key: keys.get(0),
                limit: USER_PAGE,
                ..keys.all()
            },
            pinned: false,
            count: None,
        }
    }

    fn current_revision() -> PlannedRead {
        PlannedRead {
            // There is no such key: the API server reads only the revision in the header.
            range: RangeRequest {
                key: "/registry/pods".into(),
                limit: 1,
                ..Default::default()
            },
            pinned: false,
            count: Some(0),
        }
    }

    /// Returns the request to send now, given the newest revision that the API server knows.
    fn request(&self, newest: &AtomicI64) -> RangeRequest {
        let revision = if self.pinned {
            newest.load(Ordering::Relaxed)
        } else {
            0
        };
        RangeRequest {
            revision,
            ..self.range.clone()
        }
    }
}

impl ClusterModel {
    fn new(nodes: u64, seconds: f64, per_lease: u64) -> ClusterModel {
        let pods = nodes * PODS_PER_NODE;
        let new_events = times(pods as f64 * EVENTS_PER_POD / POD_LIFETIME, seconds);
        let old_events = new_events.div_ceil(per_lease) * per_lease;

        // Leases and the names of events are unique, also if the server has some of an earlier run.
        let first_lease = (1 << 61) + (jiff::Timestamp::now().as_millisecond() << 20);
        let prefix = format!("/registry/events/default/pod.{first_lease:x}.");

        let mut types = vec![
            Objects::new("/registry/leases/kube-node-lease/node-", nodes, 400..=400),
            Objects::new("/registry/minions/node-", nodes, 8_000..=12_000),
            Objects::new("/registry/pods/default/pod-", pods, 3_000..=8_000),
            Objects::new(&prefix, old_events + new_events, 600..=800)
                .with_leases(first_lease, per_lease),
        ];
        for number in 0..IDLE_TYPES {
            let prefix = format!("/registry/type-{number:02}/default/object-");
            types.push(Objects::new(&prefix, nodes / 50, 500..=2_000));
        }

        ClusterModel {
            nodes: nodes as f64,
            seconds,
            types: types.into(),
            old_events,
            new_events,
            first_lease,
            per_lease,
            newest: Arc::default(),
        }
    }

    /// Returns the keys of each type that the API server caches, which are all types except events.
    fn cached_types(&self) -> impl Iterator<Item = &Keys> {
        (0..self.types.len())
            .filter(|&of| of != EVENTS)
            .map(|of| &self.types[of].keys)
    }

    /// Number of keys of a type at the start.
    fn existing(&self, of: usize) -> u64 {
        if of == EVENTS {
            self.old_events
        } else {
            self.types[of].keys.count()
        }
    }

    fn newest(&self) -> i64 {
        self.newest.load(Ordering::Relaxed)
    }

    /// Pods created per second, which is also the number of those deleted.
    fn new_pods(&self) -> f64 {
        self.nodes * PODS_PER_NODE as f64 / POD_LIFETIME
    }

    /// Renewals of leases, updates of nodes and pods, and new events per second.
    fn rates(&self) -> [f64; 4] {
        let nodes = self.nodes;
        let new_pods = self.new_pods();
        [
            nodes / LEASE_RENEWAL,
            nodes / NODE_STATUS,
            new_pods * WRITES_PER_POD,
            new_pods * EVENTS_PER_POD,
        ]
    }

    /// Writes objects in this order: index of the type, and of the object. Also returns the number of writes, like the
    /// following functions.
    fn writes(&self, order: impl IntoIterator<Item = (usize, u64)>) -> (Work, u64) {
        let order: Arc<[_]> = order.into_iter().collect();
        let count = order.len() as u64;

        let work = Work::new("KV/Txn", {
            let order = Arc::clone(&order);
            let types = Arc::clone(&self.types);
            move |turn| {
                let (of, index) = order[turn.number as usize];
                types[of].write(index, turn.start)
            }
        });

        let types = Arc::clone(&self.types);
        let newest = Arc::clone(&self.newest);
        let work = work.checked(move |turn, response| {
            let (of, index) = order[turn.number as usize];
            newest.fetch_max(response.revision, Ordering::Relaxed);
            types[of].written(index, response)
        });
        (work, count)
    }

    /// Grants the leases of all events. They last an hour.
    fn grants(&self) -> (Work, u64) {
        let first = self.first_lease;
        let work = Work::new("Lease/LeaseGrant", move |turn| LeaseGrantRequest {
            id: first + turn.number.cast_signed(),
            ttl: 3_600,
        });
        let count = (self.old_events + self.new_events).div_ceil(self.per_lease);
        (work, count)
    }

    /// Creates all objects that exist at the start.
    fn creation(&self) -> (Work, u64) {
        self.writes(
            (0..self.types.len())
                .flat_map(|of| (0..self.existing(of)).map(move |index| (of, index))),
        )
    }

    /// Updates since the compaction before the last one. The next compaction removes what they have replaced.
    fn past_updates(&self) -> (Work, u64) {
        let [leases, nodes, pods, _] = self.rates();
        self.writes(interleaved(
            &[leases, nodes, pods].map(|rate| times(rate, self.seconds.min(COMPACTION))),
        ))
    }

    /// Renewals of leases, updates of nodes and pods, and new events.
    fn updates(&self) -> (Work, u64) {
        let counts = self.rates().map(|rate| times(rate, self.seconds));
        let objects = interleaved(&counts)
            .into_iter()
            .map(|(of, number)| match of {
                EVENTS => (of, self.old_events + number),
                _ => (of, number),
            });
        self.writes(objects)
    }

    fn gets(&self) -> (Work, u64) {
        (
            Work::gets(&self.types[PODS].keys),
            times(self.new_pods() * READS_PER_POD, self.seconds),
        )
    }

    /// Lists, counts, and reads of the current revision.
    fn lists(&self) -> (Work, u64) {
        let reads: Arc<[PlannedRead]> = self.read_schedule().into();
        let count = reads.len() as u64;

        let expected = Arc::clone(&reads);
        let newest = Arc::clone(&self.newest);
        let work = Work::ranges(
            move |turn| reads[turn.number as usize].request(&newest),
            move |turn| expected[turn.number as usize].count,
        );
        (work, count)
    }

    /// Returns the requests of [`ClusterModel::lists`] in the order in which they are sent.
    fn read_schedule(&self) -> Vec<PlannedRead> {
        let counts: Vec<_> = self.cached_types().map(PlannedRead::count_of).collect();
        let mut pages: Vec<_> = self
            .cached_types()
            .flat_map(PlannedRead::pages_of)
            .collect();
        pages.sort_by_key(|page| Reverse(page.count));
        let events = PlannedRead::user_page_of(&self.types[EVENTS].keys);

        let kinds = [
            (counts.len() as f64 / COUNTS, counts),
            (pages.len() as f64 / CACHE_CHECKS, pages),
            (self.nodes * EVENT_LISTS, vec![events]),
            (
                1.0 / PROGRESS.as_secs_f64(),
                vec![PlannedRead::current_revision()],
            ),
        ];
        let totals = kinds.each_ref().map(|(rate, _)| times(*rate, self.seconds));

        let mut schedule = Vec::new();
        for (kind, number) in interleaved(&totals) {
            // A short measurement has requests of all sizes in the right proportion, including the largest.
            let (_, reads) = &kinds[kind];
            let distinct = reads.len() as u64;
            let index = number * distinct / distinct.min(totals[kind]) % distinct;
            schedule.push(reads[index as usize].clone());
        }
        schedule
    }

    /// Writes the objects and the history that exist at the start, and waits until the server is idle.
    async fn populate(&self, target: &Target, size: Size) -> Result<()> {
        let clients = Clients::connect(target.endpoints(), size.or_tiny(64, 8)).await?;
        for (work, count) in [self.grants(), self.creation(), self.past_updates()] {
            clients.run(&work, Until::Count(count)).await?;
        }
        target.idle_for(size.rest()).await
    }

    /// Watches each cached type on a connection of its own, as the API server does.
    async fn watch(&self, target: &Target) -> Result<WatchStreams> {
        let cached: Vec<_> = self.cached_types().collect();
        let mut streams =
            WatchStreams::open(target.endpoints(), cached.len(), cached.len()).await?;
        streams
            .create(cached.len(), |number| WatchCreateRequest {
                prev_kv: true,
                progress_notify: true,
                ..watch_all(cached[number as usize], self.newest() + 1)
            })
            .await?;
        Ok(streams)
    }

    /// Requests progress, compacts the history, and ends the leases of old events, at fixed times.
    async fn maintain(&self, streams: &mut WatchStreams) -> Result<()> {
        let compact = streams.call("KV/Compact")?;
        let revoke = streams.call("Lease/LeaseRevoke")?;
        let start = Instant::now();
        let compaction = CompactionRequest {
            revision: self.newest(),
            physical: false,
        };

        let progress_requests = times(1.0 / PROGRESS.as_secs_f64(), self.seconds);
        // No run is longer than the interval between two compactions.
        let compactions = 1;
        let revocations = self.old_events / self.per_lease;
        let counts = [progress_requests, compactions, revocations];

        for (kind, number) in interleaved(&counts) {
            let due_seconds = self.seconds * (number as f64 + 0.5) / counts[kind] as f64;
            sleep_until(start + Duration::from_secs_f64(due_seconds)).await;

            match kind {
                0 => streams.request_progress(number as usize)?,
                1 => compact.send(&compaction).await?,
                // The server does the same when a lease expires, but not at a predictable time.
                _ => {
                    let id = self.first_lease + number.cast_signed();
                    revoke.send(&LeaseRevokeRequest { id }).await?
                }
            }
        }
        Ok(())
    }
}

/// Number of requests at a rate per second, at least one.
fn times(rate: f64, seconds: f64) -> u64 {
    (rate * seconds).round().max(1.0) as u64
}

/// Distributes requests of several kinds evenly. Returns the kind of each request, and its number within the kind.
fn interleaved(counts: &[u64]) -> Vec<(usize, u64)> {
    let mut order = Vec::new();
    for (kind, &count) in counts.iter().enumerate() {
        for number in 0..count {
            let due = (number as f64 + 0.5) / count as f64;
            order.push((due, kind, number));
        }
    }

    order.sort_by(|a, b| a.0.total_cmp(&b.0));
    order
        .into_iter()
        .map(|(_, kind, number)| (kind, number))
        .collect()
}

/// Runs the requests of an API server at their fixed rates, with its watches.
pub(super) async fn run(target: &Target, size: Size) -> Result<Figures> {
    let seconds = size.pick(0.2, 3.0, COMPACTION / 5.0);
    let cluster = ClusterModel::new(size.pick(5, 200, 5_000), seconds, size.pick(10, 100, 1_000));
    cluster.populate(target, size).await?;

    let mut streams = cluster.watch(target).await?;
    streams.time_events();
    let mut loads = Vec::new();
    for (work, count) in [cluster.updates(), cluster.gets(), cluster.lists()] {
        loads.push((Clients::connect(target.endpoints(), 16).await?, work, count));
    }

    let requests = async {
        let [writes, gets, lists] = [0, 1, 2].map(|index| {
            let (clients, work, count) = &loads[index];
            let pace = Pace::Open(*count as f64 / seconds);
            clients.start(work, pace, Until::Count(*count))
        });
        cluster.maintain(&mut streams).await?;
        let done = [writes.await?, gets.await?, lists.await?];
        let watched_writes = done[0].calls.saturating_sub(cluster.new_events);
        streams.expect(watched_writes).await?;
        Ok(done)
    };
    let (done, used) = target.measure(requests).await?;
    let lost = streams.lost_progress_requests().await;

    Ok(summarize(&cluster, &done, &used, &streams.seen(), lost))
}

/// Returns the figures of a run. `done` has the results of the writes, the gets and the lists.
fn summarize(
    cluster: &ClusterModel,
    done: &[Done; 3],
    used: &Used,
    seen: &WatchObservations,
    lost_progress_requests: u64,
) -> Figures {
    let mut figures = Figures::default();
    figures.usage(used);

    let mut sum = Done::default();
    for (name, done) in ["write", "get", "list"].into_iter().zip(done) {
        figures.percentiles(name, &done.latency);
        figures.push(format!("{name}s per second"), Unit::PerSecond, done.rate());
        sum.calls += done.calls;
        sum.wrong += done.wrong;
        sum.refused += done.refused;
        sum.late.add(&done.late);
    }

    figures.latency("event", &seen.latency);
    figures.latency("progress", &seen.progress);
    figures.push("sent late p99", Unit::Micros, sum.late.micros(99.0));
    figures.push("nodes", Unit::Count, cluster.nodes);
    figures.exactly("progress requests lost", lost_progress_requests, 0);
    figures.previous_values(seen);
    figures.responses(&sum);
    figures.delivery(seen.events);
    figures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_distributed_evenly() {
        assert_eq!(
            interleaved(&[4, 2, 1]),
            [(0, 0), (1, 0), (0, 1), (2, 0), (0, 2), (1, 1), (0, 3)]
        );
    }

    #[test]
    fn rates_match_a_cluster_of_5000_nodes() {
        let cluster = ClusterModel::new(5_000, 60.0, 1_000);
        assert_eq!(cluster.existing(PODS), 150_000);
        // 500 lease renewals, 17 node updates, 146 pod updates and 104 events per second.
        assert_eq!(cluster.updates().1, 30_000 + 1_000 + 8_750 + 6_250);
        assert_eq!(
            (cluster.grants().1, cluster.old_events, cluster.new_events),
            (14, 7_000, 6_250)
        );
        // 56 counts, 14 of 70 pages, 60 lists of events, and 600 reads of the revision.
        assert_eq!(cluster.lists().1, 56 + 14 + 60 + 600);
    }
}
