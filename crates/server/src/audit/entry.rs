//! Entries of the audit log, recorded when a call has been answered. Their requests are not decoded yet.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::Extensions;
use jiff::Timestamp;
use parking_lot::Mutex;
use prost::encoding::{WireType, decode_key, decode_varint};
use stentor_dataplane::caller;
use stentor_grpc::Method;
use stentor_grpc::framing::{self, PREFIX_BYTES, Prefix};
use stentor_proto::{EtcdError, KeyRange, RangeEnd};
use stentor_state::Caller;
use stentor_transport::{CertificateName, ClientId};
use tonic::Status;

/// Number of bytes kept of a response: enough for the header, and for the id of a new lease or member after it.
const ANSWER_BYTES: usize = 128;

/// Maximum size of a message that is copied. A reference to a small message would keep the buffer in memory in which it
/// was received, which may be much larger.
const COPIED_BYTES: usize = 16 << 10;

/// A call for the audit log.
#[derive(Debug)]
pub(super) struct Entry {
    /// Time at which the call began.
    pub(super) time: Timestamp,
    pub(super) method: &'static Method,
    /// Name of the user, if authenticated.
    pub(super) user: Option<Arc<str>>,
    /// Common name of the client's certificate.
    pub(super) certificate: Option<Arc<str>>,
    pub(super) remote: Option<SocketAddr>,
    pub(super) request: Request,
    pub(super) outcome: Outcome,
}

/// Request of a call.
#[derive(Debug)]
pub(super) enum Request {
    /// The call was refused before its message was read.
    Unread,
    Message(Arc<Message>),
    /// Watcher of a watch call.
    Watcher(KeyRange),
}

/// Result of a call.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The call succeeded, and its response begins with these bytes.
    Answered(Answer),
    Failed(Box<Status>),
    /// The call ended before its result was known, because the client left or its deadline passed. A write may have
    /// been applied.
    Unanswered,
}

impl Entry {
    /// Creates an entry for a call that begins now. The extensions of its request identify the client.
    pub(super) fn new(method: &'static Method, extensions: &Extensions, request: Request) -> Entry {
        let user = match caller(extensions) {
            Caller::User(identity) => Some(identity.name),
            Caller::Anonymous | Caller::Unidentified(_) | Caller::Member => None,
        };
        Entry {
            time: Timestamp::now(),
            method,
            user,
            certificate: extensions.get().map(|CertificateName(name)| name.clone()).filter(|name| !name.is_empty()),
            remote: extensions.get::<ClientId>().map(|client| client.peer()),
            request,
            outcome: Outcome::Unanswered,
        }
    }

    /// Returns the approximate memory used by the entry, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let request = match &self.request {
            Request::Unread => 0,
            Request::Message(message) => message.0.lock().len(),
            Request::Watcher(range) => {
                range.start().len() + if let RangeEnd::Before(end) = range.end() { end.len() } else { 0 }
            }
        };
        size_of::<Entry>() + request
    }

    /// Returns whether the call failed because the client couldn't be authenticated or lacked a permission.
    pub(super) fn is_refused(&self) -> bool {
        let Outcome::Failed(status) = &self.outcome else { return false };
        matches!(
            EtcdError::from_text(status.message()),
            Some(
                EtcdError::AuthFailed
                    | EtcdError::AuthOldRevision
                    | EtcdError::InvalidAuthMgmt
                    | EtcdError::InvalidAuthToken
                    | EtcdError::PermissionDenied
                    | EtcdError::UserEmpty
            )
        )
    }
}

/// Data of a request: whole messages with their prefixes.
#[derive(Debug, Default)]
pub(super) struct Message(Mutex<Bytes>);

impl Message {
    /// Replaces the data.
    pub(super) fn set(&self, data: &Bytes) {
        let data = if data.len() <= COPIED_BYTES { Bytes::copy_from_slice(data) } else { data.clone() };
        *self.0.lock() = data;
    }

    /// Returns the messages without their prefixes.
    pub(super) fn messages(&self) -> impl Iterator<Item = Bytes> + use<> {
        let mut rest = self.0.lock().clone();
        std::iter::from_fn(move || framing::split_first(&mut rest)).map(framing::unframe)
    }
}

