//! Tests of compressed and incomplete request messages.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::BodyExt as _;
use tokio::time::Instant;

use super::*;

/// Responds with the data that the service has received, or with the error of the request.
async fn echo(request: Request<Body>) -> Response<Body> {
    match request.into_body().collect().await {
        Ok(body) => {
            let trailers = async { Some(Ok(ok_trailers())) };
            grpc_response(Body::new(http_body_util::Full::new(body.to_bytes()).with_trailers(trailers)))
        }
        Err(error) => interrupted(error.into()).into_http(),
    }
}

fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

fn gzip(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(message).unwrap();
    encoder.finish().unwrap()
}

/// Sends a request in pieces. Returns the status code, the message and the data of the response.
async fn call(harness: &Harness, encoding: Option<&str>, sent: &[u8], piece: usize) -> (String, String, Vec<u8>) {
    let (mut send, _) = harness.h2().await;
    let mut request = grpc(PUT);
    if let Some(encoding) = encoding {
        request.headers_mut().insert("grpc-encoding", encoding.parse().unwrap());
    }
    let (response, mut body) = send.send_request(request, false).unwrap();
    for piece in sent.chunks(piece) {
        // If the server refuses the request early, sending the rest fails.
        let _ = body.send_data(Bytes::copy_from_slice(piece), false);
    }
    let _ = body.send_data(Bytes::new(), true);
    let (mut headers, data) = finish(response).await.unwrap();
    let text = headers.remove("grpc-message").unwrap_or_default().replace("%20", " ");
    (headers.remove("grpc-status").unwrap(), text, data)
}

#[tokio::test]
async fn compressed_messages_arrive_as_they_were() {
    let harness = Harness::new(app(echo));
    let large = vec![7; 1 << 20];
    let sent = [framed(1, &gzip(b"first")), framed(0, b"second"), framed(1, &gzip(&large)), framed(0, b"")].concat();
    let expected = [framed(0, b"first"), framed(0, b"second"), framed(0, &large), framed(0, b"")].concat();
    for piece in [1, 7, 100, sent.len()] {
        let (status, text, data) = call(&harness, Some("gzip"), &sent, piece).await;
        assert_eq!((&status[..], &text[..]), ("0", ""));
        assert!(data == expected, "in pieces of {piece}: {} bytes", data.len());
    }
    assert_eq!(harness.metric("stentor_unfinished_request_bytes", &[]), 0.0);
    assert_eq!(harness.metric("grpc_server_msg_received_total", &["Put"]), 16.0);
}

#[tokio::test]
async fn invalid_compressed_messages_are_refused() {
    let harness = Harness::with(app(echo), Settings { max_message_bytes: Some(525_288), ..SETTINGS });
    let limit = 525_288;
    let at_limit = vec![0; limit];
    assert_eq!(call(&harness, Some("gzip"), &framed(1, &gzip(&at_limit)), 99).await.2.len(), limit + 5);
    let bomb = framed(1, &gzip(&vec![0; 100 << 20]));
    for (encoding, sent, status, says) in [
        (Some("gzip"), framed(1, &gzip(&vec![0; limit + 1])), "8", "after decompression larger than max 525288"),
        (Some("gzip"), bomb, "8", "after decompression larger than max 525288"),
        (Some("gzip"), framed(1, b"no gzip"), "13", "failed to decompress"),
        (Some("gzip"), framed(1, &gzip(b"cut")[..15]), "13", "failed to decompress"),
        (Some("gzip"), framed(2, b""), "13", "unexpected payload format 2"),
        (Some("zstd"), framed(1, b"x"), "12", "not installed for grpc-encoding \"zstd\""),
        (None, framed(1, b"x"), "13", "identity or empty encoding"),
        (None, framed(0, &vec![0; limit + 1]), "8", "larger than max (525289 vs. 525288)"),
        (None, framed(0, b"cut")[..7].to_vec(), "13", "ends within a message"),
    ] {
        let refused = call(&harness, encoding, &sent, 1 << 20).await;
        let text = refused.1.replace("%22", "\"");
        assert!(refused.0 == status && text.contains(says), "{says}: {refused:?}");
    }
    assert_eq!(call(&harness, Some("zstd"), &framed(0, b"plain"), 99).await.0, "0");
}

