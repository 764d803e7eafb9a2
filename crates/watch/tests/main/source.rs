//! Watchers that receive their events from the source of a copied store.

use std::sync::Arc;
use std::task::{Context, Poll};

use prost::Message;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::mvccpb::{Event, KeyValue};
use stentor_proto::{KeyInterval, Revision};
use stentor_watch::engine::{
    HubOptions, PermissionCheck, RelaySource, SourceItem, SourceWatch, StreamOptions,
};

use crate::requests::{from, key};
use crate::run::Run;

/// A source that has the same event for every watcher.
#[derive(Clone)]
struct OneEvent(Option<Event>);

impl RelaySource for OneEvent {
    fn is_copied(&self, range: &KeyInterval) -> bool {
        range.start().starts_with(b"copied/")
    }

    fn watch(&self, _: WatchCreateRequest) -> Box<dyn SourceWatch> {
        Box::new(self.clone())
    }

    fn void_below(&self) -> Option<Revision> {
        None
    }

    fn permissions_version(&self) -> u64 {
        0
    }

    fn check_permissions(&self, _: Vec<KeyInterval>) -> PermissionCheck {
        Box::pin(async { Some(Vec::new()) })
    }
}

impl SourceWatch for OneEvent {
    fn poll_next(&mut self, _: &mut Context<'_>) -> Poll<SourceItem> {
        self.0.take().map_or(Poll::Pending, |event| {
            Poll::Ready(SourceItem::Events(vec![event]))
        })
    }

    fn request_progress(&mut self) {}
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
    let options = StreamOptions {
        source: Some(Arc::new(OneEvent(Some(event)))),
        ..StreamOptions::default()
    };
    let mut run = Run::new(HubOptions::default(), options);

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
    let event = Event {
        kv: Some(KeyValue {
            mod_revision: 9,
            ..KeyValue::default()
        }),
        ..Event::default()
    };
    let options = StreamOptions {
        source: Some(Arc::new(OneEvent(Some(event)))),
        ..StreamOptions::default()
    };
    let mut run = Run::new(HubOptions::default(), options);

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

/// Returns a copy at revision 4 that is compacted at 3. Its source has one event at `mod_revision`, and never reports
/// progress.
fn copy_with_source_event(mod_revision: i64) -> Run {
    let event = Event {
        kv: Some(KeyValue {
            mod_revision,
            ..KeyValue::default()
        }),
        ..Event::default()
    };
    let options = StreamOptions {
        source: Some(Arc::new(OneEvent(Some(event)))),
        ..StreamOptions::default()
    };
    let mut run = Run::new(HubOptions::default(), options);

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
