//! Tests of time, memory and rate limits of connections.

use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::Instant;

use super::messages::{echo, framed};
use super::*;
use crate::wire::frames::PREFACE;

/// A client may send 10,000 small puts on one connection before the server reads any of them. This is normal for a
/// pipelining client, so the connection must stay open.
#[tokio::test]
async fn many_small_unread_requests_are_accepted() {
    const REQUESTS: usize = 10_000;

    let (open, opened) = watch::channel(false);
    let (arrived, mut arrivals) = mpsc::unbounded_channel();
    let app = app(move |request: Request<Body>| {
        let mut opened = opened.clone();
        let _ = arrived.send(());
        async move {
            let _ = opened.wait_for(|open| *open).await;
            match request.into_body().collect().await {
                Ok(_) => unary_ok(),
                Err(error) => tonic::Status::internal(error.to_string()).into_http::<Body>(),
            }
        }
    });
    let harness = Harness::with(
        app,
        TransportSettings {
            buffers: BufferSizes::of(256 << 20),
            ..SETTINGS
        },
    );

    let (mut send, connection) = harness.h2().await;
    let mut responses = Vec::new();
    for _ in 0..REQUESTS {
        send = send.ready().await.unwrap();
        let (response, mut body) = send.send_request(grpc(PUT), false).unwrap();
        // Sends two frames, since h2 doesn't count the last frame of a stream.
        body.send_data(message(100), false).unwrap();
        body.send_data(Bytes::new(), true).unwrap();
        responses.push(response);
    }
    for _ in 0..REQUESTS {
        arrivals.recv().await.unwrap();
    }

    open.send(true).unwrap();
    for response in responses {
        assert_eq!(finish(response).await.unwrap().0["grpc-status"], "0");
    }
    assert!(!connection.is_finished());
}

/// Returns how long a connection stays open after sending `sent`.
async fn lifetime(harness: &Harness, sent: &[u8]) -> Duration {
    let mut pipe = harness.pipe();
    pipe.write_all(sent).await.unwrap();
    let begun = Instant::now();
    let mut rest = Vec::new();
    // Waits until the server closes the connection.
    tokio::time::timeout(Duration::from_secs(3600), pipe.read_to_end(&mut rest))
        .await
        .map_or(Duration::MAX, |_| begun.elapsed())
}

