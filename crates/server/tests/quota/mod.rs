//! The space quota and its alarm.

use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::authpb::Permission;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    RequestOp, TxnRequest,
};
use stentor_state::LEASE_BYTES;

use crate::harness::{
    TestMember, compact, compact_at, delete, prefixed, put, put_with_lease, refused, status,
    txn_of, until,
};

/// Quota used by the tests.
const SMALL: &str = "--quota-backend-bytes=53248";

async fn alarms(server: &TestMember) -> Vec<AlarmMember> {
    server
        .maintenance()
        .alarm(AlarmRequest::default())
        .await
        .unwrap()
        .into_inner()
        .alarms
}

/// Puts pairs until the quota is reached. Returns how many fitted.
async fn fill(server: &TestMember) -> usize {
    let mut kv = server.kv();
    for n in 0..1000 {
        if let Err(refusal) = kv.put(put(&format!("k{n:04}"), vec![b'v'; 1000])).await {
            refused::<()>(Err(refusal), EtcdError::NoSpace);
            return n;
        }
    }
    panic!("the quota was never reached");
}

#[tokio::test(start_paused = true)]
async fn reaching_the_quota_raises_a_persistent_alarm() {
    let server = TestMember::start(&[SMALL]).await;
    assert_eq!(status(server.channel()).await.db_size_quota, 53248);
    let fitted = fill(&server).await;
    assert!(
        (45..=52).contains(&fitted),
        "{fitted} pairs of a bit over 1,000 bytes"
    );

    let member = status(server.channel()).await.leader;
    let raised = vec![AlarmMember {
        member_id: member,
        alarm: AlarmType::Nospace.into(),
    }];
    assert_eq!(alarms(&server).await, raised);
    assert_eq!(
        status(server.channel()).await.errors,
        [format!("memberID:{member} alarm:NOSPACE")]
    );

    let health = server.http("/health").await;
    assert!(
        health.starts_with("HTTP/1.1 503")
            && health.ends_with(r#"{"health":"false","reason":"ALARM NOSPACE"}"#)
    );
    assert!(
        server
            .http("/health?exclude=NOSPACE")
            .await
            .ends_with(r#"{"health":"true","reason":""}"#)
    );

    // Health checks must pass with a full quota: the member needs no restart, and clients may still read.
    assert!(
        server.http("/livez").await.ends_with("\r\n\r\nok\n")
            && server.http("/readyz").await.ends_with("\r\n\r\nok\n")
    );

    let server = server.crash().await;
    assert_eq!(alarms(&server).await, raised);
    assert_eq!(server.list("k").await.count, fitted as i64);
    refused(
        server.kv().put(put("new", vec![b'v'; 1000])).await,
        EtcdError::NoSpace,
    );
}

/// A client that grants leases without end takes memory on every member.
#[tokio::test(start_paused = true)]
async fn leases_count_towards_the_quota() {
    let server = TestMember::start(&[SMALL]).await;
    let mut granted = 0;
    let refusal = loop {
        match server
            .lease()
            .lease_grant(LeaseGrantRequest { id: 0, ttl: 60 })
            .await
        {
            Ok(_) => granted += 1,
            Err(refusal) => break refusal,
        }
        assert!(granted < 1000);
    };

    refused::<()>(Err(refusal), EtcdError::NoSpace);
    assert_eq!(granted, 53248 / LEASE_BYTES as i64 - 1);
    assert_eq!(alarms(&server).await.len(), 1);
    refused(
        server.kv().put(put("k", vec![b'v'; 1000])).await,
        EtcdError::NoSpace,
    );

    let server = server.crash().await;
    assert_eq!(
        status(server.channel()).await.db_size_in_use,
        granted * LEASE_BYTES as i64
    );
    refused(
        server
            .lease()
            .lease_grant(LeaseGrantRequest { id: 0, ttl: 60 })
            .await,
        EtcdError::NoSpace,
    );

    tokio::time::sleep(Duration::from_secs(70)).await;
    until(|| server.node.view().all_alarms().next().is_none()).await;
    server.grant(1, 60).await;
    server.put("k", vec![b'v'; 1000]).await;
}

/// `endpoint status` shows the second size as a percentage of the first, and alerts divide the first one by the quota.
#[tokio::test(start_paused = true)]
async fn both_reported_sizes_match_the_quota_usage() {
    let server = TestMember::start(&[SMALL]).await;
    for round in 0..5 {
        let status = status(server.channel()).await;
        assert!(
            status.db_size >= status.db_size_in_use && status.db_size_in_use > 0,
            "{status:?}"
        );
        assert!(status.db_size <= 1 + round * 2200, "{status:?}");
        server.put("k", vec![b'v'; 1000]).await;
        server.put("k", vec![b'v'; 1000]).await;
    }
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn put_new_key() -> Request {
    Request::RequestPut(put("new", vec![b'v'; 1000]))
}

/// While the alarm is raised, writes are rejected even if they would fit, except for small overwrites and writes that
/// free space.
#[tokio::test(start_paused = true)]
async fn the_space_alarm_blocks_writes_that_need_space() {
    let server = TestMember::start(&[SMALL]).await;
    let granted = server.grant(1, 3600).await;
    server
        .kv()
        .put(put_with_lease("leased", "v", granted))
        .await
        .unwrap();
    fill(&server).await;

    let mut kv = server.kv();
    refused(kv.put(put("tiny", "")).await, EtcdError::NoSpace);
    refused(
        server
            .lease()
            .lease_grant(LeaseGrantRequest { id: 2, ttl: 10 })
            .await,
        EtcdError::NoSpace,
    );
    // The quota is checked before the request is validated.
    refused(kv.put(put("", vec![b'v'; 1000])).await, EtcdError::NoSpace);

    // This is etcd 22139: puts in nested transactions were not counted.
    refused(kv.txn(txn_of(put_new_key())).await, EtcdError::NoSpace);
    let inner = Request::RequestTxn(txn_of(put_new_key()));
    let outer = Request::RequestTxn(txn_of(inner));
    refused(kv.txn(txn_of(outer)).await, EtcdError::NoSpace);
    let in_failure = TxnRequest {
        failure: vec![op(put_new_key())],
        ..TxnRequest::default()
    };
    refused(
        kv.txn(txn_of(Request::RequestTxn(in_failure))).await,
        EtcdError::NoSpace,
    );

    // Small overwrites of existing keys may use the head room, also in a transaction. Large ones may not.
    kv.put(put("k0000", "small")).await.unwrap();
    kv.txn(txn_of(Request::RequestPut(put("k0001", "small"))))
        .await
        .unwrap();
    refused(
        kv.put(put("k0002", vec![b'v'; 2000])).await,
        EtcdError::NoSpace,
    );
    let mixed = TxnRequest {
        success: vec![
            op(Request::RequestPut(put("k0003", "v"))),
            op(put_new_key()),
        ],
        ..TxnRequest::default()
    };
    refused(kv.txn(mixed).await, EtcdError::NoSpace);

    // Deletes, reads and revocations are always possible.
    kv.delete_range(delete("k0004")).await.unwrap();
    kv.txn(txn_of(Request::RequestDeleteRange(delete("k0005"))))
        .await
        .unwrap();
    server
        .lease()
        .lease_revoke(LeaseRevokeRequest { id: granted })
        .await
        .unwrap();
    assert_eq!(server.list("leased").await.count, 0);
}

/// The head room is limited, so that overwrites can't grow the store without bound.
#[tokio::test(start_paused = true)]
async fn the_headroom_above_the_quota_is_bounded() {
    let server = TestMember::start(&[SMALL]).await;
    fill(&server).await;
    let mut kv = server.kv();
    let mut overwrites = 0;
    let refusal = loop {
        match kv.put(put("k0000", vec![b'v'; 100])).await {
            Ok(_) => overwrites += 1,
            Err(refusal) => break refusal,
        }
        assert!(overwrites < 1000);
    };
    refused::<()>(Err(refusal), EtcdError::NoSpace);
    assert!(overwrites > 5, "{overwrites}");
    assert!(status(server.channel()).await.db_size_in_use < 53248 + 53248 / 16);
}

#[tokio::test(start_paused = true)]
async fn the_space_alarm_is_disarmed_after_deletes_and_compaction() {
    let server = TestMember::start(&[SMALL]).await;
    for _ in 0..3 {
        fill(&server).await;
        for key in server.list("k").await.kvs.into_iter().map(|pair| pair.key) {
            server
                .kv()
                .delete_range(DeleteRangeRequest {
                    key,
                    ..Default::default()
                })
                .await
                .unwrap();
        }
        assert_eq!(alarms(&server).await.len(), 1, "deletes alone free nothing");

        compact(server.channel(), server.revision()).await;
        until(|| server.node.view().all_alarms().next().is_none()).await;
        assert_eq!(alarms(&server).await, []);
        assert!(
            server
                .http("/health")
                .await
                .ends_with(r#"{"health":"true","reason":""}"#)
        );
        assert_eq!(server.list("k").await.count, 0);
    }

    server.put("again", vec![b'v'; 1000]).await;
}

/// Deletes all keys in one revision, which is then compacted. The events kept for watches from that revision must not
/// block a client that has nothing left to delete.
#[tokio::test(start_paused = true)]
async fn deleting_everything_in_one_revision_frees_the_quota() {
    let server = TestMember::start(&[SMALL]).await;
    for round in 0..3 {
        fill(&server).await;
        let all = prefixed("k");
        let all = DeleteRangeRequest {
            key: all.key,
            range_end: all.range_end,
            prev_kv: false,
        };
        server.kv().delete_range(all).await.unwrap();

        let deleted = server.revision();
        compact(server.channel(), deleted).await;
        until(|| server.node.view().all_alarms().next().is_none()).await;
        let in_use = status(server.channel()).await.db_size_in_use;
        assert!(in_use < 10_000, "round {round}: {in_use}");

        // The events remain available for a watch from the compacted revision, and are removed by the next compaction.
        assert!(server.node.view().logical_bytes() > 45_000);
        let next = server.put("next", "v").await;
        if round == 1 {
            compact(server.channel(), next).await;
            assert!(server.node.view().logical_bytes() < 10_000);
        }
    }

    // Data lost by the store is restored from the log and compacted again.
    let server = server.crash().await;
    let compacted = server.node.view().compacted().unwrap();
    until(|| server.node.store().compaction_finished() == compacted).await;
    assert!(status(server.channel()).await.db_size_in_use < 10_000);
    server.put("again", vec![b'v'; 1000]).await;
}

/// The bytes still in use decide: if a compaction frees too little, the alarm remains until an operator disarms it.
#[tokio::test(start_paused = true)]
async fn the_space_alarm_remains_while_usage_is_high() {
    let server = TestMember::start(&[SMALL]).await;
    fill(&server).await;
    server.kv().delete_range(delete("k0000")).await.unwrap();
    compact(server.channel(), server.revision()).await;
    assert_eq!(alarms(&server).await.len(), 1);
    refused(server.kv().put(put("tiny", "")).await, EtcdError::NoSpace);

    let disarm = AlarmRequest {
        action: AlarmAction::Deactivate.into(),
        alarm: AlarmType::Nospace.into(),
        member_id: status(server.channel()).await.leader,
    };
    let disarmed = server.maintenance().alarm(disarm).await.unwrap();
    assert_eq!(disarmed.get_ref().alarms.len(), 1);
    assert_eq!(alarms(&server).await, []);
    server.put("tiny", "").await;

    // The alarm is raised again by a write that doesn't fit.
    refused(
        server.kv().put(put("large", vec![b'v'; 10_000])).await,
        EtcdError::NoSpace,
    );
    assert_eq!(alarms(&server).await.len(), 1);
}

/// A single write above the remaining space is rejected without an alarm, since that would also reject smaller ones.
#[tokio::test(start_paused = true)]
async fn a_single_oversized_write_raises_no_alarm() {
    let server = TestMember::start(&[SMALL]).await;
    refused(
        server.kv().put(put("large", vec![b'v'; 100_000])).await,
        EtcdError::NoSpace,
    );
    assert_eq!(alarms(&server).await, []);
    server.put("small", "v").await;
}

#[tokio::test(start_paused = true)]
async fn a_negative_quota_means_no_limit() {
    let server = TestMember::start(&["--quota-backend-bytes=-1"]).await;
    for n in 0..100 {
        server.put(&format!("k{n}"), vec![b'v'; 100_000]).await;
    }
    assert_eq!(alarms(&server).await, []);
    assert_eq!(status(server.channel()).await.db_size_quota, 0);
}

fn corrupt_alarm(action: AlarmAction) -> AlarmRequest {
    AlarmRequest {
        action: action.into(),
        member_id: 0xc0,
        alarm: AlarmType::Corrupt.into(),
    }
}

/// A cluster with this alarm serves reads, and accepts no write except for disarming the alarm.
#[tokio::test(start_paused = true)]
async fn the_corrupt_alarm_blocks_every_write() {
    let server = TestMember::start(&[]).await;
    server.put("k", "v").await;
    let lease = server.grant(1, 3600).await;
    server
        .maintenance()
        .alarm(corrupt_alarm(AlarmAction::Activate))
        .await
        .unwrap();

    let mut kv = server.kv();
    let txn = txn_of(Request::RequestDeleteRange(delete("k")));

    refused(kv.put(put("k", "w")).await, EtcdError::Corrupt);
    refused(kv.delete_range(delete("k")).await, EtcdError::Corrupt);
    refused(kv.txn(txn).await, EtcdError::Corrupt);
    refused(kv.compact(compact_at(1)).await, EtcdError::Corrupt);
    refused(
        server
            .lease()
            .lease_grant(LeaseGrantRequest { id: 2, ttl: 10 })
            .await,
        EtcdError::Corrupt,
    );
    refused(
        server
            .lease()
            .lease_revoke(LeaseRevokeRequest { id: lease })
            .await,
        EtcdError::Corrupt,
    );
    assert_eq!(server.list("k").await.kvs[0].value, "v");

    let server = server.crash().await;
    refused(server.kv().put(put("k", "w")).await, EtcdError::Corrupt);
    let shown = "\netcd_debugging_server_alarms{server_id=\"c0\",alarm_type=\"CORRUPT\"} 1\n";
    assert!(server.http("/metrics").await.contains(shown));

    server
        .maintenance()
        .alarm(corrupt_alarm(AlarmAction::Deactivate))
        .await
        .unwrap();
    assert_eq!(server.put("k", "w").await, 3);
    assert!(!server.http("/metrics").await.contains(shown));
}

#[tokio::test(start_paused = true)]
async fn roles_count_towards_the_quota_and_can_be_deleted_when_it_is_full() {
    let server = TestMember::start(&[SMALL]).await;
    let mut auth = AuthClient::new(server.channel());
    let name = |n: usize| format!("{n:01000}");
    let add = |n| AuthRoleAddRequest { name: name(n) };

    let mut fitted = 0;
    while fitted < 100 && auth.role_add(add(fitted)).await.is_ok() {
        fitted += 1;
    }
    assert!((40..45).contains(&fitted), "{fitted} roles");
    refused(auth.role_add(add(fitted)).await, EtcdError::NoSpace);
    refused(auth.role_add(add(0)).await, EtcdError::RoleAlreadyExist);

    let delete = AuthRoleDeleteRequest { role: name(0) };
    auth.role_delete(delete).await.unwrap();
    auth.role_add(add(fitted)).await.unwrap();

    assert_eq!(alarms(&server).await.len(), 1);
    for n in 1..=fitted {
        let delete = AuthRoleDeleteRequest { role: name(n) };
        auth.role_delete(delete).await.unwrap();
    }
    until(|| server.node.view().all_alarms().next().is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn grants_that_wait_are_checked_against_the_limit_again() {
    let server = TestMember::start(&[]).await;
    let mut auth = AuthClient::new(server.channel());
    let name = "role".to_owned();
    auth.role_add(AuthRoleAddRequest { name: name.clone() })
        .await
        .unwrap();

    let grants = (0..40).map(|n| {
        let (mut auth, name) = (auth.clone(), name.clone());
        let perm = Some(Permission {
            key: vec![n; 1 << 20].into(),
            ..Permission::default()
        });
        async move {
            auth.role_grant_permission(AuthRoleGrantPermissionRequest { name, perm })
                .await
        }
    });
    let granted = futures::future::join_all(grants)
        .await
        .into_iter()
        .flatten()
        .count();
    assert!((7..16).contains(&granted), "{granted} MiB were granted");
}

#[tokio::test(start_paused = true)]
async fn clients_cannot_pile_up_alarms() {
    let server = TestMember::start(&[]).await;
    let mut maintenance = server.maintenance();
    let request = |action: AlarmAction, member_id| AlarmRequest {
        action: action.into(),
        member_id,
        alarm: AlarmType::Nospace.into(),
    };
    let raise = |member_id| request(AlarmAction::Activate, member_id);

    for member_id in 1..=1_000 {
        maintenance.alarm(raise(member_id)).await.unwrap();
    }
    let refusal = maintenance.alarm(raise(1_001)).await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::FailedPrecondition);
    assert!(refusal.message().contains("disarm"), "{refusal}");

    let disarm = request(AlarmAction::Deactivate, 1);
    maintenance.alarm(disarm).await.unwrap();
    maintenance.alarm(raise(1_001)).await.unwrap();
}
