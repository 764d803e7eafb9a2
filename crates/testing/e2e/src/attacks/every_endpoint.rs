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
use super::attacker::{Call, Proof};
use super::endpoints::{self, EVENTS, Endpoint, Port, Protocol};
use super::requests::{self, Cost, LARGE_REVISION, framed, message};

/// Number of connections of a crowd on the client port.
pub const CROWD: usize = 1_100;
/// Almost the largest message that a client may send.
const MESSAGE_BYTES: usize = 1_200_000;
/// Size of the piece that an endless request repeats.
const PIECE_BYTES: usize = 64 << 10;
/// Length of a long header, which a relay still forwards.
const HEADER_BYTES: usize = 10_000;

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
pub(super) fn on_each(victim: &Victim, attack: fn(Call) -> Vec<Call>) -> Vec<Call> {
    endpoints::all()
        .into_iter()
        .flat_map(|endpoint| attack(empty_call(endpoint, &victim.token)))
        .collect()
}

fn empty_call(endpoint: Endpoint, token: &str) -> Call {
    let method = endpoint.method;
    let mut call = Call::new(endpoint);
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
fn with_costs(call: Call, repeats: usize) -> Vec<(Call, Cost)> {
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
        (None, Protocol::Get) => {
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
pub(super) fn expensive(call: Call) -> Vec<Call> {
    let calls = with_costs(call, 1)
        .into_iter()
        .map(|(call, cost)| match cost {
            Cost::Response | Cost::Work => Call {
                proof: Proof::Served,
                copies: quick_or_full(1, 4),
                ..call
            },
            Cost::Apply => Call {
                proof: Proof::Served,
                copies: quick_or_full(6, 48),
                ..call
            },
            Cost::Other => Call {
                copies: quick_or_full(1, 2),
                ..call
            },
        });
    calls.collect()
}

/// Sends the most expensive requests, and doesn't read their responses.
pub(super) fn stalled(mut call: Call) -> Vec<Call> {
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
                Cost::Response => Call {
                    reads: false,
                    proof: Proof::Valid,
                    copies: quick_or_full(6, 20),
                    ..call
                },
                _ => Call {
                    reads: false,
                    ..call
                },
            });
    calls.collect()
}

/// Sends all but the end of a large request, and leaves many streams open.
pub(super) fn unfinished(call: Call) -> Vec<Call> {
    let almost_all = PADDING.slice(1..);
    let (pieces, copies) = match call.endpoint.protocol {
        // Members may send larger messages.
        Protocol::Grpc if call.endpoint.port == Port::Peer => {
            let prefix = Prefix::encode(7 * MESSAGE_BYTES as u32).to_vec().into();
            (once(prefix).chain(repeat_n(almost_all, 7)).collect(), 2)
        }
        Protocol::Grpc => (
            vec![
                Prefix::encode(MESSAGE_BYTES as u32).to_vec().into(),
                almost_all,
            ],
            2,
        ),
        // The server responds to `expect` when it begins to read the body.
        Protocol::Json => (
            vec![
                call.head(&format!(
                    "expect: 100-continue\r\ncontent-length: {MESSAGE_BYTES}\r\n\r\n"
                )),
                almost_all,
            ],
            2,
        ),
        Protocol::WebSocket => (
            vec![
                call.head(UPGRADE),
                frame_header(true, MESSAGE_BYTES),
                almost_all,
            ],
            8,
        ),
        // The response to the first request shows that the server reads the connection.
        Protocol::Get => (
            vec![
                Bytes::from(VERSION),
                call.head("padding: x"),
                PADDING.slice(..HEADER_BYTES),
            ],
            8,
        ),
    };
    let mut calls = vec![Call {
        pieces,
        copies: copies * quick_or_full(1, 2),
        ..call.clone()
    }];
    if call.endpoint.client_streams && call.endpoint.protocol == Protocol::Grpc {
        let request = requests::plain(call.endpoint.grpc_path());
        let call = whole(
            &call.with_header("padding", &"x".repeat(HEADER_BYTES)),
            &request,
            1,
        );
        calls.push(Call {
            is_complete: false,
            copies: quick_or_full(50, 20_000),
            ..call
        });
    }
    calls
}

/// Announces many requests, and sends nothing of them, or a byte now and then.
pub(super) fn announced(mut call: Call) -> Vec<Call> {
    call.headers.remove("authorization");
    let announce = |(bytes, trickled): (usize, usize)| {
        let (start, copies) = match call.endpoint.protocol {
            Protocol::Grpc => (Prefix::encode(bytes as u32).to_vec().into(), 50),
            Protocol::Json => (call.head(&format!("content-length: {bytes}\r\n\r\n")), 1),
            Protocol::WebSocket => (
                [call.head(UPGRADE), frame_header(true, bytes)]
                    .concat()
                    .into(),
                1,
            ),
            Protocol::Get => (call.head("padding: x"), 1),
        };
        let pieces = once(start)
            .chain(repeat_n(PADDING.slice(..1), trickled))
            .collect();
        Call {
            pieces,
            copies,
            pause: Some(Duration::from_secs(1)),
            proof: Proof::Sent,
            ..call.clone()
        }
    };
    [(60_000, 0), (MESSAGE_BYTES, 100)].map(announce).into()
}

/// Sends small requests that are large when they are decoded or served.
pub(super) fn growing(call: Call) -> Vec<Call> {
    if call
        .endpoint
        .method
        .is_none_or(|method| method.name != "Txn")
    {
        return Vec::new();
    }
    let repeated = |op: &str, times| format!(r#"{{"success":[{}]}}"#, vec![op; times].join(","));
    let nested = |txn: String, times| repeated(&format!(r#"{{"request_txn":{txn}}}"#), times);
    let get = |key| format!(r#"{{"request_range":{{"key":{}}}}}"#, requests::base64(key));
    let mut calls = vec![Call {
        reads: false,
        proof: Proof::Served,
        copies: 8,
        ..whole(&call, &repeated(&get("large/1"), 128), 1)
    }];
    // The first is valid, and the second has too many operations.
    for json in [
        nested(nested(repeated(&get("w"), 32), 32), 32),
        repeated("{}", 500_000),
    ] {
        let mut call = whole(&call, &json, 1);
        if call.endpoint.protocol == Protocol::Grpc {
            let pieces = vec![gzip(&message(call.endpoint.grpc_path(), &json)).into()];
            call = Call {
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

/// Sends more and more, plain and compressed.
pub(super) fn endless(call: Call) -> Vec<Call> {
    // More than the largest request in JSON. A stream would take requests forever, so it gets fewer.
    let beyond_limit = 80;
    let for_stream = quick_or_full(1, 16);
    let count = match call.endpoint.port {
        _ if call.endpoint.client_streams => for_stream,
        // The peer port discards what follows a message. This is more than the window of a stream.
        Port::Peer => 20,
        _ => beyond_limit,
    };
    let request = encode(&call.endpoint, &requests::plain(call.endpoint.grpc_path()));
    let piece = Bytes::from(request.repeat(PIECE_BYTES / request.len()));
    let chunk = |data: &[u8]| {
        Bytes::from([format!("{:x}\r\n", data.len()).as_bytes(), data, b"\r\n"].concat())
    };
    let chunked = "expect: 100-continue\r\ntransfer-encoding: chunked\r\n\r\n";
    let send = |call: &Call, start: Vec<Bytes>, piece, count| Call {
        pieces: start.into_iter().chain(repeat_n(piece, count)).collect(),
        ..call.clone()
    };
    let mut calls = match call.endpoint.protocol {
        Protocol::Grpc => {
            let compressed = call.with_header("grpc-encoding", "gzip");
            let mut compressed = send(&compressed, vec![], GZIP.clone(), 1);
            if call.endpoint.client_streams || call.endpoint.port == Port::Peer {
                // These may take all messages in silence. The error for an invalid one shows that they have.
                compressed.pieces.push(Bytes::from_static(&[2, 0, 0, 0, 0]));
            }
            vec![send(&call, vec![], piece, count), compressed]
        }
        Protocol::Json => {
            let compressed = call.with_header("content-encoding", "gzip");
            vec![
                send(&call, vec![call.head(chunked)], chunk(&piece), beyond_limit),
                send(&compressed, vec![compressed.head(chunked)], chunk(&GZIP), 1),
            ]
        }
        Protocol::WebSocket => {
            let messages = [&frame_header(true, piece.len())[..], &piece[..]].concat();
            // One message in fragments: all but the first have the opcode 0.
            let first = Bytes::from([&frame_header(false, piece.len())[..], &piece[..]].concat());
            let fragment = [&[0], &first[1..]].concat();
            vec![
                send(&call, vec![call.head(UPGRADE)], messages.into(), count),
                send(
                    &call,
                    vec![call.head(UPGRADE), first],
                    fragment.into(),
                    beyond_limit,
                ),
            ]
        }
        Protocol::Get => {
            let start = vec![Bytes::from(VERSION), call.head("padding: x")];
            vec![send(
                &call,
                start,
                PADDING.slice(..PIECE_BYTES),
                beyond_limit,
            )]
        }
    };
    // Each request of a stream may be refused, and the refusal recorded.
    if call.endpoint.client_streams && call.endpoint.protocol == Protocol::Grpc {
        let mut anonymous = calls[0].clone();
        anonymous.headers.remove("authorization");
        calls.push(anonymous);
    }
    calls
}

/// Sends a long text in each field and in headers.
pub(super) fn long(call: Call) -> Vec<Call> {
    let header = "x".repeat(HEADER_BYTES);
    let path = call.endpoint.grpc_path();
    let bad_token = Call {
        has_valid_token: false,
        ..call.with_header("authorization", &header)
    };
    let with_headers = [bad_token, call.with_header("user-agent", &header)];
    let mut calls = Vec::from(with_headers.map(|call| whole(&call, &requests::plain(path), 1)));
    if call.endpoint.protocol == Protocol::Get {
        calls.extend(["origin", "host"].map(|name| whole(&call.with_header(name, &header), "", 1)));
        let queries = [
            format!("?key={header}"),
            format!("?rev={header}"),
            format!("/{header}"),
        ];
        calls.extend(queries.map(|query| {
            whole(
                &Call {
                    query,
                    ..call.clone()
                },
                "",
                1,
            )
        }));
    } else {
        let text = "x".repeat(quick_or_full(40_000, 690_000));
        calls.extend(
            requests::with_text(path, &text)
                .iter()
                .map(|json| whole(&call, json, 1)),
        );
    }
    calls
}

/// Opens more connections than a port allows.
pub(super) fn crowd() -> Vec<Call> {
    let mut calls = Vec::new();
    for (port, connections) in [
        (Port::Client, CROWD),
        (Port::Metrics, CROWD / 10),
        (Port::Peer, CROWD / 10),
    ] {
        // Connections that send nothing, one byte, or one request.
        for sent in ["", "G", VERSION] {
            let call = Call::new(Endpoint::get(port, "/version"));
            calls.push(Call {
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
fn whole(call: &Call, json: &str, repeats: usize) -> Call {
    let body = Bytes::from(encode(&call.endpoint, json).repeat(repeats));
    let pieces = match call.endpoint.protocol {
        Protocol::Grpc => vec![body],
        Protocol::Json => {
            vec![
                call.head(&format!(
                    "connection: close\r\ncontent-length: {}\r\n\r\n",
                    body.len()
                )),
                body,
            ]
        }
        Protocol::WebSocket => vec![call.head(UPGRADE), frame_header(true, body.len()), body],
        Protocol::Get => vec![call.head("connection: close\r\n\r\n")],
    };
    Call {
        pieces,
        is_complete: true,
        ..call.clone()
    }
}

fn encode(endpoint: &Endpoint, json: &str) -> Vec<u8> {
    match endpoint.protocol {
        Protocol::Grpc => framed(&message(endpoint.grpc_path(), json)),
        _ => json.into(),
    }
}

/// Returns the header of a WebSocket frame with text. Its mask of zeros leaves the text as it is.
fn frame_header(is_last: bool, length: usize) -> Bytes {
    let first = if is_last { 0x81 } else { 0x01 };
    once(first)
        .chain([0xff])
        .chain((length as u64).to_be_bytes())
        .chain([0; 4])
        .collect()
}
