//! Tests of what errors say about their causes.

use std::error::Error as _;
use std::io;

use stentor_client::{Client, ErrorKind};
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;

use crate::harness::{Route, TestListener, over};

#[tokio::test(start_paused = true)]
async fn errors_of_connections_are_kept_and_reported_once() {
    let client = Client::builder(["a:1", "b:1"])
        .connector(|_| {
            let refused = io::ErrorKind::PermissionDenied.into();
            std::future::ready(Err::<tokio::io::DuplexStream, _>(refused))
        })
        .build()
        .unwrap();

    let error = client.get("k").await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "no endpoint is available: cannot reach a:1; cannot reach b:1"
    );
    assert!(
        format!("{error:#}")
            .ends_with("a:1: permission denied; cannot reach b:1: permission denied"),
        "{error:#}"
    );

    let source = error
        .source()
        .and_then(|source| source.downcast_ref::<io::Error>());
    assert_eq!(
        source.map(io::Error::kind),
        Some(io::ErrorKind::PermissionDenied),
        "{error:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn calls_without_a_quorum_say_which_endpoints_respond() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    for other in cluster.others(leader) {
        cluster.kill(other).await;
    }

    let listener = TestListener::of_member(&cluster, leader);
    let client = || {
        over([
            Route::to(listener.port()),
            Route::default(),
            Route::default(),
        ])
        .build()
        .unwrap()
    };

    // The first write still finds a leader.
    let errors = [
        client().put("k", "v").await.unwrap_err(),
        client().put("k", "v").await.unwrap_err(),
        client().get("k").await.unwrap_err(),
        client()
            .with_call_timeout(std::time::Duration::from_millis(200))
            .get("k")
            .await
            .unwrap_err(),
    ];

    assert_eq!(errors[0].kind(), ErrorKind::Ambiguous, "{}", errors[0]);
    for error in errors.map(|error| error.to_string()) {
        for part in [
            "pipe:1",
            "no leader",
            "cannot reach pipe:2",
            "cannot reach pipe:3",
        ] {
            assert!(error.contains(part), "{part}: {error}");
        }
    }
}
