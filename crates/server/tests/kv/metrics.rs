//! Contents of /metrics after some operations.

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{
    DefragmentRequest, HashKvRequest, HashRequest, LeaseGrantRequest, SnapshotRequest,
};

use crate::harness::{TestMember, compact, refused};

/// Returns the value of a time series without labels.
async fn value(server: &TestMember, name: &str) -> f64 {
    let text = server.http("/metrics").await;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("{name} is missing in {text}"))
        .parse()
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn metrics_of_space_are_right_after_a_compaction_without_another_write() {
    const QUOTA: f64 = 1_000_000.0;

    let server = TestMember::start(&["--quota-backend-bytes=1000000"]).await;
    for _ in 0..100 {
        server.put("k", vec![b'v'; 1000]).await;
    }

    for (revision, most) in [
        (server.revision() - 50, 60_000.0),
        (server.revision(), 3_000.0),
    ] {
        compact(server.channel(), revision).await;
        let used = value(&server, "etcd_mvcc_db_total_size_in_use_in_bytes").await;
        assert!((1_000.0..most).contains(&used), "{used}");
        assert_eq!(
            value(&server, "stentor_quota_bytes_left").await,
            QUOTA - used
        );
        assert_eq!(
            value(&server, "etcd_debugging_mvcc_compact_revision").await,
            revision as f64
        );

        // The alert etcdDatabaseQuotaLowSpace divides these two metrics.
        assert_eq!(
            value(&server, "etcd_mvcc_db_total_size_in_bytes").await,
            used
        );
        assert_eq!(
            value(&server, "etcd_server_quota_backend_bytes").await,
            QUOTA
        );
    }

    let unlimited = TestMember::start(&["--quota-backend-bytes=-1"]).await;
    for name in [
        "etcd_server_quota_backend_bytes",
        "stentor_quota_bytes_left",
    ] {
        assert!(
            value(&unlimited, name).await > 1e18,
            "alerts compare the used space with this value"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn requests_are_measured_by_what_they_do() {
    let server = TestMember::start(&[]).await;
    server.put("k", "v").await;
    server.list("k").await;
    server.grant(1, 100).await;
    refused(
        server
            .lease()
            .lease_grant(LeaseGrantRequest { id: 1, ttl: 100 })
            .await,
        EtcdError::LeaseExist,
    );

    for (series, count) in [
        (
            r#"etcd_server_request_duration_seconds_count{type="Put",success="true"}"#,
            1.0,
        ),
        (
            r#"etcd_server_request_duration_seconds_count{type="Range",success="true"}"#,
            1.0,
        ),
        (
            r#"etcd_server_request_duration_seconds_count{type="LeaseGrant",success="false"}"#,
            1.0,
        ),
        (
            r#"etcd_server_apply_duration_seconds_count{version="v3",op="Put",success="true"}"#,
            1.0,
        ),
        (
            r#"etcd_server_apply_duration_seconds_count{version="v3",op="LeaseGrant",success="false"}"#,
            1.0,
        ),
        (
            r#"etcd_server_range_duration_seconds_count{success="true"}"#,
            1.0,
        ),
        (
            r#"etcd_server_client_requests_total{type="unary",client_api_version="unknown"}"#,
            4.0,
        ),
        (r#"etcd_debugging_lease_ttl_total_bucket{le="128.0"}"#, 1.0),
    ] {
        assert_eq!(value(&server, series).await, count, "{series}");
    }

    assert!(value(&server, "etcd_disk_wal_write_bytes_total").await > 100.0);
    assert!(value(&server, "etcd_disk_wal_write_duration_seconds_count").await > 2.0);
}

#[tokio::test(start_paused = true)]
async fn every_metric_of_the_disk_and_the_store_moves() {
    let server = TestMember::start(&[]).await;
    // An election also writes to the log and to the store.
    let groups = [
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_disk_backend_commit_duration_seconds_count",
    ];
    let moved = [
        "etcd_disk_backend_snapshot_duration_seconds_count",
        "etcd_disk_backend_defrag_duration_seconds_count",
        "etcd_mvcc_hash_duration_seconds_count",
        "etcd_mvcc_hash_rev_duration_seconds_count",
        "etcd_debugging_mvcc_db_compaction_last",
        "etcd_debugging_mvcc_total_put_size_in_bytes",
    ];
    for name in moved {
        assert_eq!(value(&server, name).await, 0.0, "{name}");
    }

    let before = [
        value(&server, groups[0]).await,
        value(&server, groups[1]).await,
    ];
    server.put("k", vec![b'v'; 1000]).await;
    for (name, before) in groups.into_iter().zip(before) {
        assert_eq!(
            value(&server, name).await,
            before + 1.0,
            "{name}: one a group"
        );
    }
    let put = value(&server, "etcd_debugging_mvcc_total_put_size_in_bytes").await;
    assert!((1001.0..1100.0).contains(&put), "{put}");

    compact(server.channel(), 2).await;
    let mut maintenance = server.maintenance();
    maintenance.hash(HashRequest {}).await.unwrap();
    maintenance
        .hash_kv(HashKvRequest { revision: 0 })
        .await
        .unwrap();
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
    let mut snapshot = maintenance
        .snapshot(SnapshotRequest {})
        .await
        .unwrap()
        .into_inner();
    while snapshot.message().await.unwrap().is_some() {}

    for name in moved {
        assert!(value(&server, name).await > 0.0, "{name}");
    }
    assert!(value(&server, "etcd_debugging_mvcc_db_compaction_last").await >= 1_700_000_000.0);
    for idle in [
        "etcd_disk_defrag_inflight",
        "etcd_mvcc_db_open_read_transactions",
    ] {
        assert_eq!(value(&server, idle).await, 0.0, "{idle}");
    }
}
