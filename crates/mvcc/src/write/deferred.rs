//! Deferred reads: key-value pairs of a write's response are read after the write was committed.
//!
//! Writes are evaluated one at a time, so reading a large range at that point would delay all other writers. Evaluating
//! a request only records which pairs belong to the response: single pairs by change id, ranges together with a view of
//! the state they read. The caller's own task reads them later, or drops them if the caller has gone.

use std::iter::Peekable;
use std::sync::Arc;
use std::{fmt, slice};

use bytes::BufMut;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use stentor_proto::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnResponse, response_op,
};

use self::sealed::Response;
use crate::read::encode::{encode, encode_range};
use crate::read::limits::Cancellable;
use crate::read::source::Source;
use crate::read::state::PublishedState;
use crate::txn::revision_header;
use crate::{ChangeId, Error, ReadLimits, View};

/// Number of records fetched at a time.
const CHUNK: usize = 16;

/// Bytes reserved for the length of a nested protobuf message.
const MAX_LENGTH_BYTES: usize = 5;

/// The response to a put, a delete or a transaction, without the key-value pairs that are read for the response alone:
/// ranges in transactions and previous pairs.
///
/// Like a [`View`], it keeps compaction from deleting records that it may read, so read or drop it soon.
#[derive(Clone)]
pub struct Deferred<R> {
    response: R,
    reads: Option<Arc<Reads>>,
}

/// Reads that complete a response.
struct Reads {
    state: Arc<PublishedState>,
    /// Sorted by operation.
    operations: Vec<OperationReads>,
}

/// Pairs to read for one operation.
pub(crate) struct OperationReads {
    /// Position of the operation in its transaction, counted from 1 in execution order including nested transactions; 0
    /// for a single put or delete.
    pub(crate) operation: usize,
    pub(crate) pairs: Pairs,
}

pub(crate) enum Pairs {
    /// Pairs as written by these changes.
    Changes(Vec<ChangeId>),
    /// A range request, and the state that it reads.
    Range(View, RangeRequest),
}

impl<R: fmt::Debug> fmt::Debug for Deferred<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let missing = self.reads.as_ref().map_or(0, |reads| reads.operations.len());
        f.debug_struct("Deferred").field("response", &self.response).field("missing", &missing).finish()
    }
}

/// A complete response.
impl<R> From<R> for Deferred<R> {
    fn from(response: R) -> Deferred<R> {
        Deferred { response, reads: None }
    }
}

/// Complete responses are equal if their content is. Incomplete ones are only equal to their clones.
impl<R: PartialEq> PartialEq for Deferred<R> {
    fn eq(&self, other: &Deferred<R>) -> bool {
        self.reads.as_ref().map(Arc::as_ptr) == other.reads.as_ref().map(Arc::as_ptr) && self.response == other.response
    }
}

impl<R> Deferred<R> {
    pub(crate) fn new(response: R, state: &Arc<PublishedState>, operations: Vec<OperationReads>) -> Deferred<R> {
        let reads = (!operations.is_empty()).then(|| Arc::new(Reads { state: state.clone(), operations }));
        Deferred { response, reads }
    }

    /// Returns the response without the missing pairs.
    pub fn known(&self) -> &R {
        &self.response
    }

    /// Returns the response without the missing pairs, by value.
    pub fn into_known(self) -> R {
        self.response
    }
}

