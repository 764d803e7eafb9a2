//! Watchers that receive their events from the source of a copied store.

use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use prost::Message;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::mvccpb::{Event, KeyValue};
use stentor_proto::{KeyInterval, Revision};
use stentor_watch::engine::{
    HubOptions, PermissionCheck, RelaySource, SourceItem, SourceWatch, StreamError, StreamOptions,
    WatcherState,
};

use crate::requests::{from, key};
use crate::run::{Run, header_of};

/// A source that has the same items for every watcher.
struct Scripted<F> {
    items: F,
    void_below: Arc<OnceLock<Revision>>,
}

/// The items that a watcher has yet to receive.
struct Items(std::vec::IntoIter<SourceItem>);

impl<F: Fn() -> Vec<SourceItem> + Send + Sync> RelaySource for Scripted<F> {
    fn is_copied(&self, range: &KeyInterval) -> bool {
        range.start().starts_with(b"copied/")
    }

    fn watch(&self, _: WatchCreateRequest) -> Box<dyn SourceWatch> {
        Box::new(Items((self.items)().into_iter()))
    }

    fn void_below(&self) -> Option<Revision> {
        self.void_below.get().copied()
    }

    fn permissions_version(&self) -> u64 {
        0
    }

    fn check_permissions(&self, _: Vec<KeyInterval>) -> PermissionCheck {
        Box::pin(async { Some(Vec::new()) })
    }
}

impl SourceWatch for Items {
    fn poll_next(&mut self, _: &mut Context<'_>) -> Poll<SourceItem> {
        self.0.next().map_or(Poll::Pending, Poll::Ready)
    }

    fn request_progress(&mut self) {}
}

/// Returns an empty copy of a source with these items.
fn copy_of(items: impl Fn() -> Vec<SourceItem> + Send + Sync + 'static) -> Run {
    let source = Scripted {
        items,
        void_below: Arc::default(),
    };
    copy_with(source, HubOptions::default())
}

fn copy_with(source: impl RelaySource + 'static, hub_options: HubOptions) -> Run {
    let options = StreamOptions {
        source: Some(Arc::new(source)),
        ..StreamOptions::default()
    };
    Run::new(hub_options, options)
}

fn event_at(mod_revision: i64) -> SourceItem {
    let event = Event {
        kv: Some(KeyValue {
            mod_revision,
            ..KeyValue::default()
        }),
        ..Event::default()
    };
    SourceItem::Events(vec![event])
}

fn progress_at(revision: i64) -> SourceItem {
    SourceItem::Progress(Revision::new(revision).unwrap())
}

#[test]
fn events_from_the_source_count_as_sent() {
    let pair = KeyValue {
        key: "k".into(),
        mod_revision: 2,
        ..KeyValue::default()
    };
    let event = Event {
        kv: Some(pair),
        ..Event::default()
    };
    let bytes = event.encoded_len() as u64;
    let mut run = copy_of(move || vec![SourceItem::Events(vec![event.clone()])]);

    let client = run.client();
    run.create(client, key("k"));
    run.create(client, key("k"));
    while run.response(client).is_some() {}

    let sent = run.clients[client].stream.sent();
    assert_eq!(sent.events, 2);
    assert_eq!(sent.bytes, 2 * bytes);
}

/// Returns whether a new watcher of a key from revision 2 on gets the event of the source.
fn is_remote(run: &mut Run, name: &str) -> bool {
    let client = run.client();
    run.create(client, from(2, key(name)));
    std::iter::from_fn(|| run.response(client)).any(|response| !response.events.is_empty())
}

#[test]
fn the_source_serves_only_what_the_copy_may_lack() {
    let mut run = copy_of(|| vec![event_at(9)]);

    for _ in 0..3 {
        run.put("copied/busy", "");
    }
    assert!(
        is_remote(&mut run, "copied/quiet"),
        "a copy is incomplete until its first compaction"
    );

    run.compact(4);
    assert_eq!(
        ["copied/quiet", "copied/busy", "other"].map(|name| is_remote(&mut run, name)),
        [false, true, true]
    );
}