/// Beginning of a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Answer {
    bytes: [u8; ANSWER_BYTES],
    length: usize,
}

impl Default for Answer {
    fn default() -> Answer {
        Answer { bytes: [0; ANSWER_BYTES], length: 0 }
    }
}

impl Answer {
    /// Adds received data, as far as there is room.
    pub(super) fn push(&mut self, data: &[u8]) {
        if let Some(room) = self.bytes.get_mut(self.length..) {
            let count = room.len().min(data.len());
            room[..count].copy_from_slice(&data[..count]);
            self.length += count;
        }
    }

    /// Returns whether the beginning of the first message is complete.
    pub(super) fn is_complete(&self) -> bool {
        let prefix = self.bytes.get(..self.length).and_then(Prefix::read);
        prefix.is_some_and(|prefix| self.length >= prefix.framed_length().min(ANSWER_BYTES))
    }

    /// Returns the first message, or its beginning.
    pub(super) fn message(&self) -> Fields<'_> {
        Fields(self.bytes.get(PREFIX_BYTES..self.length).unwrap_or_default())
    }
}

/// The fields of an encoded message, of which the end may be missing.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    /// Returns a number.
    pub(super) fn number(self, tag: u32) -> Option<u64> {
        if let Value::Number(number) = self.find(tag)? { Some(number) } else { None }
    }

    /// Returns the fields of a nested message.
    pub(super) fn nested(self, tag: u32) -> Option<Fields<'a>> {
        if let Value::Bytes(bytes) = self.find(tag)? { Some(Fields(bytes)) } else { None }
    }

    fn find(self, wanted: u32) -> Option<Value<'a>> {
        let mut rest = self.0;
        while !rest.is_empty() {
            let (tag, wire_type) = decode_key(&mut rest).ok()?;
            let number = decode_varint(&mut rest).ok()?;
            let value = match wire_type {
                WireType::Varint => Value::Number(number),
                WireType::LengthDelimited => {
                    let (content, others) = rest.split_at(rest.len().min(usize::try_from(number).ok()?));
                    rest = others;
                    Value::Bytes(content)
                }
                // The responses don't begin with fields of other types.
                _ => return None,
            };
            if tag == wanted {
                return Some(value);
            }
        }
        None
    }
}

/// Value of a field.
enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use stentor_proto::etcdserverpb::{Member, MemberAddResponse, ResponseHeader};

    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    #[test]
    fn the_beginning_of_a_response_has_its_revision_and_id() {
        let most = u64::MAX;
        let header = ResponseHeader { cluster_id: most, member_id: most, revision: i64::MAX, raft_term: most };
        let member = Member { id: most, name: "m".repeat(200), ..Member::default() };
        let response = MemberAddResponse { header: Some(header), member: Some(member), members: Vec::new() };
        let bytes = framed(&response.encode_to_vec());
        for piece in [1, PREFIX_BYTES, bytes.len()] {
            let mut answer = Answer::default();
            for data in bytes.chunks(piece) {
                assert!(!answer.is_complete() || answer.length == ANSWER_BYTES);
                answer.push(data);
            }
            assert!(answer.is_complete());
            assert_eq!(answer.message().nested(1).unwrap().number(3), Some(i64::MAX as u64));
            assert_eq!(answer.message().nested(2).unwrap().number(1), Some(most));
            assert_eq!(answer.message().number(4), None);
        }
    }

    #[test]
    fn an_empty_response_is_complete() {
        let mut answer = Answer::default();
        assert!(!answer.is_complete());
        answer.push(&framed(&[]));
        assert!(answer.is_complete() && answer.message().number(1).is_none());
    }

    #[test]
    fn all_messages_of_a_request_are_found() {
        let message = Message::default();
        assert_eq!(message.messages().count(), 0);
        message.set(&[framed(b"one"), framed(b""), framed(b"three"), vec![0, 0, 0, 0, 9, 1]].concat().into());
        assert_eq!(message.messages().collect::<Vec<_>>(), [&b"one"[..], b"", b"three"]);
    }
}
