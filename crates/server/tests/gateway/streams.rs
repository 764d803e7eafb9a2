//! Streams of the gateway, in HTTP chunks and through WebSockets.

use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use stentor_proto::introspectionpb::WatchersRequest;
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use tokio::io::{AsyncWriteExt as _, DuplexStream};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::{WebSocketStream, client_async};

use super::http::{Response, post};
use super::without_ids;
use crate::harness::{TIMEOUT, TestMember};

const WATCH_A: &str = r#"{"create_request":{"key":"YQ=="}}"#;

/// Waits until the member has this many watchers, according to its metrics.
async fn until_watchers(server: &TestMember, number: usize) {
    let line = format!("\netcd_debugging_mvcc_watcher_total {number}\n");
    timeout(TIMEOUT, async {
        while !server.http("/metrics").await.contains(&line) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await
    .unwrap_or_else(|_| panic!("there are never {number} watchers"));
}

#[tokio::test(start_paused = true)]
async fn each_object_is_one_chunk() {
    let server = TestMember::start(&[]).await;
    let mut watch = Response::to(&server, "POST /v3/watch", &[], WATCH_A).await;
    assert_eq!(watch.status, 200);
    let created = r#"{"result":{"header":{IDS,"revision":"1","raft_term":"2"},"created":true}}"#;
    assert_eq!(without_ids(&watch.chunk().await), format!("{created}\n"));
    for revision in 2..5 {
        server.put("a", "1").await;
        let chunk = watch.chunk().await;
        assert!(
            chunk.ends_with("}]}}\n") && chunk.contains(&format!(r#""mod_revision":"{revision}""#)),
            "{chunk}"
        );
    }
    // Large objects are not split.
    server.put("a", "1".repeat(1_000_000)).await;
    assert!(watch.chunk().await.ends_with("}]}}\n"));
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_ends_its_watch() {
    let server = TestMember::start(&[]).await;
    let mut watch = Response::to(&server, "POST /v3/watch", &[], WATCH_A).await;
    watch.chunk().await;
    until_watchers(&server, 1).await;
    drop(watch);
    until_watchers(&server, 0).await;
    server.stop().await;
}

/// Nothing is being sent, so only the connection shows that the client has left.
#[tokio::test(start_paused = true)]
async fn a_client_that_stops_polling_ends_its_watch() {
    let server = TestMember::start(&[]).await;
    let mut pipe = server.pipe();
    pipe.write_all(b"GET /watch?key=a&rev=2&wait=true HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .unwrap();
    until_watchers(&server, 1).await;
    drop(pipe);
    until_watchers(&server, 0).await;
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_deadline_ends_a_stream_with_an_error() {
    let server = TestMember::start(&[]).await;
    let mut watch = Response::to(
        &server,
        "POST /v3/watch",
        &[("Grpc-Timeout", "1S")],
        WATCH_A,
    )
    .await;
    watch.chunk().await;
    // Patroni reads `grpc_code` and `http_code`, which etcd sent until 3.6.
    let error = r#"{"error":{"code":4,"message":"context deadline exceeded","grpc_code":4,"http_code":504,"http_status":"Gateway Timeout"}}"#;
    assert_eq!(watch.body().await, format!("{error}\n"));
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn malformed_requests_get_a_response() {
    let server = TestMember::start(&[]).await;
    for (path, body) in [
        ("/v3/watch", r#"{"create_request":{"key":5}}"#),
        ("/v3/lease/keepalive", "{"),
    ] {
        let (status, body) = post(&server, path, body).await;
        assert!(
            status == 400 && body.contains(r#""code":3"#),
            "{status} {body}"
        );
    }
    server.stop().await;
}

async fn websocket(
    server: &TestMember,
    path: &str,
    protocols: &str,
) -> WebSocketStream<DuplexStream> {
    let mut request = format!("ws://x{path}").into_client_request().unwrap();
    if !protocols.is_empty() {
        request
            .headers_mut()
            .insert("sec-websocket-protocol", protocols.parse().unwrap());
    }
    let (socket, response) = client_async(request, server.pipe()).await.unwrap();
    assert_eq!(
        response.headers().contains_key("sec-websocket-protocol"),
        !protocols.is_empty()
    );
    socket
}

async fn text(socket: &mut WebSocketStream<DuplexStream>) -> String {
    without_ids(socket.next().await.unwrap().unwrap().to_text().unwrap())
}

#[tokio::test(start_paused = true)]
async fn websockets_carry_requests_and_responses() {
    let server = TestMember::start(&[]).await;
    let mut socket = websocket(&server, "/v3/watch", "Bearer, token").await;
    for (id, watch_id) in ["", r#""watch_id":"1","#].iter().enumerate() {
        socket.send(Message::text(WATCH_A)).await.unwrap();
        let created = format!(
            r#"{{"result":{{"header":{{IDS,"revision":"1","raft_term":"2"}},{watch_id}"created":true}}}}"#
        );
        assert_eq!(text(&mut socket).await, created, "{id}");
    }

    socket.send(Message::Ping("there?".into())).await.unwrap();
    let pong = socket.next().await.unwrap().unwrap();
    assert_eq!(pong, Message::Pong("there?".into()));

    server.put("a", "1").await;
    assert!(text(&mut socket).await.contains(r#""mod_revision":"2""#));
    until_watchers(&server, 2).await;

    socket.close(None).await.unwrap();
    // The event of the second watcher comes first.
    let mut last = None;
    while let Some(message) = socket.next().await {
        last = Some(message.unwrap());
    }
    assert!(matches!(last, Some(Message::Close(_))), "{last:?}");
    until_watchers(&server, 0).await;
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn websockets_close_after_an_error() {
    let server = TestMember::start(&[]).await;
    for (path, request, code) in [
        ("/v3/nope", "{}", 5),
        ("/v3/kv/range", "{}", 12),
        ("/v3/watch", "{", 3),
    ] {
        let mut socket = websocket(&server, path, "").await;
        // The server may have closed the connection already.
        let _ = socket.send(Message::text(request)).await;

        assert!(
            text(&mut socket)
                .await
                .contains(&format!(r#""code":{code},"#)),
            "{path}"
        );
        assert!(
            matches!(socket.next().await, Some(Ok(Message::Close(_)))),
            "{path}"
        );
    }
    server.stop().await;
}

/// The shutdown waits for the tasks of WebSockets, which outlive their HTTP connections.
#[tokio::test(start_paused = true)]
async fn websockets_end_with_the_server() {
    let server = TestMember::start(&[]).await;
    let mut socket = websocket(&server, "/v3/watch", "").await;
    socket.send(Message::text(WATCH_A)).await.unwrap();
    text(&mut socket).await;
    server.stop().await;
    assert!(
        text(&mut socket)
            .await
            .contains("etcdserver: server stopped")
    );
}

#[tokio::test(start_paused = true)]
async fn a_json_call_keeps_its_user_agent() {
    let server = TestMember::start(&[]).await;
    let headers = [("User-Agent", "billing/1.2")];
    let mut watch = Response::to(&server, "POST /v3/watch", &headers, WATCH_A).await;
    watch.chunk().await;

    let mut introspection = IntrospectionClient::new(server.channel());
    let report = introspection.watchers(WatchersRequest::default()).await;
    let streams = report.unwrap().into_inner().streams;
    assert_eq!(streams[0].user_agent, "billing/1.2");
}
