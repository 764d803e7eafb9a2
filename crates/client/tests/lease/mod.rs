use std::time::Duration;

use futures_util::StreamExt as _;
use stentor_client::{Client, ErrorKind, KeyRange, Lease, LeaseId, LeaseLoss, LeaseState};
use tokio::time::Instant;

use crate::harness::{TestServer, failed, over, paused_runtime, soon};

const TTL: Duration = Duration::from_secs(30);

/// Advances the paused clock, and runs everything that is due in the meantime.
async fn pass(time: Duration) {
    tokio::time::sleep(time).await;
}

fn is_alive(lease: &Lease) -> bool {
    matches!(lease.state(), LeaseState::Alive { .. })
}

/// Returns whether a key exists, through a separate, reliable connection.
async fn exists(server: &TestServer, key: &str) -> bool {
    server
        .other_network()
        .client()
        .get(key)
        .await
        .unwrap()
        .is_some()
}

async fn with_key(client: &Client) -> Lease {
    let lease = client.lease(TTL).await.unwrap();
    client.put("/svc/a", "1").lease(&lease).await.unwrap();
    lease
}

#[tokio::test(start_paused = true)]
async fn leases_renew_themselves() {
    let server = TestServer::start().await;
    let lease = with_key(&server.client()).await;
    assert_eq!(lease.ttl(), TTL);
    for _ in 0..100 {
        pass(Duration::from_secs(7)).await;
        assert!(is_alive(&lease), "{lease:?}");
        assert!(
            lease.remaining() > Duration::from_secs(19) && lease.remaining() <= TTL,
            "{:?}",
            lease.remaining()
        );
    }
    assert!(exists(&server, "/svc/a").await);
}

