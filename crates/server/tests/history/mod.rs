//! History by time and usage by prefix, over gRPC. `stentor-mvcc` has the tests of the results in detail.

mod clocks;

use std::time::Duration;

use stentor_proto::etcdserverpb::CompactionRequest;
use stentor_proto::historypb::history_client::HistoryClient;
use stentor_proto::historypb::moment::At;
use stentor_proto::historypb::{
    BrowseRequest, ChangesRequest, DiffRequest, Moment, Position, ResolveRequest, VersionsRequest,
};
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use stentor_proto::introspectionpb::{TopRequest, top_request};
use stentor_proto::{EtcdError, KeyInterval};
use tonic::Code;

use crate::harness::history::value_at;
use crate::harness::{Setup, TestMember, delete, get, put, refused, status, until};

const RETENTION: &str = "--history-retention=1h";

/// Lets time pass on the paused clock.
async fn pass(seconds: u64) {
    tokio::time::advance(Duration::from_secs(seconds)).await;
}

fn ago(seconds: u64) -> Option<Moment> {
    Some(Moment {
        at: Some(At::AgoMs(seconds * 1_000)),
    })
}

/// Writes `good` ten minutes ago, at revision 2, and `broken` a minute ago.
async fn break_config(server: &TestMember) {
    server.put("/app/config", "good").await;
    pass(540).await;
    server.put("/app/config", "broken").await;
    server.put("/app/new", "1").await;
    pass(60).await;
}

