//! Attacks on every endpoint of a server. Each turns an empty call to one endpoint into the calls that it sends there.

use std::io::Write as _;
use std::iter::{once, repeat_n};
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use stentor_harness::settings::quick_or_full;
use stentor_proto::grpc::framing::Prefix;

use super::Victim;
use super::attacker::{AttackCall, Proof};
use super::endpoints::{self, AttackedEndpoint, EVENTS, EndpointProtocol, Port};
use super::requests::{self, Cost, LARGE_REVISION, framed, message};

/// Number of connections of a crowd on the client port.
pub const CROWD: usize = 1_100;
/// Almost the largest message that a client may send.
const MESSAGE_BYTES: usize = 1_200_000;
/// Size of the piece that an endless request repeats.
const PIECE_BYTES: usize = 64 << 10;
/// Number of pieces that together exceed the largest request in JSON.
const PIECES_BEYOND_LIMIT: usize = 80;
/// Length of a long header, which a relay still forwards.
const HEADER_BYTES: usize = 10_000;
/// Length of a header with which a stream counts towards the memory budget even while it is idle. A relay accepts it.
const CHARGED_HEADER_BYTES: usize = 14_000;

/// These would change the server for everybody, so the attacker calls them without a token. It calls all others as
/// `root`, whose requests get furthest.
const FORBIDDEN: [&str; 2] = ["AuthEnable", "AuthDisable"];

static PADDING: LazyLock<Bytes> = LazyLock::new(|| vec![b' '; MESSAGE_BYTES].into());

/// Compressed messages, each of which is a thousand times as large when it is decompressed. Their only field is unknown
/// to all methods.
static GZIP: LazyLock<Bytes> = LazyLock::new(|| {
    let mut message = Vec::new();
    prost::encoding::bytes::encode(1000, &*PADDING, &mut message);
    gzip(&message).repeat(quick_or_full(12, 256)).into()
});

/// Returns a compressed message with its prefix.
fn gzip(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(message).unwrap();
    let mut compressed = framed(&encoder.finish().unwrap());
    compressed[0] = 1;
    compressed
}

/// Returns the calls of an attack on all endpoints.
pub(super) fn on_each(
    victim: &Victim,
    attack: fn(AttackCall) -> Vec<AttackCall>,
) -> Vec<AttackCall> {
    endpoints::all()
        .into_iter()
        .flat_map(|endpoint| attack(empty_call(endpoint, &victim.token)))
        .collect()
}

fn empty_call(endpoint: AttackedEndpoint, token: &str) -> AttackCall {
    let method = endpoint.method;
    let mut call = AttackCall::new(endpoint);

    if !method.is_some_and(|method| FORBIDDEN.contains(&method.name)) {
        call.headers.insert("authorization", token.to_owned());
    }
    // These may have nothing to say until the timeout, whose error then shows that they were called.
    if method.is_some_and(|method| method.waits() || method.name == "Observe") {
        call.headers.insert("grpc-timeout", "1S".to_owned());
    }
    if call.endpoint.path == EVENTS {
        call.query = format!("?prefix=large/&rev={LARGE_REVISION}");
    }

    call
}

/// Returns complete calls with the most expensive requests. A stream has each request `repeats` times.
fn with_costs(call: AttackCall, repeats: usize) -> Vec<(AttackCall, Cost)> {
    let repeats = if call.endpoint.client_streams {
        repeats
    } else {
        1
    };

    match (call.endpoint.method, call.endpoint.protocol) {
        (Some(method), _) => {
            let requests = requests::expensive(method).into_iter();
            requests
                .map(|request| (whole(&call, &request.json, repeats), request.cost))
                .collect()
        }
        (None, EndpointProtocol::Get) => {
            let cost = if call.endpoint.path == EVENTS {
                Cost::Response
            } else {
                Cost::Work
            };
            vec![(whole(&call, "", 1), cost)]
        }
        (None, _) => vec![(
            whole(&call, &requests::plain(&call.endpoint.path), repeats),
            Cost::Other,
        )],
    }
}

/// Sends the most expensive requests, and reads their responses.
pub(super) fn expensive(call: AttackCall) -> Vec<AttackCall> {
    let calls = with_costs(call, 1)
        .into_iter()
        .map(|(call, cost)| match cost {
            Cost::Response | Cost::Work => AttackCall {
                proof: Proof::Served,
                copies: quick_or_full(1, 4),
                ..call
            },
            Cost::Apply => AttackCall {
                proof: Proof::Served,
                copies: quick_or_full(6, 48),
                ..call
            },
            Cost::Other => AttackCall {
                copies: quick_or_full(1, 2),
                ..call
            },
        });
    calls.collect()
}

