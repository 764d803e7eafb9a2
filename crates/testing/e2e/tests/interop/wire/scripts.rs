//! The cases that each server runs.

use anyhow::Result;
use http::Method;
use http::request::Builder;
use stentor_harness::auth;
use stentor_harness::process::Server;
use stentor_harness::requests::{get, prefixed, put};
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchCreateRequest,
    WatchRequest,
};
use stentor_proto::grpc::framing::Prefix;
use stentor_proto::v3electionpb::{CampaignRequest, LeaderRequest};
use stentor_proto::v3lockpb::LockRequest;
use tonic::transport::Endpoint;

use super::differences::{self, Difference};
use super::http1::{Exchange, post, request};
use super::http2::{Call, framed, head};
use super::{Case, Transcript};

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const LOCK: &str = "/v3lockpb.Lock/Lock";

/// The leases that [`Script::start`] grants.
const LEASES: [i64; 2] = [1, 2];

/// A framed message with default values, which suits every method.
const EMPTY: [u8; 5] = [0; 5];
/// A framed message that no method can decode.
const UNDECODABLE: [u8; 6] = [0, 0, 0, 0, 1, 0xff];

/// A script that runs on one server.
struct Script {
    address: String,
    cases: Vec<Case>,
}

impl Script {
    /// Puts the key `large`, whose value takes several frames, and grants the [`LEASES`].
    async fn start(server: &Server) -> Result<Script> {
        let mut script = Script {
            address: server.address(),
            cases: Vec::new(),
        };

        let large = framed(&put("large", vec![b'v'; 40_000]));
        script.call("put", head(PUT), large).await?;
        for id in LEASES {
            let grant = framed(&LeaseGrantRequest { ttl: 600, id });
            script.call("grant", head(GRANT), grant).await?;
        }
        Ok(script)
    }

    fn record(&mut self, name: &str, transcript: Transcript) -> &mut Case {
        // The output of a test that has timed out then shows how far it has got.
        println!("{}: {name}", self.address);

        let index = self.cases.len();
        self.cases.push(Case {
            name: name.to_owned(),
            transcript,
            differences: Vec::new(),
        });
        &mut self.cases[index]
    }

    async fn open(&self, head: Builder) -> Result<Call> {
        Call::open(&self.address, head).await
    }

    /// Makes a call with a complete request, until the server ends it.
    async fn call(
        &mut self,
        name: &str,
        head: Builder,
        body: impl Into<Vec<u8>>,
    ) -> Result<&mut Case> {
        let mut call = self.open(head).await?;
        call.send_last(body.into());
        call.await_end().await;
        Ok(self.record(name, call.finish()))
    }

    /// Like [`Script::call`], but leaves the request open.
    async fn open_call(
        &mut self,
        name: &str,
        head: Builder,
        body: impl Into<Vec<u8>>,
    ) -> Result<&mut Case> {
        let mut call = self.open(head).await?;
        call.send(body.into());
        call.await_end().await;
        Ok(self.record(name, call.finish()))
    }

    /// Makes an HTTP request whose response ends.
    async fn exchange(&mut self, name: &str, request: &str) -> Result<&mut Case> {
        let mut exchange = Exchange::open(&self.address, request).await?;
        exchange.await_end().await?;
        let transcript = exchange.finish_connection().await;
        Ok(self.record_http(name, transcript))
    }

    fn record_http(&mut self, name: &str, transcript: Transcript) -> &mut Case {
        let case = self.record(name, transcript);
        case.differs(&differences::CORS);
        case
    }
}

/// Returns a framed request for a watcher of a prefix.
fn create(prefix: &str, start_revision: i64) -> Vec<u8> {
    let RangeRequest { key, range_end, .. } = prefixed(prefix);
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision,
        ..WatchCreateRequest::default()
    };
    framed(&WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    })
}

fn renewal() -> Vec<u8> {
    framed(&LeaseKeepAliveRequest { id: LEASES[0] })
}

fn lock(lease: i64) -> Vec<u8> {
    let name = "lock".into();
    framed(&LockRequest { name, lease })
}

