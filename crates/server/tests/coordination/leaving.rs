//! Callers that stop waiting leave their queue, but never take the key of a later call.

use std::time::Duration;

use stentor_proto::v3lockpb::LockRequest;
use stentor_proto::v3lockpb::lock_client::LockClient;
use tonic::{Code, Request};

use super::{lock, queue, settle, unlock, wait_for_lock};
use crate::harness::{TestMember, until};

/// Starts a member on which lease 1 holds the lock `l`, and leases 2 and 3 exist.
async fn held() -> TestMember {
    let server = TestMember::start(&[]).await;
    for lease in 1..=3 {
        server.grant(lease, 3600).await;
    }
    lock(server.channel(), "l", 1).await.unwrap();
    server
}

#[tokio::test(start_paused = true)]
async fn a_client_that_disconnects_leaves_the_queue() {
    let server = held().await;
    for lease in [2, 0] {
        let waiting = wait_for_lock(&server, "l", lease).await;
        // Drops the only handle of the connection.
        waiting.abort();
        until(|| queue(&server, "l") == ["l/1"]).await;
    }
    // A lease that was granted for the call is gone as well.
    until(|| server.node.view().leases().len() == 3).await;
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_caller_whose_deadline_expires_leaves_the_queue() {
    let server = held().await;
    let mut request = Request::new(LockRequest {
        name: "l".into(),
        lease: 2,
    });
    request.set_timeout(Duration::from_secs(5));
    let refused = LockClient::new(server.channel())
        .lock(request)
        .await
        .unwrap_err();
    assert!(
        matches!(refused.code(), Code::DeadlineExceeded | Code::Cancelled),
        "{refused}"
    );
    until(|| queue(&server, "l") == ["l/1"]).await;
    server.stop().await;
}

/// A client that has lost its connection calls again with the same lease. The server notices only later that the old
/// connection is gone, and must not delete the key of the new call.
#[tokio::test(start_paused = true)]
async fn a_reconnected_client_keeps_its_place() {
    let server = held().await;
    let old = wait_for_lock(&server, "l", 2).await;
    let behind = wait_for_lock(&server, "l", 3).await;
    let new = tokio::spawn(lock(server.channel(), "l", 2));
    settle().await;
    old.abort();
    settle().await;
    assert_eq!(queue(&server, "l"), ["l/1", "l/2", "l/3"]);
    unlock(&server, "l/1").await;
    assert_eq!(new.await.unwrap().unwrap(), "l/2");
    settle().await;
    assert!(!behind.is_finished());
    assert_eq!(queue(&server, "l"), ["l/2", "l/3"]);
    server.stop().await;
}
