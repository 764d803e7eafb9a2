//! Watches in the form in which kube-apiserver and its clients use them.

use std::time::Duration;

use stentor_checks::ledger::{NOBODY, is_put};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    LeaseGrantRequest, PutRequest, WatchCreateRequest, WatchResponse,
};
use tokio::time::{Instant, sleep};

use super::client::{Watching, from, key, range, with_notes, with_prev_kv};
use super::writes::{Writer, put_of};
use crate::harness::{TestMember, prefixed, revision, until};

const NO_TICKS: &str = "--watch-progress-notify-interval=100h";
const PODS: &str = "/registry/pods/";
const PODS_END: &str = "/registry/pods0";

/// Returns the request that the watch cache sends after a list.
fn pods(start: i64) -> WatchCreateRequest {
    with_notes(with_prev_kv(from(start, range(PODS, PODS_END))))
}

fn add_cache_metadata<T>(request: &mut tonic::Request<T>) {
    for (name, value) in [
        ("hasleader", "true"),
        ("source", "cache"),
        ("client-api-version", "3.7.3"),
    ] {
        request.metadata_mut().insert(name, value.parse().unwrap());
    }
}

/// Opens a stream like the watch cache does.
async fn cache(server: &TestMember) -> Watching {
    Watching::open_with(server.channel(), add_cache_metadata)
        .await
        .unwrap()
}

async fn list(server: &TestMember) -> i64 {
    revision(
        server
            .kv()
            .range(prefixed(PODS))
            .await
            .unwrap()
            .into_inner()
            .header,
    )
}

/// Classifies a response like the API server: progress only if it contains nothing else.
fn is_progress(response: &WatchResponse) -> bool {
    response.events.is_empty()
        && !response.created
        && !response.canceled
        && response.compact_revision == 0
        && response.header.unwrap().revision != 0
}

#[tokio::test(start_paused = true)]
async fn a_list_and_the_watch_from_its_revision_miss_nothing() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut writer = Writer::new(&server);
    writer.put(format!("{PODS}default/a"), "1").await;
    writer.put("/registry/leases/node", "1").await;
    let listed = list(&server).await;
    let mut cache = cache(&server).await;
    writer.put(format!("{PODS}default/b"), "1").await;
    let id = cache.watch(pods(listed + 1)).await;
    writer.put(format!("{PODS}default/a"), "2").await;
    writer.delete(&format!("{PODS}default/a"), "").await;
    cache.settle().await;
    let seen = cache.seen(id);
    assert_eq!(seen.revisions(), [listed + 1, listed + 2, listed + 3]);
    // The API server reads deleted objects from the previous value.
    let deleted = seen.events.last().unwrap();
    assert!(!is_put(deleted) && deleted.prev_kv.as_ref().unwrap().value == "2");
}

/// The API server asks every 100 ms while a read waits. Each request must get a response before the next one, with a
/// revision that the read can use.
#[tokio::test(start_paused = true)]
async fn frequent_progress_requests_all_get_responses() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut cache = cache(&server).await;
    let started = server.put("/registry/pods/default/a", "1").await;
    let id = cache.watch(pods(started)).await;

    let mut writer = Writer::new(&server);
    for n in 0..50 {
        let changed = if n % 2 == 0 {
            "/registry/leases/node"
        } else {
            "/registry/pods/x"
        };
        let newest = writer.put(changed, "v").await;

        let asked = Instant::now();
        cache.progress();
        loop {
            let response = cache.response().await;
            if is_progress(&response) {
                assert_eq!(
                    (response.watch_id, response.header.unwrap().revision),
                    (NOBODY, newest)
                );
                break;
            }
        }
        assert_eq!(
            asked.elapsed(),
            Duration::ZERO,
            "the response must not wait for a timer"
        );
        sleep(Duration::from_millis(100)).await;
    }

    assert_eq!(cache.seen(id).events.len(), 26);
}

/// The list is up to date, so the cache learns the revision that it has, and would resume where it has started.
#[tokio::test(start_paused = true)]
async fn progress_after_a_list_has_a_usable_revision() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let listed = list(&server).await;
    let mut cache = cache(&server).await;
    cache.watch(pods(listed + 1)).await;
    assert_eq!(cache.settle().await, listed);
    let next = server.put("/registry/leases/node", "v").await;
    cache.progress();
    let told = cache.response().await;
    assert!(is_progress(&told) && told.header.unwrap().revision == next);
}

/// Progress notifications for an idle resource contain the revision of the whole store.
#[tokio::test(start_paused = true)]
async fn progress_of_an_idle_resource_follows_the_store() {
    let server = TestMember::start(&["--watch-progress-notify-interval=5s"]).await;
    let mut cache = cache(&server).await;
    let id = cache.watch(pods(0)).await;
    for _ in 0..5 {
        let newest = server.put("/registry/leases/node", "v").await;
        let notification = cache.response().await;
        assert!(
            is_progress(&notification)
                && notification.watch_id == id
                && notification.header.unwrap().revision == newest,
            "{notification:?}"
        );
    }
}

