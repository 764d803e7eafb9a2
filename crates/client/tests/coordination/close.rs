//! Tests that closing a client releases what it holds.

use std::time::Duration;

use stentor_client::{ErrorKind, KeyRange, LeaseLoss, LeaseState};
use tokio::time::Instant;

use super::{clients, keys, queued};
use crate::harness::{TestServer, failed, soon};

const TTL: Duration = Duration::from_secs(30);

#[tokio::test(start_paused = true)]
async fn closing_a_client_releases_locks_leaderships_and_leases() {
    let server = TestServer::start().await;
    let [client, other] = clients(&server);
    let lease = client.lease(TTL).await.unwrap();
    client.put("/svc/a", "1").lease(&lease).await.unwrap();
    let lock = soon(client.lock("/l")).await.unwrap();
    let shared = soon(client.lock("/shared").lease(&lease)).await.unwrap();
    let leadership = soon(
        client
            .namespaced("/tenant")
            .election("/lead")
            .campaign("me"),
    )
    .await
    .unwrap();
    let taken = soon(other.lock("/taken")).await.unwrap();
    let waiting = tokio::spawn(client.lock("/taken").into_future());
    queued(&server, "/taken/", 2).await;
    let mut changes = client.watch(KeyRange::all()).await.unwrap().into_events();
    drop(client.lease(TTL).await.unwrap());

    let begun = Instant::now();
    soon(client.close()).await.unwrap();
    assert!(
        begun.elapsed() < Duration::from_secs(1),
        "{:?}",
        begun.elapsed()
    );
    assert_eq!(
        keys(&server, "/").await,
        [taken.key().clone()],
        "only what the other client holds"
    );
    assert_eq!(other.lease_list().await.unwrap(), [taken.lease().id()]);
    assert_eq!(lease.state(), LeaseState::Lost(LeaseLoss::Revoked));
    assert!(!lock.is_held() && !shared.is_held() && !leadership.is_held());

    failed(soon(waiting).await.unwrap(), ErrorKind::Closed);
    let end = async {
        while let Some(change) = changes.next().await {
            change?;
        }
        Ok(())
    };
    failed(soon(end).await, ErrorKind::Closed);
    failed(client.get("/svc/a").await, ErrorKind::Closed);
    failed(
        client.clone().watch(KeyRange::all()).await,
        ErrorKind::Closed,
    );
    failed(client.lock("/l").await, ErrorKind::Closed);
    client.close().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn closing_a_client_revokes_a_lease_that_is_being_granted() {
    let server = TestServer::start().await;
    let client = server.client();
    let (lease, closed) =
        soon(async { tokio::join!(client.lease(TTL).into_future(), client.close()) }).await;
    closed.unwrap();
    assert_eq!(lease.unwrap().state(), LeaseState::Lost(LeaseLoss::Revoked));
    assert!(
        server
            .other_network()
            .client()
            .lease_list()
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test(start_paused = true)]
async fn closing_a_client_without_a_server_ends_after_the_call_timeout() {
    let server = TestServer::start().await;
    let client = server.client();
    let lease = client.lease(TTL).await.unwrap();
    server.network.refuse_connections(true);
    server.network.cut();
    let begun = Instant::now();
    let error = client.close().await.unwrap_err();
    assert_eq!(
        (error.kind(), begun.elapsed().as_secs()),
        (ErrorKind::Ambiguous, 5)
    );
    assert!(
        format!("{error:#}").starts_with("1 lease could not be revoked and expires by itself: "),
        "{error}"
    );
    failed(client.get("a").await, ErrorKind::Closed);
    assert_eq!(soon(lease.lost()).await, LeaseLoss::Closed);
}

#[tokio::test(start_paused = true)]
async fn closing_a_client_can_be_interrupted_and_repeated() {
    let server = TestServer::start().await;
    let client = server.client();
    let _lease = client.lease(TTL).await.unwrap();

    server.network.refuse_connections(true);
    server.network.cut();
    tokio::time::timeout(Duration::from_secs(1), client.close())
        .await
        .unwrap_err();
    failed(client.lease(TTL).await, ErrorKind::Closed);

    server.network.refuse_connections(false);
    client.get("a").await.unwrap();
    soon(client.close()).await.unwrap();
    let observer = server.other_network().client();
    assert!(observer.lease_list().await.unwrap().is_empty());
}
