//! Tests of slow links and busy servers, which must not be taken for dead.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use stentor_client::{KeyRange, WatchItem};
use stentor_harness::network::Mode;
use tower::ServiceExt as _;

use crate::harness::{Route, TestListener, TestServer, soon};

#[tokio::test(start_paused = true)]
async fn large_values_arrive_over_a_slow_link() {
    let server = TestServer::start().await;
    let value = "v".repeat(1_000_000);
    server.put("k", &value).await;
    let client = server.client();

    // 3 Mbit/s.
    server.network.set(Mode::Throttled(375_000));
    assert_eq!(
        client.get("k").await.unwrap().unwrap().value().len(),
        value.len()
    );

    // The value now takes 40 s, which is longer than any timeout.
    server.network.set(Mode::Throttled(25_000));
    client
        .with_call_timeout(Duration::from_secs(60))
        .get("k")
        .await
        .unwrap();
    soon(client.reflect(KeyRange::all()).start().ready())
        .await
        .unwrap();

    let mut watch = client.watch(KeyRange::all()).notices().await.unwrap();
    server.put("k", &value).await;
    assert!(matches!(
        soon(watch.next()).await,
        Some(Ok(WatchItem::Events(_)))
    ));

    let error = client.get("k").await.unwrap_err();
    assert!(
        error.attempts() == 1 && error.to_string().contains("still arriving"),
        "{error}"
    );
    assert_eq!(client.status().endpoints[0].last_error, None);

    server.network.set(Mode::Throttled(125_000));
    client
        .with_call_timeout(Duration::from_secs(60))
        .put("upload", value)
        .await
        .unwrap();
    assert_eq!(client.status().endpoints[0].last_error, None);
}

#[tokio::test(start_paused = true)]
async fn a_busy_server_gets_few_additional_requests() {
    let server = TestServer::start().await;
    // Reads are slow; or everything is, including the status.
    for slow_path in ["/Range", ""] {
        let reads = Arc::new(AtomicUsize::new(0));
        let channel = server.channel();
        let counted = reads.clone();
        let busy = TestListener::of_handler(axum::routing::any(
            async move |request: axum::extract::Request| {
                counted.fetch_add(
                    request.uri().path().ends_with("/Range").into(),
                    Ordering::Relaxed,
                );
                if request.uri().path().ends_with(slow_path) {
                    tokio::time::sleep(Duration::from_secs(7)).await;
                }
                channel
                    .oneshot(request.map(tonic::body::Body::new))
                    .await
                    .unwrap()
            },
        ));

        let client = Route::to(busy.port())
            .client()
            .with_call_timeout(Duration::from_secs(30));
        for _ in 0..4 {
            try_join_all((0..25).map(|_| client.get("k").into_future()))
                .await
                .unwrap();
        }
        assert!(
            reads.load(Ordering::Relaxed) <= 110,
            "{reads:?} requests for 100 reads; {slow_path:?} is slow"
        );
    }
}
