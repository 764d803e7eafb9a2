//! The JSON gateway, and watches through HTTP.

mod browsers;
#[cfg(unix)]
mod http;
mod input;
mod memory;
mod resets;
mod streams;
pub(crate) mod watch;

use serde_json::Value;

use crate::harness::{TestMember, put};
use http::{Response, post};

/// Replaces the ids of cluster and member.
fn without_ids(json: &str) -> String {
    let Some(start) = json.find("\"cluster_id\"") else {
        return json.to_owned();
    };
    let (before, ids) = json.split_at(start);
    // IDs are a name and a number in quotes.
    let end = ids
        .match_indices('"')
        .nth(7)
        .map_or(ids.len(), |(at, _)| at + 1);
    format!("{before}IDS{}", without_ids(&ids[end..]))
}

/// Returns whether etcd's response is a JSON syntax error, because the wording differs.
fn is_malformed(response: &str) -> bool {
    ["\"proto: ", "\"invalid character ", "\"unexpected EOF"]
        .iter()
        .any(|text| response.contains(text))
}

/// Successful responses are the same byte for byte. Errors have the field `error` in addition, which clients of etcd 3.5
/// read.
#[tokio::test(start_paused = true)]
async fn responses_are_those_of_etcd() {
    let server = TestMember::start(&[]).await;
    let mut responses = 0;
    let mut errors = 0;

    for case in include_str!("etcd-3.7.txt").split("\n\n").skip(1) {
        let (request, expected) = case.split_once('\n').unwrap();
        let (path, body) = request
            .strip_prefix("POST ")
            .unwrap()
            .split_once(' ')
            .unwrap();
        let (status, response) = post(&server, path, body).await;

        let lines: Vec<_> = expected
            .lines()
            .map(|line| line.split_once(' ').unwrap())
            .collect();
        assert_eq!(lines[0].0.parse(), Ok(status), "{request}\n{response}");
        if status == 200 {
            let expected: Vec<_> = lines.iter().map(|(_, line)| *line).collect();
            assert_eq!(
                without_ids(response.trim_end()),
                expected.join("\n"),
                "{request}"
            );
            responses += 1;
        } else {
            let expected: Value = serde_json::from_str(lines[0].1).unwrap();
            let response: Value = serde_json::from_str(&response).unwrap();
            assert_eq!(
                (&response["code"], &response["error"]),
                (&expected["code"], &response["message"]),
                "{request}"
            );
            if !is_malformed(lines[0].1) {
                assert_eq!(response["message"], expected["message"], "{request}");
            }
            errors += 1;
        }
    }

    assert!(
        responses > 60 && errors > 40,
        "{responses} responses and {errors} errors"
    );
    server.stop().await;
}

async fn post_json(server: &TestMember, path: &str, body: &str) -> Value {
    serde_json::from_str::<Value>(&post(server, path, body).await.1).unwrap()
}