#[tokio::test(start_paused = true)]
async fn reported_validity_ends_before_the_server_expires_the_lease() {
    let server = TestServer::start().await;
    let lease = with_key(&server.client()).await;
    pass(Duration::from_secs(100)).await;
    server.network.refuse_connections(true);
    server.network.cut();
    let promised = Instant::now() + lease.remaining();
    pass(lease.remaining() - Duration::from_millis(10)).await;
    assert!(
        is_alive(&lease) && exists(&server, "/svc/a").await,
        "the lease must live as long as reported"
    );
    assert_eq!(lease.doubted().await, LeaseState::Doubtful);
    assert!(
        Instant::now() - promised < Duration::from_millis(5),
        "told when it is due"
    );
    assert_eq!(lease.remaining(), Duration::ZERO);

    // The lease expires on the server while the client is disconnected. The client notices this after it has
    // reconnected.
    pass(Duration::from_secs(5)).await;
    assert!(!exists(&server, "/svc/a").await);
    assert_eq!(lease.state(), LeaseState::Doubtful);
    server.network.refuse_connections(false);
    assert_eq!(lease.lost().await, LeaseLoss::Gone);
    assert_eq!(lease.state(), LeaseState::Lost(LeaseLoss::Gone));
    lease.revoke().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn leases_survive_short_outages() {
    let server = TestServer::start().await;
    let lease = with_key(&server.client()).await;
    for _ in 0..10 {
        server.network.refuse_connections(true);
        server.network.cut();
        pass(Duration::from_secs(15)).await;
        assert!(is_alive(&lease));
        server.network.refuse_connections(false);
        pass(Duration::from_secs(4)).await;
        assert!(
            lease.remaining() > Duration::from_secs(25),
            "{:?}",
            lease.remaining()
        );
    }
    assert!(exists(&server, "/svc/a").await);
}

#[tokio::test(start_paused = true)]
async fn renewals_move_away_from_a_silent_member() {
    let server = TestServer::start().await;
    let networks = [server.network.clone(), server.other_network()];
    let client = over(networks.clone()).build().unwrap();
    for ttl in [2, 30].map(Duration::from_secs) {
        let lease = client.lease(ttl).await.unwrap();
        client.put("/svc/a", "1").lease(&lease).await.unwrap();
        for round in 0..10 {
            // The connection remains open, but responses are lost.
            let silent = &networks[round % 2];
            silent.drop_responses(true);
            let doubted = tokio::time::timeout(ttl * 4 / 3, lease.doubted()).await;
            assert!(doubted.is_err(), "{ttl:?}, round {round}");
            silent.drop_responses(false);
            silent.cut();
            // Waits until the silent member counts as healthy again.
            pass(Duration::from_secs(5)).await;
        }
        assert!(exists(&server, "/svc/a").await);
    }
}

#[tokio::test(start_paused = true)]
async fn external_revocation_is_noticed_at_the_next_renewal() {
    let server = TestServer::start().await;
    let client = server.client();
    let lease = with_key(&client).await;

    let mut changes = lease.changes();
    let Some(LeaseState::Alive {
        valid_until: first, ..
    }) = changes.next().await
    else {
        panic!("{lease:?}")
    };
    let Some(LeaseState::Alive {
        valid_until: second,
        ..
    }) = changes.next().await
    else {
        panic!("{lease:?}")
    };
    assert!(second > first + Duration::from_secs(8));

    client.lease_revoke(&lease).await.unwrap();
    let begun = Instant::now();
    assert_eq!(
        changes.next().await,
        Some(LeaseState::Lost(LeaseLoss::Gone))
    );
    assert!(begun.elapsed() <= Duration::from_secs(10));
    assert_eq!(changes.next().await, None);
    assert_eq!(lease.lost().await, LeaseLoss::Gone);
    assert_eq!(lease.doubted().await, LeaseState::Lost(LeaseLoss::Gone));
}

#[tokio::test(start_paused = true)]
async fn revoke_waits_until_the_keys_are_deleted() {
    let server = TestServer::start().await;
    let lease = with_key(&server.client()).await;
    let other = lease.clone();
    let mut changes = lease.changes();
    let lost = lease.lost();
    lease.revoke().await.unwrap();
    assert!(!exists(&server, "/svc/a").await);
    assert_eq!(other.state(), LeaseState::Lost(LeaseLoss::Revoked));
    assert_eq!(lost.await, LeaseLoss::Revoked);
    while let Some(state) = changes.next().await {
        assert!(
            !matches!(state, LeaseState::Lost(LeaseLoss::Gone | LeaseLoss::Closed)),
            "{state:?}"
        );
    }
    other.revoke().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn close_retries_until_a_server_is_reachable() {
    let server = TestServer::start().await;
    let lease = with_key(&server.client()).await;
    server.network.refuse_connections(true);
    server.network.cut();
    failed(lease.revoke().await, ErrorKind::Ambiguous);
    assert_eq!(lease.state(), LeaseState::Doubtful);
    server.network.refuse_connections(false);
    let begun = Instant::now();
    assert_eq!(lease.lost().await, LeaseLoss::Revoked);
    assert!(begun.elapsed() < Duration::from_secs(5));
    assert!(!exists(&server, "/svc/a").await);
}

#[tokio::test(start_paused = true)]
async fn dropping_the_last_handle_revokes_the_lease() {
    let server = TestServer::start().await;
    let client = server.client();
    let lease = with_key(&client).await;
    let clone = lease.clone();
    drop(lease);
    pass(Duration::from_secs(100)).await;
    assert!(is_alive(&clone));
    // Waiting for the lease doesn't keep it alive.
    let lost = clone.lost();
    let doubted = clone.doubted();
    let _changes = clone.changes();
    let begun = Instant::now();
    drop(clone);
    assert_eq!(lost.await, LeaseLoss::Revoked);
    assert!(!matches!(doubted.await, LeaseState::Alive { .. }));
    assert!(begun.elapsed() < Duration::from_secs(1));
    assert_eq!(client.lease_list().await.unwrap(), []);

    // Without a server, the lease is left to expire. No call waits for that, and no task remains.
    let lease = with_key(&client).await;
    server.network.refuse_connections(true);
    server.network.cut();
    let lost = lease.lost();
    drop(lease);
    assert_eq!(lost.await, LeaseLoss::Closed);
    assert!(exists(&server, "/svc/a").await);
    pass(TTL + Duration::from_secs(1)).await;
    assert!(!exists(&server, "/svc/a").await);
}

#[tokio::test(start_paused = true)]
async fn renewals_use_a_separate_connection() {
    let server = TestServer::start().await;
    let client = server.client();
    client.put("/a", "1").await.unwrap();
    assert_eq!(server.network.accepted(), 1);
    let _lease = client.lease(TTL).await.unwrap();
    let _other = client.lease(TTL).await.unwrap();
    pass(Duration::from_secs(100)).await;
    assert_eq!(server.network.accepted(), 2);
}

#[test]
fn leases_end_with_their_runtime() {
    let first = paused_runtime();
    let lease = first.block_on(async {
        let server = TestServer::start().await;
        server.client().lease(TTL).await.unwrap()
    });

    drop(first);
    assert_eq!(lease.state(), LeaseState::Lost(LeaseLoss::Closed));
    assert_eq!(lease.remaining(), Duration::ZERO);
    paused_runtime().block_on(async {
        assert_eq!(lease.lost().await, LeaseLoss::Closed);
        assert_eq!(
            lease.changes().next().await,
            Some(LeaseState::Lost(LeaseLoss::Closed))
        );
        failed(lease.revoke().await, ErrorKind::Closed);
    });
}

#[tokio::test(start_paused = true)]
async fn leases_can_be_managed_manually() {
    let server = TestServer::start().await;
    let client = server.client();
    let id = LeaseId::new(77).unwrap();
    let granted = client.lease_grant(TTL).id(id).await.unwrap();
    assert_eq!((granted.id, granted.ttl), (id, TTL));
    failed(client.lease_grant(TTL).id(id).await, ErrorKind::Other);
    failed(
        client.lease_grant(Duration::from_secs(u64::MAX)).await,
        ErrorKind::InvalidArgument,
    );
    let drawn = client.lease_grant(Duration::from_millis(10)).await.unwrap();
    assert!(
        drawn.id != id && drawn.ttl >= Duration::from_secs(1),
        "{drawn:?}"
    );

    client.put("/t/b", "1").lease(id).await.unwrap();
    client.put("/u", "1").lease(id).await.unwrap();
    client.put_all([("/t/a", "1")]).lease(id).await.unwrap();
    pass(Duration::from_secs(10)).await;

    let left = client.lease_time_to_live(id).keys().await.unwrap().unwrap();
    assert_eq!((left.id, left.granted, left.keys.len()), (id, TTL, 3));
    assert!(
        left.remaining >= Duration::from_secs(19) && left.remaining <= Duration::from_secs(20),
        "{left:?}"
    );
    assert_eq!(
        client.lease_time_to_live(id).await.unwrap().unwrap().keys,
        [""; 0],
        "the keys were not requested"
    );

    let seen = client
        .namespaced("/t/")
        .lease_time_to_live(id)
        .keys()
        .await
        .unwrap()
        .unwrap();
    assert_eq!(seen.keys, ["a", "b"]);
    let pair = client.get("/u").await.unwrap().unwrap();
    assert_eq!(pair.lease(), Some(id));

    assert_eq!(client.lease_renew(id).await.unwrap(), TTL);
    let left = client.lease_time_to_live(id).await.unwrap().unwrap();
    assert!(left.remaining >= Duration::from_secs(29));
    assert_eq!(
        client.lease_list().await.unwrap(),
        [id],
        "the short one has expired"
    );

    client.lease_revoke(id).await.unwrap();
    failed(client.lease_revoke(id).await, ErrorKind::LeaseNotFound);
    failed(client.lease_renew(id).await, ErrorKind::LeaseNotFound);
    assert_eq!(client.lease_time_to_live(id).await.unwrap(), None);
    assert_eq!(client.delete_range(KeyRange::all()).await.unwrap().count, 0);
}

/// The program's runtime doesn't run after the grant, as if its tasks kept it busy.
#[test]
fn a_separate_runtime_renews_leases() {
    let runtime = |builder: &mut tokio::runtime::Builder| builder.enable_all().build().unwrap();
    let own = runtime(tokio::runtime::Builder::new_multi_thread().worker_threads(1));
    let programs = runtime(&mut tokio::runtime::Builder::new_current_thread());

    let server = own.block_on(TestServer::start());
    let client = server
        .builder()
        .runtime(own.handle().clone())
        .build()
        .unwrap();
    let lease = programs
        .block_on(client.lease(Duration::from_secs(5)).into_future())
        .unwrap();

    let mut changes = lease.changes();
    let renewed = async {
        let mut first = None;
        loop {
            // The lease may be in doubt temporarily on a busy machine.
            if let LeaseState::Alive { valid_until, .. } = changes.next().await.unwrap()
                && *first.get_or_insert(valid_until) < valid_until
            {
                break;
            }
        }
    };
    // This test uses the real clock.
    let renewed =
        own.block_on(async { tokio::time::timeout(Duration::from_secs(60), renewed).await });
    renewed.expect("a renewal");

    // Without that runtime the lease is not renewed, and reports this.
    own.shutdown_background();
    assert_eq!(programs.block_on(soon(lease.lost())), LeaseLoss::Closed);
}
