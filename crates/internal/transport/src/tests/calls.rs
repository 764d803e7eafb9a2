//! Tests of deadlines, status codes and metrics of calls.

use std::sync::atomic::{AtomicUsize, Ordering};

use http_body_util::BodyExt as _;

use super::*;

#[tokio::test]
async fn a_call_is_counted_with_its_result() {
    let harness = Harness::new(app(|request: Request<Body>| async move {
        request.into_body().collect().await.unwrap();
        unary_ok()
    }));

    let (mut send, _) = harness.h2().await;
    let (response, mut body) = send.send_request(grpc(PUT), false).unwrap();
    body.send_data(message(5), false).unwrap();
    body.send_data(Bytes::new(), true).unwrap();
    let (headers, data) = finish(response).await.unwrap();
    assert_eq!((headers["grpc-status"].as_str(), data.len()), ("0", 8));

    assert_eq!(harness.metric("grpc_server_started_total", &["Put"]), 1.0);
    assert_eq!(
        harness.metric("grpc_server_handled_total", &["Put", "OK"]),
        1.0
    );
    assert_eq!(
        harness.metric("grpc_server_handled_total", &["Put", "Canceled"]),
        0.0
    );
    assert_eq!(
        harness.metric("grpc_server_msg_received_total", &["Put"]),
        1.0
    );
    assert_eq!(harness.metric("grpc_server_msg_sent_total", &["Put"]), 1.0);
    assert_eq!(
        harness.metric("etcd_network_client_grpc_received_bytes_total", &[]),
        10.0
    );
    assert_eq!(
        harness.metric("etcd_network_client_grpc_sent_bytes_total", &[]),
        8.0
    );
}

#[tokio::test]
async fn a_refusal_is_counted_with_its_code() {
    let harness = Harness::new(app(|_| async {
        tonic::Status::out_of_range("etcdserver: no").into_http::<Body>()
    }));
    let (mut send, _) = harness.h2().await;
    let (headers, _) = finish(send.send_request(grpc(PUT), true).unwrap().0)
        .await
        .unwrap();
    assert_eq!(headers["grpc-status"], "11");
    assert_eq!(
        harness.metric("grpc_server_handled_total", &["Put", "OutOfRange"]),
        1.0
    );
    // Unknown methods must not create metrics.
    finish(send.send_request(grpc("/made.up/Path"), true).unwrap().0)
        .await
        .unwrap();
    assert!(!text(&harness.registry).contains("made.up"));
}

/// Calls that the client aborts, before or during the response, count as Canceled.
#[tokio::test]
async fn a_disconnected_client_counts_as_canceled() {
    let (seen, mut seen_here) = mpsc::channel::<()>(2);
    let harness = Harness::new(app(move |request: Request<Body>| {
        let seen = seen.clone();
        async move {
            if request.uri().path() == WATCH {
                return grpc_response(Body::from_stream(async_stream::stream! {
                    yield Ok::<_, io::Error>(message(1));
                    std::future::pending::<()>().await;
                }));
            }
            seen.send(()).await.unwrap();
            std::future::pending().await
        }
    }));

    let (mut send, connection) = harness.h2().await;
    let (response, body) = send.send_request(grpc(PUT), true).unwrap();
    seen_here.recv().await.unwrap();
    drop((response, body));

    let (watch, _body) = send.send_request(grpc(WATCH), false).unwrap();
    let mut events = watch.await.unwrap().into_body();
    events.data().await.unwrap().unwrap();
    connection.abort();

    let counted = async {
        while harness.metric("grpc_server_handled_total", &["Put", "Canceled"]) < 1.0
            || harness.metric(
                "grpc_server_handled_total",
                &["Watch", "etcdserverpb.Watch", "Canceled"],
            ) < 1.0
        {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), counted)
        .await
        .unwrap();
}

/// An aborted call counts as Canceled, whatever the service returns.
#[tokio::test]
async fn an_aborted_request_counts_as_canceled() {
    let (seen, mut seen_here) = mpsc::channel::<()>(1);
    let harness = Harness::new(app(move |request: Request<Body>| {
        let seen = seen.clone();
        async move {
            seen.send(()).await.unwrap();
            assert!(request.into_body().collect().await.is_err());
            tonic::Status::unknown("broken off").into_http::<Body>()
        }
    }));
    let (mut send, _) = harness.h2().await;
    let (_response, mut body) = send.send_request(grpc(WATCH), false).unwrap();
    body.send_data(message(9), false).unwrap();
    seen_here.recv().await.unwrap();
    body.send_reset(h2::Reason::CANCEL);
    let counted = async {
        while harness.metric("grpc_server_handled_total", &["Watch", "Canceled"]) < 1.0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), counted)
        .await
        .unwrap();
    assert_eq!(
        harness.metric("grpc_server_handled_total", &["Watch", "Unknown"]),
        0.0
    );
}

