//! Entries of the audit log, which are queued when a call has its result. Their requests are not decoded yet.

use std::io::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use http::Extensions;
use jiff::Timestamp;
use prost::encoding::{WireType, decode_key, decode_varint};
use stentor_proto::EtcdError;
use stentor_proto::grpc::framing::{PREFIX_BYTES, Prefix};
use stentor_proto::grpc::{Audit, Handling, Method};
use stentor_state::Caller;
use stentor_transport::{CertificateName, ClientId};
use tonic::{Code, Status};

/// Number of bytes kept of a response: enough for the header, and for the id of a new lease or member after it.
const START_BYTES: usize = 128;

/// Maximum number of characters kept of an error, which may quote the request.
const ERROR_CHARS: usize = 256;

/// A call for the audit log.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// Time at which the call began.
    pub(super) time: Timestamp,
    pub(super) method: &'static Method,
    /// Name of the user, if authenticated.
    pub(super) user: Option<Arc<str>>,
    /// True if authentication is enabled, and the caller has no valid credentials.
    pub(super) is_unauthenticated: bool,
    /// Common name of the client's certificate.
    pub(super) certificate: Option<Arc<str>>,
    pub(super) client: ClientId,
    /// Framed messages; none if they were not read. For a watcher, a `RangeRequest` with its keys.
    pub(super) request: Bytes,
    /// True if the service has received the request.
    pub(super) was_served: bool,
    pub(super) outcome: Outcome,
    /// Room that is reserved in the queue, in bytes.
    pub(super) room: usize,
}

/// Result of a call.
#[derive(Clone, Debug)]
pub(super) enum Outcome {
    /// The call succeeded, and its response begins with these bytes.
    Succeeded(ResponseStart),
    Failed(Code, String),
    /// The call ended before its result was known, because the client left or its deadline passed. A write may have
    /// been applied.
    Interrupted,
}

impl Outcome {
    pub(super) fn failed(status: &Status) -> Outcome {
        Outcome::Failed(
            status.code(),
            status.message().chars().take(ERROR_CHARS).collect(),
        )
    }

    pub(super) fn code(&self) -> Code {
        match self {
            Outcome::Succeeded(_) => Code::Ok,
            Outcome::Failed(code, _) => *code,
            Outcome::Interrupted => Code::Cancelled,
        }
    }
}

impl Entry {
    /// Creates an entry for a call that begins now. There is a `caller` only if the call needs authentication.
    pub(super) fn new(
        method: &'static Method,
        extensions: &Extensions,
        caller: Option<&Caller>,
    ) -> Entry {
        Entry {
            time: Timestamp::now(),
            method,
            user: if let Some(Caller::User(identity)) = caller {
                Some(identity.name.clone())
            } else {
                None
            },
            is_unauthenticated: matches!(caller, Some(Caller::Anonymous | Caller::Unidentified(_))),
            certificate: extensions
                .get()
                .map(|CertificateName(name)| name.clone())
                .filter(|name| !name.is_empty()),
            client: extensions.get().copied().unwrap_or_default(),
            request: Bytes::new(),
            was_served: false,
            outcome: Outcome::Interrupted,
            room: 0,
        }
    }

