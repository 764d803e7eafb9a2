//! Regression tests for known bugs of etcd. The name of each test contains the number of the etcd issue. `crash.rs`
//! covers issues 13766, 14370, 14685 and 17780, which need crashes under load.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use stentor_e2e::client::Client;
use stentor_e2e::stream::{Stream, revision_of};
use stentor_harness::network::{Mode, Proxy};
use stentor_harness::process::Server;
use stentor_harness::programs;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::request_op::Request as Op;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use stentor_proto::mvccpb::event::EventType;
use tokio_stream::wrappers::ReceiverStream;

struct ServerWithClient {
    client: Client,
    server: Server,
}

async fn start(flags: &[&str]) -> Result<ServerWithClient> {
    let server = Server::start(programs::stentor(), flags)?;
    Ok(ServerWithClient {
        client: Client::connect(&server.endpoint()).await?,
        server,
    })
}

fn put_of(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutRequest::default()
    }
}

fn ops(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    let success = ops
        .into_iter()
        .map(|op| RequestOp { request: Some(op) })
        .collect();
    TxnRequest {
        success,
        ..TxnRequest::default()
    }
}

fn watch_of(key: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.to_owned().into(),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

impl ServerWithClient {
    async fn put(&mut self, key: &str, value: &str) -> Result<i64> {
        let response = self.client.kv.put(put_of(key, value)).await?.into_inner();
        Ok(response.header.context("no header")?.revision)
    }

    async fn delete(&mut self, key: &str) -> Result<i64> {
        let delete = DeleteRangeRequest {
            key: key.to_owned().into(),
            ..DeleteRangeRequest::default()
        };
        let response = self.client.kv.delete_range(delete).await?.into_inner();
        ensure!(response.deleted == 1, "{key} didn't exist");
        Ok(response.header.context("no header")?.revision)
    }

    async fn compact(&mut self, revision: i64) -> Result<()> {
        self.client
            .kv
            .compact(CompactionRequest {
                revision,
                physical: true,
            })
            .await?;
        Ok(())
    }

    async fn value(&mut self, key: &str) -> Result<Option<Bytes>> {
        let range = RangeRequest {
            key: key.to_owned().into(),
            ..RangeRequest::default()
        };
        Ok(self
            .client
            .kv
            .range(range)
            .await?
            .into_inner()
            .kvs
            .into_iter()
            .next()
            .map(|pair| pair.value))
    }

    /// Opens a stream with one watcher. Returns the stream and the watcher's id.
    async fn watch(&self, create: WatchCreateRequest) -> Result<(Stream, i64)> {
        let mut stream = Stream::open(&self.client);
        stream.create(create).await?;
        let created = stream.confirmation().await?;
        ensure!(created.created && !created.canceled, "{created:?}");
        Ok((stream, created.watch_id))
    }
}

#[tokio::test]
async fn etcd_14370_an_acknowledged_write_survives_kill_9() -> Result<()> {
    let mut tested = start(&[]).await?;
    for round in 0..5 {
        let value = format!("value {round}");
        tested.put("key", &value).await?;
        tested.server.kill();
        tested.server.restart()?;
        tested.client = Client::connect(&tested.server.endpoint()).await?;
        assert_eq!(tested.value("key").await?, Some(value.into()));
    }
    Ok(())
}

#[tokio::test]
async fn etcd_14296_a_refused_watch_carries_id_minus_1() -> Result<()> {
    let tested = start(&[]).await?;
    let (mut stream, id) = tested.watch(watch_of("a", 0)).await?;
    assert_eq!(id, 0);

    let empty = WatchCreateRequest {
        range_end: Bytes::from_static(b"a"),
        ..watch_of("b", 0)
    };
    let duplicate = WatchCreateRequest {
        watch_id: 7,
        ..watch_of("a", 0)
    };
    stream.create(duplicate.clone()).await?;
    assert_eq!(stream.confirmation().await?.watch_id, 7);

    for refused in [empty, watch_of("a", -1), duplicate] {
        stream.create(refused.clone()).await?;
        let response = stream.confirmation().await?;
        assert_eq!(
            (response.watch_id, response.created, response.canceled),
            (-1, true, true),
            "{refused:?}"
        );
        assert!(!response.cancel_reason.is_empty(), "{refused:?}");
    }
    assert!(stream.is_live(0));
    Ok(())
}

#[tokio::test]
async fn etcd_17247_each_change_is_one_event() -> Result<()> {
    let mut tested = start(&[]).await?;
    let all = WatchCreateRequest {
        range_end: Bytes::from_static(b"\0"),
        ..watch_of("\0", 0)
    };
    let (mut live, id) = tested.watch(all.clone()).await?;

    for round in 0..20 {
        let puts = (0..10).map(|n| Op::RequestPut(put_of(&format!("k{n}"), &format!("{round}"))));
        tested.client.kv.txn(ops(puts)).await?;
    }
    let last = tested.put("last", "").await?;

    let (mut replay, again) = tested
        .watch(WatchCreateRequest {
            start_revision: 1,
            ..all
        })
        .await?;

    for (stream, id) in [(&mut live, id), (&mut replay, again)] {
        stream.await_revision(id, last).await?;
        let events = stream.events(id);
        assert_eq!(events.len(), 201);
        let changes: BTreeSet<_> = events
            .iter()
            .filter_map(|e| Some((revision_of(e), e.kv.as_ref()?.key.clone())))
            .collect();
        assert_eq!(changes.len(), 201);
        assert_eq!(stream.violations(), &[] as &[String]);
    }
    Ok(())
}

#[tokio::test]
async fn etcd_17557_an_empty_replay_reports_progress() -> Result<()> {
    let mut tested = start(&[]).await?;
    let mut last = 0;
    for n in 0..50 {
        last = tested.put("busy", &n.to_string()).await?;
    }
    let (mut stream, _) = tested.watch(watch_of("quiet", 1)).await?;
    stream.await_notification(last).await
}

#[tokio::test]
async fn etcd_18089_19179_compaction_at_a_delete_keeps_it() -> Result<()> {
    let mut tested = start(&[]).await?;
    tested.put("a", "1").await?;
    let deleted = tested.delete("a").await?;
    tested.put("b", "1").await?;
    tested.compact(deleted).await?;
    let (mut stream, id) = tested.watch(watch_of("a", deleted)).await?;
    stream.await_revision(id, deleted).await?;
    assert_eq!(stream.events(id)[0].r#type, EventType::Delete as i32);
    Ok(())
}

#[tokio::test]
async fn etcd_18667_a_transaction_at_a_compacted_revision_has_no_effect() -> Result<()> {
    let mut tested = start(&[]).await?;
    for n in 0..5 {
        tested.put("a", &n.to_string()).await?;
    }
    tested.compact(5).await?;

    let old = RangeRequest {
        key: Bytes::from_static(b"a"),
        revision: 2,
        ..RangeRequest::default()
    };
    let inner = ops([
        Op::RequestPut(put_of("c", "1")),
        Op::RequestRange(old.clone()),
    ]);

    for txn in [
        ops([Op::RequestPut(put_of("b", "1")), Op::RequestRange(old)]),
        ops([Op::RequestPut(put_of("b", "1")), Op::RequestTxn(inner)]),
    ] {
        let refused = tested.client.kv.txn(txn).await;
        let refused = refused.err().context("not refused")?;
        assert_eq!(refused.message(), EtcdError::Compacted.text());
    }

    assert_eq!(
        (tested.value("b").await?, tested.value("c").await?),
        (None, None)
    );
    assert_eq!(tested.put("a", "next").await?, 7);
    Ok(())
}

#[tokio::test]
async fn etcd_20221_a_watch_of_the_future_gets_nothing_from_before() -> Result<()> {
    let mut tested = start(&[]).await?;
    let now = tested.put("a", "0").await?;
    let (mut stream, id) = tested.watch(watch_of("a", now + 10)).await?;

    stream.progress().await?;
    for n in 1..=12 {
        tested.put("a", &n.to_string()).await?;
    }

    stream.await_revision(id, now + 12).await?;
    let revisions: Vec<i64> = stream.events(id).iter().map(revision_of).collect();
    assert_eq!(revisions, [now + 10, now + 11, now + 12]);

    let early: Vec<i64> = stream
        .take_notifications()
        .iter()
        .map(|notification| notification.revision)
        // A client resumes after the notification, which must not take it below its start.
        .filter(|r| r + 1 < now + 10)
        .collect();
    assert_eq!(early, [] as [i64; 0]);
    Ok(())
}

#[tokio::test]
async fn etcd_15220_progress_never_overtakes_an_event() -> Result<()> {
    let mut tested = start(&[]).await?;
    let (mut stream, id) = tested.watch(watch_of("a", 0)).await?;

    let mut last = 0;
    for n in 0..200 {
        last = tested.put("a", &n.to_string()).await?;
        stream.progress().await?;
    }
    stream.await_revision(id, last).await?;
    stream.await_notification(last).await?;

    let events = stream.events(id).to_vec();
    let notifications = stream.take_notifications();
    assert!(!notifications.is_empty());
    for notification in notifications {
        let due = events
            .iter()
            .filter(|event| revision_of(event) <= notification.revision)
            .count();
        let seen = notification.seen.get(&id).copied().unwrap_or_default();
        assert!(
            seen >= due,
            "a progress notification for revision {} after {seen} of {due} events",
            notification.revision
        );
    }
    Ok(())
}

#[tokio::test]
async fn etcd_20693_a_negative_start_harms_no_other_watcher() -> Result<()> {
    let mut tested = start(&[]).await?;
    let mut last = 0;
    for n in 0..100 {
        last = tested.put("a", &n.to_string()).await?;
    }

    let mut stream = Stream::open(&tested.client);
    stream.create(watch_of("a", 2)).await?;
    stream.create(watch_of("a", -1)).await?;
    stream.create(watch_of("a", 50)).await?;

    let responses = [
        stream.confirmation().await?,
        stream.confirmation().await?,
        stream.confirmation().await?,
    ];
    assert_eq!(
        responses.clone().map(|response| response.watch_id),
        [0, -1, 1]
    );
    assert_eq!(responses[1].cancel_reason, EtcdError::Compacted.text());

    for (id, count) in [(0, last - 1), (1, last - 49)] {
        stream.await_revision(id, last).await?;
        assert_eq!(stream.events(id).len() as i64, count);
    }
    Ok(())
}

#[tokio::test]
async fn etcd_21174_compaction_cancels_each_watcher_once() -> Result<()> {
    const WATCHERS: usize = 2000;

    let mut tested = start(&[]).await?;
    for n in 0..20 {
        tested.put("a", &n.to_string()).await?;
    }
    tested.compact(15).await?;

    let mut stream = Stream::open(&tested.client);
    for _ in 0..WATCHERS {
        stream.create(watch_of("a", 3)).await?;
    }

    let mut created = BTreeSet::new();
    let mut cancelled = BTreeSet::new();
    while cancelled.len() < WATCHERS {
        let response = stream.confirmation().await?;
        if response.created {
            assert!(
                created.insert(response.watch_id),
                "created twice: {response:?}"
            );
        } else {
            assert_eq!((response.canceled, response.compact_revision), (true, 15));
            assert!(
                created.contains(&response.watch_id) && cancelled.insert(response.watch_id),
                "cancelled twice: {response:?}"
            );
        }
    }

    // Repeated cancellations would arrive before the response to this request.
    stream.create(watch_of("a", 0)).await?;
    let next = stream.confirmation().await?;
    assert!(next.created, "{next:?}");
    let last = tested.put("a", "live").await?;
    stream.await_revision(next.watch_id, last).await
}

#[tokio::test]
async fn etcd_20590_no_keep_alive_succeeds_after_the_revoke() -> Result<()> {
    let mut tested = start(&[]).await?;
    for _ in 0..20 {
        let grant = LeaseGrantRequest { ttl: 60, id: 0 };
        let granted = tested.client.lease.lease_grant(grant).await?;
        let id = granted.into_inner().id;
        let put = PutRequest {
            lease: id,
            ..put_of("held", "x")
        };
        tested.client.kv.put(put).await?;

        let (requests, to_send) = tokio::sync::mpsc::channel(64);
        for _ in 0..32 {
            requests.send(LeaseKeepAliveRequest { id }).await?;
        }

        let mut client = tested.client.lease.clone();
        let renewals = async {
            let mut responses = client
                .lease_keep_alive(ReceiverStream::new(to_send))
                .await?
                .into_inner();
            let mut seen = Vec::new();
            for _ in 0..32 {
                let response = responses
                    .message()
                    .await?
                    .context("the keep-alive stream ended")?;
                seen.push((response.header.context("no header")?.revision, response.ttl));
            }
            anyhow::Ok(seen)
        };

        let mut revoker = tested.client.lease.clone();
        let (seen, revoked) =
            tokio::join!(renewals, revoker.lease_revoke(LeaseRevokeRequest { id }));

        let revoked = revoked?.into_inner().header.context("no header")?.revision;
        for (revision, ttl) in seen? {
            assert!(
                revision < revoked || ttl == 0,
                "TTL {ttl} at revision {revision}, revoked at {revoked}"
            );
        }
    }
    Ok(())
}

#[tokio::test]
async fn etcd_22139_nested_puts_count_against_the_quota() -> Result<()> {
    let mut tested = start(&["--quota-backend-bytes", "400000"]).await?;
    let value = "x".repeat(100_000);

    let mut refused = None;
    for n in 0..40 {
        let put = Op::RequestPut(put_of(&format!("k{n}"), &value));
        let nested = ops([Op::RequestTxn(ops([put]))]);
        if let Err(status) = tested.client.kv.txn(nested).await {
            refused = Some(status);
            break;
        }
    }

    let refused = refused.context("4 MB fit into a quota of 400 kB")?;
    assert_eq!(refused.message(), EtcdError::NoSpace.text());
    Ok(())
}

#[tokio::test]
async fn etcd_18879_a_vanished_client_delays_nobody() -> Result<()> {
    const WATCHERS: usize = 5000;

    let mut tested = start(&[]).await?;
    let proxy = Proxy::start(&tested.server.endpoint())?;
    let mut vanishing = Stream::open(&Client::connect(&proxy.endpoint()).await?);
    for _ in 0..WATCHERS {
        vanishing.create(watch_of("a", 0)).await?;
    }
    for _ in 0..WATCHERS {
        let created = vanishing.confirmation().await?;
        ensure!(created.created && !created.canceled, "{created:?}");
    }

    // The connection stays open, so the server keeps the watchers. Their 100 MB of events exceed all buffers.
    proxy.set(Mode::Held);
    for _ in 0..20 {
        tested.put("a", &"v".repeat(1000)).await?;
    }

    let (mut stream, id) = tested.watch(watch_of("a", 2)).await?;
    let last = tested.put("a", "last").await?;
    stream.await_revision(id, last).await?;
    assert_eq!(stream.events(id).len() as i64, last - 1);
    Ok(())
}

/// Found by the differential test, without an etcd issue: etcd loses the put, and panics on the next read.
#[tokio::test]
async fn compaction_keeps_a_put_that_follows_a_delete_in_one_revision() -> Result<()> {
    let mut tested = start(&[]).await?;
    tested.put("k", "1").await?;

    let from_key = DeleteRangeRequest {
        key: Bytes::from_static(b"k"),
        range_end: Bytes::from_static(b"\0"),
        prev_kv: false,
    };
    let txn = ops([
        Op::RequestDeleteRange(from_key),
        Op::RequestPut(put_of("k", "2")),
    ]);
    let response = tested.client.kv.txn(txn).await?.into_inner();
    let revision = response.header.context("no header")?.revision;

    tested.put("other", "1").await?;
    tested.compact(revision).await?;
    assert_eq!(tested.value("k").await?, Some(Bytes::from_static(b"2")));

    tested.server.kill();
    tested.server.restart()?;
    tested.client = Client::connect(&tested.server.endpoint()).await?;
    assert_eq!(tested.value("k").await?, Some(Bytes::from_static(b"2")));
    Ok(())
}

/// Found by the differential test, without an etcd issue: etcd checks `ignore_value` against the state before the
/// transaction, applies the put after the delete, and panics.
#[tokio::test]
async fn ignore_value_after_a_delete_does_not_crash_the_server() -> Result<()> {
    let mut tested = start(&[]).await?;
    tested.put("k", "1").await?;

    let from_key = DeleteRangeRequest {
        key: Bytes::from_static(b"k"),
        range_end: Bytes::from_static(b"\0"),
        prev_kv: false,
    };
    let ignoring = PutRequest {
        ignore_value: true,
        ..put_of("k", "")
    };

    // The server may accept or refuse the transaction, but must not apply half of it.
    let txn = ops([Op::RequestDeleteRange(from_key), Op::RequestPut(ignoring)]);
    let response = tested.client.kv.txn(txn).await;
    let value = tested.value("k").await?;
    match response {
        Ok(_) => assert_ne!(value, Some(Bytes::from_static(b"1"))),
        Err(_) => assert_eq!(value, Some(Bytes::from_static(b"1"))),
    }

    tested.put("k", "2").await?;
    assert_eq!(tested.value("k").await?, Some(Bytes::from_static(b"2")));
    Ok(())
}
