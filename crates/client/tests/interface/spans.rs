//! Tests of tracing spans, as received by a subscriber.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use stentor_client::{KeyRange, WatchItem};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::DefaultGuard;
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

use crate::harness::TestServer;

/// A span. Each field is recorded only once, since many subscribers would print it again.
#[derive(Clone, Debug, Default)]
struct Seen {
    name: &'static str,
    fields: BTreeMap<&'static str, String>,
    events: Vec<String>,
    closed: bool,
}

impl Visit for Seen {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let previous = self.fields.insert(field.name(), format!("{value:?}"));
        assert_eq!(previous, None, "{field} is recorded again");
    }
}

/// Keeps all spans of the client.
#[derive(Clone, Default)]
struct Listener(Arc<Mutex<Spans>>);

#[derive(Default)]
struct Spans {
    all: Vec<Seen>,
    /// Number of handles of each span.
    held: Vec<usize>,
    entered: Vec<usize>,
}

fn place(id: &Id) -> usize {
    id.into_u64() as usize - 1
}

impl Listener {
    fn of(&self, name: &str) -> Vec<Seen> {
        self.0
            .lock()
            .unwrap()
            .all
            .iter()
            .filter(|span| span.name == name)
            .cloned()
            .collect()
    }

    fn only(&self, name: &str) -> Seen {
        let found = self.of(name);
        assert_eq!(found.len(), 1, "{found:?}");
        found[0].clone()
    }
}

/// Listens on this thread.
fn listen() -> (Listener, DefaultGuard) {
    // Second subscriber. With only one, `tracing` caches globally whether the first thread that uses a span is
    // interested in it.
    static ANOTHER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Listener::default()));
    LazyLock::force(&ANOTHER);
    let listener = Listener::default();
    (listener.clone(), tracing::subscriber::set_default(listener))
}

impl Subscriber for Listener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == "stentor_client" && *metadata.level() <= Level::DEBUG
    }

    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        let mut seen = Seen {
            name: attributes.metadata().name(),
            ..Seen::default()
        };
        attributes.record(&mut seen);
        let spans = &mut *self.0.lock().unwrap();
        spans.all.push(seen);
        spans.held.push(1);
        Id::from_u64(spans.all.len() as u64)
    }

    fn record(&self, id: &Id, values: &Record<'_>) {
        values.record(&mut self.0.lock().unwrap().all[place(id)]);
    }

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        struct Message(String);
        impl Visit for Message {
            fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
                match field.name() {
                    "message" => write!(self.0, "{value:?}").unwrap(),
                    "from" => write!(self.0, " from {value:?}").unwrap(),
                    _ => {}
                }
            }
        }
        let mut message = Message(String::new());
        event.record(&mut message);
        let spans = &mut *self.0.lock().unwrap();
        let within = spans
            .entered
            .last()
            .copied()
            .expect("each event is within a span");
        spans.all[within].events.push(message.0);
    }

    fn enter(&self, id: &Id) {
        self.0.lock().unwrap().entered.push(place(id));
    }

    fn exit(&self, id: &Id) {
        assert_eq!(self.0.lock().unwrap().entered.pop(), Some(place(id)));
    }

    fn clone_span(&self, id: &Id) -> Id {
        self.0.lock().unwrap().held[place(id)] += 1;
        id.clone()
    }

    fn try_close(&self, id: Id) -> bool {
        let spans = &mut *self.0.lock().unwrap();
        spans.held[place(&id)] -= 1;
        spans.all[place(&id)].closed = spans.held[place(&id)] == 0;
        spans.all[place(&id)].closed
    }
}

#[tokio::test(start_paused = true)]
async fn calls_and_connections_have_spans() {
    let server = TestServer::start().await;
    let (listener, _listening) = listen();
    server.client().put("key", "secret").await.unwrap();
    let call = listener.only("call");
    assert_eq!(
        (&*call.fields["request"], &*call.fields["tries"]),
        ("\"PutRequest\"", "1")
    );
    assert!(call.closed);
    let dial = listener.only("dial");
    assert_eq!(dial.fields["endpoint"], call.fields["endpoint"]);
    let all = format!("{:?}", listener.0.lock().unwrap().all);
    assert!(!all.contains("secret"), "{all}");
}

#[tokio::test(start_paused = true)]
async fn call_spans_contain_the_endpoint() {
    let server = TestServer::start().await;
    server.open("b:1");
    // No server listens on the first address.
    let client = server.by_address(&["a:1", "b:1"]).build().unwrap();
    let (listener, _listening) = listen();

    for _ in 0..2 {
        client.get("key").await.unwrap();
    }

    assert!(listener.of("call").iter().all(|call| call.closed));
    for call in listener.of("call") {
        assert_eq!(
            (&*call.fields["request"], &*call.fields["endpoint"]),
            ("\"RangeRequest\"", "b:1")
        );
    }
    assert!(
        listener
            .of("dial")
            .iter()
            .any(|dial| dial.fields["endpoint"] == "a:1" && dial.closed)
    );
}

#[tokio::test(start_paused = true)]
async fn a_watch_has_one_span() {
    let server = TestServer::start().await;
    let client = server.client();
    let (listener, _listening) = listen();

    let mut watch = client
        .watch(KeyRange::prefix("a/"))
        .notices()
        .await
        .unwrap();
    let begun = listener.only("watch");
    assert_eq!(begun.fields["range"], "[\"a/\", \"a0\")");
    assert_eq!(begun.events, ["the watch is served from 2"]);

    server.put("a/1", "secret").await;
    watch.next().await.unwrap().unwrap();
    server.network.cut();
    while !matches!(watch.next().await, Some(Ok(WatchItem::Resumed { .. }))) {}

    let resumed = listener.only("watch");
    let events = [
        "the watch is served from 2",
        "the watch is interrupted",
        "the watch is served from 3",
    ];
    assert_eq!(resumed.events, events);
    assert!(!resumed.closed);

    drop(watch);
    drop(client);
    // Waits until the client's task has dropped the watcher.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(listener.only("watch").closed);
}

#[tokio::test(start_paused = true)]
async fn failed_watches_record_the_error_in_their_span() {
    let server = TestServer::start().await;
    for _ in 0..4 {
        server.put("a", "1").await;
    }
    server
        .compact(stentor_client::Revision::new(4).unwrap())
        .await;
    let client = server.client();
    let (listener, _listening) = listen();
    client
        .watch(KeyRange::key("a"))
        .from(stentor_client::Revision::new(2).unwrap())
        .await
        .unwrap_err();
    let failed = listener.only("watch");
    assert_eq!(failed.events.last().unwrap(), "the watch ends");
    assert!(failed.closed);
}