impl<R: Response> Deferred<R> {
    /// Reads the missing pairs and returns the complete response.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn read(self) -> Result<R, Error> {
        if self.reads.is_none() {
            return Ok(self.response);
        }
        let bytes = self.encode(None, ReadLimits::bytes(usize::MAX))?;
        let bytes = bytes.ok_or_else(|| Error::bug("a response exceeds the largest size"))?;
        R::decode(&bytes[..]).map_err(|error| Error::bug(format!("a response can't be decoded again: {error}")))
    }

    /// Reads the missing pairs and encodes the response as a protobuf message. Its header is `header` with the
    /// response's revision.
    ///
    /// Returns `None` if the message would exceed the size limit. Memory use stays close to that limit, except for
    /// ranges that are sorted or filtered.
    ///
    /// # Errors
    /// Returns `Canceled` if the read was cancelled, or an error of the storage engine.
    pub fn encode_within(&self, header: &ResponseHeader, limits: ReadLimits<'_>) -> Result<Option<Vec<u8>>, Error> {
        self.encode(Some(header), limits)
    }

    fn encode(&self, header: Option<&ResponseHeader>, limits: ReadLimits<'_>) -> Result<Option<Vec<u8>>, Error> {
        let mut encoder = Encoder {
            out: Vec::with_capacity(limits.expected_bytes.max(64)),
            limits,
            reads: self.reads.as_deref().map(|reads| (&*reads.state, reads.operations.iter().peekable())),
            operation: 0,
        };
        match self.response.encode_to(header, &mut encoder) {
            Ok(()) if encoder.missing_any() => Err(Error::bug("a response lacks pairs that were to be read")),
            Ok(()) => Ok(Some(encoder.out)),
            Err(Stop::TooLarge) => Ok(None),
            Err(Stop::Failed(error)) => Err(error),
        }
    }
}

/// Responses with pairs that are read later.
mod sealed {
    use super::{Encoder, Message, ResponseHeader, Stop};

    pub trait Response: Message + Default {
        /// Encodes the response with another header, if there is one.
        fn encode_to(&self, header: Option<&ResponseHeader>, encoder: &mut Encoder<'_>) -> Result<(), Stop>;
    }
}

impl Response for PutResponse {
    fn encode_to(&self, header: Option<&ResponseHeader>, encoder: &mut Encoder<'_>) -> Result<(), Stop> {
        encoder.put(&PutResponse { header: merged(header, self.header), prev_kv: None })
    }
}

impl Response for DeleteRangeResponse {
    fn encode_to(&self, header: Option<&ResponseHeader>, encoder: &mut Encoder<'_>) -> Result<(), Stop> {
        encoder.delete_range(&DeleteRangeResponse {
            header: merged(header, self.header),
            deleted: self.deleted,
            prev_kvs: Vec::new(),
        })
    }
}

impl Response for TxnResponse {
    fn encode_to(&self, header: Option<&ResponseHeader>, encoder: &mut Encoder<'_>) -> Result<(), Stop> {
        encoder.txn(self, merged(header, self.header))
    }
}

/// Returns `header` with the revision of a response's `own` header, or else its own.
fn merged(header: Option<&ResponseHeader>, own: Option<ResponseHeader>) -> Option<ResponseHeader> {
    header.map(|header| ResponseHeader { revision: own.map_or(0, |own| own.revision), ..*header }).or(own)
}

/// Encodes a response while reading its pairs, so that each pair is in memory only once.
pub struct Encoder<'a> {
    out: Vec<u8>,
    limits: ReadLimits<'a>,
    reads: Option<(&'a PublishedState, Peekable<slice::Iter<'a, OperationReads>>)>,
    /// Position of the current operation, as in [`OperationReads::operation`].
    operation: usize,
}

/// Reasons to stop encoding early.
pub enum Stop {
    TooLarge,
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Failed(error)
    }
}

impl<'a> Encoder<'a> {
    fn txn(&mut self, txn: &TxnResponse, header: Option<ResponseHeader>) -> Result<(), Stop> {
        self.append(&TxnResponse { header, succeeded: txn.succeeded, responses: Vec::new() })?;
        txn.responses.iter().try_for_each(|op| self.message(3, |this| this.operation(op)))
    }

    fn operation(&mut self, op: &ResponseOp) -> Result<(), Stop> {
        self.operation += 1;
        match &op.response {
            Some(response_op::Response::ResponseRange(range)) => self.message(1, |this| this.range(range)),
            Some(response_op::Response::ResponsePut(put)) => self.message(2, |this| this.put(put)),
            Some(response_op::Response::ResponseDeleteRange(delete)) => {
                self.message(3, |this| this.delete_range(delete))
            }
            Some(response_op::Response::ResponseTxn(txn)) => self.message(4, |this| this.txn(txn, txn.header)),
            None => Ok(()),
        }
    }

