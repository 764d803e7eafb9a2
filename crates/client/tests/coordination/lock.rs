use std::time::Duration;

use prost::Message as _;
use stentor_client::txn::{key, put};
use stentor_client::{ErrorKind, LeaseLoss, LeaseState, OwnershipLoss, Revision};
use stentor_harness::network::Mode;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::compare::TargetUnion;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::response_op::Response;
use stentor_proto::etcdserverpb::{
    DeleteRangeResponse, LeaseGrantResponse, LeaseKeepAliveResponse, RangeResponse, ResponseOp,
    TxnRequest, TxnResponse,
};
use stentor_proto::mvccpb::KeyValue;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{clients, keys, queued};
use crate::harness::{TestServer, failed, soon, until};
use crate::transport::scripted;

const TTL: Duration = Duration::from_secs(30);

#[tokio::test(start_paused = true)]
async fn a_disconnected_holder_is_notified_before_the_next_one_acquires() {
    let server = TestServer::start().await;
    let guard = soon(server.client().lock("/l").ttl(TTL)).await.unwrap();
    let waiting = server.other_network().client().lock("/l").into_future();
    let next = tokio::spawn(async { (waiting.await, Instant::now()) });
    queued(&server, "/l/", 2).await;
    server.network.refuse_connections(true);
    server.network.cut();
    assert!(matches!(
        soon(guard.lost()).await,
        OwnershipLoss::LeaseDoubtful
    ));
    let told = Instant::now();
    assert!(!guard.is_held());
    let (next, held) = soon(next).await.unwrap();
    let next = next.unwrap();
    // Messages take no time in this network, so the server ends the lease at the same moment.
    assert!(told <= held, "told {:?} too late", told - held);

    // The previous holder can't write, even after it has reconnected.
    server.network.refuse_connections(false);
    assert!(matches!(
        soon(guard.lost()).await,
        OwnershipLoss::Lease(LeaseLoss::Gone) | OwnershipLoss::LeaseDoubtful
    ));
    until(|| guard.lease().state() == LeaseState::Lost(LeaseLoss::Gone)).await;
    failed(
        guard.txn().then(put("/done", "late")).await,
        ErrorKind::LeaseLost,
    );
    next.txn().then(put("/done", "in time")).await.unwrap();
    failed(guard.unlock().await, ErrorKind::LeaseLost);
    assert_eq!(
        keys(&server, "/l/").await,
        [std::str::from_utf8(next.key()).unwrap()]
    );
}

#[tokio::test(start_paused = true)]
async fn dropping_the_guard_releases_the_lock() {
    let server = TestServer::start().await;
    let [client, other] = clients(&server);
    let lease = client.lease(TTL).await.unwrap();
    let guard = soon(client.lock("/l").lease(&lease)).await.unwrap();
    let lost = guard.lost();
    drop(guard);
    queued(&server, "/l/", 0).await;
    assert!(matches!(soon(lost).await, OwnershipLoss::Deleted));
    assert!(matches!(lease.state(), LeaseState::Alive { .. }));

    // A lease created for the lock ends with it, even if a handle remains.
    let guard = soon(client.lock("/l")).await.unwrap();
    let own = guard.lease().clone();
    drop(guard);
    assert_eq!(soon(own.lost()).await, LeaseLoss::Revoked);
    let guard = soon(other.lock("/l")).await.unwrap();
    let own = guard.lease().clone();
    guard.unlock().await.unwrap();
    assert_eq!(soon(own.lost()).await, LeaseLoss::Revoked);
    assert_eq!(server.client().lease_list().await.unwrap(), [lease.id()]);
}