/// Sends the most expensive requests, and doesn't read their responses.
pub(super) fn stalled(mut call: AttackCall) -> Vec<AttackCall> {
    // Some of these wait for their turn. The error at their deadline shows that they have arrived.
    if call.endpoint.method.is_some_and(|method| {
        method.service.ends_with(".KV") || method.service.ends_with(".History")
    }) {
        call.headers.insert("grpc-timeout", "7S".to_owned());
    }

    let calls =
        with_costs(call, quick_or_full(10, 100))
            .into_iter()
            .map(|(call, cost)| match cost {
                Cost::Response => AttackCall {
                    reads: false,
                    proof: Proof::Valid,
                    copies: quick_or_full(6, 20),
                    ..call
                },
                _ => AttackCall {
                    reads: false,
                    ..call
                },
            });
    calls.collect()
}

/// Sends all but the end of a large request, and leaves many streams open.
pub(super) fn unfinished(call: AttackCall) -> Vec<AttackCall> {
    let mut calls = vec![without_end(&call)];
    if call.endpoint.client_streams && call.endpoint.protocol == EndpointProtocol::Grpc {
        // No budget covers idle streams with a shorter head (docs/design/memory.md), so all of these must fit into the
        // test's bound. Each takes up to 20 KB.
        calls.push(open_streams(&call, HEADER_BYTES, quick_or_full(50, 1_000)));

        // At full size, these streams exceed the memory bound unless the server closes their connections.
        let copies = quick_or_full(2, 20_000);
        calls.push(open_streams(&call, CHARGED_HEADER_BYTES, copies));
    }
    calls
}

/// Returns a call that sends all but the end of a large request.
fn without_end(call: &AttackCall) -> AttackCall {
    let almost_all = PADDING.slice(1..);
    let (pieces, copies) = match call.endpoint.protocol {
        // Members may send larger messages.
        EndpointProtocol::Grpc if call.endpoint.port == Port::Peer => {
            let prefix = Prefix::encode(7 * MESSAGE_BYTES as u32).to_vec().into();
            (once(prefix).chain(repeat_n(almost_all, 7)).collect(), 2)
        }
        EndpointProtocol::Grpc => (
            vec![
                Prefix::encode(MESSAGE_BYTES as u32).to_vec().into(),
                almost_all,
            ],
            2,
        ),
        // The server responds to `expect` when it begins to read the body.
        EndpointProtocol::Json => (
            vec![
                call.head(&format!(
                    "expect: 100-continue\r\ncontent-length: {MESSAGE_BYTES}\r\n\r\n"
                )),
                almost_all,
            ],
            2,
        ),
        EndpointProtocol::WebSocket => (
            vec![
                call.head(UPGRADE),
                frame_header(WebSocketFrame::Final, MESSAGE_BYTES),
                almost_all,
            ],
            8,
        ),
        // The response to the first request shows that the server reads the connection.
        EndpointProtocol::Get => (
            vec![
                Bytes::from(VERSION),
                call.head("padding: x"),
                PADDING.slice(..HEADER_BYTES),
            ],
            8,
        ),
    };

    AttackCall {
        pieces,
        copies: copies * quick_or_full(1, 2),
        ..call.clone()
    }
}

/// Returns a call that opens many streams with a long header, and leaves them open after one request.
fn open_streams(call: &AttackCall, header_bytes: usize, copies: usize) -> AttackCall {
    let padded = call.with_header("padding", &"x".repeat(header_bytes));
    let request = requests::plain(call.endpoint.grpc_path());
    AttackCall {
        is_complete: false,
        copies,
        ..whole(&padded, &request, 1)
    }
}

/// Announces many requests, and sends nothing of them, or a byte now and then.
pub(super) fn announced(mut call: AttackCall) -> Vec<AttackCall> {
    call.headers.remove("authorization");
    vec![
        announce(&call, 60_000, 0),
        announce(&call, MESSAGE_BYTES, 100),
    ]
}

/// Returns a call that announces a request of `bytes`, and then sends `trickled` bytes of it, one per second.
fn announce(call: &AttackCall, bytes: usize, trickled: usize) -> AttackCall {
    let (start, copies) = match call.endpoint.protocol {
        EndpointProtocol::Grpc => (Prefix::encode(bytes as u32).to_vec().into(), 50),
        EndpointProtocol::Json => (call.head(&format!("content-length: {bytes}\r\n\r\n")), 1),
        EndpointProtocol::WebSocket => {
            let start = [
                call.head(UPGRADE),
                frame_header(WebSocketFrame::Final, bytes),
            ]
            .concat();
            (start.into(), 1)
        }
        EndpointProtocol::Get => (call.head("padding: x"), 1),
    };

    AttackCall {
        copies,
        pause: Some(Duration::from_secs(1)),
        proof: Proof::Sent,
        ..repeating(call, vec![start], PADDING.slice(..1), trickled)
    }
}

