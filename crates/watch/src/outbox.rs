//! Destination and encoding of responses.
//!
//! A response is `WatchResponse { header, watch_id, ..., events }`. An event is the same for all watchers and was
//! encoded when it was written to the store. Only the head of some ten bytes differs, so delivering an event is a copy.

use prost::encoding::{encode_varint, encoded_len_varint};
use stentor_mvcc::{ChangeId, Record};

/// Receives the encoded responses of a stream. A transport adds its own framing.
///
/// Responses can have any size. A response that doesn't fit is passed on in pieces, over several calls of
/// [`crate::engine::WatchStream::fill`], so an outbox never needs more room than the transport wants to send at a time.
pub trait Outbox {
    /// Returns the number of bytes that can be accepted now. At 0, the stream stops until it is asked to fill the
    /// outbox again.
    fn room(&self) -> usize;

    /// Begins a response, a protobuf `WatchResponse` of `len` bytes. The bytes follow through [`Outbox::put`].
    fn begin(&mut self, len: usize);

    /// Appends the next bytes of the response.
    fn put(&mut self, bytes: &[u8]);
}

/// Maximum size in bytes of a response that is encoded at once. If the outbox has no room, at most this much is
/// buffered. A larger response is encoded in pieces of this size, and only its position in history is remembered
/// between them.
pub(crate) const PIECE_BYTES: usize = 40 << 10;

/// Maximum size in bytes of the events in one message: gRPC's 32-bit length limit, less 1 KiB for the other fields.
pub(crate) const MAX_EVENTS_BYTES: usize = u32::MAX as usize - (1 << 10);

// Protobuf tags are `field_number << 3 | wire_type`. The two-byte constants also include the value 1.
const WATCH_ID_TAG: u8 = 2 << 3;
/// The field `fragment = true`, which follows the head of each fragment but the last.
pub(crate) const FRAGMENT: [u8; 2] = [7 << 3, 1];
const EVENT_TAG: u8 = 11 << 3 | 2;
const DELETE_TYPE: [u8; 2] = [1 << 3, 1];
const PAIR_TAG: u8 = 2 << 3 | 2;
const PREVIOUS_TAG: u8 = 3 << 3 | 2;

/// Position, number and size of the events of a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EventRange {
    pub(crate) first: ChangeId,
    pub(crate) last: ChangeId,
    pub(crate) count: usize,
    /// Encoded size.
    pub(crate) bytes: usize,
}

impl EventRange {
    /// Returns `events` with the event of `record` appended. `previous_len` is the size of its previous pair in bytes.
    pub(crate) fn extended(
        events: Option<EventRange>,
        record: &Record,
        previous_len: Option<usize>,
    ) -> EventRange {
        let bytes = EncodedEvent::len_with(record, previous_len);
        match events {
            Some(events) => EventRange {
                first: events.first,
                last: record.id,
                count: events.count + 1,
                bytes: events.bytes + bytes,
            },
            None => EventRange {
                first: record.id,
                last: record.id,
                count: 1,
                bytes,
            },
        }
    }
}

/// The protobuf tags and lengths that precede a part of an event, in a small buffer on the stack.
#[derive(Clone, Copy, Default)]
struct FieldHead {
    bytes: [u8; 24],
    len: u8,
}

impl FieldHead {
    fn push(&mut self, bytes: &[u8]) {
        // The buffer only contains tags and lengths, at most 4 + 3 * 5 bytes, so this is in bounds.
        let at = usize::from(self.len);
        self.bytes[at..at + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len() as u8;
    }

    fn push_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.push(&[value as u8 | 0x80]);
            value >>= 7;
        }
        self.push(&[value as u8]);
    }

    fn as_slice(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

/// An event as a field of a response, in parts that are copied without encoding them again.
pub(crate) struct EncodedEvent<'a> {
    head: FieldHead,
    pair: &'a [u8],
    previous_head: FieldHead,
    previous: &'a [u8],
}

