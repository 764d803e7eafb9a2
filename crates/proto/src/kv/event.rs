use crate::kv::{KeyValue, Namespace, Revision};
use crate::mvccpb::{self, event::EventType};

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
#[non_exhaustive]
pub enum Prev {
    /// The watch doesn't have the option `prev_kv`.
    NotAsked,
    /// The event created the key.
    Created,
    /// The store doesn't have the previous pair any more. Also reported for a key that was created and deleted in the
    /// same revision.
    Compacted,
    /// Pair before the event.
    Value(KeyValue),
}

impl WatchEvent {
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
    #[doc(hidden)]
    pub fn without(self, bytes: usize) -> WatchEvent {
        let prev = match self.prev {
            Prev::Value(pair) => Prev::Value(pair.without(bytes)),
            other => other,
        };
        WatchEvent {
            kind: self.kind,
            kv: self.kv.without(bytes),
            prev,
        }
    }

    /// Returns the approximate size in memory.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        let prev = match &self.prev {
            Prev::Value(kv) => kv.bytes(),
            _ => size_of::<KeyValue>(),
        };
        self.kv.bytes() + prev
    }
}

impl Namespace {
    /// Converts the message of the protocol. `None` if the pair is missing, which no server should send.
    pub fn event(&self, event: mvccpb::Event, prev_asked: bool) -> Option<WatchEvent> {
        let kind = match EventType::try_from(event.r#type) {
            Ok(EventType::Put) => EventKind::Put,
            Ok(EventType::Delete) => EventKind::Delete,
            Err(_) => EventKind::Unknown,
        };
        let kv = self.pair(event.kv?);

        let prev = match event.prev_kv {
            Some(prev) => Prev::Value(self.pair(prev)),
            None if !prev_asked => Prev::NotAsked,
            None if kind == EventKind::Put && kv.create_revision() == kv.mod_revision() => {
                Prev::Created
            }
            None => Prev::Compacted,
        };
        Some(WatchEvent { kind, kv, prev })
    }
}