#[tokio::test(start_paused = true)]
async fn history_and_introspection_are_served_as_json() {
    let server = TestMember::start(&[]).await;
    server.put("k", "old").await;
    server.put("k", "new").await;
    let old = post_json(
        &server,
        "/v3/history/range",
        r#"{"key":"aw==","at":{"revision":2}}"#,
    )
    .await;
    assert_eq!(old["versions"][0]["kv"]["value"], "b2xk", "{old}");
    let top = post_json(&server, "/v3/introspection/top", "{}").await;
    assert_eq!(top["total"]["versions"], "2", "{top}");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn other_methods_and_paths_are_refused() {
    let server = TestMember::start(&[]).await;

    for (request, status, body) in [
        (
            "GET /v3/kv/range",
            501,
            r#"{"error":"Method Not Allowed", "code":12, "message":"Method Not Allowed"}"#,
        ),
        (
            "PUT /v3/kv/range",
            501,
            r#"{"error":"Method Not Allowed", "code":12, "message":"Method Not Allowed"}"#,
        ),
        (
            "POST /v3/kv/nope",
            404,
            r#"{"error":"Not Found", "code":5, "message":"Not Found"}"#,
        ),
        ("POST /v3alpha/kv/range", 404, "404 page not found\n"),
        ("OPTIONS /v3/kv/range", 200, ""),
    ] {
        let mut response = Response::to(&server, request, &[], "").await;
        assert_eq!(
            (response.status, &response.body().await[..]),
            (status, body),
            "{request}"
        );
    }

    let moved = Response::to(&server, "POST /v3//kv/range", &[], "{}").await;
    assert_eq!(
        (moved.status, &moved.headers["location"][..]),
        (307, "/v3/kv/range")
    );
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_gateway_can_be_disabled() {
    let server = TestMember::start(&["--enable-grpc-gateway=false"]).await;
    for path in ["/v3/kv/range", "/watch?key=a", "/ui/"] {
        assert_eq!(
            post(&server, path, "{}").await,
            (404, "404 page not found\n".to_owned())
        );
    }
    server.stop().await;
}

/// JSON requests are counted and limited like gRPC calls.
#[tokio::test(start_paused = true)]
async fn calls_pass_the_interceptor_metrics_and_limits() {
    let server = TestMember::start(&["--max-request-bytes=1000"]).await;

    let too_large = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(4000));
    let (status, body) = post(&server, "/v3/kv/put", &too_large).await;
    assert!(
        status == 400 && body.contains("etcdserver: request is too large"),
        "{status} {body}"
    );

    let far_too_large = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(1_000_000));
    let (status, body) = post(&server, "/v3/kv/put", &far_too_large).await;
    assert!(
        status == 429 && body.contains("grpc: received message larger than max (750"),
        "{status} {body}"
    );

    let (status, body) = post(&server, "/v3/kv/put", &" ".repeat(5_000_000)).await;
    assert!(
        status == 429 && body.contains("the body is larger than"),
        "{status} {body}"
    );

    let version = [
        ("Grpc-Metadata-Client-Api-Version", "3.7"),
        ("Grpc-Timeout", "5S"),
    ];
    assert_eq!(
        Response::to(&server, "POST /v3/kv/range", &version, r#"{"key":"YQ=="}"#)
            .await
            .status,
        200
    );

    let metrics = server.http("/metrics").await;
    for (method, code) in [
        ("Put", "InvalidArgument"),
        ("Put", "ResourceExhausted"),
        ("Range", "OK"),
    ] {
        let labels = format!(
            r#"grpc_code="{code}",grpc_method="{method}",grpc_service="etcdserverpb.KV",grpc_type="unary""#
        );
        assert!(metrics.contains(&format!("grpc_server_handled_total{{{labels}}} 1\n")));
    }
    server.stop().await;
}

/// A large response is converted while it is sent, so its length is unknown.
#[tokio::test(start_paused = true)]
async fn large_responses_are_complete() {
    let server = TestMember::start(&[]).await;
    let value = "v".repeat(300_000);
    for number in 0..10 {
        server
            .kv()
            .put(put(&format!("k{number}"), value.clone()))
            .await
            .unwrap();
    }

    let mut response = Response::to(
        &server,
        "POST /v3/kv/range",
        &[],
        r#"{"key":"aw==","range_end":"bA=="}"#,
    )
    .await;
    assert_eq!(response.headers["transfer-encoding"], "chunked");

    let body: Value = serde_json::from_str(&response.body().await).unwrap();
    assert_eq!(
        (&body["count"], body["kvs"].as_array().unwrap().len()),
        (&"10".into(), 10)
    );
    let encoded = "dnZ2".repeat(100_000);
    assert!(
        body["kvs"]
            .as_array()
            .unwrap()
            .iter()
            .all(|pair| pair["value"] == encoded.as_str())
    );
    server.stop().await;
}
