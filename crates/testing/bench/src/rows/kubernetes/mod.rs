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
use crate::load::watchers::{Streams, watch_all};
use crate::load::work::{Turn, Work};
use crate::target::Target;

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
struct Cluster {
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
struct Read {
    range: RangeRequest,
    /// Whether it reads at the newest revision known when it is sent, like the next pages of a list.
    pinned: bool,
    /// Number of keys in the range, if it doesn't change.
    count: Option<u64>,
}

impl Cluster {
    fn new(nodes: u64, seconds: f64, per_lease: u64) -> Cluster {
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
        let idle = |n| {
            Objects::new(
                &format!("/registry/type-{n:02}/default/object-"),
                nodes / 50,
                500..=2_000,
            )
        };
        types.extend((0..IDLE_TYPES).map(idle));
        let nodes = nodes as f64;
        let types = types.into();
        let newest = Arc::default();
        Cluster {
            nodes,
            seconds,
            types,
            old_events,
            new_events,
            first_lease,
            per_lease,
            newest,
        }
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
        let (order, types): (Arc<[_]>, _) = (order.into_iter().collect(), Arc::clone(&self.types));
        let count = order.len() as u64;
        let shared = (
            Arc::clone(&order),
            Arc::clone(&types),
            Arc::clone(&self.newest),
        );
        let work = Work::new("KV/Txn", move |turn| {
            let (of, index) = order[turn.number as usize];
            types[of].write(index, turn.start)
        });
        let (order, types, newest) = shared;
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
        let grant = move |turn: Turn| LeaseGrantRequest {
            id: first + turn.number.cast_signed(),
            ttl: 3_600,
        };
        (
            Work::new("Lease/LeaseGrant", grant),
            (self.old_events + self.new_events).div_ceil(self.per_lease),
        )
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
        let object = |(of, number)| {
            (
                of,
                if of == EVENTS {
                    self.old_events + number
                } else {
                    number
                },
            )
        };
        self.writes(
            interleaved(&self.rates().map(|rate| times(rate, self.seconds)))
                .into_iter()
                .map(object),
        )
    }

    fn gets(&self) -> (Work, u64) {
        (
            Work::gets(&self.types[PODS].keys),
            times(self.new_pods() * READS_PER_POD, self.seconds),
        )
    }

    /// Lists, counts, and reads of the current revision.
    fn lists(&self) -> (Work, u64) {
        let from = |keys: &Keys, first| RangeRequest {
            key: keys.get(first),
            ..keys.all()
        };
        let mut counts = Vec::new();
        let mut pages = Vec::new();
        for of in (0..self.types.len()).filter(|of| *of != EVENTS) {
            let keys = &self.types[of].keys;
            let count = self.existing(of);
            let range = RangeRequest {
                count_only: true,
                ..from(keys, 0)
            };
            counts.push(Read {
                range,
                pinned: false,
                count: Some(count),
            });
            for first in (0..count).step_by(PAGE as usize) {
                let range = RangeRequest {
                    limit: PAGE.cast_signed(),
                    ..from(keys, first)
                };
                pages.push(Read {
                    range,
                    pinned: true,
                    count: Some(count - first),
                });
            }
        }
        pages.sort_by_key(|page| Reverse(page.count));
        let events = RangeRequest {
            limit: USER_PAGE,
            ..from(&self.types[EVENTS].keys, 0)
        };
        // There is no such key: the API server reads only the revision in the header.
        let revision = RangeRequest {
            key: "/registry/pods".into(),
            limit: 1,
            ..Default::default()
        };
        let kinds = [
            (counts.len() as f64 / COUNTS, counts),
            (pages.len() as f64 / CACHE_CHECKS, pages),
            (
                self.nodes * EVENT_LISTS,
                vec![Read {
                    range: events,
                    pinned: false,
                    count: None,
                }],
            ),
            (
                1.0 / PROGRESS.as_secs_f64(),
                vec![Read {
                    range: revision,
                    pinned: false,
                    count: Some(0),
                }],
            ),
        ];
        let totals = kinds.each_ref().map(|(rate, _)| times(*rate, self.seconds));
        let read = |(kind, number): (usize, u64)| {
            // A short measurement has requests of all sizes in the right proportion, including the largest.
            let reads = &kinds[kind].1;
            let each = reads.len() as u64;
            reads[(number * each / each.min(totals[kind]) % each) as usize].clone()
        };
        let reads: Arc<[Read]> = interleaved(&totals).into_iter().map(read).collect();
        let count = reads.len() as u64;
        let expected = Arc::clone(&reads);
        let newest = Arc::clone(&self.newest);
        let range = move |turn: Turn| {
            let Read { range, pinned, .. } = reads[turn.number as usize].clone();
            RangeRequest {
                revision: if pinned {
                    newest.load(Ordering::Relaxed)
                } else {
                    0
                },
                ..range
            }
        };
        (
            Work::ranges(range, move |turn| expected[turn.number as usize].count),
            count,
        )
    }