/// Makes each kind of gRPC call, with success and with errors.
pub(super) async fn grpc(server: &mut Server) -> Result<Vec<Case>> {
    let mut script = Script::start(server).await?;
    unary_calls(&mut script).await?;
    unusual_calls(&mut script).await?;
    server_streams(&mut script).await?;
    watches(&mut script).await?;
    renewals(&mut script).await?;
    Ok(script.cases)
}

async fn unary_calls(script: &mut Script) -> Result<()> {
    let future = RangeRequest {
        revision: 1_000,
        ..get("large")
    };
    let with_unknown_lease = PutRequest {
        lease: 99,
        ..put("a", "1")
    };

    for (name, path, body) in [
        ("large range", RANGE, framed(&get("large"))),
        ("future range", RANGE, framed(&future)),
        ("put without a key", PUT, EMPTY.into()),
        (
            "put with an unknown lease",
            PUT,
            framed(&with_unknown_lease),
        ),
        ("transaction", "/etcdserverpb.KV/Txn", EMPTY.into()),
        ("status", "/etcdserverpb.Maintenance/Status", EMPTY.into()),
        ("members", "/etcdserverpb.Cluster/MemberList", EMPTY.into()),
        ("health", "/grpc.health.v1.Health/Check", EMPTY.into()),
        ("login", "/etcdserverpb.Auth/Authenticate", EMPTY.into()),
        ("revoke", "/etcdserverpb.Lease/LeaseRevoke", EMPTY.into()),
        ("lock", LOCK, lock(LEASES[0])),
        ("lock with an unknown lease", LOCK, lock(99)),
        ("unknown service", "/no.Such/Method", EMPTY.into()),
        ("unknown method of KV", "/etcdserverpb.KV/No", EMPTY.into()),
        ("unknown method", "/etcdserverpb.Lease/No", EMPTY.into()),
    ] {
        script.call(name, head(path), body).await?;
    }
    Ok(())
}

/// Makes unary calls that a gRPC library would make differently, or not at all.
async fn unusual_calls(script: &mut Script) -> Result<()> {
    let small = framed(&put("a", "1"));

    let short_type = http::Request::post(format!("http://127.0.0.1{PUT}"))
        .header("content-type", "application/grpc");
    script.call("short type", short_type, &*small).await?;
    script.open_call("open put", head(PUT), &*small).await?;
    let too_large = Prefix::encode(16 << 20);
    script.open_call("too large", head(PUT), too_large).await?;

    let encoded = |encoding| head(PUT).header("grpc-encoding", encoding);
    let twice = small.repeat(2);
    #[rustfmt::skip]
    let cases: [(_, _, &[u8], &Difference); _] = [
        ("no message", head(PUT), &[], &differences::MALFORMED),
        ("undecodable put", head(PUT), &UNDECODABLE, &differences::MALFORMED),
        ("undecodable grant", head(GRANT), &UNDECODABLE, &differences::MALFORMED),
        ("two messages", head(PUT), &twice, &differences::SECOND_MESSAGE),
        ("GET", head(PUT).method(Method::GET), &small, &differences::NOT_POST),
        ("gzip", encoded("gzip"), &small, &differences::UNCOMPRESSED),
        ("unknown encoding", encoded("br"), &small, &differences::UNUSED_ENCODING),
    ];
    for (name, head, body, difference) in cases {
        script.call(name, head, body).await?.differs(difference);
    }
    Ok(())
}

async fn server_streams(script: &mut Script) -> Result<()> {
    for (name, path, body) in [
        ("range stream", RANGE_STREAM, framed(&get("large"))),
        ("range stream without a key", RANGE_STREAM, EMPTY.into()),
        (
            "snapshot",
            "/etcdserverpb.Maintenance/Snapshot",
            EMPTY.into(),
        ),
    ] {
        script.call(name, head(path), body).await?;
    }

    let name = "election";
    let mut observer = script.open(head("/v3electionpb.Election/Observe")).await?;
    observer.send_last(framed(&LeaderRequest { name: name.into() }));
    observer.await_round_trips().await?;
    observer.note("a candidate wins");

    let campaign = framed(&CampaignRequest {
        name: name.into(),
        lease: LEASES[0],
        ..CampaignRequest::default()
    });
    let campaign_head = head("/v3electionpb.Election/Campaign");
    script.call("campaign", campaign_head, campaign).await?;
    observer.await_messages(1).await?;
    script.record("observe", observer.finish());
    Ok(())
}

