use crate::etcdserverpb::response_op::Response;
use crate::etcdserverpb::{DeleteRangeResponse, RangeResponse, ResponseHeader, TxnResponse};
use crate::kv::op::{DeleteOp, ListOp, Op, OpKind};
use crate::kv::{Conditional, KeyValue, Namespace, Nested, Revision, revision};

/// Results of the branch of a transaction that has run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnOutcome {
    /// Revision of the transaction; if it changed nothing, the current revision of the store.
    pub revision: Revision,
    /// Results of the operations that ran, in order.
    pub results: Vec<OpResult>,
}

/// Result of one operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OpResult {
    /// The pair, if the key exists.
    Get(Option<KeyValue>),
    /// The pairs of a range.
    #[non_exhaustive]
    List {
        /// Pairs in key order.
        pairs: Vec<KeyValue>,
        /// True if there are more pairs than the limit.
        more: bool,
    },
    /// Previous pair, if it existed and was [requested](super::PutOp::prev_kv).
    Put(Option<KeyValue>),
    /// Result of a deletion.
    #[non_exhaustive]
    Delete {
        /// Number of deleted keys.
        count: u64,
        /// Deleted pairs, if [requested](super::DeleteOp::prev_kv).
        prev: Vec<KeyValue>,
    },
    /// Result of a nested transaction. Its revision is that of the outer one.
    Txn(Conditional<TxnOutcome, TxnOutcome>),
}

/// Result of a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// Number of deleted keys.
    pub count: u64,
    /// Revision of the deletion; if no key was deleted, the current revision of the store.
    pub revision: Revision,
    /// The deleted pairs in key order, if `prev_kv` was requested.
    pub prev: Vec<KeyValue>,
}

impl TxnOutcome {
    /// Returns the pair that an operation read or replaced. Operations are counted from 0.
    pub fn pair(&self, step: usize) -> Option<&KeyValue> {
        self.results.get(step)?.pair()
    }

    /// Returns the result of a transaction that consists of one deletion.
    #[doc(hidden)]
    pub fn into_deleted(mut self) -> Option<Deleted> {
        let OpResult::Delete { count, prev } = self.results.pop()? else {
            return None;
        };
        Some(Deleted {
            count,
            revision: self.revision,
            prev,
        })
    }
}

impl OpResult {
    /// Returns the first pair that was read, replaced or deleted.
    pub fn pair(&self) -> Option<&KeyValue> {
        self.pairs().first()
    }

    /// Returns the pairs that were read, replaced or deleted.
    pub fn pairs(&self) -> &[KeyValue] {
        match self {
            OpResult::Get(pair) | OpResult::Put(pair) => pair.as_slice(),
            OpResult::List { pairs, .. } | OpResult::Delete { prev: pairs, .. } => pairs,
            OpResult::Txn(_) => &[],
        }
    }
}

impl Namespace {
    /// Converts the response to a deletion.
    pub fn deleted(&self, response: DeleteRangeResponse) -> Deleted {
        Deleted {
            count: u64::try_from(response.deleted).unwrap_or(0),
            revision: revision(response.header.unwrap_or_default().revision),
            prev: self.pairs(response.prev_kvs),
        }
    }

    /// Converts the response to a transaction. Returns `None` if it doesn't match the request.
    pub fn outcome(
        &self,
        txn: &Nested,
        response: TxnResponse,
    ) -> Option<Conditional<TxnOutcome, TxnOutcome>> {
        let TxnResponse {
            header,
            succeeded,
            responses,
        } = response;

        let branch = if succeeded { &txn.then } else { &txn.or_else };
        let mut responses = responses.into_iter();
        let results = branch
            .iter()
            .map(|op| self.result(op, header, || responses.next()?.response))
            .collect::<Option<_>>()?;
        if responses.next().is_some() {
            return None;
        }

        let outcome = TxnOutcome {
            revision: revision(header.unwrap_or_default().revision),
            results,
        };
        Some(if succeeded {
            Conditional::Done(outcome)
        } else {
            Conditional::Lost(outcome)
        })
    }

    /// Converts the responses to an operation: one for each part of its range.
    fn result(
        &self,
        op: &Op,
        header: Option<ResponseHeader>,
        mut next_response: impl FnMut() -> Option<Response>,
    ) -> Option<OpResult> {
        Some(match (&op.0, next_response()?) {
            (OpKind::Get(_), Response::ResponseRange(found)) => {
                OpResult::Get(found.kvs.into_iter().next().map(|pair| self.pair(pair)))
            }
            (OpKind::List(list), Response::ResponseRange(first)) => {
                self.list_result(list, first, next_response)?
            }
            (OpKind::Put(_), Response::ResponsePut(put)) => {
                OpResult::Put(put.prev_kv.map(|pair| self.pair(pair)))
            }
            (OpKind::Delete(delete), Response::ResponseDeleteRange(first)) => {
                self.delete_result(delete, first, next_response)?
            }
            // Only the outermost header has the revision.
            (OpKind::Nested(nested), Response::ResponseTxn(response)) => {
                OpResult::Txn(self.outcome(nested, TxnResponse { header, ..response })?)
            }
            _ => return None,
        })
    }

    /// Joins the response for the first part of a list with the responses for its other parts.
    fn list_result(
        &self,
        list: &ListOp,
        mut found: RangeResponse,
        mut next_response: impl FnMut() -> Option<Response>,
    ) -> Option<OpResult> {
        for _ in 1..list.range.parts().len() {
            let Response::ResponseRange(part) = next_response()? else {
                return None;
            };
            found.kvs.extend(part.kvs);
            found.more |= part.more;
        }

        // Each part was requested with the full limit, so together they may exceed it.
        let limit = list.limit.unwrap_or(usize::MAX);
        let more = found.more || found.kvs.len() > limit;
        found.kvs.truncate(limit);

        Some(OpResult::List {
            pairs: self.pairs(found.kvs),
            more,
        })
    }

    /// Joins the response for the first part of a deletion with the responses for its other parts.
    fn delete_result(
        &self,
        delete: &DeleteOp,
        first: DeleteRangeResponse,
        mut next_response: impl FnMut() -> Option<Response>,
    ) -> Option<OpResult> {
        let mut total = self.deleted(first);
        for _ in 1..delete.range.parts().len() {
            let Response::ResponseDeleteRange(part) = next_response()? else {
                return None;
            };
            let part = self.deleted(part);
            total.count += part.count;
            total.prev.extend(part.prev);
        }

        Some(OpResult::Delete {
            count: total.count,
            prev: total.prev,
        })
    }
}
