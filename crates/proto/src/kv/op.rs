use bytes::Bytes;
use stentor_conventions::debug_fields;

use crate::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::etcdserverpb::request_op::Request;
use crate::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp};
use crate::kv::namespace::Result;
use crate::kv::{IntoBytes, InvalidKeys, KeyRange, LeaseId, Namespace, Nested, Revision};

/// Operation of a transaction, created by [`get`], [`list`], [`put`], [`delete`], [`delete_range`]
/// or [`nested`](super::nested()).
#[derive(Clone, Debug)]
#[must_use = "give it to `then` or `or_else`"]
pub struct Op(pub(super) OpKind);

#[derive(Clone, Debug)]
pub(super) enum OpKind {
    Get(GetOp),
    List(ListOp),
    Put(PutOp),
    Delete(DeleteOp),
    Nested(Nested),
}

/// Read of one key in a transaction; see [`get`].
#[derive(Clone)]
#[must_use = "give it to `then` or `or_else`"]
pub struct GetOp(RangeRequest);

/// Read of a range in a transaction; see [`list`].
#[derive(Clone)]
#[must_use = "give it to `then` or `or_else`"]
pub struct ListOp {
    pub(super) range: KeyRange,
    pub(super) limit: Option<usize>,
    options: RangeRequest,
}

/// Put in a transaction; see [`put`].
#[derive(Clone)]
#[must_use = "give it to `then` or `or_else`"]
pub struct PutOp(PutRequest);

/// Deletion in a transaction; see [`delete`].
#[derive(Clone, Debug)]
#[must_use = "give it to `then` or `or_else`"]
pub struct DeleteOp {
    pub(super) range: KeyRange,
    prev_kv: bool,
}

/// Reads one key; the result is [`OpResult::Get`](super::OpResult::Get).
pub fn get(key: impl IntoBytes) -> GetOp {
    GetOp(RangeRequest {
        key: key.into_bytes(),
        ..RangeRequest::default()
    })
}

/// Reads a range in one message; the result is [`OpResult::List`](super::OpResult::List).
pub fn list(range: KeyRange) -> ListOp {
    ListOp {
        range,
        limit: None,
        options: RangeRequest::default(),
    }
}

/// Creates or changes a key; the result is [`OpResult::Put`](super::OpResult::Put).
pub fn put(key: impl IntoBytes, value: impl IntoBytes) -> PutOp {
    PutOp(PutRequest {
        key: key.into_bytes(),
        value: value.into_bytes(),
        ..PutRequest::default()
    })
}

/// Deletes a key; the result is [`OpResult::Delete`](super::OpResult::Delete).
pub fn delete(key: impl IntoBytes) -> DeleteOp {
    delete_range(KeyRange::key(key))
}

/// Deletes a range; the result is [`OpResult::Delete`](super::OpResult::Delete).
pub fn delete_range(range: KeyRange) -> DeleteOp {
    DeleteOp {
        range,
        prev_kv: false,
    }
}

impl GetOp {
    /// Reads at a revision, without the effect of earlier operations in the transaction.
    pub fn at(mut self, revision: Revision) -> Self {
        self.0.revision = revision.get();
        self
    }
}

impl ListOp {
    /// Reads at a revision, without the effect of earlier operations in the transaction.
    pub fn at(mut self, revision: Revision) -> Self {
        self.options.revision = revision.get();
        self
    }

    /// Returns only the first pairs in key order. A limit of 0 counts as 1.
    pub fn limit(mut self, pairs: usize) -> Self {
        self.limit = Some(pairs.max(1));
        self
    }

    /// Excludes the values.
    pub fn keys_only(mut self) -> Self {
        self.options.keys_only = true;
        self
    }

    /// Returns only keys created before this revision.
    pub fn created_before(mut self, revision: Revision) -> Self {
        // Zero would mean no limit. No key is created at revision 1.
        self.options.max_create_revision = revision.get().saturating_sub(1).max(1);
        self
    }

    /// Sorts by creation revision instead of by key; a [`limit`](Self::limit) then selects the oldest keys. Not
    /// supported for a [segment](KeyRange::segment), which consists of two ranges.
    pub fn oldest_first(self) -> Self {
        self.by_creation(SortOrder::Ascend)
    }

    /// Like [`oldest_first`](Self::oldest_first), in reverse; a limit selects the newest keys.
    pub fn newest_first(self) -> Self {
        self.by_creation(SortOrder::Descend)
    }

