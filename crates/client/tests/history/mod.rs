//! Tests of history by time. The clock of the server is tokio's, which is paused.

mod restore;

use std::time::Duration;

use stentor_client::admin::UsageOrder;
use stentor_client::history::{Difference, Moment, Scan, Version};
use stentor_client::{ErrorKind, KeyRange, KeyValue, Revision};

use crate::harness::{Route, TestServer, failed, refusing_server};

const MINUTE: Duration = Duration::from_secs(60);

/// More items than two pages hold.
const MANY: usize = 2_100;

/// Starts a server that keeps compacted history.
async fn retaining_server() -> TestServer {
    TestServer::with_flags(&["--history-retention=24h"]).await
}

fn text(kv: &KeyValue) -> String {
    format!("{}={}", kv.key_str().unwrap(), kv.value_str().unwrap())
}

async fn texts(scan: Scan<Version>) -> Vec<String> {
    scan.read_all()
        .await
        .unwrap()
        .iter()
        .map(|version| text(&version.kv))
        .collect()
}

fn describe(differences: &[Difference]) -> Vec<String> {
    let describe = |difference: &Difference| match difference {
        Difference::Added(after) => format!("+{}", text(&after.kv)),
        Difference::Changed { before, after, .. } => {
            format!("{} -> {}", text(&before.kv), text(&after.kv))
        }
        Difference::Removed { before, .. } => format!("-{}", text(&before.kv)),
    };
    differences.iter().map(describe).collect()
}

/// Returns keys in ascending order, all with the same value.
fn numbered(count: usize, value: &str) -> impl Iterator<Item = (String, &str)> {
    (0..count).map(move |n| (format!("/n/{n:04}"), value))
}

#[tokio::test(start_paused = true)]
async fn moments_resolve_to_the_newest_revision_at_their_time() {
    let server = TestServer::start().await;
    let history = server.client().history();
    let first = server.put("a", "1").await;
    tokio::time::advance(2 * MINUTE).await;
    let second = server.put("a", "2").await;

    let stamp = history.resolve(Moment::Ago(MINUTE)).await.unwrap();
    assert_eq!(stamp.revision, first);
    assert_eq!(history.resolve(first).await.unwrap(), stamp);
    assert_eq!(
        history.resolve(stamp.time.unwrap() + MINUTE).await.unwrap(),
        stamp
    );
    let now = history.resolve(Moment::Now).await.unwrap();
    assert_eq!(now.revision, second);
    assert!(now.time.unwrap() >= stamp.time.unwrap() + 2 * MINUTE);
}

