//! Tests of endpoints that belong to different clusters.

use std::time::Duration;

use stentor_client::monitoring::ClientEvent;
use stentor_client::{ErrorKind, KeyRange};
use tokio::time::sleep;
use tower::ServiceExt as _;

use crate::harness::{Route, TestListener, TestServer, failed, over, soon};

pub(crate) async fn foreign() -> TestServer {
    TestServer::with_flags(&["--cluster-id=99"]).await
}

pub(crate) async fn require_login(server: &TestServer, password: &str) {
    let admin = server.client();
    admin.user_add("root", password).await.unwrap();
    admin.user_grant_role("root", "root").await.unwrap();
    admin.auth_enable().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_stray_endpoint_is_not_used_even_in_an_outage() {
    let servers = [
        TestServer::of_cluster(1).await,
        TestServer::with_flags(&["--initial-cluster-token=other"]).await,
    ];
    let client = over(servers.each_ref().map(|server| server.network.clone()))
        .build()
        .unwrap();
    let puts = (0..20).map(|key| client.put(key.to_string(), "").into_future());
    futures_util::future::try_join_all(puts).await.unwrap();
    // An idle client stays with its cluster too.
    sleep(Duration::from_secs(60)).await;
    for key in 0..20 {
        assert!(client.get(key.to_string()).await.unwrap().is_some());
    }
    let other = servers
        .iter()
        .position(|server| server.revision() == 1)
        .expect("one was never written to");
    let problem = client
        .status()
        .endpoints
        .remove(other)
        .problem
        .unwrap()
        .reason;
    assert!(problem.contains("belongs to cluster"), "{problem}");

    let own = &servers[1 - other];
    let mut events = client
        .watch(KeyRange::key("k"))
        .await
        .unwrap()
        .into_events();
    own.network.disconnect();
    for _ in 0..5 {
        failed(client.put("k", "").await, ErrorKind::Unavailable);
    }
    own.network.join(own.port());
    let written = client.put("k", "").await.unwrap();
    assert_eq!(
        soon(events.next()).await.unwrap().unwrap().revision(),
        written
    );
    assert_eq!(servers[other].revision(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_watch_names_a_cluster_that_appears_at_a_failed_endpoint() {
    let own = TestServer::start().await;
    let other = foreign().await;
    other.network.disconnect();

    let (report, reasons) = std::sync::mpsc::channel();
    let builder = over([own.network.clone(), other.network.clone()]).on_event(move |event| {
        if let ClientEvent::EndpointDown { reason, .. } = event {
            report.send(reason.clone()).ok();
        }
    });
    let _watch = builder
        .build()
        .unwrap()
        .watch(KeyRange::all())
        .await
        .unwrap();

    own.network.disconnect();
    sleep(Duration::from_secs(60)).await;
    other.network.join(other.port());
    sleep(Duration::from_secs(60)).await;
    let last_reason = reasons.try_iter().last().unwrap();
    assert!(last_reason.contains("belongs to cluster"));

    sleep(Duration::from_secs(60)).await;
    assert_eq!(reasons.try_iter().next(), None);
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_has_run_beside_the_cluster_is_no_successor() {
    let own = TestServer::start().await;
    let staging = own.restored_as(2).await;
    staging.network.disconnect();
    let client = over([own.network.clone(), staging.network.clone()])
        .connect()
        .await
        .unwrap();
    staging.network.join(staging.port());
    for _ in 0..10 {
        client.put("k", "").await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }
    own.network.disconnect();
    let error = client
        .with_call_timeout(Duration::from_secs(60))
        .get("k")
        .await
        .unwrap_err();
    assert!(error.to_string().contains("side by side"), "{error}");
}

/// An operator starts the restored cluster first, switches the addresses one by one, and then stops the old cluster.
#[tokio::test(start_paused = true)]
async fn a_cluster_that_has_run_beside_the_old_one_may_take_over_its_endpoints() {
    let own = TestServer::start().await;
    let restored = own.restored_as(2).await;
    let routes = [(); 3].map(|()| own.other_network());
    let client = over(routes.clone()).call_timeout(None).build().unwrap();

    for route in &routes {
        for _ in 0..10 {
            client.put("k", "").await.unwrap();
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(restored.revision(), 1);
        route.join(restored.port());
        route.cut();
        sleep(Duration::from_secs(1)).await;
    }

    soon(client.put("k", "")).await.unwrap();
    assert_eq!(restored.revision(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_stray_endpoint_that_is_slow_to_name_its_cluster_gets_no_write() {
    let own = TestServer::start().await;
    let other = foreign().await;
    let channel = other.channel();
    let slow = TestListener::of_handler(axum::routing::any(
        async move |request: axum::extract::Request| {
            sleep(Duration::from_millis(1500)).await;
            channel
                .oneshot(request.map(tonic::body::Body::new))
                .await
                .unwrap()
        },
    ));
    let client = over([own.network.clone(), Route::to(slow.port())])
        .build()
        .unwrap();
    client.set_endpoints(["pipe:1"]).unwrap();
    client.put("k", "").await.unwrap();
    client.set_endpoints(["pipe:2"]).unwrap();
    assert!(!client.put("k", "").await.unwrap_err().may_have_applied());
    assert_eq!(other.revision(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_unrelated_cluster_at_the_same_address_is_an_error_unless_it_is_accepted() {
    let own = TestServer::start().await;
    let other = foreign().await;
    let (_, like_etcd) = other.proxy(|path| path.starts_with("/stentor."));

    for (port, why) in [
        (other.port(), "no record"),
        (like_etcd.port(), "only Stentor"),
    ] {
        let network = own.other_network();
        let client = network
            .builder()
            .call_timeout(None)
            .connect()
            .await
            .unwrap();
        let accepting = network
            .builder()
            .accept_replaced_cluster()
            .call_timeout(None)
            .connect()
            .await
            .unwrap();
        let mut watch = client.watch(KeyRange::all()).await.unwrap();

        let before = other.revision();
        network.join(port);
        network.cut();
        failed(soon(watch.next()).await.unwrap(), ErrorKind::OtherCluster);
        let error = soon(client.put("k", "")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OtherCluster);
        assert!(
            [why, "restart", "accept_replaced_cluster"]
                .iter()
                .all(|it| error.to_string().contains(it)),
            "{error}"
        );

        soon(accepting.put("k", "")).await.unwrap();
        assert_eq!(other.revision(), before + 1);

        // The address was wrong, and is corrected.
        network.join(own.port());
        assert_eq!(soon(client.get("k")).await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_follows_restores_of_its_cluster() {
    let own = TestServer::start().await;
    require_login(&own, "secret").await;
    let client = own
        .builder()
        .credentials("root", "secret")
        .call_timeout(None)
        .connect()
        .await
        .unwrap();
    let grandchild = own.restored_as(2).await.restored_as(3).await;
    // The operator then goes back to the first backup.
    for restored in &[grandchild, own.restored_as(4).await] {
        let mut watch = client.watch(KeyRange::all()).await.unwrap();
        own.network.join(restored.port());
        own.network.cut();
        failed(soon(watch.next()).await.unwrap(), ErrorKind::HistoryReset);
        soon(client.put("k", "")).await.unwrap();
        assert_eq!(restored.revision(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_refuses_the_token_is_identified_by_a_login() {
    let servers = [
        TestServer::of_cluster(1).await,
        TestServer::with_flags(&["--initial-cluster-token=other"]).await,
    ];
    for server in &servers {
        require_login(server, "secret").await;
    }
    let routes = servers.each_ref().map(|server| server.network.clone());
    let client = over(routes).credentials("root", "secret").build().unwrap();
    for _ in 0..6 {
        client.put("k", "").await.unwrap();
    }
    let mut problems = client
        .status()
        .endpoints
        .into_iter()
        .filter_map(|endpoint| endpoint.problem);
    assert!(problems.any(|problem| problem.reason.contains("belongs to cluster")));
}
