//! Converts key-value pairs and ranges between the types of the client and those of the protocol.

use stentor_client::{EventKind, KeyValue, Prev, WatchEvent};
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::{KeyInterval, RangeEnd, mvccpb};

pub(crate) fn to_wire(pair: &KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: pair.key().clone(),
        value: pair.value().clone(),
        create_revision: pair.create_revision().get(),
        mod_revision: pair.mod_revision().get(),
        version: i64::try_from(pair.version()).unwrap_or(i64::MAX),
        lease: pair.lease().map_or(0, |lease| lease.get()),
    }
}

pub(crate) fn to_client_range(range: &KeyInterval) -> stentor_client::KeyRange {
    let start = range.start().clone();
    match range.end() {
        RangeEnd::Single => stentor_client::KeyRange::key(start),
        RangeEnd::Before(end) => stentor_client::KeyRange::interval(start, end.clone()),
        RangeEnd::Unbounded => stentor_client::KeyRange::from_key(start),
    }
}

/// Converts an event, unless its kind is unknown.
pub(crate) fn event_to_wire(event: WatchEvent) -> Option<mvccpb::Event> {
    let kind = match event.kind() {
        EventKind::Delete => EventType::Delete,
        EventKind::Put => EventType::Put,
        _ => return None,
    };
    let prev_kv = match event.prev() {
        Prev::Value(pair) => Some(to_wire(pair)),
        _ => None,
    };

    Some(mvccpb::Event {
        r#type: kind as i32,
        kv: Some(to_wire(event.kv())),
        prev_kv,
    })
}