    fn range(&mut self, range: &RangeResponse) -> Result<(), Stop> {
        match self.missing() {
            Some((_, Pairs::Range(view, request))) => {
                let source = Cancellable { state: view.state(), limits: self.limits };
                let header = revision_header(view.revision());
                let room = self.limits.max_bytes.saturating_sub(self.out.len());
                let answer = encode_range(source, request, header, room)?.ok_or(Stop::TooLarge)?;
                self.out.put(answer);
                Ok(())
            }
            Some((state, Pairs::Changes(changes))) => {
                self.append(&RangeResponse { header: range.header, ..RangeResponse::default() })?;
                self.pairs(2, state, changes)?;
                self.append(&RangeResponse { more: range.more, count: range.count, ..RangeResponse::default() })
            }
            None => self.append(range),
        }
    }

    fn put(&mut self, put: &PutResponse) -> Result<(), Stop> {
        self.append(put)?;
        self.previous(2)
    }

    fn delete_range(&mut self, delete: &DeleteRangeResponse) -> Result<(), Stop> {
        self.append(delete)?;
        self.previous(3)
    }

    /// Appends the previous pairs of the current operation, if requested.
    fn previous(&mut self, field: u32) -> Result<(), Stop> {
        match self.missing() {
            Some((state, Pairs::Changes(changes))) => self.pairs(field, state, changes),
            Some((_, Pairs::Range(..))) => Err(Error::bug("a range is read for the response to a write").into()),
            None => Ok(()),
        }
    }

    /// Returns the reads of the current operation.
    fn missing(&mut self) -> Option<(&'a PublishedState, &'a Pairs)> {
        let (state, operations) = self.reads.as_mut()?;
        operations.next_if(|reads| reads.operation == self.operation).map(|reads| (*state, &reads.pairs))
    }

    /// Returns whether there are reads that were not used.
    fn missing_any(&mut self) -> bool {
        self.reads.as_mut().is_some_and(|(_, operations)| operations.peek().is_some())
    }

    fn pairs(&mut self, field: u32, state: &'a PublishedState, changes: &[ChangeId]) -> Result<(), Stop> {
        let source = Cancellable { state, limits: self.limits };
        for chunk in changes.chunks(CHUNK) {
            for record in source.records(chunk)? {
                let pair = record.encoded_pair();
                encode_key(field, WireType::LengthDelimited, &mut self.out);
                encode_varint(pair.len() as u64, &mut self.out);
                self.out.extend_from_slice(pair);
                self.check_size()?;
            }
        }
        Ok(())
    }

    /// Appends fields to the current message. Concatenating encoded protobuf messages merges them.
    fn append(&mut self, fields: &impl Message) -> Result<(), Stop> {
        encode(fields, &mut self.out);
        self.check_size()
    }

    fn check_size(&self) -> Result<(), Stop> {
        if self.out.len() > self.limits.max_bytes { Err(Stop::TooLarge) } else { Ok(()) }
    }

    /// Appends a nested message. Its length comes first but is known last, so space for it is reserved.
    fn message(&mut self, field: u32, write: impl FnOnce(&mut Self) -> Result<(), Stop>) -> Result<(), Stop> {
        encode_key(field, WireType::LengthDelimited, &mut self.out);
        let length_at = self.out.len();
        let begin = length_at + MAX_LENGTH_BYTES;
        self.out.resize(begin, 0);
        write(self)?;
        let length = (self.out.len() - begin) as u64;
        let message_at = length_at + encoded_len_varint(length);
        // Close the gap if the length needs less than the reserved space.
        self.out.copy_within(begin.., message_at);
        self.out.truncate(message_at + length as usize);
        encode_varint(length, &mut &mut self.out[length_at..message_at]);
        Ok(())
    }
}
