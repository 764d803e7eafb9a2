//! Lists what a request accesses. All checks of permissions use this list, so no part of a request escapes them.

use std::collections::BTreeSet;

use stentor_mvcc::internal::work;
use stentor_mvcc::{Attachments, LeaseId};
use stentor_proto::etcdserverpb::request_op::Request::{
    RequestDeleteRange, RequestPut, RequestRange, RequestTxn,
};
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::{EtcdError, KeyInterval, RangeEnd};

use super::permissions::{End, Permissions};

/// Kind of access to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The request shows the key, or depends on it.
    Read,
    /// The request changes or deletes the key.
    Write,
}

/// A request that needs permissions.
#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    /// Needs an authenticated user, but no permissions.
    Any,
    /// Needs the role `root`.
    Administration,
    /// Shows a user with its roles. Users may see themselves.
    ShowUser(&'a str),
    /// Shows the permissions of a role. Users may see their own roles.
    ShowRole(&'a str),
    /// Reads a range.
    Range(&'a RangeRequest),
    /// Puts a key.
    Put(&'a PutRequest),
    /// Deletes a range.
    DeleteRange(&'a DeleteRangeRequest),
    /// Runs a transaction.
    Txn(&'a TxnRequest),
    /// Watches a range.
    Watch(&'a KeyInterval),
    /// Shows the keys that are attached to a lease.
    ShowLease(i64),
    /// Renews or revokes a lease.
    ChangeLease(i64),
}

impl<'a> Request<'a> {
    /// Returns the request of a log entry, as far as permissions are concerned.
    pub fn of_op(op: &'a Op) -> Request<'a> {
        match op {
            Op::Put(put) => Request::Put(put),
            Op::DeleteRange(delete) => Request::DeleteRange(delete),
            Op::Txn(txn) => Request::Txn(txn),
            Op::LeaseGrant(_) => Request::Any,
            Op::LeaseRevoke(revoke) => Request::ChangeLease(revoke.id),
            Op::Compact(_)
            | Op::Alarm(_)
            | Op::Member(_)
            | Op::LeaseCheckpoint(_)
            | Op::Auth(_)
            | Op::Relayed(_)
            | Op::BeginLineage(_)
            | Op::ClockJump(_)
            | Op::JournalCursor(_) => Request::Administration,
        }
    }
}

/// Checks the accesses of one request.
pub(super) struct Check<'a> {
    permissions: &'a Permissions,
    attachments: &'a Attachments,
    /// Leases whose keys span several permissions and have been checked. A transaction can use a lease many times.
    scattered: BTreeSet<LeaseId>,
}

impl<'a> Check<'a> {
    pub(super) fn new(permissions: &'a Permissions, attachments: &'a Attachments) -> Check<'a> {
        Check {
            permissions,
            attachments,
            scattered: BTreeSet::new(),
        }
    }

    /// Checks every range that the request accesses: in a transaction, those of all branches and compares.
    pub(super) fn request(mut self, request: &Request<'_>) -> Result<(), EtcdError> {
        match *request {
            // These access no keys.
            Request::Any
            | Request::Administration
            | Request::ShowUser(_)
            | Request::ShowRole(_) => Ok(()),
            Request::Range(range) => {
                self.keys(Access::Read, &range.key, End::from_wire(&range.range_end))
            }
            Request::Put(put) => self.put(put),
            Request::DeleteRange(delete) => self.delete(delete),
            Request::Txn(txn) => self.txn(txn),
            Request::Watch(range) => {
                let end = match range.end() {
                    RangeEnd::Single => End::Single,
                    RangeEnd::Before(end) => End::Before(end),
                    RangeEnd::Unbounded => End::Unbounded,
                };
                self.keys(Access::Read, range.start(), end)
            }
            Request::ShowLease(lease) => self.lease(Access::Read, lease),
            Request::ChangeLease(lease) => self.lease(Access::Write, lease),
        }
    }

    fn keys(&self, access: Access, start: &[u8], end: End<'_>) -> Result<(), EtcdError> {
        work::add(work::KEY);
        if self.permissions.allow(access, (start, end)) {
            Ok(())
        } else {
            Err(EtcdError::PermissionDenied)
        }
    }

    fn put(&mut self, put: &PutRequest) -> Result<(), EtcdError> {
        self.keys(Access::Write, &put.key, End::Single)?;
        if put.prev_kv {
            self.keys(Access::Read, &put.key, End::Single)?;
        }
        // Otherwise, a client could take over a lease and let the keys of other clients expire.
        self.lease(Access::Write, put.lease)
    }

    fn delete(&self, delete: &DeleteRangeRequest) -> Result<(), EtcdError> {
        let end = End::from_wire(&delete.range_end);
        self.keys(Access::Write, &delete.key, end)?;
        if delete.prev_kv {
            self.keys(Access::Read, &delete.key, end)
        } else {
            Ok(())
        }
    }

    fn txn(&mut self, txn: &TxnRequest) -> Result<(), EtcdError> {
        for compare in &txn.compare {
            self.keys(
                Access::Read,
                &compare.key,
                End::from_wire(&compare.range_end),
            )?;
        }
        for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
            match request {
                Some(RequestRange(range)) => {
                    self.keys(Access::Read, &range.key, End::from_wire(&range.range_end))?;
                }
                Some(RequestPut(put)) => self.put(put)?,
                Some(RequestDeleteRange(delete)) => self.delete(delete)?,
                Some(RequestTxn(nested)) => self.txn(nested)?,
                // An operation that this version doesn't know has no effect.
                None => {}
            }
        }
        Ok(())
    }

    /// Checks the keys of a lease. There may be very many, so after each key it skips the others that the same
    /// permission covers.
    fn lease(&mut self, access: Access, lease: i64) -> Result<(), EtcdError> {
        let Some(lease) = LeaseId::new(lease).filter(|lease| !self.scattered.contains(lease))
        else {
            return Ok(());
        };
        let mut next = self.attachments.keys_of(lease).next();
        while let Some(key) = next {
            work::add(work::LOOKUP);
            self.keys(access, key, End::Single)?;
            next = self
                .permissions
                .allowed_until(access, key)
                .and_then(|end| self.attachments.first_key_from(lease, end));
            if next.is_some() {
                self.scattered.insert(lease);
            }
        }
        Ok(())
    }
}
