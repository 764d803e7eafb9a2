use std::time::Duration;

use stentor_client::{ErrorKind, LeaseLoss};

use super::{dropped_everywhere, nothing, polled};
use crate::harness::{TestServer, soon};

const TTL: Duration = Duration::from_secs(60);

#[tokio::test(start_paused = true)]
async fn cancelled_grants_leave_only_expiring_leases() {
    let server = TestServer::start().await;
    let client = server.client();

    let (lease, drops) =
        dropped_everywhere(|| client.lease(Duration::from_secs(10)), nothing()).await;
    let lease = lease.unwrap();
    assert!(drops >= 1, "{drops}");

    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(
        client.lease_list().await.unwrap(),
        [lease.id()],
        "only the lease with a handle may remain"
    );

    // The lease is still being revoked although the caller is gone.
    assert!(soon(polled(1, lease.revoke())).await.is_none());
    while !soon(client.lease_list()).await.unwrap().is_empty() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_lease_calls_are_atomic() {
    let server = TestServer::start().await;
    let client = server.client();
    let id = client.lease_grant(TTL).await.unwrap().id;
    let a_second_later = async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        client
            .lease_time_to_live(id)
            .await
            .unwrap()
            .expect("it is there")
            .remaining
    };
    let is_there = async || assert!(a_second_later().await > Duration::ZERO);
    let (renewed, drops) = dropped_everywhere(|| client.lease_renew(id), is_there).await;
    assert!(renewed.unwrap() == TTL && drops >= 1, "{drops}");
    let left = a_second_later().await;
    assert!(left >= TTL - Duration::from_secs(2), "{left:?}");

    let (left, drops) =
        dropped_everywhere(|| client.lease_time_to_live(id).keys(), nothing()).await;
    assert!(left.unwrap().is_some() && drops >= 1, "{drops}");
    let (leases, drops) = dropped_everywhere(|| client.lease_list(), nothing()).await;
    assert!(leases.unwrap() == [id] && drops >= 1, "{drops}");

    let (revoked, drops) = dropped_everywhere(|| client.lease_revoke(id), nothing()).await;
    // A dropped call may have revoked the lease.
    let is_done = revoked
        .as_ref()
        .err()
        .is_none_or(|error| error.kind() == ErrorKind::LeaseNotFound);
    assert!(is_done && drops >= 1, "{revoked:?} {drops}");
    assert_eq!(client.lease_list().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn revoking_a_lease_continues_after_cancellation() {
    let server = TestServer::start().await;
    let client = server.client();
    for times in 1.. {
        let lease = soon(client.lease(TTL)).await.unwrap();
        client.put("/svc/a", "1").lease(&lease).await.unwrap();
        let lost = lease.lost();
        let closed = soon(polled(times, lease.revoke())).await;
        assert_eq!(soon(lost).await, LeaseLoss::Revoked);
        assert_eq!(client.get("/svc/a").await.unwrap(), None);
        if let Some(closed) = closed {
            assert!(closed.is_ok() && times > 1, "{times}");
            return;
        }
    }
}