#[tokio::test(start_paused = true)]
async fn a_guard_dropped_during_an_outage_releases_the_lock_later() {
    let server = TestServer::start().await;
    let client = server.client();
    let lease = client.lease(TTL).await.unwrap();
    let guard = soon(client.lock("/l").lease(&lease)).await.unwrap();

    server.network.refuse_connections(true);
    server.network.cut();
    failed(guard.unlock().await, ErrorKind::Unavailable);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(keys(&server, "/l/").await.len(), 1);

    // Meanwhile, the lock is not free for the same lease either.
    failed(
        soon(client.lock("/l").lease(&lease).try_lock()).await,
        ErrorKind::Locked,
    );

    server.network.refuse_connections(false);
    queued(&server, "/l/", 0).await;
    soon(client.lock("/l").lease(&lease))
        .await
        .unwrap()
        .unlock()
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn cancelled_waiters_leave_the_queue() {
    let server = TestServer::start().await;
    let [holder, third] = clients(&server);
    let client = server.client();
    let lease = client.lease(TTL).await.unwrap();
    let guard = soon(holder.lock("/l")).await.unwrap();
    let waiting =
        tokio::time::timeout(Duration::from_secs(100), client.lock("/l").lease(&lease)).await;
    assert!(waiting.is_err());
    queued(&server, "/l/", 1).await;

    // If the predecessor in the queue disappears, the client waits for the one before.
    let waiting = tokio::spawn(client.lock("/l").lease(&lease).into_future());
    queued(&server, "/l/", 2).await;
    let behind = tokio::spawn(server.other_network().client().lock("/l").into_future());
    queued(&server, "/l/", 3).await;
    waiting.abort();
    queued(&server, "/l/", 2).await;
    tokio::time::sleep(TTL).await;
    assert!(!behind.is_finished());
    behind.abort();
    queued(&server, "/l/", 1).await;

    // This also holds if another client has taken its place unnoticed.
    let before = server.revision();
    server.network.drop_responses(true);
    let waiting = tokio::spawn(client.lock("/l").lease(&lease).into_future());
    until(|| server.revision() > before).await;
    waiting.abort();
    server.lose_response(before).await;
    queued(&server, "/l/", 1).await;
    let third = tokio::spawn(third.lock("/l").into_future());
    queued(&server, "/l/", 2).await;
    guard.unlock().await.unwrap();
    soon(third).await.unwrap().unwrap().unlock().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_lost_response_does_not_lose_the_place_in_the_queue() {
    let server = TestServer::start().await;
    let client = server
        .builder()
        .call_timeout(Duration::from_secs(30))
        .build()
        .unwrap();
    let lease = client.lease(TTL).await.unwrap();

    for tried in [false, true] {
        let before = server.revision();
        server.network.drop_responses(true);
        let lock = client.lock("/l").lease(&lease);
        let taken = tokio::spawn(async move {
            if tried {
                lock.try_lock().await
            } else {
                lock.await
            }
        });
        server.lose_response(before).await;

        let guard = soon(taken).await.unwrap().unwrap();
        assert_eq!(guard.fence(), Revision::new(before + 1).unwrap());
        assert_eq!(server.revision(), before + 1);
        guard.unlock().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_lock_is_an_error_and_runs_neither_branch() {
    let server = TestServer::start().await;
    let client = server.client();
    let guard = soon(client.lock("/l")).await.unwrap();
    let txn = |attempt: &str| {
        guard
            .txn()
            .when(key("/job").exists())
            .then(put(format!("/then/{attempt}"), ""))
            .or_else(put(format!("/else/{attempt}"), ""))
    };

    // While the lock is held, a condition of the program fails like any other.
    assert!(!txn("held").await.unwrap().is_done());
    assert_eq!(keys(&server, "/else/").await, ["/else/held"]);

    client.delete(guard.key()).await.unwrap();
    let before = server.revision();
    failed(txn("lost").await, ErrorKind::LeaseLost);
    failed(
        guard.txn().then(put("/job", "")).await,
        ErrorKind::LeaseLost,
    );
    failed(guard.txn().await, ErrorKind::LeaseLost);
    assert_eq!(server.revision(), before);
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_keys_are_read_before_deletion() {
    let (tell, mut deleted) = mpsc::unbounded_channel();
    let client = scripted::client(move |asked| match asked.path.rsplit('/').next().unwrap() {
        "LeaseGrant" => Ok(LeaseGrantResponse {
            id: 7,
            ttl: 60,
            ..LeaseGrantResponse::default()
        }
        .encode_to_vec()),
        "LeaseKeepAlive" => Ok(LeaseKeepAliveResponse {
            id: 7,
            ttl: 60,
            header: None,
        }
        .encode_to_vec()),
        _ => {
            let asked: TxnRequest = asked.message();
            let response = match asked.success[0].request.as_ref().unwrap() {
                Request::RequestRange(_) => {
                    let own = KeyValue {
                        key: "/l/7".into(),
                        create_revision: 9,
                        lease: 7,
                        ..KeyValue::default()
                    };
                    Response::ResponseRange(RangeResponse {
                        kvs: vec![own],
                        ..RangeResponse::default()
                    })
                }
                Request::RequestDeleteRange(_) => {
                    tell.send(asked.compare).unwrap();
                    Response::ResponseDeleteRange(DeleteRangeResponse::default())
                }
                _ => return Err(EtcdError::Timeout.into()),
            };
            let responses = vec![ResponseOp {
                response: Some(response),
            }];
            Ok(TxnResponse {
                header: None,
                succeeded: true,
                responses,
            }
            .encode_to_vec())
        }
    });
    let client = client.build().unwrap();

    let lease = client.lease(TTL).await.unwrap();
    failed(
        soon(client.lock("/l").lease(&lease)).await,
        ErrorKind::Ambiguous,
    );

    let conditions = soon(deleted.recv()).await.unwrap();
    assert_eq!(conditions.len(), 1);
    assert_eq!(
        conditions[0].target_union,
        Some(TargetUnion::CreateRevision(9))
    );
}

#[tokio::test(start_paused = true)]
async fn tasks_with_the_same_lease_exclude_each_other() {
    let server = TestServer::start().await;
    let client = server.client();
    let lease = client.lease(TTL).await.unwrap();
    let guard = soon(client.lock("/l").lease(&lease)).await.unwrap();

    failed(
        soon(client.lock("/l").lease(&lease).try_lock()).await,
        ErrorKind::Locked,
    );
    let waiting = tokio::spawn(client.lock("/l").lease(&lease).into_future());

    // A lock with the same name in another namespace is independent.
    let elsewhere = soon(client.namespaced("/n").lock("/l").lease(&lease))
        .await
        .unwrap();
    assert_eq!(keys(&server, "/n/l/").await.len(), 1);

    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!waiting.is_finished());

    let fence = guard.fence();
    guard.unlock().await.unwrap();
    let guard = soon(waiting).await.unwrap().unwrap();
    assert!(guard.fence() > fence);

    elsewhere.txn().then(put("/done", "1")).await.unwrap();
    assert_eq!(keys(&server, "/n/done").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn waiting_fails_when_the_lease_ends() {
    let server = TestServer::start().await;
    let [holder, client] = clients(&server);
    let guard = soon(holder.lock("/l")).await.unwrap();
    let lease = client.lease(TTL).await.unwrap();
    let waiting = tokio::spawn(client.lock("/l").lease(&lease).into_future());
    queued(&server, "/l/", 2).await;
    lease.revoke().await.unwrap();
    failed(soon(waiting).await.unwrap(), ErrorKind::LeaseLost);
    failed(
        soon(client.lock("/l").lease(&lease)).await,
        ErrorKind::LeaseLost,
    );

    // A client that is disconnected for longer than its lease lives loses its place.
    let waiting = tokio::spawn(server.client().lock("/l").ttl(TTL).into_future());
    queued(&server, "/l/", 2).await;
    server.network.refuse_connections(true);
    server.network.cut();
    tokio::time::sleep(TTL * 2).await;
    assert!(!waiting.is_finished());
    server.network.refuse_connections(false);
    failed(soon(waiting).await.unwrap(), ErrorKind::LeaseLost);
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn waiting_fails_when_the_key_is_deleted() {
    let server = TestServer::start().await;
    let [holder, client] = clients(&server);
    let guard = soon(holder.lock("/l")).await.unwrap();
    let lease = client.lease(TTL).await.unwrap();
    let waiting = tokio::spawn(client.lock("/l").lease(&lease).into_future());
    queued(&server, "/l/", 2).await;
    server.delete(&format!("/l/{}", lease.id())).await;
    guard.unlock().await.unwrap();
    failed(soon(waiting).await.unwrap(), ErrorKind::LeaseLost);
    assert!(matches!(lease.state(), LeaseState::Alive { .. }));
}

#[tokio::test(start_paused = true)]
async fn waiting_survives_disconnects_and_compaction() {
    let server = TestServer::start().await;
    let [holder, between, other] = clients(&server);
    let guard = soon(holder.lock("/l")).await.unwrap();
    let between = tokio::spawn(between.lock("/l").into_future());
    queued(&server, "/l/", 2).await;
    let waiting = tokio::spawn(server.client().lock("/l").ttl(TTL).into_future());
    queued(&server, "/l/", 3).await;

    server.network.refuse_connections(true);
    server.network.cut();
    // The predecessor disappears, and the history of its deletion is compacted.
    between.abort();
    queued(&server, "/l/", 2).await;
    let written = other.put("/x", "1").await.unwrap();
    other.compact(written).await.unwrap();

    tokio::time::sleep(TTL / 2).await;
    server.network.refuse_connections(false);
    tokio::time::sleep(TTL).await;
    assert!(!waiting.is_finished(), "the holder is still before it");

    guard.unlock().await.unwrap();
    soon(waiting)
        .await
        .unwrap()
        .unwrap()
        .unlock()
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn keys_of_other_leases_are_not_taken_over() {
    let server = TestServer::start().await;
    let client = server.client();
    let lease = client.lease(TTL).await.unwrap();
    client
        .put(format!("/l/{}", lease.id()), "by hand")
        .await
        .unwrap();
    failed(
        soon(client.lock("/l").lease(&lease)).await,
        ErrorKind::Other,
    );
    assert_eq!(keys(&server, "/l/").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_doubtful_lease_holds_no_lock() {
    let server = TestServer::start().await;
    let lease = server.client().lease(TTL).await.unwrap();

    server.network.refuse_connections(true);
    server.network.cut();
    let ending = lease.clone();
    let ending = tokio::spawn(async move { ending.revoke().await });
    until(|| lease.state() == LeaseState::Doubtful).await;

    // A client with a working connection requests the lock while the server still keeps the lease.
    let waiting = tokio::spawn(
        server
            .other_network()
            .client()
            .lock("/l")
            .lease(&lease)
            .into_future(),
    );
    queued(&server, "/l/", 1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!waiting.is_finished());

    server.network.refuse_connections(false);
    failed(soon(waiting).await.unwrap(), ErrorKind::LeaseLost);
    soon(ending).await.unwrap().unwrap();
}

/// Checks the bound in the documentation of the crate, wherever the outage falls between two renewals.
#[tokio::test(start_paused = true)]
async fn locks_survive_two_thirds_of_their_ttl_minus_the_time_to_reconnect() {
    const TTL: Duration = Duration::from_secs(10);
    let server = TestServer::start().await;

    let outage = TTL * 2 / 3 - Duration::from_secs(1);
    assert_eq!(
        count_losses(&server, TTL, outage, Outage::Refusing).await,
        0
    );

    let outage = TTL * 2 / 3 - Duration::from_secs(3);
    assert_eq!(count_losses(&server, TTL, outage, Outage::Silent).await, 0);

    let outage = TTL * 3 / 4;
    assert!(count_losses(&server, TTL, outage, Outage::Refusing).await > 0);
}

/// The way in which a network fails.
#[derive(Clone, Copy)]
enum Outage {
    Refusing,
    Silent,
}

/// Begins an outage at 17 different times after a lock was acquired, and returns how often the lock was lost.
async fn count_losses(server: &TestServer, ttl: Duration, length: Duration, outage: Outage) -> u32 {
    let mut losses = 0;
    for step in 0..17 {
        let broken = server.other_network();
        let healed = server.other_network();
        let start = Instant::now() + Duration::from_millis(200) * (step + 1);

        let network = broken.clone();
        let builder = server.builder().connector(move |_| {
            let is_over = Instant::now() >= start + length;
            let network = if is_over { &healed } else { &network };
            std::future::ready(network.dial())
        });
        let client = builder.seed(step.into()).build().unwrap();

        let guard = client.lock("/l").ttl(ttl).await.unwrap();
        assert!(tokio::time::timeout_at(start, guard.lost()).await.is_err());

        match outage {
            Outage::Refusing => broken.disconnect(),
            Outage::Silent => broken.set(Mode::Held),
        }
        losses += u32::from(tokio::time::timeout(2 * ttl, guard.lost()).await.is_ok());
        client.close().await.unwrap();
    }
    losses
}
