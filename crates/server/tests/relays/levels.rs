//! Two levels of relays: what happens at the source must reach the clients of the second one.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use stentor_client::{Client, Endpoint};
use stentor_harness::network::{Link, Mode};
use stentor_node::{FAILOVER_TIME, SourceStatus as _};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    HashKvRequest, RangeResponse, RequestOp, StatusRequest, TxnRequest,
};
use stentor_proto::mvccpb::{Event, KeyValue};
use stentor_proto::relaypb::status_response::State;
use stentor_proto::storagepb::Relayed;
use stentor_proto::{EtcdError, Revision};
use stentor_relay::requests::RelayLayer;
use stentor_relay::{CopyError, Relay, SourceCluster};
use stentor_transport::MemoryPort;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::CLUSTER;
use crate::harness::{Setup, TIMEOUT, TestMember, compact_at, get, put, until};
use crate::watch::client::{Watching, everything, from, key, metric};

async fn open_requiring_a_leader(level: &Level) -> Result<Watching, tonic::Status> {
    Watching::open_with(level.member.channel(), |request| {
        request
            .metadata_mut()
            .insert("hasleader", "true".parse().unwrap());
    })
    .await
}

/// A relay whose source can be replaced.
struct Level {
    member: TestMember,
    relay: Arc<Relay>,
    copying: JoinHandle<CopyError>,
    link: Link,
    source: Arc<Mutex<MemoryPort>>,
    /// A second source, which is reached without the link.
    spare: Arc<OnceLock<MemoryPort>>,
    verifications: Box<dyn Fn() -> u64>,
}

impl Level {
    async fn start(source: &TestMember) -> Level {
        Level::start_with_prefix(source, "").await
    }

    async fn start_with_prefix(source: &TestMember, prefix: &'static str) -> Level {
        let link = Link::default();
        let source = Arc::new(Mutex::new(source.port()));
        let route = link.clone();
        let port = source.clone();
        let spare = Arc::<OnceLock<MemoryPort>>::default();
        let spare_port = spare.clone();
        let connect = move |endpoint: Endpoint| {
            std::future::ready(match spare_port.get() {
                Some(spare) if endpoint.as_str().contains("spare") => {
                    Link::default().connect(|| spare.connect())
                }
                _ => route.connect(|| port.lock().unwrap().connect()),
            })
        };
        let client = Client::builder(["source:1"])
            .connector(connect)
            .build()
            .unwrap();

        let mut layer = None;
        let metrics = stentor_relay::RelayMetrics::default();
        let member = Setup::of_relay(&[CLUSTER]).start_with(|member| {
            let relay = Relay::new(
                member.node.clone(),
                SourceCluster::new(client).with_prefix(prefix),
                metrics.clone(),
            );
            member.with_requests(layer.insert(RelayLayer::new(relay)))
        });
        let member = member.await;

        let layer = layer.unwrap();
        let relay = layer.relay().clone();
        let copying = tokio::spawn(relay.clone().run());
        layer.ready().await;
        Level {
            member,
            relay,
            copying,
            link,
            source,
            spare,
            verifications: Box::new(move || metrics.verifications.get()),
        }
    }

    /// Adds a second source. The watch stays with the first.
    fn add_spare(&self, spare: &TestMember) {
        self.spare.get_or_init(|| spare.port());
        let client = self.relay.source().client();
        client.set_endpoints(["source:1", "spare:1"]).unwrap();
    }

    /// Interrupts the connection, and continues with `source` and this delay.
    async fn reconnect(&self, source: &TestMember, delay: Duration) {
        self.link.set(Mode::Down);
        until(|| self.relay.state() == State::Disconnected).await;
        *self.source.lock().unwrap() = source.port();
        self.link.set(Mode::Slow(delay));
    }

    async fn failed(&mut self) -> CopyError {
        timeout(TIMEOUT, &mut self.copying).await.unwrap().unwrap()
    }