    /// Returns the approximate memory used by the entry, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Entry>() + self.request.len()
    }

    /// Returns whether the call may take any time until it is recorded.
    pub(super) fn is_open_ended(&self) -> bool {
        self.method.waits()
            || matches!(self.method.relay, Handling::Watch | Handling::ForwardStream)
    }

    /// Returns whether it is certain that the call has changed nothing, and has shown nothing that needs a permission.
    pub(super) fn has_no_effect(&self) -> bool {
        let Method { name, audit, .. } = *self.method;
        let code = self.outcome.code();
        if code == Code::Ok {
            return self.is_unauthenticated
                && matches!(name, "AuthStatus" | "Status" | "RelayStatus");
        }
        let can_write = self.was_served
            && !self.is_unauthenticated
            && audit == Audit::Always
            && name != "Authenticate";
        // A call that waits can be refused after it has put its key.
        !can_write || (!self.method.waits() && (code == Code::InvalidArgument || self.is_refused()))
    }

    /// Returns whether the call failed because the client couldn't be authenticated or lacked a permission.
    pub(super) fn is_refused(&self) -> bool {
        let Outcome::Failed(_, error) = &self.outcome else {
            return false;
        };
        matches!(
            EtcdError::from_text(error),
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

/// Beginning of a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResponseStart {
    bytes: [u8; START_BYTES],
    length: usize,
}

impl Default for ResponseStart {
    fn default() -> ResponseStart {
        ResponseStart {
            bytes: [0; START_BYTES],
            length: 0,
        }
    }
}

impl ResponseStart {
    /// Adds received data, as far as there is room.
    pub(super) fn push(&mut self, data: &[u8]) {
        // Writing to a slice stops at its end, and can't fail.
        self.length += (&mut self.bytes[self.length..]).write(data).unwrap_or(0);
    }

    /// Returns whether the beginning of the first message is complete.
    pub(super) fn is_complete(&self) -> bool {
        let prefix = self.bytes.get(..self.length).and_then(Prefix::read);
        prefix.is_some_and(|prefix| self.length >= prefix.framed_length().min(START_BYTES))
    }

    /// Returns the first message, or its beginning.
    pub(super) fn message(&self) -> Fields<'_> {
        Fields(
            self.bytes
                .get(PREFIX_BYTES..self.length)
                .unwrap_or_default(),
        )
    }
}

/// The fields of an encoded message, of which the end may be missing.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    /// Returns a number.
    pub(super) fn number(self, tag: u32) -> Option<u64> {
        Some(self.find((tag, WireType::Varint))?.0)
    }

    /// Returns the fields of a nested message.
    pub(super) fn nested(self, tag: u32) -> Option<Fields<'a>> {
        Some(Fields(self.find((tag, WireType::LengthDelimited))?.1))
    }

    /// Returns the number that follows the key of a field, and the content if that number is a length.
    fn find(self, wanted: (u32, WireType)) -> Option<(u64, &'a [u8])> {
        let mut rest = self.0;
        while !rest.is_empty() {
            let (tag, wire_type) = decode_key(&mut rest).ok()?;
            let number = decode_varint(&mut rest).ok()?;
            let length = match wire_type {
                WireType::Varint => 0,
                WireType::LengthDelimited => rest.len().min(usize::try_from(number).ok()?),
                // The responses don't begin with fields of other types.
                _ => return None,
            };
            let content = rest.split_off(..length)?;
            if (tag, wire_type) == wanted {
                return Some((number, content));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use stentor_proto::etcdserverpb::{Member, MemberAddResponse, ResponseHeader};

    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    impl Entry {
        pub(in crate::ops::audit) fn of_put(address: u8, connection: u64) -> Entry {
            let client = ClientId::new(([10, 0, 0, address], 1).into(), connection);
            Entry {
                client,
                ..Entry::new(
                    crate::ops::audit::audited("/etcdserverpb.KV/Put").unwrap(),
                    &Extensions::new(),
                    None,
                )
            }
        }
    }

    #[test]
    fn the_beginning_of_a_response_has_its_revision_and_id() {
        let most = u64::MAX;
        let header = ResponseHeader {
            cluster_id: most,
            member_id: most,
            revision: i64::MAX,
            raft_term: most,
        };
        let member = Member {
            id: most,
            name: "m".repeat(200),
            ..Member::default()
        };
        let response = MemberAddResponse {
            header: Some(header),
            member: Some(member),
            members: Vec::new(),
        };
        let bytes = framed(&response.encode_to_vec());
        for piece in [1, PREFIX_BYTES, bytes.len()] {
            let mut start = ResponseStart::default();
            for data in bytes.chunks(piece) {
                assert!(!start.is_complete() || start.length == START_BYTES);
                start.push(data);
            }
            assert!(start.is_complete());
            assert_eq!(
                start.message().nested(1).unwrap().number(3),
                Some(i64::MAX as u64)
            );
            assert_eq!(start.message().nested(2).unwrap().number(1), Some(most));
            assert_eq!(start.message().number(4), None);
        }
    }

    #[test]
    fn an_empty_response_is_complete() {
        let mut start = ResponseStart::default();
        assert!(!start.is_complete());
        start.push(&framed(&[]));
        assert!(start.is_complete() && start.message().number(1).is_none());
    }
}