async fn watches(script: &mut Script) -> Result<()> {
    // Enough that their responses to one put fill several frames.
    const WATCHERS: usize = 600;

    let mut replay = script.open(head(WATCH)).await?;
    replay.await_round_trips().await?;
    replay.note("the client creates a watcher, and ends its request");
    replay.send_last(create("large", 1));
    replay.await_messages(2).await?;
    script.record("watch from a past revision", replay.finish());

    let mut live = script.open(head(WATCH)).await?;
    live.send(create("live", 0).repeat(WATCHERS));
    live.await_messages(WATCHERS).await?;
    live.note("a key is put");
    let change = framed(&put("live", "1"));
    script.call("watched put", head(PUT), change).await?;
    live.await_messages(WATCHERS).await?;
    script.record("burst of events", live.finish());

    let undecodable = script.open_call("undecodable watch", head(WATCH), UNDECODABLE);
    undecodable.await?.differs(&differences::MALFORMED);

    let with_deadline = head(WATCH).header("grpc-timeout", "100m");
    let expired = script.call("deadline of a watch", with_deadline, []);
    expired.await?.differs(&differences::DEADLINE);
    Ok(())
}

async fn renewals(script: &mut Script) -> Result<()> {
    for (name, body) in [
        ("no renewal", Vec::new()),
        ("renewals that arrive together", renewal().repeat(100)),
        ("renewal of an unknown lease", EMPTY.into()),
    ] {
        script.call(name, head(KEEP_ALIVE), body).await?;
    }

    let undecodable = script.open_call("undecodable renewal", head(KEEP_ALIVE), UNDECODABLE);
    undecodable.await?.differs(&differences::MALFORMED);
    Ok(())
}