/// Compacts all history, and waits until its space is reclaimed.
async fn compact(server: &TestMember) {
    server
        .kv()
        .compact(CompactionRequest {
            revision: server.revision(),
            physical: true,
        })
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn each_method_reads_the_past() {
    let server = TestMember::start(&[]).await;
    break_config(&server).await;

    let mut history = HistoryClient::new(server.channel());
    let resolved = history
        .resolve(ResolveRequest { at: ago(300) })
        .await
        .unwrap()
        .into_inner();
    let revisions =
        [resolved.oldest, resolved.at, resolved.newest].map(|stamp| stamp.unwrap().revision);
    assert_eq!(revisions, [1, 2, 4]);
    let age_ms = resolved.now_unix_ms - resolved.at.unwrap().unix_ms;
    assert_eq!(age_ms / 1_000, 600);

    assert_eq!(
        value_at(server.channel(), "/app/config", ago(300))
            .await
            .unwrap(),
        "good"
    );
    assert_eq!(
        value_at(server.channel(), "/app/config", None)
            .await
            .unwrap(),
        "broken"
    );

    let request = VersionsRequest {
        key: "/app/config".into(),
        limit: 1,
        keys_only: true,
        before_revision: 0,
    };
    let first = history
        .versions(request.clone())
        .await
        .unwrap()
        .into_inner();
    let pair = first.versions[0].kv.clone().unwrap();
    assert_eq!(
        (
            first.more,
            pair.mod_revision,
            pair.value.len(),
            first.versions[0].value_bytes
        ),
        (true, 3, 0, 6)
    );

    let older = VersionsRequest {
        before_revision: 3,
        ..request
    };
    let second = history.versions(older).await.unwrap().into_inner();
    assert_eq!((second.more, second.versions[0].value_bytes), (false, 4));

    let request = DiffRequest {
        key: "/app/".into(),
        range_end: "/app0".into(),
        from: ago(300),
        ..Default::default()
    };
    let differences = history
        .diff(request)
        .await
        .unwrap()
        .into_inner()
        .differences;
    assert_eq!(
        differences
            .iter()
            .map(|found| found.before.is_some())
            .collect::<Vec<_>>(),
        [true, false]
    );

    let start = Some(Position {
        revision: 3,
        sub: 0,
    });
    let request = ChangesRequest {
        key: "/app/config".into(),
        start,
        prev_kv: true,
        ..Default::default()
    };
    let changes = history.changes(request).await.unwrap().into_inner();
    assert_eq!(changes.changes[0].prev_kv.as_ref().unwrap().value, "good");
    assert_eq!(
        (changes.changes.len(), changes.more, changes.next),
        (
            1,
            false,
            Some(Position {
                revision: 5,
                sub: 0
            })
        )
    );

    let request = BrowseRequest {
        prefix: "/".into(),
        at: ago(300),
        ..Default::default()
    };
    let entries = history.browse(request).await.unwrap().into_inner().entries;
    assert_eq!(
        (&entries[0].key[..], entries[0].is_prefix, entries[0].keys),
        (&b"/app/"[..], true, 1)
    );

    refused(
        history.versions(VersionsRequest::default()).await,
        EtcdError::EmptyKey,
    );
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn compacted_history_is_refused_with_the_time_at_which_history_starts() {
    let server = TestMember::start(&[]).await;
    break_config(&server).await;
    compact(&server).await;
    let refusal = value_at(server.channel(), "/app/config", ago(300))
        .await
        .unwrap_err();
    assert_eq!(refusal.code(), Code::OutOfRange);
    assert!(
        refusal
            .message()
            .contains("history starts at revision 4 (2023-11-14T22:22:2"),
        "{refusal}"
    );
    server.stop().await;
}

fn is_archive_empty(server: &TestMember) -> bool {
    server
        .metrics
        .text()
        .contains("\nstentor_history_bytes 0\n")
}

#[tokio::test(start_paused = true)]
async fn retained_history_is_compacted_for_etcd_calls_and_expires() {
    let server = TestMember::start(&[RETENTION]).await;
    break_config(&server).await;
    compact(&server).await;

    let mut old = get("/app/config");
    old.revision = 2;
    refused(server.kv().range(old).await, EtcdError::Compacted);
    assert_eq!(
        value_at(server.channel(), "/app/config", ago(300))
            .await
            .unwrap(),
        "good"
    );

    until(|| !is_archive_empty(&server)).await;
    tokio::time::sleep(Duration::from_secs(3_600)).await;
    until(|| is_archive_empty(&server)).await;
    let expired = value_at(server.channel(), "/app/config", ago(3_900)).await;
    assert_eq!(expired.unwrap_err().code(), Code::OutOfRange);
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retained_history_survives_a_crash_and_a_start_without_the_flag() {
    let second = Some(Moment {
        at: Some(At::Revision(2)),
    });
    let server = TestMember::start(&[RETENTION]).await;
    break_config(&server).await;
    compact(&server).await;

    let server = server.crash().await;
    assert_eq!(
        value_at(server.channel(), "/app/config", second)
            .await
            .unwrap(),
        "good"
    );

    let disks = server.disks().clone();
    server.stop().await;
    Setup::on_disks(disks.clone(), &[])
        .start()
        .await
        .stop()
        .await;
    let server = Setup::on_disks(disks, &[RETENTION]).start().await;
    assert_eq!(
        value_at(server.channel(), "/app/config", second)
            .await
            .unwrap(),
        "good"
    );
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_of_the_archive_stops_neither_writes_nor_compactions() {
    let server = TestMember::start(&[RETENTION]).await;
    break_config(&server).await;
    server.disks().archive.disk().set_full(true);
    compact(&server).await;
    server.put("/app/config", "repaired").await;
    assert_eq!(
        value_at(server.channel(), "/app/config", None)
            .await
            .unwrap(),
        "repaired"
    );
    assert!(
        !server
            .metrics
            .text()
            .contains("\nstentor_history_failures_total 0\n")
    );
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_newest_changes_come_first_and_a_diff_has_the_deletion() {
    let server = TestMember::start(&[]).await;
    break_config(&server).await;
    server
        .kv()
        .delete_range(delete("/app/config"))
        .await
        .unwrap();
    server.put("/other", "1").await;

    let mut history = HistoryClient::new(server.channel());
    let (key, range_end) = KeyInterval::prefix("/app/").to_wire();
    let mut request = ChangesRequest {
        key,
        range_end,
        newest_first: true,
        limit: 3,
        ..Default::default()
    };
    for (expected, more) in [(&[5, 4, 3][..], true), (&[2], false)] {
        let page = history.changes(request.clone()).await.unwrap().into_inner();
        let revisions = page
            .changes
            .into_iter()
            .map(|change| change.version.unwrap().kv.unwrap().mod_revision);
        assert_eq!(
            (
                &revisions.collect::<Vec<_>>()[..],
                page.more,
                page.oldest.unwrap().revision
            ),
            (expected, more, 1)
        );
        request.start = page.next;
    }

    let request = DiffRequest {
        key: "/app/config".into(),
        from: ago(300),
        ..Default::default()
    };
    let mut diff = history.diff(request).await.unwrap().into_inner();
    let deletion = diff.differences.remove(0).deletion.unwrap();
    assert_eq!(
        (deletion.deleted, deletion.kv.unwrap().mod_revision),
        (true, 5)
    );
    server.stop().await;
}

async fn used_bytes(server: &TestMember) -> u64 {
    status(server.channel()).await.db_size as u64
}

#[tokio::test(start_paused = true)]
async fn history_is_named_as_the_cause_of_a_full_store() {
    let server = TestMember::start(&["--quota-backend-bytes=5000000"]).await;
    server.put("/innocent/a", vec![0; 50_000]).await;
    server.grant(1, 60).await;

    while server
        .kv()
        .put(put("/hog/a", vec![0; 1_000_000]))
        .await
        .is_ok()
    {
        server.kv().delete_range(delete("/hog/a")).await.unwrap();
    }

    let full = used_bytes(&server).await;
    let mut history_bytes = 0;
    for exact in [false, true] {
        let request = TopRequest {
            exact,
            ..Default::default()
        };
        let top = IntrospectionClient::new(server.channel())
            .top(request)
            .await
            .unwrap()
            .into_inner();
        let total = top.total.unwrap();
        let hog = &top.rows[0];
        assert_eq!(
            (&hog.key[..], hog.keys, hog.history_bytes),
            (&b"/hog/"[..], 0, hog.stored_bytes)
        );
        assert_eq!(
            (
                top.used_bytes,
                total.stored_bytes + top.lease_bytes,
                top.quota_bytes
            ),
            (full, full, 5_000_000)
        );
        history_bytes = total.history_bytes;
    }

    compact(&server).await;
    assert_eq!(full - used_bytes(&server).await, history_bytes);
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_largest_prefixes_are_listed_and_exported() {
    let server = TestMember::start(&["--prefix-metrics=/"]).await;
    for (key, size) in [("/many/1", 1), ("/many/2", 1), ("/large\"/1", 1_000)] {
        server.put(key, vec![0; size]).await;
    }

    let mut introspection = IntrospectionClient::new(server.channel());
    for (order, first) in [
        (top_request::Order::Bytes, "/large\"/"),
        (top_request::Order::Keys, "/many/"),
    ] {
        let request = TopRequest {
            order: order.into(),
            limit: 1,
            ..Default::default()
        };
        let top = introspection.top(request).await.unwrap().into_inner();
        assert_eq!(
            (
                top.rows.len(),
                &top.rows[0].key[..],
                top.total.unwrap().keys
            ),
            (1, first.as_bytes(), 3)
        );
    }

    pass(15).await;
    until(|| {
        server
            .metrics
            .text()
            .contains("\nstentor_prefix_bytes{prefix=\"/large%22/\"} 1009")
    })
    .await;
    server.stop().await;
}