impl<'a> EncodedEvent<'a> {
    pub(crate) fn new(record: &'a Record, previous: Option<&'a [u8]>) -> EncodedEvent<'a> {
        let (head, previous_head) = EncodedEvent::heads(record, previous.map(<[u8]>::len));
        EncodedEvent {
            head,
            pair: record.encoded_pair(),
            previous_head,
            previous: previous.unwrap_or_default(),
        }
    }

    /// Returns the encoded length of an event. `previous_len` is the size of its previous pair in bytes.
    pub(crate) fn len_with(record: &Record, previous_len: Option<usize>) -> usize {
        let kind_len = if record.is_delete() {
            DELETE_TYPE.len()
        } else {
            0
        };
        let pair_len = field_len(record.encoded_pair().len());
        field_len(kind_len + pair_len + previous_len.map_or(0, field_len))
    }

    /// Returns the encoded bytes that precede the key-value pair and the previous pair.
    fn heads(record: &Record, previous_len: Option<usize>) -> (FieldHead, FieldHead) {
        let pair: &[u8] = record.encoded_pair();

        let mut previous_head = FieldHead::default();
        if let Some(len) = previous_len {
            previous_head.push(&[PREVIOUS_TAG]);
            previous_head.push_varint(len as u64);
        }

        let mut pair_head = FieldHead::default();
        if record.is_delete() {
            pair_head.push(&DELETE_TYPE);
        }
        pair_head.push(&[PAIR_TAG]);
        pair_head.push_varint(pair.len() as u64);

        let len = usize::from(pair_head.len)
            + pair.len()
            + usize::from(previous_head.len)
            + previous_len.unwrap_or(0);
        let mut head = FieldHead::default();
        head.push(&[EVENT_TAG]);
        head.push_varint(len as u64);
        head.push(pair_head.as_slice());

        (head, previous_head)
    }

    pub(crate) fn len(&self) -> usize {
        usize::from(self.head.len)
            + self.pair.len()
            + usize::from(self.previous_head.len)
            + self.previous.len()
    }

    /// Returns the bytes of the event, in order.
    #[inline]
    fn slices(&self) -> [&[u8]; 4] {
        [
            self.head.as_slice(),
            self.pair,
            self.previous_head.as_slice(),
            self.previous,
        ]
    }

    pub(crate) fn append_to(&self, out: &mut Vec<u8>) {
        out.reserve(self.len());
        for slice in self.slices() {
            out.extend_from_slice(slice);
        }
    }

    /// Appends at most `max` bytes of the event, starting at offset `skip`.
    pub(crate) fn append_part(&self, mut skip: usize, mut max: usize, out: &mut Vec<u8>) {
        for slice in self.slices() {
            let rest = slice.get(skip..).unwrap_or_default();
            skip = skip.saturating_sub(slice.len());

            let taken = &rest[..max.min(rest.len())];
            out.extend_from_slice(taken);
            max -= taken.len();
        }
    }
}

/// Returns the encoded length of a field with `len` bytes of content: its tag, its length and the content.
#[inline]
fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

/// Appends the head of a response, which precedes its events. `header` is the encoded header field.
pub(crate) fn append_head(out: &mut Vec<u8>, header: &[u8], watch_id: i64) {
    out.extend_from_slice(header);
    if watch_id != 0 {
        out.push(WATCH_ID_TAG);
        encode_varint(watch_id as u64, out);
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use stentor_mvcc::ChangeId;
    use stentor_proto::Revision;
    use stentor_proto::etcdserverpb::{ResponseHeader, WatchResponse};
    use stentor_proto::mvccpb::{Event, KeyValue};

    use super::*;

    fn id(sub: u32) -> ChangeId {
        ChangeId {
            revision: Revision::new(900).unwrap(),
            sub,
        }
    }

    fn pair(value_bytes: usize) -> KeyValue {
        KeyValue {
            key: "key".into(),
            value: vec![7; value_bytes].into(),
            mod_revision: 900,
            ..KeyValue::default()
        }
    }

    fn records() -> Vec<Record> {
        vec![
            Record::put(id(0), 1, None, &pair(0)),
            Record::put(id(1), 1, None, &pair(70_000)),
            Record::delete(id(2), 1, None, "gone".into()),
        ]
    }

    #[test]
    fn encoded_events_equal_prost() {
        let old = KeyValue {
            key: "key".into(),
            value: "old".into(),
            ..KeyValue::default()
        };
        for previous in [None, Some(old)] {
            for watch_id in [0, 5, 300, -4] {
                for fragment in [false, true] {
                    let response = WatchResponse {
                        watch_id,
                        fragment,
                        ..Default::default()
                    };
                    assert_encoded_like_prost(response, previous.as_ref());
                }
            }
        }
    }

    /// Adds a header and events to `response`, and compares both ways of encoding it.
    fn assert_encoded_like_prost(mut response: WatchResponse, previous: Option<&KeyValue>) {
        response.header = Some(ResponseHeader {
            cluster_id: 1 << 60,
            revision: 900,
            ..ResponseHeader::default()
        });
        let only_header = WatchResponse {
            header: response.header,
            ..Default::default()
        };

        let mut ours = Vec::new();
        append_head(&mut ours, &only_header.encode_to_vec(), response.watch_id);
        if response.fragment {
            ours.extend(FRAGMENT);
        }

        let encoded_previous = previous.map(Message::encode_to_vec);
        let previous_len = encoded_previous.as_ref().map(Vec::len);
        for record in records() {
            let event = EncodedEvent::new(&record, encoded_previous.as_deref());
            let before = ours.len();
            event.append_to(&mut ours);
            assert_eq!(ours.len() - before, event.len());
            assert_eq!(event.len(), EncodedEvent::len_with(&record, previous_len));

            response.events.push(Event {
                r#type: i32::from(record.is_delete()),
                kv: Some(record.pair().unwrap()),
                prev_kv: previous.cloned(),
            });
        }

        assert_eq!(ours, response.encode_to_vec());
    }

    #[test]
    fn event_parts_join_to_the_whole_event() {
        for record in records() {
            let event = EncodedEvent::new(&record, Some(b"what was there before"));
            let mut whole = Vec::new();
            event.append_to(&mut whole);
            for size in [1, 3, 17, 1000, 1 << 20] {
                let mut parts = Vec::new();
                while parts.len() < event.len() {
                    let before = parts.len();
                    event.append_part(before, size, &mut parts);
                    assert!(parts.len() > before && parts.len() - before <= size);
                }
                assert!(parts == whole);
            }
        }
    }
}
