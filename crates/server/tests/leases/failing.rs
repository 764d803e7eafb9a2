//! Leases while the store accepts no writes.

use std::io::ErrorKind;
use std::time::Duration;

use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{AlarmRequest, AlarmType, LeaseGrantRequest, LeaseRevokeRequest};
use tonic::Code;

use super::{KeepAlive, attach, is_there, leases, time_to_live};
use crate::harness::{TestMember, put};

#[tokio::test(start_paused = true)]
async fn after_a_failed_write_leases_can_only_be_read_and_renewed() {
    let server = TestMember::start(&[]).await;
    server.grant(1, 10).await;
    server.grant(2, 100).await;
    attach(&server, "k", 1).await;
    server.log().fail_write(0, ErrorKind::Other);
    let failed = server.kv().put(put("x", "")).await.unwrap_err();
    assert_eq!(failed.code(), Code::Internal, "{failed:?}");

    let refused = server
        .lease()
        .lease_grant(LeaseGrantRequest { id: 3, ttl: 10 })
        .await
        .unwrap_err();
    assert!(
        refused.code() == Code::Internal && refused.message().contains("restart"),
        "{refused:?}"
    );
    let refused = server
        .lease()
        .lease_revoke(LeaseRevokeRequest { id: 2 })
        .await
        .unwrap_err();
    assert!(
        refused.code() == Code::Internal && refused.message().contains("restart"),
        "{refused:?}"
    );

    assert_eq!(leases(&server).await, [1, 2]);
    assert_eq!(KeepAlive::open(&server).await.renew(2).await, 100);

    // An expired lease remains with a remaining time of 0, and so does its key: the revocation is atomic.
    tokio::time::sleep(Duration::from_secs(20)).await;
    let status = time_to_live(&server, 1, true).await;
    assert_eq!(
        (status.ttl, status.granted_ttl, &status.keys[..]),
        (0, 10, &["k".into()][..])
    );
    assert!(is_there(&server, "k").await);

    let server = server.crash().await;
    assert_eq!(leases(&server).await, [1, 2]);
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert_eq!(leases(&server).await, [2]);
    assert!(!is_there(&server, "k").await);
}

fn corrupt_alarm(action: AlarmAction) -> AlarmRequest {
    AlarmRequest {
        action: action.into(),
        member_id: 7,
        alarm: AlarmType::Corrupt.into(),
    }
}

/// Revocations are retried while the store accepts no writes, and succeed once when it does again.
#[tokio::test(start_paused = true)]
async fn leases_expire_after_the_corrupt_alarm_is_disarmed() {
    const EXPIRED: &str = "etcd_debugging_server_lease_expired_total";

    let server = TestMember::start(&[]).await;
    server.grant(1, 10).await;
    attach(&server, "k", 1).await;

    server
        .maintenance()
        .alarm(corrupt_alarm(AlarmAction::Activate))
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(leases(&server).await, [1]);
    assert!(is_there(&server, "k").await);
    let metrics = server.http("/metrics").await;
    assert!(
        metrics.contains(&format!("{EXPIRED} 0\n")),
        "a lease that could not be ended is not counted"
    );

    server
        .maintenance()
        .alarm(corrupt_alarm(AlarmAction::Deactivate))
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(leases(&server).await.is_empty());
    assert!(!is_there(&server, "k").await);
    assert!(
        server
            .http("/metrics")
            .await
            .contains(&format!("{EXPIRED} 1\n"))
    );
}
