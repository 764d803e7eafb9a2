//! `GET /watch`: the contract of `docs/guides/agents.md` as server-sent events.

use serde_json::Value;
use stentor_harness::auth::{Token, log_in, set_up};
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::{Setup, TestCluster};
use stentor_proto::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest, request_op};
use tokio::time::Instant;

use super::http::Response;
use crate::auth::revoke;
use crate::harness::{TestMember, compact, put};

/// A stream of server-sent events.
pub(crate) struct Events {
    response: Response,
    received: String,
    /// The last position or continuation that has arrived.
    pub(crate) position: String,
    /// The data of the last event.
    pub(super) data: Value,
}

impl Events {
    pub(crate) async fn open(server: &TestMember, query: &str) -> Events {
        Events::of(request(server, query, &[]).await)
    }

    pub(crate) async fn open_as(server: &TestMember, query: &str, token: &Token) -> Events {
        Events::of(request(server, query, &[("Authorization", &token.0)]).await)
    }

    /// Follows the prefix `k/` from a position.
    pub(crate) async fn resume(server: &TestMember, position: &str) -> Events {
        Events::of(request(server, "prefix=k/", &[("Last-Event-ID", position)]).await)
    }

    fn of(response: Response) -> Events {
        assert_eq!(response.status, 200);
        assert_eq!(response.headers["content-type"], "text/event-stream");
        Events {
            response,
            received: String::new(),
            position: String::new(),
            data: Value::Null,
        }
    }

    /// Returns the name of the next event, and its most important field.
    pub(crate) async fn next(&mut self) -> String {
        while !self.received.contains("\n\n") {
            let chunk = self.response.chunk().await;
            if chunk.is_empty() {
                return "end".to_owned();
            }
            self.received += &chunk;
        }
        let end = self.received.find("\n\n").unwrap() + 2;
        let rest = self.received.split_off(end);
        let event = std::mem::replace(&mut self.received, rest);

        let name = field(&event, "event: ").unwrap();
        let id = field(&event, "id: ");
        assert_eq!(id.is_some(), name == "synced", "{event}");

        let data: Value = serde_json::from_str(field(&event, "data: ").unwrap()).unwrap();
        let in_data = data["position"].as_str().or(data["continuation"].as_str());
        if let Some(position) = id.or(in_data) {
            position.clone_into(&mut self.position);
        }

        let details = ["key", "cause", "after", "message", "revision"];
        self.data = data;
        match details.iter().find_map(|detail| self.data.get(detail)) {
            Some(detail) => format!("{name} {detail}").replace('"', ""),
            None => name.to_owned(),
        }
    }

    pub(crate) async fn expect(&mut self, expected: &[&str]) {
        for event in expected {
            assert_eq!(self.next().await, *event, "in {expected:?}");
        }
    }
}

fn field<'a>(event: &'a str, name: &str) -> Option<&'a str> {
    event.lines().find_map(|line| line.strip_prefix(name))
}

async fn request(server: &TestMember, query: &str, headers: &[(&str, &str)]) -> Response {
    Response::to(server, &format!("GET /watch?{query}"), headers, "").await
}

async fn watch(cluster: &TestCluster, member: usize, accepted: &str) -> Response {
    let pipe = cluster.port(member).connect().unwrap();
    Response::through(pipe, "GET /watch?key=a", &[("Accept", accepted)], "").await
}

/// Puts `k/a` at revision 2, and returns the position after it.
pub(crate) async fn first_position(server: &TestMember) -> String {
    server.put("k/a", "1").await;
    let mut events = Events::resume(server, "").await;
    events
        .expect(&["reset no_position", "put k/a", "synced 2"])
        .await;
    events.position
}

pub(crate) async fn delete(server: &TestMember, key: &str) {
    let request = DeleteRangeRequest {
        key: key.to_owned().into(),
        ..DeleteRangeRequest::default()
    };
    server.kv().delete_range(request).await.unwrap();
}

/// Adds a revision, and compacts all before it.
pub(crate) async fn compact_all(server: &TestMember) {
    compact(server.channel(), server.put("other", "").await).await;
}