/// A stream has no time limit, but each of its messages has one.
#[tokio::test(start_paused = true)]
async fn incomplete_messages_time_out() {
    let harness = Harness::new(app(echo));
    let (mut send, _) = harness.h2().await;
    let (response, mut body) = send.send_request(grpc(WATCH), false).unwrap();
    for _ in 0..20 {
        body.send_data(message(9).slice(..7), false).unwrap();
        tokio::time::sleep(Duration::from_secs(50)).await;
        body.send_data([&message(9)[7..], &message(3)].concat().into(), false).unwrap();
        tokio::time::sleep(Duration::from_secs(1000)).await;
    }
    let begun = Instant::now();
    body.send_data(message(9).slice(..7), false).unwrap();
    let (headers, _) = finish(response).await.unwrap();
    assert_eq!(headers["grpc-status"], "4", "{headers:?}");
    let lived = begun.elapsed();
    assert!(lived >= Duration::from_secs(60) && lived < Duration::from_secs(62), "{lived:?}");
}

const UNFINISHED: usize = 16 << 20;
const MESSAGE: usize = 100_000;

fn server_with_little_room(metrics: Arc<Metrics>, stop: CancellationToken) -> Server {
    let mut server = Server::new(SETTINGS, metrics, stop);
    server.messages.as_mut().unwrap().max_unfinished = UNFINISHED;
    server
}

/// Starts incomplete requests until the server refuses one, and returns the others.
async fn begin_until_refused(harness: &Harness) -> (SendRequest<Bytes>, Vec<h2::SendStream<Bytes>>) {
    let (mut send, _) = harness.h2().await;
    let begun = Bytes::from(framed(0, &vec![1; MESSAGE])).slice(..MESSAGE);
    let unfinished = &harness.metrics.unfinished_request_bytes;
    let mut open = Vec::new();
    while open.len() * MESSAGE < UNFINISHED {
        send = send.ready().await.unwrap();
        let (response, mut body) = send.send_request(grpc(PUT), false).unwrap();
        let expected = unfinished.get() + MESSAGE as i64;
        body.send_data(begun.clone(), false).unwrap();
        let held = async {
            while unfinished.get() < expected {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            refused = finish(response) => {
                let (headers, _) = refused.unwrap();
                assert!(headers["grpc-status"] == "8" && headers["grpc-message"].contains("partially%20received"), "{headers:?}");
                return (send, open);
            }
            () = held => open.push(body),
        }
    }
    panic!("nothing was refused");
}

#[tokio::test]
async fn incomplete_messages_share_a_memory_limit_fairly() {
    let harness = Harness::by(server_with_little_room, app(echo));
    let mut clients = Vec::new();
    // Every client can use half of the remaining memory.
    for share in [2, 4, 8] {
        let client = begin_until_refused(&harness).await;
        let (held, expected) = (client.1.len() * MESSAGE, UNFINISHED / share);
        assert!(held.abs_diff(expected) < expected / 10, "{held} of {expected}");
        clients.push(client);
    }
    assert_eq!(call(&harness, None, &framed(0, &vec![1; 1 << 20]), 1000).await.0, "0", "another client is served");
    let send = &mut clients[0].0;
    let (small, mut body) = send.send_request(grpc(PUT), false).unwrap();
    body.send_data(message(9), true).unwrap();
    assert_eq!(finish(small).await.unwrap().0["grpc-status"], "0", "the connection must remain usable");
    drop(clients);
    let freed = async {
        while harness.metrics.unfinished_request_bytes.get() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), freed).await.unwrap();
}
