//! Tests of create requests: each combination of start revision, id and range.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};

use stentor_checks::ledger::revision_of;
use stentor_mvcc::Store;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use stentor_proto::{EtcdError, KeyInterval};
use stentor_watch::engine::{Authority, FillOutcome, HubOptions, StreamError, StreamOptions};

use crate::connection::Connection;
use crate::requests::{from, key, net, range};
use crate::run::{Run, header_of};

/// Starts a client on a store at revision 4, with `a` put at 2 and 4, and `b` at 3.
fn run() -> Run {
    begin(Run::plain())
}

fn run_with(authority: Arc<Permissions>) -> Run {
    begin(Run::new(
        HubOptions::default(),
        StreamOptions {
            authority,
            ..StreamOptions::default()
        },
    ))
}

fn begin(mut run: Run) -> Run {
    run.client();
    for (key, value) in [("a", "1"), ("b", "1"), ("a", "2")] {
        run.put(key, value);
    }
    run
}

fn ask(run: &mut Run, request: WatchCreateRequest) -> WatchResponse {
    run.clients[0].stream.create(request);
    run.response(0).unwrap()
}

fn assert_created(response: &WatchResponse, id: i64, header: i64) {
    assert!(response.created && !response.canceled, "{response:?}");
    assert_eq!((response.watch_id, header_of(response)), (id, header));
    assert!(response.events.is_empty());
}

fn assert_refused(run: &mut Run, response: &WatchResponse, reason: &str) {
    assert!(response.created && response.canceled, "{response:?}");
    assert_eq!((response.watch_id, response.compact_revision), (-1, 0));
    assert_eq!(response.cancel_reason, reason);
    // The stream still works.
    let next = ask(run, key("next"));
    assert!(next.created && !next.canceled);
}

fn revisions(run: &mut Run) -> Vec<i64> {
    let mut all = Vec::new();
    while let Some(response) = run.response(0) {
        all.extend(response.events.iter().map(revision_of));
    }
    all
}

#[test]
fn an_empty_key_means_the_lowest_key() {
    let mut run = run();
    assert_created(&ask(&mut run, from(1, range("", "\0"))), 0, 4);
    assert_eq!(revisions(&mut run), [2, 3, 4]);
    // Without a range end, an empty key means the key of a single zero byte.
    assert_created(&ask(&mut run, key("")), 1, 4);
    run.put("\0", "zero");
    let got: Vec<_> = [run.response(0).unwrap(), run.response(0).unwrap()]
        .iter()
        .map(|r| r.watch_id)
        .collect();
    assert_eq!(got.len(), 2);
    assert!(got.contains(&0) && got.contains(&1));
}

#[test]
fn ranges_are_single_keys_open_ended_or_half_open() {
    for (request, expected) in [
        (key("a"), vec![2, 4]),
        (range("b", "\0"), vec![3]),
        (range("a", "b"), vec![2, 4]),
        (range("a", "b\0"), vec![2, 3, 4]),
        (range("a\0", "c"), vec![3]),
    ] {
        let mut run = run();
        assert_created(&ask(&mut run, from(1, request)), 0, 4);
        assert_eq!(revisions(&mut run), expected);
    }
}

#[test]
fn empty_ranges_are_refused() {
    for request in [range("b", "a"), range("b", "b")] {
        let mut run = run();
        let response = ask(&mut run, request);
        assert_refused(&mut run, &response, "mvcc: watcher range is empty");
    }
}

fn long(byte: u8) -> WatchCreateRequest {
    WatchCreateRequest {
        key: vec![byte; 10_000].into(),
        ..WatchCreateRequest::default()
    }
}

/// Returns a run whose first stream has room for four watchers of [`long`] keys, and a few short ones.
fn run_with_little_memory() -> Run {
    let options = HubOptions {
        watcher_bytes: 170_000,
        ..HubOptions::default()
    };
    begin(Run::new(options, StreamOptions::default()))
}

#[test]
fn a_stream_with_too_many_watchers_leaves_room_for_others() {
    let mut run = run_with_little_memory();
    let accepted = (0..1_000)
        .take_while(|_| !ask(&mut run, key("k")).canceled)
        .count();
    assert!((400..450).contains(&accepted), "{accepted}");

    let other = run.client();
    run.clients[other].stream.create(key("k"));
    assert!(!run.response(other).unwrap().canceled);
}