#[tokio::test(start_paused = true)]
async fn a_mark_follows_the_keys_and_each_whole_revision() {
    let server = TestMember::start(&[]).await;
    let mut events = Events::open(&server, "prefix=k/").await;
    events.expect(&["reset no_position", "synced 1"]).await;

    let puts = ["k/a", "k/b"].map(|key| RequestOp {
        request: Some(request_op::Request::RequestPut(put(key, "v"))),
    });
    let both = TxnRequest {
        success: puts.into(),
        ..TxnRequest::default()
    };
    server.kv().txn(both).await.unwrap();
    delete(&server, "k/a").await;
    events
        .expect(&["put k/a", "put k/b", "synced 2", "delete k/a", "synced 3"])
        .await;

    let idle = Instant::now();
    server.put("other", "").await;
    events.expect(&["heartbeat", "heartbeat"]).await;
    assert_eq!(idle.elapsed().as_secs(), 20);
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_that_resumes_gets_a_mark_once_it_has_caught_up() {
    let server = TestMember::start(&[]).await;
    let position = first_position(&server).await;
    let mut idle = Events::resume(&server, &position).await;
    idle.expect(&["synced 2"]).await;

    server.put("k/b", "").await;
    delete(&server, "k/a").await;
    server.put("other", "").await;
    let mut behind = Events::resume(&server, &position).await;
    behind
        .expect(&[
            "put k/b",
            "checkpoint",
            "delete k/a",
            "checkpoint",
            "synced 5",
        ])
        .await;
    assert!(behind.position.starts_with("5~"), "no epoch after events");
    server.put("other", "").await;
    behind.expect(&["heartbeat"]).await;

    // A browser repeats its first URL.
    let query = format!("prefix=k/&rev=1&position={position}");
    let browser = request(&server, &query, &[("Last-Event-ID", &behind.position)]).await;
    Events::of(browser).expect(&["synced 6"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_gap_has_the_deletes_that_a_crashed_subscriber_has_missed() {
    let server = TestMember::start(&[]).await;
    let position = first_position(&server).await;
    server.put("k/c", "").await;
    delete(&server, "k/c").await;
    compact_all(&server).await;

    let mut events = Events::resume(&server, &position).await;
    events
        .expect(&["gap 2", "delete k/c", "checkpoint", "synced 5"])
        .await;
    server.put("k/d", "").await;
    events.expect(&["put k/d", "synced 6"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_replay_has_checkpoints_and_becomes_a_reset_once_it_is_compacted() {
    let server = TestMember::start(&[]).await;
    server.put("k/a", "1").await;
    server.put("k/a", "2").await;
    let mut replay = Events::open(&server, "prefix=k/&rev=1").await;
    replay.expect(&["put k/a", "checkpoint"]).await;
    let mut rest = Events::resume(&server, &replay.position).await;
    rest.expect(&["put k/a", "synced 3"]).await;

    compact_all(&server).await;
    let mut events = Events::open(&server, "prefix=k/&rev=1").await;
    events
        .expect(&["reset compacted", "put k/a", "synced 4"])
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_went_back_in_time_is_a_reset() {
    let position = first_position(&TestMember::start(&["--cluster-id=0xc1"]).await).await;
    let emptied = TestMember::start(&["--cluster-id=0xc1"]).await;
    let mut behind = Events::resume(&emptied, &position).await;
    behind.expect(&["reset history_reset", "synced 1"]).await;

    emptied.put("k/b", "").await;
    let mut level = Events::resume(&emptied, &position).await;
    level
        .expect(&["reset history_reset", "put k/b", "synced 2"])
        .await;

    emptied.put("other", "").await;
    compact_all(&emptied).await;
    let mut compacted = Events::resume(&emptied, &position).await;
    compacted
        .expect(&["reset history_reset", "put k/b", "synced 4"])
        .await;
}

/// Starts a member of a fixed cluster, and runs steps such as `k/a -k/a compact`.
async fn member_after(steps: &str) -> TestMember {
    let server = TestMember::start(&["--cluster-id=0xc1"]).await;
    play(&server, steps).await;
    server
}

async fn play(server: &TestMember, steps: &str) {
    for step in steps.split_whitespace() {
        match step.strip_prefix('-') {
            Some(key) => delete(server, key).await,
            None if step == "compact" => compact_all(server).await,
            None => drop(server.put(step, "").await),
        }
    }
}

/// Returns the position that a subscriber has once it has caught up.
async fn caught_up(server: &TestMember, position: &str) -> String {
    let mut events = Events::resume(server, position).await;
    while !events.next().await.starts_with("synced") {}
    events.position
}

#[tokio::test(start_paused = true)]
async fn a_change_between_the_last_event_and_the_position_is_a_reset() {
    for (common, instead) in [
        ("k/a k/b", "k/c -k/a z"),
        ("k/a k/b", "k/a z z"),
        ("k/a k/b", "-k/a z z"),
        ("k/a k/b", "-k/a compact z"),
        ("k/a k/b", "-k/a z z z compact"),
        ("", "k/a z z"),
    ] {
        let old = member_after(common).await;
        let listed = caught_up(&old, "").await;
        play(&old, "z z z").await;
        let position = caught_up(&old, &listed).await;

        let new = member_after(&format!("{common} {instead}")).await;
        let first = Events::resume(&new, &position).await.next().await;
        assert_eq!(first, "reset history_reset", "{instead}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_quiet_range_with_the_same_history_is_no_reset() {
    for before_list in ["", "k/a -k/a", "k/a k/b -k/a", "k/a k/b -k/b"] {
        let server = member_after(before_list).await;
        let mut position = caught_up(&server, "").await;

        for steps in ["z", "compact", "z z compact", "z"] {
            play(&server, steps).await;
            let mut events = Events::resume(&server, &position).await;
            let first = events.next().await;
            assert!(first.starts_with("synced"), "{before_list}: {first}");
            position = events.position;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_position_of_a_reset_leads_to_another_one() {
    let server = TestMember::start(&[]).await;
    let mut interrupted = Events::resume(&server, "").await;
    interrupted.expect(&["reset no_position"]).await;

    let mut events = Events::resume(&server, &interrupted.position).await;
    events.expect(&["reset history_reset", "synced 1"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_position_of_another_cluster_or_range_is_refused() {
    let position = first_position(&TestMember::start(&["--cluster-id=0xc1"]).await).await;
    let stranger = TestMember::start(&["--cluster-id=0xc2"]).await;
    for (prefix, position, status, text) in [
        ("k/", &position[..], 409, "accept_replaced_cluster"),
        ("l/", &position[..], 400, "another range"),
        ("k/", &position[..position.len() - 1], 400, "synced event"),
    ] {
        let mut response = request(
            &stranger,
            &format!("prefix={prefix}&position={position}"),
            &[],
        )
        .await;
        assert_eq!(response.status, status);
        let body = response.body().await;
        assert!(body.contains(text), "{body}");
        assert!(!body.contains(position), "{body}");
        assert!(!body.contains("successor"), "{body}");
    }

    let query = format!("prefix=k/&position={position}&accept_replaced_cluster=true");
    let mut events = Events::open(&stranger, &query).await;
    events.expect(&["reset history_reset", "synced 1"]).await;
}

async fn restored(server: &TestMember, cluster_id: &str) -> TestMember {
    let flag = format!("--cluster-id={cluster_id}");
    Setup::restored(&server.back_up(), &[&flag]).start().await
}

#[tokio::test(start_paused = true)]
async fn a_cluster_with_a_common_ancestor_is_a_reset() {
    let root = TestMember::start(&["--cluster-id=0xc1"]).await;
    let child = restored(&root, "0xc2").await;
    let grandchild = restored(&child, "0xc3").await;
    let sibling = restored(&root, "0xc4").await;
    let position = first_position(&child).await;

    for relative in [root, grandchild, sibling] {
        let mut events = Events::resume(&relative, &position).await;
        events.expect(&["reset history_reset", "synced 1"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_with_several_endpoints_is_reset_only_to_the_successor_that_it_names() {
    let own = TestMember::start(&["--cluster-id=0xc1"]).await;
    let copy = restored(&own, "0xc2").await;
    let stranger = TestMember::start(&["--cluster-id=0xc3"]).await;
    let position = first_position(&own).await;
    let headers = [("Last-Event-ID", &position[..])];

    for (server, parameters, offer) in [
        (&copy, "successor=", Some("c2")),
        (&copy, "successor=c3", Some("c2")),
        (&stranger, "successor=c3", None),
        (
            &stranger,
            "successor=&accept_replaced_cluster=true",
            Some("c3"),
        ),
    ] {
        let mut response = request(server, &format!("prefix=k/&{parameters}"), &headers).await;
        assert_eq!(response.status, 409);
        let error: Value = serde_json::from_str(&response.body().await).unwrap();
        assert_eq!(error["successor"].as_str(), offer, "{error}");
    }

    for (server, first_event) in [(&own, "synced 2"), (&copy, "reset history_reset")] {
        let response = request(server, "prefix=k/&successor=c2", &headers).await;
        Events::of(response).expect(&[first_event]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_position_of_a_migrated_etcd_continues_if_its_last_change_is_there() {
    let etcd = TestMember::start(&["--cluster-id=0xc1"]).await;
    let position = first_position(&etcd).await;
    let new = etcd.migrated_as(0xc2).await;
    new.put("k/b", "1").await;

    let headers = [("Last-Event-ID", &position[..])];
    let mut events = Events::of(request(&new, "prefix=k/&successor=", &headers).await);
    events.expect(&["put k/b", "synced 3"]).await;
    let mut events = Events::resume(&new, &events.position).await;
    events.expect(&["synced 3"]).await;

    etcd.put("too late", "1").await;
    let same_id = TestMember::start(&["--cluster-id=0xc1"]).await;
    same_id.put("k/a", "other").await;
    for (server, synced) in [(&etcd, "synced 3"), (&same_id, "synced 2")] {
        let mut events = Events::resume(server, "").await;
        events
            .expect(&["reset no_position", "put k/a", synced])
            .await;

        let headers = [("Last-Event-ID", &events.position[..])];
        let offer = request(&new, "prefix=k/&successor=", &headers).await;
        assert_eq!(offer.status, 409);
        let accepted = request(&new, "prefix=k/&successor=c2", &headers).await;
        Events::of(accepted).expect(&["reset history_reset"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_says_whether_it_comes_from_the_cluster_of_the_position() {
    let own = TestMember::start(&["--bcrypt-cost=4", "--cluster-id=0xc1"]).await;
    let position = first_position(&own).await;
    set_up(own.channel()).await;
    let copy = restored(&own, "0xc2").await;

    for (server, own_cluster) in [(&own, Some(true)), (&copy, None)] {
        let alice = log_in(server.channel(), "alice").await;
        for (token, status) in [(&alice.0[..], 403), ("expired", 401)] {
            let headers = [("Authorization", token), ("Last-Event-ID", &position[..])];
            let mut response = request(server, "prefix=k/&successor=", &headers).await;
            assert_eq!(response.status, status);
            let error: Value = serde_json::from_str(&response.body().await).unwrap();
            assert_eq!(error["own_cluster"].as_bool(), own_cluster, "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_page_may_send_its_position_in_a_header() {
    let server = TestMember::start(&["--cors=http://page"]).await;
    let headers = [("Host", "localhost"), ("Origin", "http://page")];
    let preflight = Response::to(&server, "OPTIONS /watch?key=a", &headers, "").await;
    assert!(preflight.headers["access-control-allow-headers"].contains("last-event-id"));
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_needs_permission_for_its_whole_range() {
    let server = TestMember::start(&["--bcrypt-cost=4"]).await;
    set_up(server.channel()).await;
    let alice = log_in(server.channel(), "alice").await;
    let headers = [("Authorization", &alice.0[..])];
    for query in ["key=a&range_end=%00", "key=a&range_end=%00&rev=2"] {
        assert_eq!(request(&server, query, &headers).await.status, 403);
        assert_eq!(request(&server, query, &[]).await.status, 400);
    }

    let mut events = Events::of(request(&server, "key=a", &headers).await);
    events
        .expect(&["reset no_position", "synced 1", "heartbeat"])
        .await;
    revoke(&server, &log_in(server.channel(), "root").await).await;
    events
        .expect(&["error etcdserver: permission denied", "end"])
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_member_without_a_leader_ends_and_refuses_streams() {
    const NO_LEADER: [&str; 2] = ["error etcdserver: no leader", "end"];

    let cluster = TestCluster::start(3, &[]).await;
    let member = cluster.until_leader(&cluster.members()).await;
    let mut events = Events::of(watch(&cluster, member, "*/*").await);
    events.expect(&["reset no_position", "synced 1"]).await;

    cluster
        .network()
        .set_reachable(member, &cluster.others(member), false);
    events.expect(&NO_LEADER).await;
    assert_eq!(watch(&cluster, member, "*/*").await.status, 503);
    let mut browser = Events::of(watch(&cluster, member, "text/event-stream").await);
    browser.expect(&NO_LEADER).await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_sends_subscribers_to_another_member() {
    let mut cluster = TestCluster::start(1, &[]).await;
    let learner = cluster.add_and_join(true).await.unwrap();
    cluster.until_leader(&cluster.members()).await;

    let mut response = watch(&cluster, learner, "*/*").await;
    assert_eq!(response.status, 503);
    assert!(response.body().await.contains("learner"));
}

#[tokio::test(start_paused = true)]
async fn a_poll_ends_with_the_mark_after_its_first_change() {
    let server = TestMember::start(&[]).await;
    let mut poll = Events::open(&server, "key=k&rev=2&wait=true").await;
    poll.expect(&["synced 1", "heartbeat"]).await;
    server.put("k", b"\xff".to_vec()).await;
    poll.expect(&["put k", "synced 2", "end"]).await;

    for (encoding, pair) in [
        ("text", r#""key":"k","value_base64":"/w==""#),
        ("base64", r#""key":"aw==","value":"/w==""#),
    ] {
        let query = format!("key=k&wait=true&encoding={encoding}");
        let body = request(&server, &query, &[]).await.body().await;
        assert!(body.contains(pair), "{body}");
    }
}