/// Returns a [`compacted_copy_of`] a source that has one event at `mod_revision`, and never reports progress.
fn copy_with_source_event(mod_revision: i64) -> Run {
    compacted_copy_of(move || vec![event_at(mod_revision)])
}

/// Returns a copy at revision 4 that is compacted at 3.
fn compacted_copy_of(items: impl Fn() -> Vec<SourceItem> + Send + Sync + 'static) -> Run {
    let mut run = copy_of(items);
    for _ in 0..3 {
        run.put("copied/busy", "");
    }
    run.compact(3);
    run
}

/// Reads all responses, and returns the watch id and the revision of each progress notification.
fn notifications(run: &mut Run, client: usize) -> Vec<(i64, i64)> {
    std::iter::from_fn(|| run.response(client))
        .filter(|response| !response.created && response.events.is_empty())
        .map(|response| (response.watch_id, response.header.unwrap().revision))
        .collect()
}

#[test]
fn requested_progress_follows_the_event_with_which_a_remote_watcher_catches_up() {
    for (mod_revision, expected) in [(3, vec![]), (4, vec![(0, 4)])] {
        let mut run = copy_with_source_event(mod_revision);
        let client = run.client();
        run.create(client, from(2, key("other")));
        run.clients[client].stream.request_progress();

        assert_eq!(notifications(&mut run, client), expected);
    }
}

#[test]
fn requested_progress_survives_the_return_of_a_watcher_to_the_copy() {
    let mut run = copy_with_source_event(4);
    run.put("copied/busy", "");
    run.compact(4);

    let client = run.client();
    run.create(client, from(2, key("copied/busy")));
    run.create(client, from(2, key("other")));
    run.clients[client].stream.request_progress();

    assert_eq!(notifications(&mut run, client), [(0, 5)]);
}

#[test]
fn requested_progress_survives_a_new_watcher_outside_the_copy() {
    let mut run = copy_with_source_event(3);
    let client = run.client();
    run.create(client, key("copied/busy"));
    run.clients[client].stream.request_progress();
    run.create(client, from(2, key("other")));

    assert_eq!(notifications(&mut run, client), [(0, 4)]);
}

#[test]
fn a_tick_notifies_no_remote_watcher_that_then_receives_an_event() {
    let mut run = copy_with_source_event(4);
    let client = run.client();
    let mut request = from(2, key("other"));
    request.progress_notify = true;
    run.create(client, request);
    run.clients[client].stream.tick();

    assert_eq!(notifications(&mut run, client), []);
}

#[test]
fn a_tick_notifies_only_the_remote_watchers_that_asked_for_it() {
    let mut run = compacted_copy_of(|| vec![progress_at(4)]);
    let client = run.client();
    for progress_notify in [false, true] {
        let mut request = from(2, key("other"));
        request.progress_notify = progress_notify;
        run.create(client, request);
    }
    run.clients[client].stream.tick();

    assert_eq!(notifications(&mut run, client), [(1, 4)]);
}

#[test]
fn progress_of_the_source_never_moves_a_watcher_back() {
    let mut run = compacted_copy_of(|| vec![progress_at(2), progress_at(4)]);
    let client = run.client();
    run.create(client, from(4, key("other")));
    run.clients[client].stream.request_progress();

    assert_eq!(notifications(&mut run, client), [(0, 4)]);
}

#[test]
fn progress_that_the_source_still_owes_is_reported_by_the_copy() {
    let mut run = compacted_copy_of(|| vec![event_at(3), event_at(4)]);
    run.put("copied/busy", "");
    run.compact(4);

    // After its first event, the watcher is still remote.
    let client = run.client();
    run.create(client, from(2, key("copied/busy")));
    assert!(run.response(client).unwrap().created);
    assert_eq!(run.response(client).unwrap().events.len(), 1);

    run.create(client, from(2, key("other")));
    run.clients[client].stream.request_progress();
    assert_eq!(notifications(&mut run, client), [(0, 5)]);
}

