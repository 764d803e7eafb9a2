//! Tests delayed requests, which take effect after the client has deleted their key. The lease remains alive, so only
//! the client can delete the key again.

use std::time::Duration;

use stentor_client::{Client, ErrorKind, Lease, LeaseState};

use super::queued;
use crate::harness::{TestServer, failed, soon};

/// Longer than the maximum delay of a request.
const LONG: Duration = Duration::from_secs(150);

async fn leased(server: &TestServer) -> (Client, Lease) {
    let client = server
        .builder()
        .call_timeout(Duration::from_secs(5))
        .build()
        .unwrap();
    let lease = client.lease(Duration::from_secs(60)).await.unwrap();
    (client, lease)
}

/// Acquires the lock with two requests, the first of which gets no response, and releases it.
async fn lock_unheard(server: &TestServer, client: &Client, lease: &Lease) {
    let before = server.revision();
    server.network.drop_responses(true);
    let taking = tokio::spawn(client.lock("/l").lease(lease).into_future());
    server.lose_response(before).await;
    soon(taking).await.unwrap().unwrap().unlock().await.unwrap();
}

/// Applies the delayed request.
async fn comes_through(server: &TestServer, lease: &Lease) {
    server
        .other_network()
        .client()
        .put(format!("/l/{}", lease.id()), "")
        .lease(lease)
        .await
        .unwrap();
}

async fn is_cleared_each_time(server: &TestServer, lease: &Lease) {
    for _ in 0..2 {
        comes_through(server, lease).await;
        queued(server, "/l/", 0).await;
    }
    assert!(matches!(lease.state(), LeaseState::Alive { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_delayed_request_does_not_take_a_released_lock() {
    let server = TestServer::start().await;
    let (client, lease) = leased(&server).await;
    lock_unheard(&server, &client, &lease).await;
    is_cleared_each_time(&server, &lease).await;

    // A new holder keeps the lock, no matter which request created the key.
    comes_through(&server, &lease).await;
    let guard = soon(client.lock("/l").lease(&lease)).await.unwrap();
    assert!(tokio::time::timeout(LONG, guard.lost()).await.is_err());
    guard.unlock().await.unwrap();
    queued(&server, "/l/", 0).await;
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_locks_are_cleaned_up() {
    let server = TestServer::start().await;
    let (client, lease) = leased(&server).await;
    server.network.drop_requests(true);
    failed(
        soon(client.lock("/l").lease(&lease)).await,
        ErrorKind::Ambiguous,
    );
    server.network.drop_requests(false);
    server.network.cut();
    // Waits longer than one search for the key takes.
    tokio::time::sleep(Duration::from_secs(5)).await;
    is_cleared_each_time(&server, &lease).await;
}

#[tokio::test(start_paused = true)]
async fn try_lock_does_not_take_the_lock_later() {
    let server = TestServer::start().await;
    let (client, lease) = leased(&server).await;
    let holder = soon(server.other_network().client().lock("/l"))
        .await
        .unwrap();
    // Opens the connection for calls, so that the first request is sent at once.
    client.get("k").await.unwrap();
    server.network.drop_requests(true);
    let trying = tokio::spawn(client.lock("/l").lease(&lease).try_lock());
    // Enough time for the first request, but not for all.
    tokio::time::sleep(Duration::from_secs(1)).await;
    server.network.drop_requests(false);
    server.network.cut();
    failed(soon(trying).await.unwrap(), ErrorKind::Locked);
    holder.unlock().await.unwrap();
    is_cleared_each_time(&server, &lease).await;
}

#[tokio::test(start_paused = true)]
async fn a_key_with_compacted_history_is_found() {
    let server = TestServer::start().await;
    let (client, lease) = leased(&server).await;
    lock_unheard(&server, &client, &lease).await;
    server.network.refuse_connections(true);
    server.network.cut();
    comes_through(&server, &lease).await;
    let written = server.put("/x", "1").await;
    server.compact(written).await;
    server.network.refuse_connections(false);
    tokio::time::sleep(LONG).await;
    queued(&server, "/l/", 0).await;
}