/// A cancellation by compaction has a revision and no reason. Every refusal has a reason, since clients would otherwise
/// interpret it as "future revision".
#[tokio::test(start_paused = true)]
async fn watches_end_with_a_reason() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut writer = Writer::new(&server);
    let newest = writer.bulk("/registry/pods/a", 10, 10).await;
    writer.compact(newest).await;

    let mut cache = cache(&server).await;
    let old = cache.watch(pods(2)).await;
    assert_eq!(cache.until_compacted(old).await, newest);

    let negative = from(-1, range(PODS, PODS_END));
    for refused in [negative, range("b", "a")] {
        cache.create(refused);
        let response = cache.response().await;
        assert!(
            response.created
                && response.canceled
                && response.watch_id == NOBODY
                && !response.cancel_reason.is_empty()
        );
        assert_eq!(response.compact_revision, 0);
    }

    assert_eq!(
        EtcdError::Compacted.text(),
        "etcdserver: mvcc: required revision has been compacted"
    );
}

/// If a watch started at 0, clientv3 resumes it at the revision in the header of the created response.
#[tokio::test(start_paused = true)]
async fn the_created_header_is_the_newest_revision() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut cache = cache(&server).await;
    for n in 0..10 {
        let newest = server.put("/registry/leases/node", "v").await;
        let id = cache.watch(pods(0)).await;
        assert_eq!((id, cache.seen(id).created_at), (n, newest));
    }
}

/// This is the compaction watch: it starts at the revision of a key, without previous values.
#[tokio::test(start_paused = true)]
async fn kubernetes_can_watch_compact_rev_key() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let first = server.put("compact_rev_key", "0").await;
    let mut watching = cache(&server).await;
    let id = watching.watch(from(first, key("compact_rev_key"))).await;

    let mut writer = Writer::new(&server);
    for n in 1..=5 {
        let now = writer.put("/registry/leases/node", "v").await;
        writer.put("compact_rev_key", format!("{now}")).await;
        writer.compact(now).await;

        watching.settle().await;
        let event = watching.seen(id).events.last().unwrap();
        let last = event.kv.as_ref().unwrap();
        assert_eq!(
            (last.value.clone(), last.version),
            (format!("{now}").into(), n + 1)
        );
    }
}

/// Several events share a lease. When it expires, they are deleted in one revision with their previous values.
#[tokio::test(start_paused = true)]
async fn expiring_events_are_deletes_with_their_values_in_one_revision() {
    const EVENTS: i64 = 1_000;

    let server = TestMember::start(&[NO_TICKS]).await;
    server
        .lease()
        .lease_grant(LeaseGrantRequest { id: 1, ttl: 3600 })
        .await
        .unwrap();
    let mut writer = Writer::new(&server);
    let mut watching = cache(&server).await;
    let id = watching
        .watch(with_notes(with_prev_kv(range(
            "/registry/events/",
            "/registry/events0",
        ))))
        .await;

    for chunk in 0..EVENTS / 100 {
        let puts = (chunk * 100..(chunk + 1) * 100).map(|n| {
            let put = put_of(format!("/registry/events/default/{n:04}"), format!("{n}"));
            Request::RequestPut(PutRequest { lease: 1, ..put })
        });
        writer.txn(puts).await;
    }

    let written = server.revision();
    until_expired(&server, written).await;
    watching.settle().await;

    let deletes: Vec<_> = watching
        .seen(id)
        .events
        .iter()
        .filter(|event| !is_put(event))
        .collect();
    assert_eq!(deletes.len() as i64, EVENTS);
    for (n, event) in deletes.iter().enumerate() {
        assert_eq!(event.kv.as_ref().unwrap().mod_revision, written + 1);
        assert_eq!(event.prev_kv.as_ref().unwrap().value, format!("{n}"));
    }
}

/// Waits longer than other tests. Time is paused, so this costs nothing.
async fn until_expired(server: &TestMember, written: i64) {
    sleep(Duration::from_secs(3590)).await;
    until(|| server.revision() == written + 1).await;
}

/// Streams with different metadata share a connection, and each has its own watch ids.
#[tokio::test(start_paused = true)]
async fn streams_with_different_metadata_are_separate() {
    let server = TestMember::start(&[NO_TICKS]).await;
    let mut with_cache = cache(&server).await;
    let mut plain = Watching::open(server.channel()).await;
    assert_eq!(
        (
            with_cache.watch(pods(0)).await,
            plain.watch(with_prev_kv(range(PODS, PODS_END))).await
        ),
        (0, 0)
    );
    let revision = server.put("/registry/pods/a", "v").await;
    with_cache.until_revision(0, revision).await;
    plain.until_revision(0, revision).await;
    with_cache.cancel(0);
    assert!(with_cache.response().await.canceled);
    let revision = server.put("/registry/pods/a", "v").await;
    plain.until_revision(0, revision).await;
}