    /// Checks the responses of `/readyz` and `/health`, after the relay has had time to notice a change.
    async fn until_healthy(&self, is_healthy: bool) {
        until(|| self.relay.is_healthy() == is_healthy).await;
        for path in ["/readyz", "/health"] {
            let response = self.member.http(path).await;
            assert_eq!(
                response.starts_with("HTTP/1.1 200"),
                is_healthy,
                "{response}"
            );
        }
    }
}

async fn start(source: &TestMember) -> [Level; 2] {
    let first = Level::start(source).await;
    let second = Level::start(&first.member).await;
    [first, second]
}

/// Starts a source with the key `z`, and then writes this number of revisions with 25 keys each.
async fn source_with(z: &str, revisions: usize) -> TestMember {
    let source = TestMember::start(&[CLUSTER]).await;
    source.put("z", z).await;
    let mut kv = source.kv();
    for revision in 0..revisions {
        let write = |n| RequestOp {
            request: Some(Request::RequestPut(put(&format!("/{revision}/{n}"), ""))),
        };
        kv.txn(TxnRequest {
            success: (0..25).map(write).collect(),
            ..TxnRequest::default()
        })
        .await
        .unwrap();
    }
    source
}

/// Makes the comparison of 2,500 keys take longer than changes wait for it.
const SLOW: Duration = Duration::from_millis(400);

async fn read_z(level: &Level) -> tonic::Result<tonic::Response<RangeResponse>> {
    level.member.kv().range(get("z")).await
}

