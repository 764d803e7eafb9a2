//! Estimates the [work](crate::work) of applying a write, before it is proposed.

use prost::Message;
use stentor_proto::KeyRange;
use stentor_proto::etcdserverpb::compare::CompareTarget;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

use crate::View;
use crate::work::{CHANGE, KEY, LOOKUP};

/// Assumed work of comparing a value, whose size the index doesn't know.
const COMPARED_VALUE: u64 = 64 << 10;

/// Assumed work of writing an old value again.
const KEPT_VALUE: u64 = 1 << 20;

/// Minimum estimate for a compare of a range, since earlier writes may fill the range before it is applied. Deletes
/// need no minimum: a key is deleted only once, and its put was as much work.
const COMPARED_RANGE: u64 = 512 << 10;

impl View {
    /// Estimates the [work](crate::work) of applying a put.
    pub fn put_work(&self, put: &PutRequest) -> u64 {
        CHANGE + (put.key.len() + put.value.len()) as u64 + if put.ignore_value { KEPT_VALUE } else { 0 }
    }

    /// Estimates the [work](crate::work) of applying a delete.
    pub fn delete_work(&self, delete: &DeleteRangeRequest) -> u64 {
        let keys = match delete.range_end.is_empty() {
            true => 1,
            false => self.count(&KeyRange::from_wire(delete.key.clone(), delete.range_end.clone())),
        };
        LOOKUP + delete.encoded_len() as u64 + keys * CHANGE
    }

    /// Estimates the [work](crate::work) of applying a transaction, if all compares scan their whole range and the more
    /// expensive branch runs. Ranges cost little, since their pairs are [read later](crate::Deferred).
    pub fn txn_work(&self, txn: &TxnRequest) -> u64 {
        let branch = |ops: &[RequestOp]| ops.iter().map(|op| self.operation_work(op)).fold(0, u64::saturating_add);
        let operations = branch(&txn.success).max(branch(&txn.failure));
        txn.compare.iter().map(|compare| self.compare_work(compare)).fold(operations, u64::saturating_add)
    }

    fn operation_work(&self, op: &RequestOp) -> u64 {
        match &op.request {
            Some(Request::RequestPut(put)) => self.put_work(put),
            Some(Request::RequestDeleteRange(delete)) => self.delete_work(delete),
            Some(Request::RequestRange(range)) => LOOKUP + range.encoded_len() as u64,
            Some(Request::RequestTxn(nested)) => self.txn_work(nested).saturating_add(LOOKUP),
            None => 0,
        }
    }

    fn compare_work(&self, compare: &Compare) -> u64 {
        let per_key = match compare.target() {
            CompareTarget::Value => COMPARED_VALUE,
            CompareTarget::Lease => 4 * KEY,
            CompareTarget::Version | CompareTarget::Create | CompareTarget::Mod => KEY,
        };
        let keys = if compare.range_end.is_empty() {
            per_key
        } else {
            let range = KeyRange::from_wire(compare.key.clone(), compare.range_end.clone());
            (self.count(&range) * per_key).max(COMPARED_RANGE)
        };
        LOOKUP + compare.encoded_len() as u64 + keys
    }
}
