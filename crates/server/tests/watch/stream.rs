//! Behavior of a single stream: requests and responses, half-closing, its end, and its metadata.

use std::time::Duration;

use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{WatchCancelRequest, WatchCreateRequest, WatchProgressRequest};
use tonic::Code;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;

use super::client::{Watching, from, key};
use super::raw::Connection;
use crate::harness::{TIMEOUT, TestMember};

#[tokio::test]
async fn history_precedes_live_events() {
    let server = TestMember::start_on_tcp(&[]).await;
    server.put("hello", "world1").await;
    server.put("hello", "world2").await;
    let mut watching = Watching::open(server.channel()).await;
    watching.create(from(1, key("hello")));
    let created = watching.next().await.unwrap();
    assert!(created.created && created.watch_id == 0);
    let header = created.header.unwrap();
    assert!(
        header.cluster_id != 0
            && header.member_id != 0
            && header.raft_term != 0
            && header.revision == 3
    );
    assert_eq!(watching.events(2).await, [(0, 2), (0, 3)]);
    server.put("hello", "world3").await;
    assert_eq!(watching.events(1).await, [(0, 4)]);
    server.stop().await;
}

#[tokio::test]
async fn a_half_closed_stream_continues() {
    let server = TestMember::start_on_tcp(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    watching.create(key("a"));
    watching.requests = None;
    assert!(watching.next().await.unwrap().created);
    for revision in 2..5 {
        server.put("a", "x").await;
        assert_eq!(watching.events(1).await, [(0, revision)]);
    }
    server.stop().await;
}

#[tokio::test]
async fn responses_keep_the_order_of_requests() {
    let server = TestMember::start_on_tcp(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    for _ in 0..500 {
        watching.create(key("a"));
    }
    watching.ask(RequestUnion::CancelRequest(WatchCancelRequest {
        watch_id: 7,
    }));
    watching.ask(RequestUnion::ProgressRequest(WatchProgressRequest {}));

    for id in 0..500 {
        let created = watching.next().await.unwrap();
        assert!(created.created);
        assert_eq!(created.watch_id, id);
    }

    let cancelled = watching.next().await.unwrap();
    assert!(cancelled.canceled && cancelled.watch_id == 7);
    let notification = watching.next().await.unwrap();
    assert_eq!(
        (
            notification.watch_id,
            notification.header.unwrap().revision,
            notification.events.len()
        ),
        (-1, 1, 0)
    );
    server.stop().await;
}

/// Time is paused in this test, since a stopping server gives its streams little time for pending events.
#[tokio::test(start_paused = true)]
async fn shutdown_sends_final_progress_and_unavailable() {
    let server = TestMember::start(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    watching.create(WatchCreateRequest {
        progress_notify: true,
        ..key("quiet")
    });
    assert!(watching.next().await.unwrap().created);
    let revision = server.put("other", "x").await;

    let stopping = tokio::spawn(server.stop());
    let notification = watching.next().await.unwrap();
    assert_eq!(
        (notification.watch_id, notification.header.unwrap().revision),
        (0, revision)
    );

    let end = watching.next().await.unwrap_err();
    assert_eq!(
        (end.code(), end.message()),
        (Code::Unavailable, "etcdserver: server stopped")
    );
    stopping.await.unwrap();
}

#[tokio::test]
async fn progress_notifications_use_the_configured_interval() {
    let server = TestMember::start_on_tcp(&["--watch-progress-notify-interval=100ms"]).await;
    let mut watching = Watching::open(server.channel()).await;
    watching.create(WatchCreateRequest {
        progress_notify: true,
        ..key("quiet")
    });
    watching.create(key("mute"));
    assert!(watching.next().await.unwrap().created && watching.next().await.unwrap().created);
    let revision = server.put("other", "x").await;
    let mut notifications = Vec::new();
    while notifications.last() != Some(&revision) {
        let notification = watching.next().await.unwrap();
        assert!(notification.watch_id == 0 && notification.events.is_empty());
        notifications.push(notification.header.unwrap().revision);
    }
    assert!(notifications.is_sorted());
    server.stop().await;
}

/// Opens a watch stream with one entry of metadata.
async fn open_with_metadata(
    channel: &Channel,
    name: &'static str,
    value: &[u8],
) -> tonic::Result<Watching> {
    let value = AsciiMetadataValue::try_from(value).unwrap();
    Watching::open_with(channel.clone(), |request| {
        request.metadata_mut().insert(name, value);
    })
    .await
}

#[tokio::test]
async fn watch_metadata_is_validated() {
    let server = TestMember::start_on_tcp(&[]).await;
    let channel = server.channel();

    let refused = open_with_metadata(&channel, "client-api-version", b"\xff\xfe")
        .await
        .err()
        .unwrap();
    assert_eq!(
        (refused.code(), refused.message()),
        (
            Code::InvalidArgument,
            "etcdserver: invalid client api version"
        )
    );

    for (name, value) in [
        ("client-api-version", &b"3.7.0"[..]),
        ("hasleader", b"true"),
        ("source", b"cache"),
        ("unknown", b"x"),
    ] {
        let mut watching = open_with_metadata(&channel, name, value).await.unwrap();
        watching.create(key("a"));
        assert!(watching.next().await.unwrap().created, "{name}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_stalled_client_delays_nobody_and_misses_nothing() {
    let server = TestMember::start_on_tcp(&[]).await;
    let mut stalled = Watching::open(server.channel()).await;
    let mut reading = Watching::open(server.channel()).await;
    for watching in [&mut stalled, &mut reading] {
        watching.create(key("a"));
        assert!(watching.next().await.unwrap().created);
    }
    // This is far more than the connection can hold.
    for revision in 2..62 {
        server.put("a", vec![b'v'; 200_000]).await;
        assert_eq!(reading.events(1).await, [(0, revision)]);
    }
    let expected: Vec<(i64, i64)> = (2..62).map(|revision| (0, revision)).collect();
    assert_eq!(stalled.events(60).await, expected);
    server.stop().await;
}

#[tokio::test]
async fn etcd_18879_a_vanished_client_frees_its_watchers() {
    let server = TestMember::start_on_tcp(&[]).await;
    let mut watching = Watching::open(server.channel()).await;
    for _ in 0..2_000 {
        watching.create(key("a"));
    }
    for _ in 0..2_000 {
        assert!(watching.next().await.unwrap().created);
    }

    drop(watching);
    let mut other = Watching::open(server.channel()).await;
    other.create(key("b"));
    assert!(other.next().await.unwrap().created);

    let gone = async {
        while server.metrics.watch.watchers.get() > 1 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, gone)
        .await
        .expect("its watchers stay");
    server.stop().await;
}

/// The requests are: no content, an empty message, and an unknown kind of request.
#[tokio::test(start_paused = true)]
async fn empty_requests_are_ignored() {
    let server = TestMember::start(&[]).await;
    let mut connection = Connection::open(&server, 1 << 20).await;
    let mut watching = connection.watch().await;
    watching.send(&[]);
    watching.send(&[0x7a, 1, b'x']);
    let id = watching.watch(key("a")).await;
    watching.send(&[]);
    let revision = server.put("a", "v").await;
    watching
        .until(|ledger| ledger.watchers[&id].last() == revision)
        .await;
}
