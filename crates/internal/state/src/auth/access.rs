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

use super::permissions::{Permissions, RangeEndRef};

/// Kind of access to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAccess {
    /// The request shows the key, or depends on it.
    Read,
    /// The request changes or deletes the key.
    Write,
}

/// A request that needs permissions.
#[derive(Clone, Copy, Debug)]
pub enum AccessRequest<'a> {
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

impl<'a> AccessRequest<'a> {
    /// Returns the request of a log entry, as far as permissions are concerned.
    pub fn of_op(op: &'a Op) -> AccessRequest<'a> {
        match op {
            Op::Put(put) => AccessRequest::Put(put),
            Op::DeleteRange(delete) => AccessRequest::DeleteRange(delete),
            Op::Txn(txn) => AccessRequest::Txn(txn),
            Op::LeaseGrant(_) => AccessRequest::Any,
            Op::LeaseRevoke(revoke) => AccessRequest::ChangeLease(revoke.id),
            Op::Compact(_)
            | Op::Alarm(_)
            | Op::Freeze(_)
            | Op::Member(_)
            | Op::LeaseCheckpoint(_)
            | Op::Auth(_)
            | Op::Relayed(_)
            | Op::BeginLineage(_)
            | Op::BeginEpoch(_)
            | Op::ClockJump(_)
            | Op::JournalCursor(_) => AccessRequest::Administration,
        }
    }
}

/// Checks the accesses of one request.
pub(super) struct AccessCheck<'a> {
    permissions: &'a Permissions,
    attachments: &'a Attachments,
    /// Leases that needed more than one lookup, and aren't checked again. A transaction can use a lease many times.
    checked_leases: BTreeSet<LeaseId>,
}

impl<'a> AccessCheck<'a> {
    pub(super) fn new(
        permissions: &'a Permissions,
        attachments: &'a Attachments,
    ) -> AccessCheck<'a> {
        AccessCheck {
            permissions,
            attachments,
            checked_leases: BTreeSet::new(),
        }
    }

    /// Checks every range that the request accesses: in a transaction, those of all branches and compares.
    pub(super) fn request(mut self, request: &AccessRequest<'_>) -> Result<(), EtcdError> {
        match *request {
            // These access no keys.
            AccessRequest::Any
            | AccessRequest::Administration
            | AccessRequest::ShowUser(_)
            | AccessRequest::ShowRole(_) => Ok(()),
            AccessRequest::Range(range) => self.read(&range.key, &range.range_end),
            AccessRequest::Put(put) => self.put(put),
            AccessRequest::DeleteRange(delete) => self.delete(delete),
            AccessRequest::Txn(txn) => self.txn(txn),
            AccessRequest::Watch(range) => {
                let end = match range.end() {
                    RangeEnd::Single => RangeEndRef::Single,
                    RangeEnd::Before(end) => RangeEndRef::Before(end),
                    RangeEnd::Unbounded => RangeEndRef::Unbounded,
                };
                self.check_keys(KeyAccess::Read, range.start(), end)
            }
            AccessRequest::ShowLease(lease) => self.lease(KeyAccess::Read, lease),
            AccessRequest::ChangeLease(lease) => self.lease(KeyAccess::Write, lease),
        }
    }

    fn check_keys(
        &self,
        access: KeyAccess,
        start: &[u8],
        end: RangeEndRef<'_>,
    ) -> Result<(), EtcdError> {
        if self.permissions.allow(access, start, end) {
            Ok(())
        } else {
            Err(EtcdError::PermissionDenied)
        }
    }

    /// Checks a read of a range, given as in a request.
    fn read(&self, key: &[u8], range_end: &[u8]) -> Result<(), EtcdError> {
        self.check_keys(KeyAccess::Read, key, RangeEndRef::from_wire(range_end))
    }

    fn put(&mut self, put: &PutRequest) -> Result<(), EtcdError> {
        self.check_keys(KeyAccess::Write, &put.key, RangeEndRef::Single)?;
        if put.prev_kv {
            self.check_keys(KeyAccess::Read, &put.key, RangeEndRef::Single)?;
        }

        // Without this check, a client could take over a lease and let the keys of other clients expire.
        self.lease(KeyAccess::Write, put.lease)
    }

    fn delete(&self, delete: &DeleteRangeRequest) -> Result<(), EtcdError> {
        let end = RangeEndRef::from_wire(&delete.range_end);
        self.check_keys(KeyAccess::Write, &delete.key, end)?;
        if delete.prev_kv {
            self.check_keys(KeyAccess::Read, &delete.key, end)
        } else {
            Ok(())
        }
    }

    fn txn(&mut self, txn: &TxnRequest) -> Result<(), EtcdError> {
        for compare in &txn.compare {
            self.read(&compare.key, &compare.range_end)?;
        }

        for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
            match request {
                Some(RequestRange(range)) => self.read(&range.key, &range.range_end)?,
                Some(RequestPut(put)) => self.put(put)?,
                Some(RequestDeleteRange(delete)) => self.delete(delete)?,
                Some(RequestTxn(nested)) => self.txn(nested)?,
                // An operation that this version doesn't know has no effect.
                None => {}
            }
        }
        Ok(())
    }

    /// Checks the access to all keys of a lease. A lease may have very many keys, so after each key this skips all
    /// further keys that the same permission covers.
    fn lease(&mut self, access: KeyAccess, lease: i64) -> Result<(), EtcdError> {
        let Some(lease) = LeaseId::new(lease) else {
            return Ok(());
        };
        if self.checked_leases.contains(&lease) {
            return Ok(());
        }

        let mut next = self.attachments.keys_of(lease).next();
        while let Some(key) = next {
            work::add(work::LOOKUP);
            self.check_keys(access, key, RangeEndRef::Single)?;

            next = self
                .permissions
                .allowed_until(access, key)
                .and_then(|end| self.attachments.first_key_from(lease, end));
            if next.is_some() {
                self.checked_leases.insert(lease);
            }
        }
        Ok(())
    }
}