#[test]
fn a_refusal_of_the_source_cancels_only_its_watcher() {
    let mut run = compacted_copy_of(|| vec![SourceItem::Failed("refused".into())]);
    let client = run.client();
    run.create(client, key("copied/busy"));
    run.create(client, key("other"));

    let canceled: Vec<_> = std::iter::from_fn(|| run.response(client))
        .filter(|response| response.canceled)
        .map(|response| (response.watch_id, response.cancel_reason))
        .collect();
    assert_eq!(canceled, [(1, "refused".to_owned())]);

    run.put("copied/busy", "");
    assert_eq!(run.response(client).unwrap().events.len(), 1);
}

#[test]
fn watchers_that_may_have_void_events_are_cancelled_once() {
    let void_below = Arc::new(OnceLock::new());
    let source = Scripted {
        items: Vec::new,
        void_below: void_below.clone(),
    };
    let mut run = copy_with(source, HubOptions::default());
    for _ in 0..4 {
        run.put("copied/busy", "");
    }
    run.compact(2);

    let client = run.client();
    for name in ["copied/quiet", "other"] {
        run.create(client, from(4, key(name)));
        run.create(client, from(7, key(name)));
    }
    while run.response(client).is_some() {}

    void_below.set(Revision::new(7).unwrap()).unwrap();
    let canceled: Vec<_> = std::iter::from_fn(|| run.response(client))
        .map(|response| (response.watch_id, response.compact_revision))
        .collect();
    assert_eq!(canceled, [(0, 7), (2, 7)]);
}

#[test]
fn unsent_events_of_the_source_are_counted_by_the_hub_or_by_their_stream() {
    const VALUE_BYTES: usize = 1 << 20;
    let items = || {
        let events = (2..6).map(|mod_revision| Event {
            kv: Some(KeyValue {
                mod_revision,
                value: vec![0; VALUE_BYTES].into(),
                ..KeyValue::default()
            }),
            ..Event::default()
        });
        vec![SourceItem::Events(events.collect())]
    };

    for remote_bytes in [0, usize::MAX] {
        let source = Scripted {
            items,
            void_below: Arc::default(),
        };
        let options = HubOptions {
            remote_bytes,
            ..HubOptions::default()
        };
        let mut run = copy_with(source, options);
        let client = run.client();
        run.clients[client].connection.room = 1_000;
        run.create(client, from(2, key("other")));

        // The client takes its confirmation, and the beginning of the first event.
        for _ in 0..3 {
            run.step(client);
        }
        let counted = [
            run.hub.held_bytes() as usize,
            run.clients[client].stream.excess_bytes(),
        ];
        let values = counted.map(|bytes| (bytes + VALUE_BYTES / 2) / VALUE_BYTES);
        assert_eq!(values, if remote_bytes == 0 { [0, 4] } else { [4, 0] });
    }
}

#[test]
fn a_lost_source_ends_the_stream_after_idle_watchers_have_learned_their_position() {
    let mut run = compacted_copy_of(|| vec![SourceItem::Lost]);
    let client = run.client();
    run.create(client, key("copied/quiet"));
    assert!(run.response(client).unwrap().created);

    run.put("copied/busy", "");
    run.put("copied/busy", "");
    run.compact(6);
    run.create(client, key("other"));
    assert!(run.response(client).unwrap().created);

    let position = run.response(client).unwrap();
    assert!(!position.canceled);
    assert_eq!((position.watch_id, header_of(&position)), (0, 6));

    // The stream is closing, so it confirms no further watcher.
    run.create(client, key("copied/late"));
    assert_eq!(run.response(client), None);
    assert_eq!(
        run.clients[client].stream.error(),
        Some(StreamError::Source)
    );
}

#[test]
fn remote_watchers_are_reported_as_unsynced_only_if_they_can_return_to_the_copy() {
    let mut run = copy_of(Vec::new);
    let client = run.client();
    run.create(client, from(2, key("copied/busy")));
    run.create(client, from(3, key("other")));

    let mut reports = Vec::new();
    run.hub.streams()[0].watchers(&mut |report| {
        reports.push((report.id, report.state, report.cursor.get()));
    });
    assert_eq!(
        reports,
        [(0, WatcherState::Unsynced, 2), (1, WatcherState::Synced, 3)]
    );
}
