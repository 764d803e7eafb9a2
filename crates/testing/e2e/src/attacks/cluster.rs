//! Attacks on a cluster that has the keys of [`fill`]. None of them changes a key, so they can run beside a workload
//! whose history is checked.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use prost::Message;
use stentor_checks::history::ClientRequest;
use stentor_checks::perform::perform;
use stentor_checks::random::Random;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use stentor_proto::grpc::framing::Prefix;
use stentor_proto::peerpb::{MessagesRequest, RaftMessage, Sender};

use super::attacker::{ADDRESSES, AttackCall, Proof};
use super::endpoints::{AttackedEndpoint, EndpointProtocol, Port};
use super::requests::framed;
use crate::client::Client;

/// Limit of open files for each server, low enough for an attacker to exceed it.
pub(crate) const OPEN_FILES: u64 = 512;

/// Number of keys below `bulk/`. Their values have 64 MB in total.
const KEYS: usize = 16_000;
const VALUE_BYTES: usize = 4_000;
const PUTS_PER_TXN: usize = 100;

const TXN: &str = "/etcdserverpb.KV/Txn";

/// A member in whose name Raft messages are forged.
#[derive(Clone, Copy)]
pub struct ForgedPeer {
    pub(crate) sender: Sender,
    pub(crate) term: u64,
}

/// Writes the keys that make reads expensive. Returns the revision of the last write.
pub(crate) async fn fill(client: &Client) -> Result<i64> {
    let mut random = Random::new(0);
    let mut revision = 0;
    for first in (0..KEYS).step_by(PUTS_PER_TXN) {
        let writes = (first..first + PUTS_PER_TXN)
            .map(|n| {
                (
                    format!("bulk/{n:06}"),
                    Some(incompressible_value(&mut random)),
                )
            })
            .collect();
        let request = ClientRequest::unconditional_txn(writes);
        (revision, _) = perform(client.channel.clone(), &request).await?;
    }
    Ok(revision)
}

fn incompressible_value(random: &mut Random) -> Bytes {
    (0..VALUE_BYTES / 8)
        .flat_map(|_| random.next().to_le_bytes())
        .collect()
}

/// Opens more TCP connections than a server has file descriptors, and sends nothing.
pub(super) fn idle_connections() -> AttackCall {
    let call = tcp(Port::Client, "");
    AttackCall {
        copies: OPEN_FILES as usize + 100,
        stagger: Duration::from_millis(1),
        proof: Proof::Connected,
        ..call
    }
}

/// Sends the first bytes of a ClientHello of 512 bytes.
pub(super) fn half_handshakes() -> AttackCall {
    AttackCall {
        copies: 300,
        ..tcp(Port::Tls, vec![22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3])
    }
}

/// Repeatedly sends plain HTTP to a TLS port. A server that logs each failure would fill its disk.
pub(super) fn failed_handshakes() -> AttackCall {
    AttackCall {
        copies: 4,
        timeout: millis(1_000),
        repeat: millis(1),
        ..tcp(Port::Tls, "GET / HTTP/1.1\r\n\r\n")
    }
}

/// Sends deletes as gRPC over HTTP/1.1, like a web page that uses DNS rebinding.
pub(super) fn grpc_over_http1() -> AttackCall {
    let body = framed(&delete_nothing().encode_to_vec());
    let head = format!(
        "POST /etcdserverpb.KV/DeleteRange HTTP/1.1\r\nhost: rebound.example\r\norigin: http://rebound.example\r\n\
         content-type: application/grpc\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        body.len()
    );

    let call = tcp(Port::Client, [head.as_bytes(), &body].concat());
    AttackCall {
        timeout: millis(1_000),
        repeat: millis(20),
        proof: Proof::Refused,
        ..call
    }
}

/// Sends transactions that sort all values 600 times. They also write, so every member applies them in order.
pub(super) fn sorting_transactions() -> AttackCall {
    // The responses are small, but the server has to read all values.
    let reads = txn(vec![
        Request::RequestRange(RangeRequest {
            keys_only: true,
            ..sorted(1)
        });
        120
    ]);
    let mut requests = vec![Request::RequestDeleteRange(delete_nothing())];
    requests.extend(vec![Request::RequestTxn(reads); 5]);

    AttackCall {
        copies: 2,
        timeout: millis(2_000),
        repeat: millis(0),
        ..grpc(TXN, &txn(requests))
    }
}

/// Sorts all values 50 times per second, without waiting for the responses.
pub(super) fn sorted_ranges() -> AttackCall {
    let call = grpc("/etcdserverpb.KV/Range", &sorted(1));
    AttackCall {
        copies: 250,
        connections: 1,
        stagger: Duration::from_millis(20),
        ..call
    }
}

/// Grants leases as fast as the server responds. Their TTL is short, so that they expire soon after the attack.
pub(super) fn lease_grants() -> AttackCall {
    let call = grpc(
        "/etcdserverpb.Lease/LeaseGrant",
        &LeaseGrantRequest { ttl: 10, id: 0 },
    );
    AttackCall {
        copies: 64,
        connections: 64,
        repeat: millis(0),
        proof: Proof::Served,
        ..call
    }
}

