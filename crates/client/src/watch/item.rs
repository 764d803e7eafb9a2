use std::time::{Duration, Instant};

use stentor_proto::mvccpb::{self, event::EventType};

use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::keyspace::{KeyValue, Revision};

/// Item of a [`Watch`](crate::Watch).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum WatchItem {
    /// Changes in order. Each revision is complete.
    Events(Batch),
    /// Progress notification: every event up to this revision was delivered. Only with
    /// [`progress`](crate::request::WatchBuilder::progress).
    Progress(Revision),
    /// Delivery is interrupted, and will resume automatically. Only with
    /// [`notices`](crate::request::WatchBuilder::notices).
    Interrupted(Interruption),
    /// Delivery has resumed where it was interrupted. Only with [`notices`](crate::request::WatchBuilder::notices).
    Resumed {
        /// The new endpoint of the stream.
        endpoint: Endpoint,
        /// Duration of the interruption.
        gap: Duration,
    },
    /// A message of the server. Only with [`with_responses`](crate::request::WatchBuilder::with_responses).
    #[cfg(feature = "raw")]
    Response(Box<stentor_proto::etcdserverpb::WatchResponse>),
}

/// Reason why a [`Watch`](crate::Watch) is interrupted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Interruption {
    /// The stream broke.
    Broken {
        /// Reason.
        error: Error,
        /// Time of the server's last sign of life. It can take several seconds to notice that a server is silent.
        since: Instant,
    },
    /// The program takes events too slowly and the buffer is full. The rest is read from the server again once half of
    /// the buffer is free.
    SlowConsumer,
    /// The stream was moved away from an endpoint that was removed.
    Moved,
}

/// Changes of one or several revisions, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    events: Vec<WatchEvent>,
    revision: Revision,
}

/// Change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    kind: EventKind,
    kv: KeyValue,
    prev: Prev,
}

/// Kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum EventKind {
    /// The key was created or changed.
    Put,
    /// The key was deleted. The pair contains only the key and the revision of the deletion.
    Delete,
    /// Unknown to this version of the library.
    Unknown,
}

/// The pair as it was before an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Prev {
    /// Not requested; see [`prev_kv`](crate::request::WatchBuilder::prev_kv).
    NotAsked,
    /// The event created the key.
    Created,
    /// The server doesn't have the previous pair any more. Also reported for a key that was created and deleted in the
    /// same revision.
    Compacted,
    /// Pair before the event.
    Value(KeyValue),
}

impl WatchItem {
    /// Removes a prefix of this length from all keys.
    pub(crate) fn without(self, bytes: usize) -> WatchItem {
        match self {
            WatchItem::Events(mut batch) if bytes > 0 => {
                batch.events = batch.events.into_iter().map(|event| event.without(bytes)).collect();
                WatchItem::Events(batch)
            }
            other => other,
        }
    }
}

impl Batch {
    /// Creates a batch of ordered events, the last of which has this revision.
    pub(crate) fn new(events: Vec<WatchEvent>, revision: Revision) -> Batch {
        Batch { events, revision }
    }

    /// Returns the events in order.
    pub fn events(&self) -> &[WatchEvent] {
        &self.events
    }

    /// Returns the events in order.
    pub fn iter(&self) -> std::slice::Iter<'_, WatchEvent> {
        self.events.iter()
    }

    /// Returns the revision of the last event. A program that has processed the batch can continue
    /// [after](crate::request::WatchBuilder::after) this revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the events grouped by revision. The events of a revision were applied atomically.
    pub fn revisions(&self) -> impl Iterator<Item = (Revision, &[WatchEvent])> {
        let same = |a: &WatchEvent, b: &WatchEvent| a.revision() == b.revision();
        self.events.chunk_by(same).filter_map(|events| Some((events.first()?.revision(), events)))
    }
}

impl IntoIterator for Batch {
    type Item = WatchEvent;
    type IntoIter = std::vec::IntoIter<WatchEvent>;

    fn into_iter(self) -> Self::IntoIter {
        self.events.into_iter()
    }
}

impl<'a> IntoIterator for &'a Batch {
    type Item = &'a WatchEvent;
    type IntoIter = std::slice::Iter<'a, WatchEvent>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl WatchEvent {
    /// Converts the message of the protocol. `None` if the pair is missing, which no server should send.
    pub(crate) fn read(event: mvccpb::Event, prev_asked: bool) -> Option<WatchEvent> {
        let kind = match EventType::try_from(event.r#type) {
            Ok(EventType::Put) => EventKind::Put,
            Ok(EventType::Delete) => EventKind::Delete,
            Err(_) => EventKind::Unknown,
        };
        let kv = KeyValue::read(event.kv?);
        let prev = match event.prev_kv {
            Some(prev) => Prev::Value(KeyValue::read(prev)),
            None if !prev_asked => Prev::NotAsked,
            None if kind == EventKind::Put && kv.create_revision() == kv.mod_revision() => Prev::Created,
            None => Prev::Compacted,
        };
        Some(WatchEvent { kind, kv, prev })
    }

    /// Returns the kind of the change.
    pub fn kind(&self) -> EventKind {
        self.kind
    }

    /// Returns whether the key was created or changed.
    pub fn is_put(&self) -> bool {
        self.kind == EventKind::Put
    }

    /// Returns whether the key was deleted.
    pub fn is_delete(&self) -> bool {
        self.kind == EventKind::Delete
    }

    /// Returns the pair after the change. For a deletion it contains only the key and the revision.
    pub fn kv(&self) -> &KeyValue {
        &self.kv
    }

    /// Returns the pair after the change. For a deletion it contains only the key and the revision.
    pub fn into_kv(self) -> KeyValue {
        self.kv
    }

    /// Returns the pair before the event.
    pub fn prev(&self) -> &Prev {
        &self.prev
    }

    /// Returns the revision of the event.
    pub fn revision(&self) -> Revision {
        self.kv.mod_revision()
    }

    /// Removes a prefix of this length from the keys.
    pub(crate) fn without(self, bytes: usize) -> WatchEvent {
        let prev = match self.prev {
            Prev::Value(pair) => Prev::Value(pair.without(bytes)),
            other => other,
        };
        WatchEvent { kind: self.kind, kv: self.kv.without(bytes), prev }
    }

    /// Returns the approximate size in memory.
    pub(crate) fn bytes(&self) -> usize {
        let prev = match &self.prev {
            Prev::Value(kv) => kv.bytes(),
            _ => size_of::<KeyValue>(),
        };
        self.kv.bytes() + prev
    }
}
