//! Linearizable reads while the leader changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::request_op::Request as Op;
use stentor_proto::etcdserverpb::{Compare, MoveLeaderRequest, RequestOp, TxnRequest};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::harness::{get, put, quick_or_full};

/// Shared state of writers and readers: the highest acknowledged number.
#[derive(Clone, Default)]
struct Number(Arc<AtomicU64>);

/// Replaces a smaller number. The condition is necessary, since a member without a leader may write its proposals much
/// later.
fn raise(number: u64) -> TxnRequest {
    let value = format!("{number:08}");
    let smaller = Compare {
        key: "k".into(),
        target: CompareTarget::Value.into(),
        result: CompareResult::Less.into(),
        target_union: Some(TargetUnion::Value(value.clone().into())),
        ..Compare::default()
    };
    let op = RequestOp {
        request: Some(Op::RequestPut(put("k", value))),
    };
    TxnRequest {
        compare: vec![smaller],
        success: vec![op],
        failure: vec![],
    }
}

impl Number {
    async fn write(self, mut members: Vec<KvClient<Channel>>) {
        for number in 1_u64.. {
            let member = number as usize % members.len();
            let written = timeout(Duration::from_secs(1), members[member].txn(raise(number))).await;
            if written.is_ok_and(|response| response.is_ok()) {
                self.0.fetch_max(number, Ordering::SeqCst);
            }
            // Paused time advances only when all tasks are idle.
            sleep(Duration::from_millis(1)).await;
        }
    }

    async fn read(self, mut member: KvClient<Channel>, reads: Arc<AtomicU64>) {
        loop {
            let least = self.0.load(Ordering::SeqCst);
            if let Ok(Ok(response)) = timeout(Duration::from_secs(1), member.range(get("k"))).await
            {
                let kvs = response.into_inner().kvs;
                let found = kvs.first().map_or(0, |pair| {
                    std::str::from_utf8(&pair.value).unwrap().parse().unwrap()
                });
                assert!(
                    found >= least,
                    "{found} was read after {least} was acknowledged"
                );
                reads.fetch_add(1, Ordering::Relaxed);
            }
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// etcd 21378: a read was stale if its index came from a leader that had just been replaced. Here leadership moves
/// while the old leader can't receive messages: it learns of its successor only by a timeout, and receives reads all
/// the time.
#[tokio::test(start_paused = true)]
async fn linearizable_reads_during_a_leader_change_are_not_stale() {
    let cluster = TestCluster::start(3, &[]).await;
    cluster.put(1, "k", "00000000").await.unwrap();

    let number = Number::default();
    let reads = Arc::new(AtomicU64::new(0));
    let mut callers = JoinSet::new();
    callers.spawn(
        number
            .clone()
            .write([1, 2, 3].map(|member| cluster.kv(member)).into()),
    );
    for member in [1, 2, 3, 1, 2, 3] {
        callers.spawn(number.clone().read(cluster.kv(member), reads.clone()));
    }

    let mut unnoticed_transfers = 0;
    let rounds: usize = quick_or_full(6, 60);
    for round in 0..rounds {
        let leader = cluster.until_leader(&[1, 2, 3]).await;
        let others = cluster.others(leader);
        let target_id = cluster.id(others[round % 2]);
        let mut maintenance = MaintenanceClient::new(cluster.channel(leader));
        let moving = tokio::spawn(async move {
            maintenance
                .move_leader(MoveLeaderRequest { target_id })
                .await
        });

        for _ in 0..round {
            tokio::task::yield_now().await;
        }
        cluster.network.set_receives(leader, &others, false);

        // The leader may have changed by a transfer or by an election.
        let _ = moving.await.unwrap();
        cluster.until_leader(&others).await;
        let target_leads = others
            .iter()
            .all(|member| cluster.member(*member).node.leadership.leader() == Some(target_id));
        unnoticed_transfers += u64::from(target_leads);
        sleep(Duration::from_millis(300)).await;
        cluster.network.set_receives(leader, &others, true);

        // A reader ends only if it has read stale data.
        if let Some(ended) = callers.try_join_next() {
            ended.unwrap();
        }
    }

    let written = number.0.load(Ordering::SeqCst);
    let reads = reads.load(Ordering::Relaxed);
    assert!(
        written > rounds as u64 / 2 && reads > 100,
        "{written} written, {reads} reads"
    );
    assert!(
        unnoticed_transfers > 0,
        "no leader was replaced while it was isolated"
    );
}

/// New proposals arrive before the previous ones are acknowledged; reads must not wait for a pause.
#[tokio::test(start_paused = true)]
async fn linearizable_reads_are_served_under_continuous_writes() {
    const WRITERS: u64 = 64;
    const WRITES: u64 = 100;

    let cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;

    let written = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let mut member = cluster.kv(leader);
        let written = written.clone();
        writers.spawn(async move {
            for _ in 0..WRITES {
                member.put(put(&format!("k{writer}"), "v")).await.unwrap();
                written.fetch_add(1, Ordering::Relaxed);
            }
        });
    }

    let mut reader = cluster.kv(leader);
    for _ in 0..10 {
        reader.range(get("k")).await.unwrap();
    }
    let meanwhile = written.load(Ordering::Relaxed);
    assert!(meanwhile < WRITERS * WRITES, "{meanwhile}");

    while let Some(ended) = writers.join_next().await {
        ended.unwrap();
    }
}
