//! `GET /watch`: server-sent events and long polling.

use stentor_proto::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest, request_op};

use super::http::Response;
use crate::harness::{TestMember, compact, put};

async fn events(server: &TestMember, query: &str, last: Option<&str>) -> Response {
    let headers: Vec<_> = last.map(|id| ("Last-Event-ID", id)).into_iter().collect();
    let response = Response::to(server, &format!("GET /watch?{query}"), &headers, "").await;
    assert_eq!(
        (response.status, &response.headers["content-type"][..]),
        (200, "text/event-stream")
    );
    response
}

async fn poll(server: &TestMember, query: &str) -> (u16, String) {
    let mut response =
        Response::to(server, &format!("GET /watch?wait=true&{query}"), &[], "").await;
    (response.status, response.body().await)
}

async fn put_both(server: &TestMember) {
    let put = |key| RequestOp {
        request: Some(request_op::Request::RequestPut(put(key, "v"))),
    };
    let both = TxnRequest {
        success: vec![put("k/1"), put("k/2")],
        ..TxnRequest::default()
    };
    server.kv().txn(both).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_revision_is_one_event_with_its_number_as_id() {
    let server = TestMember::start(&[]).await;
    let mut events = events(&server, "prefix=k/", None).await;
    // An id without data is no event, but the browser resumes after it.
    assert_eq!(events.chunk().await, "id: 1\n\n");
    put_both(&server).await;
    let both = r#"{"type":"put","key":"k/1","value":"v","version":1},{"type":"put","key":"k/2","value":"v","version":1}"#;
    assert_eq!(
        events.chunk().await,
        format!("id: 2\ndata: {{\"revision\":2,\"changes\":[{both}]}}\n\n")
    );
    let delete = DeleteRangeRequest {
        key: "k/1".into(),
        ..DeleteRangeRequest::default()
    };
    server.kv().delete_range(delete).await.unwrap();
    let deleted = r#"{"revision":3,"changes":[{"type":"delete","key":"k/1"}]}"#;
    assert_eq!(events.chunk().await, format!("id: 3\ndata: {deleted}\n\n"));
    // Comments keep proxies from closing an idle connection.
    assert_eq!(events.chunk().await, ": \n\n");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_browser_resumes_without_a_gap() {
    let server = TestMember::start(&[]).await;
    for value in ["1", "2", "3"] {
        server.put("k", value).await;
    }
    // The browser sends the first revision again, which no longer applies.
    let mut events = events(&server, "key=k&rev=1", Some("2")).await;
    for revision in 3..5 {
        let event = events.chunk().await;
        assert!(
            event.starts_with(&format!("id: {revision}\ndata: {{\"revision\":{revision},")),
            "{event}"
        );
    }
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn compacted_revisions_are_reported() {
    let server = TestMember::start(&[]).await;
    for value in ["1", "2", "3", "4"] {
        server.put("k", value).await;
    }
    compact(server.channel(), 4).await;
    let compacted = r#"{"compacted":true,"wanted_revision":2,"available_revision":4}"#;
    let mut events = events(&server, "key=k", Some("1")).await;
    assert_eq!(
        events.chunk().await,
        format!("id: 3\nevent: compacted\ndata: {compacted}\n\n")
    );
    for revision in 4..6 {
        let event = events.chunk().await;
        assert!(
            event.starts_with(&format!("id: {revision}\ndata: ")),
            "{event}"
        );
    }
    assert_eq!(
        poll(&server, "key=k&rev=2").await,
        (410, format!("{compacted}\n"))
    );
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_poll_returns_the_first_change() {
    let server = TestMember::start(&[]).await;
    let (response, _) = tokio::join!(
        poll(&server, "key=k&rev=2&encoding=base64"),
        server.put("k", "v")
    );
    let change = r#"{"type":"put","key":"aw==","value":"dg==","version":1}"#;
    assert_eq!(
        response,
        (200, format!("{{\"revision\":2,\"changes\":[{change}]}}\n"))
    );
    server.put("k", b"\xff".to_vec()).await;
    let (_, binary) = poll(&server, "key=k&rev=3").await;
    assert!(
        binary.contains(r#""key":"k","value_base64":"/w==""#),
        "{binary}"
    );
    let (status, error) = poll(&server, "key=k&revision=3").await;
    assert!(
        status == 400 && error.contains("unknown parameter"),
        "{status} {error}"
    );
    server.stop().await;
}
