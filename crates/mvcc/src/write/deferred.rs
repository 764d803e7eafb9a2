//! Deferred reads: key-value pairs of a write's response are read after the write was committed.
//!
//! Writes are evaluated one at a time, so reading a large range at that point would delay all other writers. Evaluating
//! a request only records which pairs belong to the response: single pairs by change id, ranges by their point in the
//! write. The caller's own task reads them later, or drops them if the caller has gone.

use std::fmt;
use std::sync::{Arc, OnceLock};

use prost::Message;
use stentor_proto::etcdserverpb::{
    DeleteRangeResponse, PutResponse, ResponseHeader, TxnResponse, response_op,
};

use self::sealed::{Outline, Response};
use crate::read::cursor::PairCursor;
use crate::read::encoder::{EncodingStep, TwoPassEncoder};
use crate::{Error, View};

/// Number of the field `TxnResponse::responses`.
const RESPONSES: u32 = 3;

// Numbers of the fields of `ResponseOp`.
const RESPONSE_RANGE: u32 = 1;
const RESPONSE_PUT: u32 = 2;
const RESPONSE_DELETE_RANGE: u32 = 3;
const RESPONSE_TXN: u32 = 4;

/// The response to a put, a delete or a transaction, without the key-value pairs that are read for the response alone:
/// ranges in transactions and previous pairs.
///
/// Like a [`View`], it keeps compaction from deleting records that it may read, so read or drop it soon.
#[derive(Clone)]
pub struct Deferred<R> {
    response: R,
    /// Sorted by operation.
    reads: Option<Arc<Vec<OperationRead>>>,
    /// Replaces the views of `reads`, which are from before the write.
    committed: Option<CommittedView>,
}

/// The state after a group of writes, once it is committed.
pub(crate) type CommittedView = Arc<OnceLock<View>>;

/// The pairs of an operation, and its position: 0 for a single put or delete. In a transaction it counts from 1, in the
/// order of execution and including nested transactions.
pub(crate) type OperationRead = (usize, PairCursor);

impl<R: fmt::Debug> fmt::Debug for Deferred<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let missing = self.reads.as_ref().map_or(0, |reads| reads.len());
        f.debug_struct("Deferred")
            .field("response", &self.response)
            .field("missing", &missing)
            .finish()
    }
}

/// A complete response.
impl<R> From<R> for Deferred<R> {
    fn from(response: R) -> Deferred<R> {
        Deferred {
            response,
            reads: None,
            committed: None,
        }
    }
}

/// Complete responses are equal if their content is. Incomplete ones are only equal to their clones.
impl<R: PartialEq> PartialEq for Deferred<R> {
    fn eq(&self, other: &Deferred<R>) -> bool {
        self.reads.as_ref().map(Arc::as_ptr) == other.reads.as_ref().map(Arc::as_ptr)
            && self.response == other.response
    }
}

impl<R> Deferred<R> {
    pub(crate) fn new(response: R, reads: Vec<OperationRead>) -> Deferred<R> {
        Deferred {
            response,
            reads: (!reads.is_empty()).then(|| Arc::new(reads)),
            committed: None,
        }
    }

    pub(crate) fn reading_from(self, committed: Option<CommittedView>) -> Deferred<R> {
        Deferred { committed, ..self }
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
    /// Returns an error if the storage engine fails, or if the write's group wasn't committed.
    pub fn read(self) -> Result<R, Error> {
        if self.reads.is_none() {
            return Ok(self.response);
        }
        if self
            .committed
            .as_ref()
            .is_some_and(|view| view.get().is_none())
        {
            return Err(Error::bug(
                "a response is read before its write is committed",
            ));
        }

        let bytes = TwoPassEncoder::deferred(self, &ResponseHeader::default()).into_vec()?;
        R::decode(&bytes[..])
            .map_err(|error| Error::bug(format!("a response can't be decoded again: {error}")))
    }
}

impl TwoPassEncoder {
    /// Prepares to encode the complete response to a write. Its header is `header` with the response's revision.
    pub fn deferred(
        mut deferred: Deferred<impl Response>,
        header: &ResponseHeader,
    ) -> TwoPassEncoder {
        if let Some(response_header) = deferred.response.header() {
            *response_header = ResponseHeader {
                revision: response_header.revision,
                ..*header
            };
        }

        let mut reads = deferred.reads.map(Arc::unwrap_or_clone).unwrap_or_default();
        if let Some(view) = deferred.committed.as_deref().and_then(OnceLock::get) {
            for (_, cursor) in &mut reads {
                cursor.view = view.clone();
            }
        }

        let mut outline = Outline {
            encoder: TwoPassEncoder::default(),
            reads: reads.into_iter().peekable(),
            operation: 0,
        };
        deferred.response.add_to(&mut outline);
        outline.encoder
    }
}

mod sealed {
    use std::iter::Peekable;
    use std::vec;

    use super::{Message, OperationRead, ResponseHeader, TwoPassEncoder};

    /// A response with pairs that are read later.
    pub trait Response: Message + Default {
        fn header(&mut self) -> &mut Option<ResponseHeader>;

        fn add_to(&self, outline: &mut Outline) {
            outline.operation(self);
        }
    }

    /// Tells an encoder where the pairs belong.
    pub struct Outline {
        pub(super) encoder: TwoPassEncoder,
        pub(super) reads: Peekable<vec::IntoIter<OperationRead>>,
        /// Position of the current operation.
        pub(super) operation: usize,
    }
}

impl Response for PutResponse {
    fn header(&mut self) -> &mut Option<ResponseHeader> {
        &mut self.header
    }
}

impl Response for DeleteRangeResponse {
    fn header(&mut self) -> &mut Option<ResponseHeader> {
        &mut self.header
    }
}

impl Response for TxnResponse {
    fn header(&mut self) -> &mut Option<ResponseHeader> {
        &mut self.header
    }

    fn add_to(&self, outline: &mut Outline) {
        if outline.reads.peek().is_none() {
            return outline.encoder.add_fields(self);
        }

        outline.encoder.add_fields(&TxnResponse {
            responses: Vec::new(),
            ..*self
        });
        for response in self.responses.iter().flat_map(|op| &op.response) {
            outline.operation += 1;
            outline.message(RESPONSES, |outline| outline.response_op(response));
        }
    }
}

impl Outline {
    /// Adds the content of a `ResponseOp`.
    fn response_op(&mut self, response: &response_op::Response) {
        use response_op::Response::{ResponseDeleteRange, ResponsePut, ResponseRange, ResponseTxn};

        match response {
            ResponseRange(range) => self.message(RESPONSE_RANGE, |inner| inner.operation(range)),
            ResponsePut(put) => self.message(RESPONSE_PUT, |inner| inner.operation(put)),
            ResponseDeleteRange(delete) => {
                self.message(RESPONSE_DELETE_RANGE, |inner| inner.operation(delete))
            }
            ResponseTxn(nested) => self.message(RESPONSE_TXN, |inner| nested.add_to(inner)),
        }
    }

    /// Adds the known fields of the current operation, and then its pairs.
    fn operation(&mut self, known: &impl Message) {
        self.encoder.add_fields(known);
        if let Some((_, cursor)) = self
            .reads
            .next_if(|(operation, _)| *operation == self.operation)
        {
            self.encoder.add(EncodingStep::Pairs(Box::new(cursor)));
        }
    }

    /// Adds a nested message as this field of the current one.
    fn message(&mut self, field: u32, add_content: impl FnOnce(&mut Outline)) {
        self.encoder.add(EncodingStep::Open);
        add_content(self);
        self.encoder.add(EncodingStep::Close(field));
    }
}