/// Regression test for GHSA-6vch-q96h-7gc3 (unbounded connections), with slow handshakes and headers.
#[tokio::test(start_paused = true)]
async fn slow_handshakes_and_headers_time_out() {
    let harness = Harness::new(app(|_| async { unary_ok() }));
    let settings = [PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat();
    for (sent, seconds) in [
        (&b""[..], 10),
        (b"PRI * HT", 10),
        (PREFACE, 10),
        (b"G", 10),
        (b"GET /version HTTP/1.1\r\nHost: x\r\n", 10),
    ] {
        let lived = lifetime(&harness, sent).await;
        assert!(
            lived <= Duration::from_secs(seconds + 1),
            "{sent:?} lived {lived:?}"
        );
    }
    // A client may be idle after its handshake.
    assert_eq!(lifetime(&harness, &settings).await, Duration::MAX);
}

#[tokio::test(start_paused = true)]
async fn a_request_may_pause_while_nothing_is_short() {
    let harness = Harness::new(app(echo));
    let (mut send, _) = harness.h2().await;

    for (path, bytes) in [(PUT, 100), (PUT, 100_000), (WATCH, 100)] {
        let mut rest = Bytes::from(framed(0, &vec![0; bytes]));
        let (response, mut body) = send.send_request(grpc(path), false).unwrap();
        body.send_data(rest.split_to(bytes / 2), false).unwrap();
        tokio::time::sleep(Duration::from_secs(600)).await;

        body.send_data(rest, true).unwrap();
        assert_eq!(finish(response).await.unwrap().0["grpc-status"], "0");
    }
}

/// Regression test for GHSA-6vch-q96h-7gc3, with idle connections and slow requests.
#[tokio::test(start_paused = true)]
async fn an_idle_or_stalled_http_connection_stays_until_its_place_is_needed() {
    const REQUEST: &[u8] = b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n{}";

    async fn is_served(pipe: &mut DuplexStream, bytes: &[u8]) -> bool {
        let mut response = [0; 1024];
        pipe.write_all(bytes).await.is_ok()
            && pipe.read(&mut response).await.is_ok()
            && response.starts_with(b"HTTP/1.1 404")
    }

    // The client pauses between two requests, within a head, or within a body.
    for sent in [0, 10, REQUEST.len() - 1] {
        let (start, rest) = REQUEST.split_at(sent);
        let harness = Harness::new(app(echo));
        let port = MemoryPort::default();
        let limit = ConnectionLimit::new(Port::Clients, 1, &harness.metrics);
        harness
            .server
            .serve(Limited::new(port.listen(), limit), app(echo));
        let mut pipe = port.connect().unwrap();
        assert!(is_served(&mut pipe, REQUEST).await);

        pipe.write_all(start).await.unwrap();
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert!(is_served(&mut pipe, rest).await, "{sent}");

        pipe.write_all(start).await.unwrap();
        tokio::time::sleep(2 * STALL_TIME).await;
        assert!(
            is_served(&mut port.connect().unwrap(), REQUEST).await,
            "{sent}"
        );
        assert!(!is_served(&mut pipe, rest).await, "{sent}");
    }
}

#[tokio::test(start_paused = true)]
async fn members_may_send_slowly_but_not_stall() {
    let app = app(|request: Request<Body>| async move {
        match request.into_body().collect().await {
            Ok(_) => unary_ok(),
            Err(_) => tonic::Status::cancelled("body").into_http::<Body>(),
        }
    });
    let keepalive = Keepalive {
        min_time: Duration::ZERO,
        interval: Some(Duration::from_secs(2)),
        timeout: Duration::from_secs(3),
    };
    let harness = Harness::with(
        app,
        TransportSettings {
            keepalive,
            ..SETTINGS
        },
    );

    let (mut send, _) = harness.h2().await;
    let (response, mut body) = send
        .send_request(grpc("/stentor.peer.v1.Peer/Snapshot"), false)
        .unwrap();
    for _ in 0..10 {
        body.send_data(message(1), false).unwrap();
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
    body.send_data(Bytes::new(), true).unwrap();
    assert_eq!(finish(response).await.unwrap().0["grpc-status"], "0");

    let silent = lifetime(&harness, &[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat()).await;
    assert!(silent <= Duration::from_secs(6), "{silent:?}");
}

/// Regression test for GHSA-6vch-q96h-7gc3, with large headers.
#[tokio::test]
async fn endless_headers_are_refused() {
    let harness = Harness::new(app(|_| async { unary_ok() }));
    let mut pipe = harness.pipe();
    pipe.write_all(b"GET / HTTP/1.1\r\nX: ").await.unwrap();
    // Sends until the server stops reading.
    let filler = [b'a'; 4096];
    let mut sent = 0;
    let mut response = Vec::new();
    let (mut read, mut write) = tokio::io::split(pipe);
    let writing = async {
        while sent < 64 << 20 && write.write_all(&filler).await.is_ok() {
            sent += filler.len();
        }
        sent
    };
    let (sent, _) = tokio::join!(writing, read.read_to_end(&mut response));
    assert!(sent <= 4 << 20, "{sent} bytes of headers were taken");
    assert!(
        response.starts_with(b"HTTP/1.1 431"),
        "{}",
        String::from_utf8_lossy(&response)
    );

    let (mut send, _) = harness.h2().await;
    let mut request = grpc(PUT);
    request
        .headers_mut()
        .insert("x", "a".repeat(100 << 10).parse().unwrap());
    let outcome = finish(send.send_request(request, true).unwrap().0).await;
    assert!(outcome.is_err() || !outcome.unwrap().0.contains_key("grpc-status"));
}

#[tokio::test]
async fn streams_are_limited_as_configured() {
    let harness = Harness::with(
        app(|_| std::future::pending()),
        TransportSettings {
            max_concurrent_streams: Some(2),
            ..SETTINGS
        },
    );
    let (send, connection) = h2::client::handshake(harness.pipe()).await.unwrap();
    tokio::spawn(connection);
    let mut send = send.ready().await.unwrap();
    // Waits until the client has received the server's settings.
    let mut deadline = std::pin::pin!(tokio::time::sleep(Duration::from_secs(60)));
    loop {
        if send.current_max_send_streams() == 2 {
            break;
        }
        tokio::select! {
            () = &mut deadline => panic!("the limit is {}", send.current_max_send_streams()),
            () = tokio::task::yield_now() => {}
        }
    }
    let _open = (
        send.send_request(grpc(PUT), true).unwrap(),
        send.send_request(grpc(PUT), true).unwrap(),
    );
}

#[tokio::test(start_paused = true)]
async fn a_connection_with_too_many_streams_leaves_room_for_others() {
    let endless = || Body::from_stream(futures::stream::pending::<Result<Bytes, h2::Error>>());
    let harness = Harness::with(
        app(move |_| async move { Response::new(endless()) }),
        TransportSettings {
            max_streams: 6,
            ..SETTINGS
        },
    );
    // Returns the call, unless it is refused.
    let watch = async |send: &mut SendRequest<Bytes>| {
        let (response, request) = send.send_request(grpc(WATCH), false).unwrap();
        let response = response.await.unwrap();
        match response.headers().get("grpc-status") {
            None => Some((request, response)),
            Some(code) if code == "8" => None,
            Some(code) => panic!("status {code:?}"),
        }
    };

    let (mut greedy, _connection) = harness.h2().await;
    let mut open = Vec::new();
    for _ in 0..5 {
        open.extend(watch(&mut greedy).await);
    }
    assert_eq!(open.len(), 3);

    let (mut other, _connection) = harness.h2().await;
    assert!(watch(&mut other).await.is_some());

    // The paused clock advances only when the server has handled the resets.
    open.clear();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(watch(&mut greedy).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn too_many_pings_close_the_connection() {
    let harness = Harness::new(app(|_| async { unary_ok() }));
    let (send, mut connection) = h2::client::handshake(harness.pipe()).await.unwrap();
    let mut pings = connection.ping_pong().unwrap();
    let connection = tokio::spawn(connection);
    let mut served = 0;
    while pings.ping(h2::Ping::opaque()).await.is_ok() {
        served += 1;
        tokio::time::advance(Duration::from_secs(6)).await;
        assert!(served < 10, "never cut");
    }
    // Without an open stream, pings every 6 s are too frequent. The server tolerates three.
    assert_eq!(served, 3);
    let error = connection.await.unwrap().unwrap_err();
    assert_eq!(
        error.reason(),
        Some(h2::Reason::ENHANCE_YOUR_CALM),
        "{error}"
    );
    assert!(format!("{error:?}").contains("too_many_pings"), "{error:?}");
    drop(send);
}

#[tokio::test(start_paused = true)]
async fn pings_with_a_stream_open_are_fine() {
    let harness = Harness::new(app(|_| std::future::pending()));
    let (mut send, mut connection) = h2::client::handshake(harness.pipe()).await.unwrap();
    let mut pings = connection.ping_pong().unwrap();
    tokio::spawn(connection);
    let _open = send.send_request(grpc(WATCH), false).unwrap();
    for _ in 0..20 {
        pings.ping(h2::Ping::opaque()).await.unwrap();
        tokio::time::advance(Duration::from_secs(6)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_client_is_pinged_and_dropped() {
    let keepalive = Keepalive {
        interval: Some(Duration::from_secs(30)),
        timeout: Duration::from_secs(5),
        ..SETTINGS.keepalive
    };
    let harness = Harness::with(
        app(|_| std::future::pending()),
        TransportSettings {
            keepalive,
            ..SETTINGS
        },
    );
    let lived = lifetime(&harness, &[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat()).await;
    assert!(
        lived >= Duration::from_secs(30) && lived <= Duration::from_secs(36),
        "{lived:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_that_responds_to_pings_stays() {
    let harness = Harness::new(app(|_| std::future::pending()));
    let (_send, connection) = harness.h2().await;
    let interval = SETTINGS.keepalive.interval.unwrap();
    assert!(
        tokio::time::timeout(5 * interval, connection)
            .await
            .is_err()
    );
}