/// Sends small requests that are large when they are decoded or served.
pub(super) fn growing(call: AttackCall) -> Vec<AttackCall> {
    if !matches!(call.endpoint.method, Some(method) if method.name == "Txn") {
        return Vec::new();
    }

    let large_response = txn_json(&get_json("large/1"), 128);
    let mut calls = vec![AttackCall {
        reads: false,
        proof: Proof::Served,
        copies: 8,
        ..whole(&call, &large_response, 1)
    }];

    let innermost = txn_json(&get_json("w"), 32);
    let valid = nested_txn_json(&nested_txn_json(&innermost, 32), 32);
    let too_many_operations = txn_json("{}", 500_000);
    for json in [valid, too_many_operations] {
        let mut call = whole(&call, &json, 1);
        if call.endpoint.protocol == EndpointProtocol::Grpc {
            let pieces = vec![gzip(&message(call.endpoint.grpc_path(), &json)).into()];
            call = AttackCall {
                pieces,
                copies: 50,
                ..call.with_header("grpc-encoding", "gzip")
            };
        }

        calls.push(call.clone());
        call.headers.remove("authorization");
        calls.push(call);
    }
    calls
}

/// Returns an operation that reads a key.
fn get_json(key: &str) -> String {
    format!(r#"{{"request_range":{{"key":{}}}}}"#, requests::base64(key))
}

/// Returns a transaction that repeats an operation.
fn txn_json(op: &str, times: usize) -> String {
    format!(r#"{{"success":[{}]}}"#, vec![op; times].join(","))
}

/// Returns a transaction that repeats another transaction.
fn nested_txn_json(txn: &str, times: usize) -> String {
    txn_json(&format!(r#"{{"request_txn":{txn}}}"#), times)
}

/// Sends more and more, plain and compressed.
pub(super) fn endless(call: AttackCall) -> Vec<AttackCall> {
    let count = match call.endpoint.port {
        // A stream would take requests forever, so it gets few pieces.
        _ if call.endpoint.client_streams => quick_or_full(1, 16),
        // The peer port discards what follows a message. This is more than the window of a stream.
        Port::Peer => 20,
        _ => PIECES_BEYOND_LIMIT,
    };
    let request = encode(&call.endpoint, &requests::plain(call.endpoint.grpc_path()));
    let piece = Bytes::from(request.repeat(PIECE_BYTES / request.len()));

    match call.endpoint.protocol {
        EndpointProtocol::Grpc => endless_grpc(&call, piece, count),
        EndpointProtocol::Json => endless_json(&call, &piece),
        EndpointProtocol::WebSocket => endless_websocket(&call, &piece, count),
        EndpointProtocol::Get => {
            let start = vec![Bytes::from(VERSION), call.head("padding: x")];
            let padding = PADDING.slice(..PIECE_BYTES);
            vec![repeating(&call, start, padding, PIECES_BEYOND_LIMIT)]
        }
    }
}

fn endless_grpc(call: &AttackCall, piece: Bytes, count: usize) -> Vec<AttackCall> {
    let mut compressed = call.with_header("grpc-encoding", "gzip");
    compressed.pieces = vec![GZIP.clone()];
    if call.endpoint.client_streams || call.endpoint.port == Port::Peer {
        // These endpoints may take all messages in silence. The error for an invalid message shows that they have.
        compressed.pieces.push(Bytes::from_static(&[2, 0, 0, 0, 0]));
    }
    let mut calls = vec![repeating(call, vec![], piece, count), compressed];

    // Each request of a stream may be refused, and the refusal recorded.
    if call.endpoint.client_streams {
        let mut anonymous = calls[0].clone();
        anonymous.headers.remove("authorization");
        calls.push(anonymous);
    }
    calls
}

fn endless_json(call: &AttackCall, piece: &[u8]) -> Vec<AttackCall> {
    let chunked = "expect: 100-continue\r\ntransfer-encoding: chunked\r\n\r\n";
    let compressed = call.with_header("content-encoding", "gzip");
    vec![
        repeating(
            call,
            vec![call.head(chunked)],
            chunk(piece),
            PIECES_BEYOND_LIMIT,
        ),
        repeating(&compressed, vec![compressed.head(chunked)], chunk(&GZIP), 1),
    ]
}

fn endless_websocket(call: &AttackCall, piece: &[u8], count: usize) -> Vec<AttackCall> {
    let message = [&frame_header(WebSocketFrame::Final, piece.len())[..], piece].concat();
    let many_messages = repeating(call, vec![call.head(UPGRADE)], message.into(), count);

    // All fragments of a message but the first have the opcode 0.
    let first = [
        &frame_header(WebSocketFrame::Continued, piece.len())[..],
        piece,
    ]
    .concat();
    let fragment = [&[0], &first[1..]].concat();
    let start = vec![call.head(UPGRADE), first.into()];
    let one_message = repeating(call, start, fragment.into(), PIECES_BEYOND_LIMIT);

    vec![many_messages, one_message]
}

/// Returns a call that sends `start`, and then `count` copies of `piece`.
fn repeating(call: &AttackCall, start: Vec<Bytes>, piece: Bytes, count: usize) -> AttackCall {
    AttackCall {
        pieces: start.into_iter().chain(repeat_n(piece, count)).collect(),
        ..call.clone()
    }
}

/// Frames data in the chunked encoding of HTTP/1.1.
fn chunk(data: &[u8]) -> Bytes {
    Bytes::from([format!("{:x}\r\n", data.len()).as_bytes(), data, b"\r\n"].concat())
}

/// Sends a long text in each field and in headers.
pub(super) fn long(call: AttackCall) -> Vec<AttackCall> {
    let header = "x".repeat(HEADER_BYTES);
    let path = call.endpoint.grpc_path();

    let bad_token = AttackCall {
        has_valid_token: false,
        ..call.with_header("authorization", &header)
    };
    let with_headers = [bad_token, call.with_header("user-agent", &header)];
    let mut calls = Vec::from(with_headers.map(|call| whole(&call, &requests::plain(path), 1)));

    if call.endpoint.protocol == EndpointProtocol::Get {
        calls.extend(["origin", "host"].map(|name| whole(&call.with_header(name, &header), "", 1)));
        let queries = [
            format!("?key={header}"),
            format!("?rev={header}"),
            format!("/{header}"),
        ];
        for query in queries {
            let with_query = AttackCall {
                query,
                ..call.clone()
            };
            calls.push(whole(&with_query, "", 1));
        }
    } else {
        let text = "x".repeat(quick_or_full(40_000, 690_000));
        for json in requests::with_text(path, &text) {
            calls.push(whole(&call, &json, 1));
        }
    }
    calls
}

/// Opens more connections than a port allows.
pub(super) fn crowd() -> Vec<AttackCall> {
    let mut calls = Vec::new();
    for (port, connections) in [
        (Port::Client, CROWD),
        (Port::Metrics, CROWD / 10),
        (Port::Peer, CROWD / 10),
    ] {
        // Connections that send nothing, one byte, or one request.
        for sent in ["", "G", VERSION] {
            let call = AttackCall::new(AttackedEndpoint::get(port, "/version"));
            calls.push(AttackCall {
                pieces: vec![sent.into()],
                copies: connections / 3,
                proof: Proof::Connected,
                ..call
            });
        }
    }
    calls
}

const VERSION: &str = "GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n";
const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                       sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";

/// Returns the call with a complete request, which has this message `repeats` times.
fn whole(call: &AttackCall, json: &str, repeats: usize) -> AttackCall {
    let body = Bytes::from(encode(&call.endpoint, json).repeat(repeats));
    let pieces = match call.endpoint.protocol {
        EndpointProtocol::Grpc => vec![body],
        EndpointProtocol::Json => {
            vec![
                call.head(&format!(
                    "connection: close\r\ncontent-length: {}\r\n\r\n",
                    body.len()
                )),
                body,
            ]
        }
        EndpointProtocol::WebSocket => vec![
            call.head(UPGRADE),
            frame_header(WebSocketFrame::Final, body.len()),
            body,
        ],
        EndpointProtocol::Get => vec![call.head("connection: close\r\n\r\n")],
    };

    AttackCall {
        pieces,
        is_complete: true,
        ..call.clone()
    }
}

fn encode(endpoint: &AttackedEndpoint, json: &str) -> Vec<u8> {
    match endpoint.protocol {
        EndpointProtocol::Grpc => framed(&message(endpoint.grpc_path(), json)),
        _ => json.into(),
    }
}

/// Whether a WebSocket frame ends its message.
#[derive(Clone, Copy)]
enum WebSocketFrame {
    Final,
    Continued,
}

/// Returns the header of a WebSocket frame with text. Its mask of zeros leaves the text as it is.
fn frame_header(frame: WebSocketFrame, length: usize) -> Bytes {
    let first = match frame {
        WebSocketFrame::Final => 0x81,
        WebSocketFrame::Continued => 0x01,
    };
    once(first)
        .chain([0xff])
        .chain((length as u64).to_be_bytes())
        .chain([0; 4])
        .collect()
}
