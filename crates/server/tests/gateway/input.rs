//! Requests with mistakes that etcd's gateway overlooks, and requests that only look like them.

use super::http::post;
use crate::harness::TestMember;

const GUARD: &str = r#"[{"key":"aw==","target":"VERSION","version":7}]"#;
const PUT: &str = r#"[{"request_put":{"key":"aw==","value":"dg=="}}]"#;

/// Returns a transaction that puts a key if a comparison with these fields holds.
fn comparing(fields: &str) -> String {
    format!(r#"{{"compare":[{{"key":"aw==",{fields}}}],"success":{PUT}}}"#)
}

/// Returns a put with further fields.
fn put_with(fields: &str) -> String {
    format!(r#"{{"key":"aw==","value":"dg==",{fields}}}"#)
}

#[tokio::test(start_paused = true)]
async fn a_change_is_refused_if_a_name_in_it_would_be_lost() {
    let server = TestMember::start(&[]).await;
    let before = server.revision();

    let guarded = |name: &str| format!(r#"{{"{name}":{GUARD},"success":{PUT}}}"#);
    let nested = format!(
        r#"{{"success":[{{"request_txn":{}}}]}}"#,
        guarded("Compare")
    );
    let learner = r#"{"peerURLs":["http://127.0.0.1:1"],"is_learner":true}"#;
    let permission = r#"{"name":"r","perm":{"key":"aw==","permType":"write"}}"#;
    for (path, body, cause) in [
        ("kv/txn", guarded("compares"), r#"mean \"compare\""#),
        ("kv/txn", nested, r#"mean \"compare\""#),
        ("kv/txn", guarded("if"), "has a comparison"),
        (
            "kv/txn",
            comparing(r#""type":"VALUE","value":"eA==""#),
            r#"mean \"target\""#,
        ),
        (
            "kv/put",
            r#"{"key":"aw==","value":"eA==","prevExist":false}"#.into(),
            "API v2",
        ),
        (
            "kv/deleterange",
            r#"{"key":"aw==","prev_value":"eA=="}"#.into(),
            "API v2",
        ),
        (
            "kv/txn",
            format!(r#"{{"sucess":{PUT}}}"#),
            r#"mean \"success\""#,
        ),
        (
            "kv/txn",
            format!(r#"{{"success":{PUT}}},"compare":{GUARD}}}"#),
            "braces",
        ),
        (
            "kv/txn",
            comparing(r#""target":"MOD","rev":7"#),
            "is missing",
        ),
        (
            "kv/txn",
            comparing(r#""version":0,"op":"!=""#),
            r#"mean \"result\""#,
        ),
        ("kv/txn", comparing(r#""result":"not_equal""#), "NOT_EQUAL"),
        ("kv/put", put_with(r#""leaseID":"7""#), r#"mean \"lease\""#),
        ("kv/put", put_with(r#""ttl":60"#), r#"mean \"lease\""#),
        (
            "kv/put",
            put_with(&format!(r#""compare":{GUARD}"#)),
            "has a comparison",
        ),
        (
            "kv/put",
            r#"{"key":"aw==","data":"dg=="}"#.into(),
            "is missing",
        ),
        (
            "kv/deleterange",
            r#"{"key":"aw==","prefix":true}"#.into(),
            "range_end",
        ),
        ("lease/grant", r#"{"ttl":600}"#.into(), r#"mean \"TTL\""#),
        ("cluster/member/add", learner.into(), "isLearner"),
        ("auth/role/grant", permission.into(), "READWRITE"),
    ] {
        let (status, response) = post(&server, &format!("/v3/{path}"), &body).await;
        assert!(
            status == 400 && response.contains(cause),
            "{body}: {response}"
        );
    }

    assert_eq!(server.revision(), before);
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unknown_names_that_alter_no_change_are_ignored() {
    let server = TestMember::start(&[]).await;

    let read = r#"{"request_range":{"key":"aw==","Limit":1,"sort_order":"descend"}}"#;
    for (path, body) in [
        (
            "kv/put",
            put_with(r#""retry":null,"timeout":5,"meta":{"trace":[1]}"#),
        ),
        (
            "kv/put",
            put_with(r#""create_revision":"2","mod_revision":"2","version":"1""#),
        ),
        (
            "kv/put",
            put_with(r#""ttl":0,"Lease":"0","prevkv":true,"value_type":"text""#),
        ),
        ("kv/put", put_with(r#""lease":0"#) + "\r\n\0"),
        (
            "kv/txn",
            comparing(r#""result":"equal","version":1,"note":"x""#),
        ),
        (
            "kv/txn",
            format!(r#"{{"success":[{read}],"compares":[],"request_id":"x"}}"#),
        ),
        (
            "kv/deleterange",
            r#"{"key":"aw==","limit":1,"sort_order":2}"#.into(),
        ),
        ("lease/grant", r#"{"TTL":60,"ttl":60}"#.into()),
        ("kv/range", r#"{"key":"aw==","Limit":1}"#.into()),
    ] {
        let (status, response) = post(&server, &format!("/v3/{path}"), &body).await;
        assert_eq!(status, 200, "{body}: {response}");
    }
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_body_may_begin_with_a_byte_order_mark() {
    let server = TestMember::start(&[]).await;
    for (path, body) in [
        ("/v3/kv/put", r#"{"key":"aw=="}"#),
        ("/v3/lease/keepalive", r#"{"ID":1}"#),
    ] {
        let (status, response) = post(&server, path, &format!("\u{feff}{body}\r\n")).await;
        assert_eq!(status, 200, "{response}");
    }
    server.stop().await;
}