#[tokio::test(start_paused = true)]
async fn a_restore_is_noticed_although_the_last_changes_are_the_same() {
    for revisions in [1, 100] {
        let lost = source_with("WRONG", revisions).await;
        let restored = source_with("right", revisions).await;
        let [mut first, mut second] = start(&lost).await;
        let mut watchers = Vec::new();
        for level in [&first, &second] {
            let mut watching = Watching::open(level.member.channel()).await;
            watchers.push((watching.watch(key("z")).await, watching));
        }

        first.reconnect(&restored, SLOW).await;
        let mut while_verifying = 0;
        while !first.copying.is_finished() {
            let is_verifying = first.relay.state() == State::Verifying;
            let (near, far) = tokio::join!(read_z(&first), read_z(&second));
            while_verifying += u32::from(is_verifying && near.is_ok() && far.is_ok());
            for response in [near, far].into_iter().flatten() {
                assert_eq!(response.into_inner().kvs[0].value, "right");
            }
        }
        assert!(while_verifying > 0 || revisions == 1);

        assert!(matches!(first.failed().await, CopyError::Restored(_)));
        assert!(second.failed().await.needs_new_copy());
        for (id, mut watching) in watchers {
            assert!(watching.until_compacted(id).await > lost.revision() + 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_comparison_outlasts_compactions_and_lets_writes_pass() {
    let source = source_with("", 100).await;
    let level = Level::start(&source).await;
    assert_eq!((level.verifications)(), 0, "a new copy needs no comparison");
    level.reconnect(&source, SLOW).await;
    until(|| level.relay.status().borrow().is_connected).await;
    assert_eq!(level.relay.state(), State::Verifying);
    let revision = level.member.put("z", "1").await;
    source.kv().compact(compact_at(revision)).await.unwrap();
    assert_eq!(level.relay.state(), State::Verifying);
    until(|| level.relay.state() == State::Relaying).await;
    assert_eq!((level.verifications)(), 1);
}

/// Gives a relay another value than its source has, without an interruption.
async fn diverge(source: &TestMember, level: &Level) {
    let revision = source.revision() + 1;
    let pair = KeyValue {
        key: "k".into(),
        value: "WRONG".into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: 0,
    };
    let events = vec![Event {
        kv: Some(pair),
        ..Event::default()
    }];

    let wrong = Relayed {
        revision,
        events,
        compacted: 0,
        epochs: None,
    };
    level
        .relay
        .node()
        .writes
        .apply_relayed(wrong)
        .await
        .unwrap();
    source.put("k", "right").await;
}

async fn hash(member: &TestMember) -> tonic::Result<u32> {
    member
        .maintenance()
        .hash_kv(HashKvRequest::default())
        .await
        .map(|response| response.into_inner().hash)
}

#[tokio::test(start_paused = true)]
async fn a_hash_is_returned_only_if_the_copies_equal_the_source() {
    let source = source_with("", 1).await;
    let [mut first, second] = start(&source).await;
    assert_eq!(
        hash(&second.member).await.unwrap(),
        hash(&source).await.unwrap()
    );
    assert_eq!([(first.verifications)(), (second.verifications)()], [1, 1]);
    diverge(&source, &first).await;
    hash(&second.member).await.unwrap_err();
    assert!(matches!(first.failed().await, CopyError::Restored(_)));
}

#[tokio::test(start_paused = true)]
async fn the_copy_is_compared_from_time_to_time() {
    let source = source_with("", 1).await;
    let mut level = Level::start(&source).await;
    diverge(&source, &level).await;
    sleep(Duration::from_secs(10)).await;
    assert!(!level.copying.is_finished());
    tokio::time::advance(Duration::from_secs(90 * 60)).await;
    assert!(matches!(level.failed().await, CopyError::Restored(_)));
}

#[tokio::test(start_paused = true)]
async fn no_level_is_ready_without_the_source() {
    let source = source_with("", 0).await;
    let levels = start(&source).await;
    for (mode, state) in [
        (Mode::Down, State::Disconnected),
        (Mode::Open, State::Relaying),
    ] {
        levels[0].link.set(mode);
        for level in &levels {
            level.until_healthy(state == State::Relaying).await;
            until(|| level.relay.state() == state).await;

            // Clients prefer other endpoints to one that reports this error.
            let status = level.member.maintenance().status(StatusRequest {}).await;
            let errors = status.unwrap().into_inner().errors;
            assert_eq!(
                errors.contains(&EtcdError::NoLeader.to_string()),
                mode == Mode::Down
            );
        }
    }
    levels[1].member.put("k", "v").await;
}

#[tokio::test(start_paused = true)]
async fn a_relay_leaves_a_source_that_is_silent_or_has_lost_its_own() {
    // With a prefix, the watch of a relay without a source isn't silent, since progress requests get responses.
    for prefix in ["", "z"] {
        for (broken_level, outage) in [(0, Mode::Down), (0, Mode::Held), (1, Mode::Held)] {
            let source = source_with("", 0).await;
            let first = Level::start(&source).await;
            let spare = Level::start(&source).await;
            let second = Level::start_with_prefix(&first.member, prefix).await;
            second.add_spare(&spare.member);

            [&first, &second][broken_level].link.set(outage);
            let missed = Revision::new(source.put("z", "missed").await).unwrap();
            let lost_at = Instant::now();
            while second.relay.revision() < missed {
                assert!(
                    lost_at.elapsed() < Duration::from_secs(10),
                    "{outage:?} at level {broken_level}, with the prefix {prefix:?}"
                );
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reads_do_not_wait_for_a_ping_to_a_silent_source() {
    let source = source_with("", 0).await;
    let spare = Level::start(&source).await;
    let level = Level::start(&source).await;
    level.member.kv().range(get("z")).await.unwrap();
    level.add_spare(&spare.member);
    level.link.set(Mode::Held);

    // The sources take turns, so one of these reads asks the silent one.
    let reads = async {
        for _ in 0..4 {
            level.member.kv().range(get("z")).await.unwrap();
        }
    };
    timeout(Duration::from_secs(10), reads).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_relay_stays_with_a_source_whose_response_takes_long() {
    let source = source_with("", 0).await;
    let spare = Level::start(&source).await;
    let level = Level::start(&source).await;
    level.add_spare(&spare.member);
    let [streams, _] = streams_and_events(&source).await;

    level.link.set(Mode::Throttled(50_000));
    let large = Revision::new(source.put("z", vec![0; 1_000_000]).await).unwrap();
    let begun = Instant::now();
    timeout(FAILOVER_TIME, level.relay.reached(large))
        .await
        .unwrap();

    assert!(begun.elapsed() > Duration::from_secs(10));
    assert_eq!(streams_and_events(&source).await[0], streams);
}

/// Two streams at one relay, each with one watcher. Only the first requires a leader.
struct LevelWatches {
    requiring: Watching,
    requiring_id: i64,
    waiting: Watching,
    waiting_id: i64,
}

#[tokio::test(start_paused = true)]
async fn watches_that_require_a_leader_end_after_a_minute_without_the_source() {
    for outage in [Mode::Down, Mode::Held] {
        let source = source_with("", 0).await;
        let levels = start(&source).await;
        let mut streams = Vec::new();
        for level in &levels {
            let mut requiring = open_requiring_a_leader(level).await.unwrap();
            let mut waiting = Watching::open(level.member.channel()).await;
            streams.push(LevelWatches {
                requiring_id: requiring.watch(key("z")).await,
                requiring,
                waiting_id: waiting.watch(key("z")).await,
                waiting,
            });
        }

        // Shorter outages end nothing, and don't add up.
        for _ in 0..2 {
            levels[0].link.set(outage);
            sleep(FAILOVER_TIME / 2).await;
            let missed = source.put("z", "short").await;
            levels[0].link.heal();
            for watches in &mut streams {
                watches
                    .requiring
                    .until_revision(watches.requiring_id, missed)
                    .await;
            }
            levels[1].until_healthy(true).await;
        }

        levels[0].link.set(outage);
        let lost_at = Instant::now();
        sleep(FAILOVER_TIME).await;
        for (watches, level) in streams.iter_mut().zip(&levels) {
            let end = watches.requiring.next().await.unwrap_err();
            assert_eq!(end.message(), EtcdError::NoLeader.text());
            let refusal = open_requiring_a_leader(level).await.err().unwrap();
            assert_eq!(refusal.message(), EtcdError::NoLeader.text());
        }
        assert!(
            lost_at.elapsed() < FAILOVER_TIME + Duration::from_secs(5),
            "{:?}",
            lost_at.elapsed()
        );

        let missed = source.put("z", "long").await;
        levels[0].link.heal();
        for (watches, level) in streams.iter_mut().zip(&levels) {
            watches
                .waiting
                .until_revision(watches.waiting_id, missed)
                .await;
            level.until_healthy(true).await;
            open_requiring_a_leader(level)
                .await
                .unwrap()
                .watch(key("z"))
                .await;
        }
    }
}

/// Returns the numbers of watch streams that a member has served and of events that it has sent.
async fn streams_and_events(source: &TestMember) -> [u64; 2] {
    let streams = r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}"#;
    // Events are counted only for a scrape.
    source.http("/metrics").await;
    [streams, "etcd_debugging_mvcc_events_total"].map(|name| metric(source, name))
}

#[tokio::test(start_paused = true)]
async fn a_slow_replay_costs_the_source_one_watch_and_its_size() {
    const VALUE_BYTES: usize = 200_000;
    const REVISIONS: i64 = 100;

    let source = TestMember::start(&[CLUSTER]).await;
    let levels = start(&source).await;
    for _ in 0..REVISIONS {
        levels[1].member.put("k", vec![0; VALUE_BYTES]).await;
    }
    for level in &levels {
        level.relay.compact(level.relay.revision()).await.unwrap();
    }

    let [streams, events] = streams_and_events(&source).await;
    let mut watching = Watching::open(levels[1].member.channel()).await;
    let id = watching.watch(from(2, everything())).await;
    for revision in (1..=REVISIONS + 1).step_by(10).skip(1) {
        watching.until_revision(id, revision).await;
        // The first pause is longer than the client waits for a stream that doesn't respond.
        sleep(Duration::from_secs(if revision == 11 { 60 } else { 1 })).await;
    }

    assert_eq!(watching.revisions(id), Vec::from_iter(2..=REVISIONS + 1));
    assert_eq!(
        streams_and_events(&source).await,
        [streams + 1, events + REVISIONS as u64]
    );
}