#[tokio::test(start_paused = true)]
async fn moments_outside_of_history_are_refused() {
    let server = TestServer::start().await;
    let history = server.client().history();
    let first = server.put("a", "1").await;
    server.put("a", "2").await;
    let last = server.put("a", "3").await;
    server.compact(last).await;
    assert_eq!(history.oldest().await.unwrap().revision, last);
    failed(
        history.resolve(last.next()).await,
        ErrorKind::OutsideHistory,
    );
    failed(
        history.plan_restore(KeyRange::all(), first).await,
        ErrorKind::OutsideHistory,
    );

    let mut scan = history.list(KeyRange::all(), first);
    failed(scan.next().await.unwrap(), ErrorKind::OutsideHistory);
    assert!(scan.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn versions_include_deletions_and_compacted_history() {
    let server = retaining_server().await;
    let history = server.client().namespaced("/app/").history();
    let revisions = [
        server.put("/app/a", "one").await,
        server.delete("/app/a").await,
        server.put("/app/a", "2").await,
    ];
    server.compact(server.put("/app/ab", "other").await).await;
    assert_eq!(texts(history.versions("a")).await, ["a=2", "a=", "a=one"]);

    let versions = history.versions("a").keys_only().read_all().await.unwrap();
    let found: Vec<_> = versions
        .iter()
        .rev()
        .map(|v| (v.kv.mod_revision(), v.deleted, v.value_bytes))
        .collect();
    assert_eq!(
        found,
        [
            (revisions[0], false, 3),
            (revisions[1], true, 0),
            (revisions[2], false, 1)
        ]
    );
    assert!(
        versions
            .iter()
            .all(|v| v.kv.value().is_empty() && v.time.is_some() && v.user.is_none())
    );
}

#[tokio::test(start_paused = true)]
async fn versions_continue_across_pages() {
    let server = TestServer::start().await;
    let value = "x".repeat(1 << 20);
    let mut written = Vec::<Revision>::new();
    for _ in 0..10 {
        written.insert(0, server.put("a", &value).await);
    }
    let versions = server
        .client()
        .history()
        .versions("a")
        .read_all()
        .await
        .unwrap();
    assert_eq!(
        versions
            .iter()
            .map(|version| version.kv.mod_revision())
            .collect::<Vec<_>>(),
        written
    );
}

#[tokio::test(start_paused = true)]
async fn lists_and_diffs_respect_segments_and_namespaces() {
    let server = TestServer::start().await;
    let client = server.client().namespaced("/ns");
    let then = client
        .put_all(["/t", "/t-x", "/t/gone", "/t/same"].map(|key| (key, "1")))
        .await
        .unwrap();
    client
        .put_all([
            ("/t", "2"),
            ("/t-x", "2"),
            ("/t/new", "2"),
            ("/t/same", "1"),
        ])
        .await
        .unwrap();
    client.delete("/t/gone").await.unwrap();

    let history = client.history();
    let segment = KeyRange::segment("/t");
    assert_eq!(
        texts(history.list(segment.clone(), then)).await,
        ["/t=1", "/t/gone=1", "/t/same=1"]
    );
    let differences = history
        .diff(segment, then, Moment::Now)
        .read_all()
        .await
        .unwrap();
    assert_eq!(
        describe(&differences),
        ["/t=1 -> /t=2", "-/t/gone=1", "+/t/new=2"]
    );
}

#[tokio::test(start_paused = true)]
async fn later_pages_ignore_writes_after_the_first_one() {
    let server = TestServer::start().await;
    let client = server.client();
    client.put_all(numbered(MANY, "old")).await.unwrap();
    let mut list = client.history().list(KeyRange::all(), Moment::Now);
    let mut diff = client
        .history()
        .diff(KeyRange::all(), Revision::FIRST, Moment::Now);
    list.next().await.unwrap().unwrap();
    diff.next().await.unwrap().unwrap();
    client.put_all(numbered(MANY + 1, "new")).await.unwrap();

    let rest = |sign| {
        numbered(MANY, "old")
            .skip(1)
            .map(|(k, v)| format!("{sign}{k}={v}"))
            .collect::<Vec<_>>()
    };
    assert_eq!(texts(list).await, rest(""));
    assert_eq!(describe(&diff.read_all().await.unwrap()), rest("+"));
}

#[tokio::test(start_paused = true)]
async fn a_scan_ends_if_another_cluster_responds() {
    let (server, other) = (
        TestServer::of_cluster(1).await,
        TestServer::with_flags(&["--initial-cluster-token=b"]).await,
    );
    for server in [&server, &other] {
        server.client().put_all(numbered(MANY, "x")).await.unwrap();
    }
    let client = server.builder().accept_replaced_cluster().build().unwrap();
    let mut list = client.history().list(KeyRange::all(), Moment::Now);
    list.next().await.unwrap().unwrap();
    server.network.disconnect();
    server.network.join(other.port());
    failed(list.read_all().await, ErrorKind::HistoryReset);
}

#[tokio::test(start_paused = true)]
async fn a_server_without_history_is_explained() {
    let (etcd, _) = refusing_server("12", "unknown service stentor.history.v1.History");
    let error = Route::to(etcd.port())
        .client()
        .history()
        .resolve(Moment::Now)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    assert!(error.to_string().contains("only Stentor"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn top_sorts_prefixes() {
    let server = TestServer::start().await;
    let client = server.client();
    client
        .put_all([
            ("/big/1", "x".repeat(100)),
            ("/many/1", "x".into()),
            ("/many/2", "x".into()),
        ])
        .await
        .unwrap();
    let member = client.member("pipe:1").unwrap();

    let usage = member.top("/").exact().await.unwrap();
    let rows: Vec<_> = usage
        .rows
        .iter()
        .map(|row| (&row.key[..], row.keys, row.bytes))
        .collect();
    assert_eq!(rows, [(&b"/big/"[..], 1, 106), (&b"/many/"[..], 2, 16)]);
    assert_eq!((usage.total.keys, usage.total.bytes_estimated), (3, false));
    let usage = member
        .top("/")
        .order(UsageOrder::Keys)
        .limit(1)
        .await
        .unwrap();
    assert_eq!(
        usage.rows.iter().map(|row| &row.key).collect::<Vec<_>>(),
        ["/many/"]
    );
}