/// Makes each kind of HTTP request, with success and with errors.
pub(super) async fn http(server: &mut Server) -> Result<Vec<Case>> {
    const SMALL: &str = r#"{"key":"YQ=="}"#;
    const LARGE: &str = r#"{"key":"bGFyZ2U="}"#;
    let mut script = Script::start(server).await?;

    let closing = "POST /v3/kv/put HTTP/1.1\r\nConnection: close";
    for (name, request) in [
        ("put", post("/v3/kv/put", SMALL)),
        ("put that closes", request(closing, SMALL)),
        ("HTTP/1.0", request("POST /v3/kv/put HTTP/1.0", SMALL)),
        ("put without a key", post("/v3/kv/put", "{}")),
        ("malformed JSON", post("/v3/kv/put", "{")),
        ("unknown method", post("/v3/no", "")),
        ("unknown path", post("/no", "")),
        ("GET", request("GET /v3/kv/put HTTP/1.1", "")),
        ("OPTIONS", request("OPTIONS /v3/kv/put HTTP/1.1", "")),
        ("readiness", request("GET /readyz HTTP/1.1", "")),
        (
            "renewals",
            post("/v3/lease/keepalive", &r#"{"ID":1}"#.repeat(3)),
        ),
    ] {
        script.exchange(name, &request).await?;
    }

    #[rustfmt::skip]
    let cases = [
        ("version", request("GET /version HTTP/1.1", ""), &differences::NOSNIFF),
        ("health", request("GET /health HTTP/1.1", ""), &differences::NOSNIFF),
        ("large range", post("/v3/kv/range", LARGE), &differences::KNOWN_LENGTH),
        ("no renewal", post("/v3/lease/keepalive", ""), &differences::KNOWN_LENGTH),
    ];
    for (name, request, difference) in cases {
        script.exchange(name, &request).await?.differs(difference);
    }

    http_watches(&mut script).await?;
    Ok(script.cases)
}

async fn http_watches(script: &mut Script) -> Result<()> {
    const WATCHERS: usize = 10;

    let creates = r#"{"create_request":{"key":"bGl2ZQ=="}}"#.repeat(WATCHERS);
    let mut live = Exchange::open(&script.address, &post("/v3/watch", &creates)).await?;
    live.await_lines(WATCHERS).await?;
    let change = framed(&put("live", "1"));
    script.call("watched put", head(PUT), change).await?;
    live.await_lines(WATCHERS).await?;
    script.record_http("burst of events", live.finish());

    let create = r#"{"create_request":{"key":"bGFyZ2U=","start_revision":1}}"#;
    let mut replay = Exchange::open(&script.address, &post("/v3/watch", create)).await?;
    replay.await_lines(2).await?;
    let case = script.record_http("large event", replay.finish());
    case.differs(&differences::WHOLE_LINE);

    let upgrade = "GET /v3/watch HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
    let mut websocket = Exchange::open(&script.address, &request(upgrade, "")).await?;
    websocket.send_message(create).await?;
    websocket.await_messages(2).await?;
    let case = script.record_http("WebSocket", websocket.finish());
    case.differs(&differences::WEBSOCKET);
    Ok(())
}

/// Makes calls with a token that the server doesn't know, as after its expiry.
pub(super) async fn invalid_token(server: &mut Server) -> Result<Vec<Case>> {
    let mut script = Script::start(server).await?;
    auth::set_up(Endpoint::from_shared(server.endpoint())?.connect().await?).await;

    let with_token = head(PUT).header("authorization", "expired.1");
    let change = framed(&put("a", "1"));
    script.call("put", with_token, change).await?;

    let with_token = "POST /v3/kv/put HTTP/1.1\r\nAuthorization: expired.1";
    let change = request(with_token, r#"{"key":"YQ=="}"#);
    script.exchange("put as JSON", &change).await?;
    Ok(script.cases)
}

/// Stops the server while each kind of call is open.
pub(super) async fn shutdown(server: &mut Server) -> Result<Vec<Case>> {
    const ACTION: &str = "the server stops";
    let mut script = Script::start(server).await?;
    script.call("lock", head(LOCK), lock(LEASES[0])).await?;

    // The event shows that the second caller is waiting for the lock.
    let mut watch = script.open(head(WATCH)).await?;
    watch.send(create("lock", 0));
    watch.await_messages(1).await?;
    let mut waiter = script.open(head(LOCK)).await?;
    waiter.send_last(lock(LEASES[1]));
    watch.await_messages(1).await?;

    let mut renewals = script.open(head(KEEP_ALIVE)).await?;
    renewals.send(renewal());
    renewals.await_messages(1).await?;
    let mut idle = script.open(head(RANGE)).await?;
    idle.send_last(framed(&get("a")));
    idle.await_end().await;

    let create = post("/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#);
    let mut http_watch = Exchange::open(&script.address, &create).await?;
    http_watch.await_lines(1).await?;
    let mut http_idle = Exchange::open(&script.address, &post("/no", "")).await?;
    http_idle.await_end().await?;

    let mut calls = [
        ("watch", watch, &differences::STOPPED_STREAM),
        ("renewals", renewals, &differences::STOPPED_STREAM),
        ("waiting lock", waiter, &differences::STOPPED_CALL),
        ("idle connection", idle, &differences::GOAWAY),
    ];
    for (_, call, _) in &mut calls {
        call.note(ACTION);
    }
    http_watch.note(ACTION);
    server.stop().await?;

    for (name, call, difference) in calls {
        let transcript = call.finish_connection().await?;
        script.record(name, transcript).differs(difference);
    }
    http_watch.await_end().await?;
    let case = script.record_http("watch as JSON", http_watch.finish_connection().await);
    case.differs(&differences::STOPPED_CHUNKS);
    script.record_http("idle HTTP connection", http_idle.finish_connection().await);
    Ok(script.cases)
}
