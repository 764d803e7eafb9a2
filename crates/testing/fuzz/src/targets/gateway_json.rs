//! JSON that a client posts to the gateway.

use std::future::ready;

use axum::body::Body;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use prost::Message;
use stentor_proto::etcdserverpb::{PutRequest, RangeRequest, TxnRequest, WatchRequest};
use stentor_server::api::http::gateway::GrpcService;
use tower::Service as _;

use super::http2;
use crate::{Outcome, Target};

/// Input: the index of a method, and the body of a request.
pub const GATEWAY_JSON: Target = Target {
    name: "gateway_json",
    decode,
    samples,
    refuses: true,
    cost: 2,
};

/// Returns whether a message can be decoded.
type IsValid = fn(&[u8]) -> bool;

/// Paths with functions that decode their requests.
const METHODS: [(&str, IsValid); 4] = [
    ("/v3/kv/put", |message| PutRequest::decode(message).is_ok()),
    ("/v3/kv/range", |message| {
        RangeRequest::decode(message).is_ok()
    }),
    ("/v3/kv/txn", |message| TxnRequest::decode(message).is_ok()),
    ("/v3/watch", |message| WatchRequest::decode(message).is_ok()),
];

const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// Service that checks the messages it receives. Its response is the body of the HTTP request, which is seldom a message.
#[derive(Clone)]
struct Checks {
    is_valid: IsValid,
    response: Vec<u8>,
}

impl Checks {
    /// Asserts that a body consists of whole, valid gRPC messages.
    fn check_messages(&self, mut messages: &[u8]) {
        while let Some(([0, length @ ..], rest)) = messages.split_first_chunk::<5>() {
            let Some((message, rest)) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)
            else {
                unreachable!("a message is incomplete");
            };
            assert!(
                (self.is_valid)(message),
                "the gateway made an invalid message"
            );
            messages = rest;
        }
        assert!(messages.is_empty(), "{messages:?} is no message");
    }
}

impl GrpcService for Checks {
    fn call(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let Some(Ok(body)) = request.into_body().collect().now_or_never() else {
            unreachable!("the body is complete")
        };
        self.check_messages(&body.to_bytes());

        let response = http2::message(&self.response);
        let trailers =
            http::HeaderMap::from_iter([(http::HeaderName::from_static("grpc-status"), 0.into())]);
        let body = Body::new(
            http_body_util::Full::from(response).with_trailers(ready(Some(Ok(trailers)))),
        );
        ready(Response::new(body)).boxed()
    }

    fn spawn(&self, _: BoxFuture<'static, ()>) {}
}

fn decode(bytes: &[u8]) -> Outcome {
    let Some((method, json)) = bytes.split_first() else {
        return Outcome::Refused;
    };

    let (path, is_valid) = METHODS[usize::from(*method) % METHODS.len()];
    let mut router = stentor_server::api::http::gateway::router::<Checks>(MAX_MESSAGE_BYTES);
    let service = Checks {
        is_valid,
        response: json.to_vec(),
    };
    let Ok(request) = Request::post(path)
        .extension(service)
        .body(Body::from(json.to_vec()))
    else {
        unreachable!("the request is valid");
    };

    let Some(Ok(response)) = router.call(request).now_or_never() else {
        unreachable!("nothing to wait for")
    };

    // A request that is accepted fails later, because of its response.
    if response.status().is_client_error() {
        Outcome::Refused
    } else {
        Outcome::Accepted
    }
}

fn samples() -> Vec<Vec<u8>> {
    [
        "\0{\"key\":\"Zm9v\",\"value\":\"YmFy\",\"lease\":\"7\",\"prevKv\":true}",
        "\x01{\"key\":\"Zm9v\",\"rangeEnd\":\"__8\",\"limit\":1.0,\"sort_order\":\"DESCEND\",\"sort_target\":2}",
        "\x01{\"key\":null,\"nope\":{\"x\":[1,\"\\u00e4\"]}}",
        "\x02{\"compare\":[{\"target\":\"MOD\",\"mod_revision\":1}],\"success\":[{\"request_txn\":{\"failure\":[]}}]}",
        "\x03{\"create_request\":{\"key\":\"YQ==\",\"filters\":[\"NOPUT\",1]}}{\"progress_request\":{}}",
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}