    /// Requests progress, compacts the history, and ends the leases of old events, at fixed times.
    async fn maintain(&self, streams: &mut Streams) -> Result<()> {
        let compact = streams.call("KV/Compact")?;
        let revoke = streams.call("Lease/LeaseRevoke")?;
        let start = Instant::now();
        let compactable = self.newest();
        // No run is longer than the interval between two compactions.
        let counts = [
            times(1.0 / PROGRESS.as_secs_f64(), self.seconds),
            1,
            self.old_events / self.per_lease,
        ];
        for (kind, number) in interleaved(&counts) {
            sleep_until(
                start
                    + Duration::from_secs_f64(
                        self.seconds * (number as f64 + 0.5) / counts[kind] as f64,
                    ),
            )
            .await;
            match kind {
                0 => streams.request_progress(number as usize)?,
                1 => {
                    compact
                        .send(&CompactionRequest {
                            revision: compactable,
                            physical: false,
                        })
                        .await?
                }
                // The server does the same when a lease expires, but not at a predictable time.
                _ => {
                    revoke
                        .send(&LeaseRevokeRequest {
                            id: self.first_lease + number.cast_signed(),
                        })
                        .await?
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
    let due = |count: u64, number: u64| (number as f64 + 0.5) / count as f64;
    let requests = |(kind, &count): (usize, &u64)| {
        (0..count).map(move |number| (due(count, number), kind, number))
    };
    let mut order: Vec<_> = counts.iter().enumerate().flat_map(requests).collect();
    order.sort_by(|a, b| a.0.total_cmp(&b.0));
    order
        .into_iter()
        .map(|(_, kind, number)| (kind, number))
        .collect()
}

/// Runs the requests of an API server at their fixed rates, with its watches.
pub(super) async fn run(target: &Target, size: Size) -> Result<Figures> {
    let seconds = size.pick(0.2, 3.0, COMPACTION / 5.0);
    let cluster = Cluster::new(size.pick(5, 200, 5_000), seconds, size.pick(10, 100, 1_000));
    let clients = Clients::connect(target.endpoints(), size.or_tiny(64, 8)).await?;
    for (work, count) in [cluster.grants(), cluster.creation(), cluster.past_updates()] {
        clients.run(&work, Until::Count(count)).await?;
    }
    target.idle_for(size.rest()).await?;
    drop(clients);

    // The API server caches each type except events, and watches it on a connection of its own.
    let cached: Vec<_> = (0..cluster.types.len())
        .filter(|of| *of != EVENTS)
        .collect();
    let mut streams = Streams::open(target.endpoints(), cached.len(), cached.len()).await?;
    let watch = |number: u64| {
        let watch = watch_all(
            &cluster.types[cached[number as usize]].keys,
            cluster.newest() + 1,
        );
        WatchCreateRequest {
            prev_kv: true,
            progress_notify: true,
            ..watch
        }
    };
    streams.create(cached.len(), watch).await?;
    streams.time_events();
    let mut loads = Vec::new();
    for (work, count) in [cluster.updates(), cluster.gets(), cluster.lists()] {
        loads.push((Clients::connect(target.endpoints(), 16).await?, work, count));
    }
    let requests = async {
        let [writes, gets, lists] = [0, 1, 2].map(|index| {
            let (clients, work, count) = &loads[index];
            clients.start(
                work,
                Pace::Open(*count as f64 / seconds),
                Until::Count(*count),
            )
        });
        cluster.maintain(&mut streams).await?;
        let done = [writes.await?, gets.await?, lists.await?];
        streams
            .expect(done[0].calls.saturating_sub(cluster.new_events))
            .await?;
        Ok(done)
    };
    let (done, used) = target.measure(requests).await?;
    let lost = streams.lost_progress_requests().await;

    let mut figures = Figures::default();
    let mut sum = Done::default();
    let seen = streams.seen();
    figures.usage(&used);
    for (name, done) in ["write", "get", "list"].into_iter().zip(&done) {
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
    figures.exactly("progress requests lost", lost, 0);
    figures.exactly(
        "events without previous value",
        seen.events.received - seen.with_prev,
        0,
    );
    figures.responses(&sum);
    figures.delivery(seen.events);
    Ok(figures)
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
        let cluster = Cluster::new(5_000, 60.0, 1_000);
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