#[test]
fn long_ranges_count_towards_the_limit_of_watchers() {
    let mut run = run_with_little_memory();
    for n in 0..4 {
        assert_created(&ask(&mut run, long(n)), n.into(), 4);
    }

    let response = ask(&mut run, long(4));
    assert_refused(
        &mut run,
        &response,
        EtcdError::RequestTooManyRequests.text(),
    );

    // A watcher that goes makes room for another, and so does a stream.
    run.clients[0].stream.cancel(2);
    assert!(run.response(0).unwrap().canceled);
    assert!(!ask(&mut run, long(4)).canceled);
    assert!(ask(&mut run, long(5)).canceled);

    run.clients.clear();
    run.client();
    for n in 0..4 {
        assert!(!ask(&mut run, long(n)).canceled);
    }
}

#[test]
fn start_zero_means_after_the_current_revision() {
    let mut run = run();
    assert_created(&ask(&mut run, key("a")), 0, 4);
    assert!(revisions(&mut run).is_empty());
    run.put("a", "3");
    assert_eq!(revisions(&mut run), [5]);
}

#[test]
fn future_start_revisions_wait() {
    let mut run = run();
    assert_created(&ask(&mut run, from(7, key("a"))), 0, 4);
    assert_created(&ask(&mut run, from(5, key("a"))), 1, 4);
    for _ in 5..=8 {
        run.put("a", "x");
    }
    let mut by_id = [Vec::new(), Vec::new()];
    while let Some(response) = run.response(0) {
        by_id[response.watch_id as usize].extend(response.events.iter().map(revision_of));
    }
    assert_eq!(by_id, [vec![7, 8], vec![5, 6, 7, 8]]);
}

#[test]
fn past_start_revisions_replay_history() {
    for (start, expected) in [(1, vec![2, 4]), (2, vec![2, 4]), (3, vec![4]), (4, vec![4])] {
        let mut run = run();
        assert_created(&ask(&mut run, from(start, key("a"))), 0, 4);
        let replay = run.response(0).unwrap();
        // The watcher has caught up, so the header has the store's revision.
        assert_eq!(header_of(&replay), 4);
        assert_eq!(
            replay.events.iter().map(revision_of).collect::<Vec<_>>(),
            expected
        );
        run.put("a", "3");
        let live = run.response(0).unwrap();
        assert_eq!((header_of(&live), revision_of(&live.events[0])), (5, 5));
        assert!(run.response(0).is_none());
    }
}

#[test]
fn negative_start_revisions_are_refused_as_compacted() {
    let mut run = run_with(Permissions::of(["next"]));
    // The revision is checked before everything else.
    run.clients[0].stream.create(from(-1, range("b", "a")));
    let response = run.response(0).unwrap();
    assert_refused(&mut run, &response, EtcdError::Compacted.text());
}

#[test]
fn start_below_the_compacted_revision_creates_and_cancels() {
    let mut run = run();
    run.put("b", "2");
    run.compact(5);

    assert_created(&ask(&mut run, from(2, key("a"))), 0, 5);
    let canceled = run.response(0).unwrap();
    assert!(canceled.canceled && !canceled.created);
    assert_eq!(
        (
            canceled.watch_id,
            canceled.compact_revision,
            canceled.cancel_reason.as_str()
        ),
        (0, 5, "")
    );
    assert_eq!(header_of(&canceled), 0);

    // The first request to cancel it is confirmed, as in etcd. The id is not reused.
    run.clients[0].stream.cancel(0);
    run.clients[0].stream.cancel(0);
    let confirmation = run.response(0).unwrap();
    assert_eq!(
        (
            confirmation.watch_id,
            confirmation.canceled,
            confirmation.compact_revision,
            header_of(&confirmation)
        ),
        (0, true, 0, 5)
    );
    assert_created(&ask(&mut run, key("a")), 1, 5);
    assert!(run.response(0).is_none());
}