#[tokio::test(start_paused = true)]
async fn a_deadline_ends_the_call() {
    let harness = Harness::new(app(|request: Request<Body>| async move {
        if request.uri().path() == PUT {
            std::future::pending::<()>().await;
        }
        grpc_response(Body::from_stream(async_stream::stream! {
            yield Ok::<_, io::Error>(message(1));
            std::future::pending::<()>().await;
        }))
    }));

    let (mut send, _) = harness.h2().await;
    for (path, name) in [(PUT, "Put"), (WATCH, "etcdserverpb.Watch")] {
        let mut request = grpc(path);
        request
            .headers_mut()
            .insert("grpc-timeout", "3S".parse().unwrap());

        let begun = tokio::time::Instant::now();
        let (headers, _) = finish(send.send_request(request, true).unwrap().0)
            .await
            .unwrap();

        assert_eq!(
            (
                headers["grpc-status"].as_str(),
                headers["grpc-message"].as_str()
            ),
            ("4", "etcdserver: context deadline exceeded")
        );
        assert!(
            begun.elapsed() >= Duration::from_secs(3) && begun.elapsed() < Duration::from_secs(4)
        );
        assert_eq!(
            harness.metric("grpc_server_handled_total", &[name, "DeadlineExceeded"]),
            1.0
        );
    }
}

#[tokio::test(start_paused = true)]
async fn interceptors_refuse_calls_and_end_streams() {
    let (lose, lost) = tokio::sync::watch::channel(false);
    let interceptor = Interceptor::new(move |call| {
        if call.headers.contains_key("refuse") {
            return Err(tonic::Status::invalid_argument("etcdserver: no").into());
        }

        let mut admitted = Admitted::default();
        if call.kind.is_some_and(MethodKind::server_streams) {
            let mut lost = lost.clone();
            admitted.interruption = Some(Box::pin(async move {
                let _ = lost.wait_for(|lost| *lost).await;
                (tonic::Code::Unavailable, "etcdserver: lost")
            }));
        }
        Ok(admitted)
    });

    let app = app(|request: Request<Body>| async move {
        if request.uri().path() == PUT {
            return unary_ok();
        }
        grpc_response(Body::from_stream(async_stream::stream! {
            yield Ok::<_, io::Error>(message(1));
            std::future::pending::<()>().await;
        }))
    });
    let harness = Harness::new(app.with_interceptor(interceptor));
    let (mut send, _) = harness.h2().await;

    let mut refused = grpc(PUT);
    refused
        .headers_mut()
        .insert("refuse", http::HeaderValue::from_static("1"));
    let (response, _) = send.send_request(refused, true).unwrap();
    assert_eq!(finish(response).await.unwrap().0["grpc-status"], "3");
    assert_eq!(
        harness.metric("grpc_server_handled_total", &["Put", "InvalidArgument"]),
        1.0
    );

    let watch = finish(send.send_request(grpc(WATCH), false).unwrap().0);
    lose.send(true).unwrap();
    let (headers, _) = watch.await.unwrap();
    assert_eq!(
        (&headers["grpc-status"][..], &headers["grpc-message"][..]),
        ("14", "etcdserver: lost")
    );
    assert_eq!(
        harness.metric(
            "grpc_server_handled_total",
            &["etcdserverpb.Watch", "Unavailable"]
        ),
        1.0
    );

    let (response, _) = send.send_request(grpc(PUT), true).unwrap();
    assert_eq!(finish(response).await.unwrap().0["grpc-status"], "0");
}

#[tokio::test]
async fn an_interceptor_may_wait_and_decide_again() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let later = Arc::new(AtomicUsize::new(0));
    let interceptor = Interceptor::new({
        let attempts = attempts.clone();
        move |_| {
            attempts.fetch_add(1, Ordering::SeqCst);
            if later.load(Ordering::SeqCst) == 0 {
                let later = later.clone();
                let ready = async move { later.store(1, Ordering::SeqCst) };
                return Err(CallRefusal::Retry(
                    tonic::Status::unauthenticated("not yet"),
                    Box::pin(ready),
                ));
            }

            let mut admitted = Admitted::default();
            admitted.extensions.insert(7_u8);
            Ok(admitted)
        }
    });

    let app = app(|request: Request<Body>| async move {
        assert_eq!(request.extensions().get(), Some(&7_u8));
        unary_ok()
    });
    let harness = Harness::new(app.with_interceptor(interceptor));
    let (mut send, _) = harness.h2().await;

    let (response, _) = send.send_request(grpc(PUT), true).unwrap();
    assert_eq!(finish(response).await.unwrap().0["grpc-status"], "0");
    assert_eq!(attempts.load(Ordering::SeqCst), 2);
}

/// A panic must not affect other requests on the connection, or new ones.
#[tokio::test]
async fn a_panic_ends_only_its_request() {
    let (go_on, wait) = tokio::sync::watch::channel(false);
    let harness = Harness::new(app(move |request: Request<Body>| {
        let mut wait = wait.clone();
        async move {
            assert!(request.uri().path() != WATCH, "this one panics on purpose");
            wait.wait_for(|go_on| *go_on).await.unwrap();
            unary_ok()
        }
    }));
    let (mut send, _) = harness.h2().await;
    let (waiting, _) = send.send_request(grpc(PUT), true).unwrap();
    assert!(
        finish(send.send_request(grpc(WATCH), true).unwrap().0)
            .await
            .is_err()
    );
    go_on.send(true).unwrap();
    assert_eq!(finish(waiting).await.unwrap().0["grpc-status"], "0");
    assert_eq!(
        finish(send.send_request(grpc(PUT), true).unwrap().0)
            .await
            .unwrap()
            .0["grpc-status"],
        "0"
    );
}
