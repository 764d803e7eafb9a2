//! Lists what a request accesses. All checks of permissions use this list, so no part of a request escapes them.

use stentor_mvcc::{Attachments, LeaseId};
use stentor_proto::etcdserverpb::request_op;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::{EtcdError, KeyRange, RangeEnd};

use super::permissions::End;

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
    Watch(&'a KeyRange),
    /// Shows the keys that are attached to a lease.
    ShowLease(i64),
    /// Renews or revokes a lease.
    ChangeLease(i64),
}

/// Receives each range that a request accesses, and fails if the access is not allowed.
type Visit<'v> = dyn FnMut(Access, (&[u8], End<'_>)) -> Result<(), EtcdError> + 'v;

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
            | Op::Promotion(_) => Request::Administration,
        }
    }

    /// Calls `visit` for every range that the request accesses: in a transaction, those of all branches and compares.
    pub(super) fn accesses(&self, attachments: &Attachments, visit: &mut Visit<'_>) -> Result<(), EtcdError> {
        match *self {
            // These access no keys.
            Request::Any | Request::Administration | Request::ShowUser(_) | Request::ShowRole(_) => Ok(()),
            Request::Range(range) => visit(Access::Read, (&range.key, End::from_wire(&range.range_end))),
            Request::Put(put) => of_put(put, attachments, visit),
            Request::DeleteRange(delete) => of_delete(delete, visit),
            Request::Txn(txn) => of_txn(txn, attachments, visit),
            Request::Watch(range) => {
                let end = match range.end() {
                    RangeEnd::Single => End::Single,
                    RangeEnd::Before(end) => End::Before(end),
                    RangeEnd::Unbounded => End::Unbounded,
                };
                visit(Access::Read, (range.start(), end))
            }
            Request::ShowLease(lease) => of_lease(lease, Access::Read, attachments, visit),
            Request::ChangeLease(lease) => of_lease(lease, Access::Write, attachments, visit),
        }
    }
}

fn of_put(put: &PutRequest, attachments: &Attachments, visit: &mut Visit<'_>) -> Result<(), EtcdError> {
    visit(Access::Write, (&put.key, End::Single))?;
    if put.prev_kv {
        visit(Access::Read, (&put.key, End::Single))?;
    }
    // Otherwise, a client could take over a lease and let the keys of other clients expire.
    of_lease(put.lease, Access::Write, attachments, visit)
}

fn of_delete(delete: &DeleteRangeRequest, visit: &mut Visit<'_>) -> Result<(), EtcdError> {
    let range = (&delete.key[..], End::from_wire(&delete.range_end));
    visit(Access::Write, range)?;
    if delete.prev_kv { visit(Access::Read, range) } else { Ok(()) }
}

fn of_txn(txn: &TxnRequest, attachments: &Attachments, visit: &mut Visit<'_>) -> Result<(), EtcdError> {
    for compare in &txn.compare {
        visit(Access::Read, (&compare.key, End::from_wire(&compare.range_end)))?;
    }
    for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
        match request {
            Some(request_op::Request::RequestRange(range)) => Request::Range(range).accesses(attachments, visit)?,
            Some(request_op::Request::RequestPut(put)) => of_put(put, attachments, visit)?,
            Some(request_op::Request::RequestDeleteRange(delete)) => of_delete(delete, visit)?,
            Some(request_op::Request::RequestTxn(nested)) => of_txn(nested, attachments, visit)?,
            // An operation that this version doesn't know has no effect.
            None => {}
        }
    }
    Ok(())
}

fn of_lease(lease: i64, access: Access, attachments: &Attachments, visit: &mut Visit<'_>) -> Result<(), EtcdError> {
    let Some(lease) = LeaseId::new(lease) else { return Ok(()) };
    let mut keys = attachments.keys_of(lease);
    let Some(first) = keys.next() else { return Ok(()) };
    // A lease can have very many keys. Usually one permission covers them all.
    if let Some(last) = attachments.last_key_of(lease).filter(|last| *last > first)
        && visit(access, (first, End::Before(last))).is_ok()
        && visit(access, (last, End::Single)).is_ok()
    {
        return Ok(());
    }
    visit(access, (first, End::Single))?;
    keys.try_for_each(|key| visit(access, (key, End::Single)))
}