    fn by_creation(mut self, order: SortOrder) -> Self {
        self.options.sort_order = order as i32;
        self.options.sort_target = SortTarget::Create as i32;
        self
    }

    fn to_wire(&self, namespace: &Namespace, steps: &mut Vec<RequestOp>) -> Result<()> {
        let parts = self.range.parts();
        if parts.len() > 1 && self.options.sort_order != SortOrder::None as i32 {
            let text = "a segment is two ranges: each would be in an order of its own";
            return Err(InvalidKeys::Other(text));
        }

        let limit = self
            .limit
            .map_or(0, |limit| i64::try_from(limit).unwrap_or(i64::MAX));
        for part in parts {
            let (key, range_end) = namespace.to_wire(&part)?;
            let request = RangeRequest {
                key,
                range_end,
                limit,
                ..self.options.clone()
            };
            steps.push(step(Request::RequestRange(request)));
        }
        Ok(())
    }
}

impl PutOp {
    /// Deletes the key when this lease ends. The embedded store has no leases, and refuses the transaction.
    pub fn lease(mut self, lease: impl Into<LeaseId>) -> Self {
        self.0.lease = lease.into().get();
        self
    }

    /// Also returns the previous pair.
    pub fn prev_kv(mut self) -> Self {
        self.0.prev_kv = true;
        self
    }

    /// Keeps the current value, regardless of the given one. The key must exist.
    pub fn ignore_value(mut self) -> Self {
        self.0.ignore_value = true;
        // The server would refuse a request with both.
        self.0.value = Bytes::new();
        self
    }

    /// Keeps the current lease. Otherwise, a put without a lease detaches the key from its lease. The key must exist.
    pub fn ignore_lease(mut self) -> Self {
        self.0.ignore_lease = true;
        self.0.lease = 0;
        self
    }
}

impl DeleteOp {
    /// Also returns the deleted pairs.
    pub fn prev_kv(mut self) -> Self {
        self.prev_kv = true;
        self
    }

    fn to_wire(&self, namespace: &Namespace, steps: &mut Vec<RequestOp>) -> Result<()> {
        for part in self.range.parts() {
            let (key, range_end) = namespace.to_wire(&part)?;
            let request = DeleteRangeRequest {
                key,
                range_end,
                prev_kv: self.prev_kv,
            };
            steps.push(step(Request::RequestDeleteRange(request)));
        }
        Ok(())
    }
}

impl Op {
    /// Returns whether it can change data.
    pub(super) fn writes(&self) -> bool {
        match &self.0 {
            OpKind::Get(_) | OpKind::List(_) => false,
            OpKind::Put(_) | OpKind::Delete(_) => true,
            OpKind::Nested(nested) => nested.writes(),
        }
    }

    /// Appends the requests for this operation: one for each part of its range.
    pub(super) fn to_wire(&self, namespace: &Namespace, steps: &mut Vec<RequestOp>) -> Result<()> {
        let request = match &self.0 {
            OpKind::List(list) => return list.to_wire(namespace, steps),
            OpKind::Delete(delete) => return delete.to_wire(namespace, steps),
            OpKind::Get(GetOp(request)) => Request::RequestRange(RangeRequest {
                key: namespace.key(request.key.clone())?,
                ..request.clone()
            }),
            OpKind::Put(put) => Request::RequestPut(namespace.put(put.clone())?),
            OpKind::Nested(nested) => Request::RequestTxn(namespace.txn(nested)?),
        };
        steps.push(step(request));
        Ok(())
    }
}

fn step(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

impl Namespace {
    /// Returns the request for a put.
    pub fn put(&self, PutOp(request): PutOp) -> Result<PutRequest> {
        Ok(PutRequest {
            key: self.key(request.key)?,
            ..request
        })
    }
}

macro_rules! op_from {
    ($($op:ident => $kind:ident),*) => {
        $(impl From<$op> for Op {
            fn from(op: $op) -> Op {
                Op(OpKind::$kind(op))
            }
        })*
    };
}

op_from!(GetOp => Get, ListOp => List, PutOp => Put, DeleteOp => Delete, Nested => Nested);

debug_fields!(GetOp { key: 0.key });
debug_fields!(ListOp { range });

// Values may be secrets.
debug_fields!(PutOp { key: 0.key });