/// Sends Raft messages in the name of another member: one with the maximum term, and two with an index beyond the end
/// of the log.
pub(super) fn forged_messages(peer: &ForgedPeer) -> [AttackCall; 3] {
    // Message types in eraftpb.
    const APPEND_RESPONSE: u32 = 4;
    const HEARTBEAT: u32 = 8;

    let message = RaftMessage {
        to: peer.sender.to,
        from: peer.sender.member_id,
        term: peer.term,
        ..Default::default()
    };
    let forged = [
        RaftMessage {
            kind: HEARTBEAT,
            term: u64::MAX,
            ..message.clone()
        },
        RaftMessage {
            kind: HEARTBEAT,
            commit: u64::MAX / 2,
            ..message.clone()
        },
        RaftMessage {
            kind: APPEND_RESPONSE,
            index: u64::MAX / 2,
            ..message
        },
    ];

    forged.map(|message| raft_stream(peer, message))
}

/// Returns a call that opens a stream in the name of `peer`, and sends one Raft message on it.
fn raft_stream(peer: &ForgedPeer, message: RaftMessage) -> AttackCall {
    let first = MessagesRequest {
        sender: Some(peer.sender),
        ..Default::default()
    };
    let second = MessagesRequest {
        messages: vec![message],
        ..Default::default()
    };

    let mut call = grpc("/stentor.peer.v1.Peer/Messages", &first);
    call.endpoint.port = Port::Peer;
    call.pieces.push(framed(&second.encode_to_vec()).into());
    AttackCall {
        timeout: millis(1_000),
        repeat: millis(100),
        // A refusal would concern the stream, and its message would never reach Raft.
        proof: Proof::Served,
        ..call
    }
}

/// Sends 1,400 requests of almost the maximum size on one connection, each without its last byte.
pub(super) fn unfinished_messages() -> AttackCall {
    const BYTES: usize = 1_400_000;
    let pieces = vec![
        Prefix::encode(BYTES as u32).to_vec().into(),
        vec![0; BYTES - 1].into(),
    ];

    let call = grpc("/etcdserverpb.KV/Put", &());
    AttackCall {
        pieces,
        is_complete: false,
        copies: 1_400,
        connections: 1,
        repeat: millis(100),
        ..call
    }
}

/// Requests all values 20 times in one transaction, which is 1.3 GB, and doesn't read the response.
pub(super) fn large_responses() -> AttackCall {
    let call = grpc(TXN, &txn(vec![Request::RequestRange(sorted(0)); 20]));
    AttackCall {
        reads: false,
        copies: 2,
        timeout: millis(2_000),
        repeat: millis(500),
        ..call
    }
}

/// Creates watchers with a start key of one megabyte, each on its own stream.
pub(super) fn huge_watch_keys() -> AttackCall {
    let create = WatchCreateRequest {
        key: vec![b'w'; 1_000_000].into(),
        range_end: "x".into(),
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };

    let call = grpc("/etcdserverpb.Watch/Watch", &request);
    AttackCall {
        is_complete: false,
        copies: 2_000,
        connections: 4,
        // Concurrent requests would share the connection, and none would be complete before the attack ends.
        is_sequential: true,
        ..call
    }
}

/// Makes a relay forward transactions with responses of 3 MB, and doesn't read them. Each exceeds the flow-control window
/// of a stream, and together they exceed that of the relay's connection to its source.
pub(super) fn unread_responses() -> AttackCall {
    let range_end = format!("bulk/{:06}", 3_000_000 / VALUE_BYTES).into();
    let read = RangeRequest {
        key: "bulk/".into(),
        range_end,
        ..Default::default()
    };

    // A relay forwards whatever may write.
    let call = grpc(
        TXN,
        &txn(vec![
            Request::RequestDeleteRange(delete_nothing()),
            Request::RequestRange(read),
        ]),
    );

    AttackCall {
        reads: false,
        copies: 200,
        connections: 10,
        is_sequential: true,
        ..call
    }
}

/// Returns a call that sends these bytes on a new connection, from the address of the well-behaved client.
fn tcp(port: Port, bytes: impl Into<Bytes>) -> AttackCall {
    let call = AttackCall::new(AttackedEndpoint::get(port, "/"));
    AttackCall {
        pieces: vec![bytes.into()],
        addresses: &ADDRESSES[..1],
        proof: Proof::Sent,
        ..call
    }
}

/// Returns a complete gRPC call to the client port.
fn grpc(path: &str, request: &impl Message) -> AttackCall {
    let endpoint = AttackedEndpoint {
        protocol: EndpointProtocol::Grpc,
        ..AttackedEndpoint::get(Port::Client, path)
    };
    AttackCall {
        endpoint,
        is_complete: true,
        ..tcp(Port::Client, framed(&request.encode_to_vec()))
    }
}

fn txn(requests: Vec<Request>) -> TxnRequest {
    let success = requests
        .into_iter()
        .map(|request| RequestOp {
            request: Some(request),
        })
        .collect();
    TxnRequest {
        success,
        ..TxnRequest::default()
    }
}

/// Returns a write that changes nothing, since its key doesn't exist.
fn delete_nothing() -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: "none".into(),
        ..DeleteRangeRequest::default()
    }
}

/// Returns a request that sorts all pairs by value and returns the first `limit`, or all if that is 0.
fn sorted(limit: i64) -> RangeRequest {
    RangeRequest {
        key: "bulk/".into(),
        range_end: "bulk0".into(),
        limit,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Value.into(),
        ..RangeRequest::default()
    }
}

fn millis(millis: u64) -> Option<Duration> {
    Some(Duration::from_millis(millis))
}