#[test]
fn start_at_the_compacted_revision_gets_every_event() {
    let mut run = Run::forgetful();
    run.client();
    run.put("a", "1");
    run.delete("a");
    run.put("b", "1");
    run.compact(3);
    run.store.finish_compactions().unwrap();

    let request = WatchCreateRequest {
        prev_kv: true,
        ..from(3, range("a", "c"))
    };
    assert_created(&ask(&mut run, request), 0, 4);
    let replay = run.response(0).unwrap();
    assert_eq!(
        replay.events.iter().map(revision_of).collect::<Vec<_>>(),
        [3, 4]
    );
    assert_eq!(replay.events[0].r#type, 1);
    assert_eq!(
        replay.events[0].prev_kv.as_ref().map(|kv| kv.value.clone()),
        Some("1".into())
    );
}

#[test]
fn watch_ids_ascend_and_skip_used_ones() {
    let mut run = run();
    let with_id = |watch_id| WatchCreateRequest {
        watch_id,
        ..key("a")
    };
    assert_created(&ask(&mut run, with_id(1)), 1, 4);
    assert_created(&ask(&mut run, with_id(0)), 0, 4);
    assert_created(&ask(&mut run, with_id(0)), 2, 4);
    run.clients[0].stream.cancel(2);
    assert!(run.response(0).unwrap().canceled);
    assert_created(&ask(&mut run, with_id(0)), 3, 4);

    // Chosen ids can be negative, or belong to a cancelled watcher.
    assert_created(&ask(&mut run, with_id(-7)), -7, 4);
    assert_created(&ask(&mut run, with_id(2)), 2, 4);

    // The counter skips an id that was chosen and cancelled.
    assert_created(&ask(&mut run, with_id(4)), 4, 4);
    run.clients[0].stream.cancel(4);
    assert!(run.response(0).unwrap().canceled);
    assert_created(&ask(&mut run, with_id(0)), 5, 4);

    let response = ask(&mut run, with_id(-7));
    assert_refused(
        &mut run,
        &response,
        "mvcc: duplicate watch ID provided on the WatchStream",
    );
}

#[test]
fn permission_is_checked_before_the_range() {
    let mut run = run_with(Permissions::of(["next"]));
    run.clients[0].stream.create(range("b", "a"));
    let response = run.response(0).unwrap();
    assert_refused(&mut run, &response, PERMISSION_DENIED);
}

/// The text that etcd sends.
const PERMISSION_DENIED: &str =
    "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// Single keys that a client may watch.
#[derive(Default)]
struct Permissions {
    version: AtomicU64,
    keys: Mutex<HashSet<&'static str>>,
}

impl Permissions {
    fn of<const N: usize>(keys: [&'static str; N]) -> Arc<Permissions> {
        let permissions = Permissions::default();
        permissions.set(keys);
        Arc::new(permissions)
    }

    fn set<const N: usize>(&self, keys: [&'static str; N]) {
        *self.keys.lock().unwrap() = keys.into();
        self.version.fetch_add(1, Ordering::SeqCst);
    }
}

impl Authority for Permissions {
    fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    fn check(&self, range: &KeyInterval) -> Result<(), EtcdError> {
        let keys = self.keys.lock().unwrap();
        match range.single() {
            Some(key) if keys.iter().any(|permitted| key == permitted) => Ok(()),
            _ => Err(EtcdError::PermissionDenied),
        }
    }
}

#[test]
fn a_watcher_ends_when_its_permission_is_revoked() {
    let permissions = Permissions::of(["a", "b"]);
    let mut run = run_with(permissions.clone());
    // Both kinds of watcher: a synced one, and one that has not received its history yet.
    assert_created(&ask(&mut run, key("a")), 0, 4);
    assert_created(&ask(&mut run, key("b")), 1, 4);
    run.clients[0].stream.create(from(1, key("a")));

    run.put("a", "before");
    permissions.set(["b"]);
    run.put("a", "after");
    run.put("b", "after");

    let responses: Vec<_> = std::iter::from_fn(|| run.response(0)).collect();
    let revoked = responses.iter().filter(|response| response.canceled);
    assert!(
        revoked.clone().map(|response| response.watch_id).eq([0, 2]),
        "{responses:?}"
    );
    assert!(
        revoked
            .clone()
            .all(|response| response.cancel_reason == PERMISSION_DENIED)
    );

    let events: Vec<_> = responses
        .iter()
        .flat_map(|response| &response.events)
        .map(revision_of)
        .collect();
    assert_eq!(events, [7], "{responses:?}");
}

#[test]
fn net_changes_that_were_read_are_not_sent_without_permission() {
    let permissions = Permissions::of(["a"]);
    let mut run = run_with(permissions.clone());
    run.put("b", "2");
    run.compact(5);
    assert_created(&ask(&mut run, net(from(2, key("a")))), 0, 5);
    assert_eq!(run.response(0).unwrap().gap(), GapPart::Begin);

    permissions.set([]);
    assert_eq!(run.response(0).unwrap().cancel_reason, PERMISSION_DENIED);
    assert!(run.response(0).is_none());
}

#[test]
fn idle_watchers_learn_that_their_permission_was_revoked() {
    let permissions = Permissions::of(["a"]);
    let mut run = run_with(permissions.clone());
    assert_created(&ask(&mut run, key("a")), 0, 4);
    assert!(run.response(0).is_none());
    permissions.set([]);
    run.hub.permissions_changed();
    assert!(
        run.clients[0]
            .stream
            .poll_changed(&mut Context::from_waker(Waker::noop()))
            .is_ready()
    );
    assert!(run.response(0).is_some_and(|response| response.canceled));
}

#[test]
fn ranges_are_checked_before_watch_ids() {
    let mut run = run();
    let with_id = |request: WatchCreateRequest| WatchCreateRequest {
        watch_id: 5,
        ..request
    };
    assert_created(&ask(&mut run, with_id(key("a"))), 5, 4);
    let response = ask(&mut run, with_id(range("b", "a")));
    assert_refused(&mut run, &response, "mvcc: watcher range is empty");
}

#[test]
fn filters_remove_only_their_kind_of_event() {
    for (filters, expected) in [
        (vec![], vec![2, 3, 4]),
        (vec![0], vec![3]),
        (vec![1], vec![2, 4]),
        (vec![0, 1], vec![]),
        (vec![7], vec![2, 3, 4]),
    ] {
        let mut run = Run::plain();
        run.client();
        run.put("a", "1");
        run.delete("a");
        run.put("a", "2");

        let request = WatchCreateRequest {
            filters,
            ..from(1, key("a"))
        };
        assert_created(&ask(&mut run, request), 0, 4);
        assert_eq!(revisions(&mut run), expected);

        // Filtered events count as delivered, so progress is reported.
        run.clients[0].stream.request_progress();
        let progress = run.response(0).unwrap();
        assert_eq!(
            (
                progress.watch_id,
                header_of(&progress),
                progress.events.len()
            ),
            (-1, 4, 0)
        );
    }
}

#[test]
fn empty_requests_are_ignored() {
    let mut run = run();
    run.clients[0].stream.request(Default::default());
    run.clients[0].stream.cancel(12);
    assert!(run.response(0).is_none());
}

#[test]
fn start_zero_misses_no_concurrent_commit() {
    let mut run = run();
    let store: &Store = &run.store.clone();
    for round in 0..50 {
        run.clients[0].stream.create(key("busy"));
        let put = stentor_proto::etcdserverpb::PutRequest {
            key: "busy".into(),
            ..Default::default()
        };
        store.put(put).unwrap();

        let created = std::iter::from_fn(|| run.response(0))
            .find(|r| r.created)
            .unwrap();
        let events = std::iter::from_fn(|| run.response(0))
            .find(|r| r.watch_id == created.watch_id)
            .unwrap();
        assert_eq!(
            revision_of(&events.events[0]),
            header_of(&created) + 1,
            "round {round}"
        );
        run.drain(0);
    }
}

/// A version of the permissions, and the result for every range.
struct Login(Mutex<(u64, Result<(), EtcdError>)>);

impl Authority for Login {
    fn version(&self) -> u64 {
        self.0.lock().unwrap().0
    }

    fn check(&self, _: &KeyInterval) -> Result<(), EtcdError> {
        self.0.lock().unwrap().1
    }
}

#[test]
fn a_stream_ends_without_a_cancellation_if_its_client_must_log_in_again() {
    let login = Arc::new(Login(Mutex::new((0, Ok(())))));
    let options = StreamOptions {
        authority: login.clone(),
        ..StreamOptions::default()
    };
    let mut run = begin(Run::new(HubOptions::default(), options));
    assert_created(&ask(&mut run, key("a")), 0, 4);

    *login.0.lock().unwrap() = (1, Err(EtcdError::InvalidAuthToken));
    run.put("a", "secret");

    let mut connection = Connection::default();
    assert!(matches!(
        run.clients[0].stream.fill(connection.open()),
        FillOutcome::Broken(StreamError::Credentials)
    ));
    assert_eq!(connection.take(), None);
}
