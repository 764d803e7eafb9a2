//! The space quota: estimates how much space a write needs, and checks whether it fits.

use stentor_mvcc::internal::txn::any_put;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use stentor_state::{LEASE_BYTES, is_small_put};

use crate::settings::Quota;

/// Size counted for a pair in addition to its key and value, as in etcd.
const PAIR_OVERHEAD: u64 = 256;

/// Small overwrites of existing keys may exceed the quota by 1/16, so that clients which must write before they can
/// compact are not locked out.
const HEAD_ROOM_SHARE: u64 = 16;

/// Percentage of the quota below which an alarm is disarmed automatically.
const WELL_BELOW_PERCENT: u64 = 80;

/// A write that may need more space. All others are allowed regardless of the quota.
#[derive(Clone, Copy, Debug)]
pub enum Growth<'a> {
    /// A put.
    Put(&'a PutRequest),
    /// A transaction.
    Txn(&'a TxnRequest),
    /// A new lease.
    Lease,
    /// A change that adds this many bytes to users and roles.
    Accounts(u64),
}

impl Growth<'_> {
    /// Returns the space that the write may need, or `None` if it needs none.
    fn cost(self) -> Option<u64> {
        match self {
            Growth::Put(put) => Some(put_cost(put)),
            Growth::Txn(txn) => match txn_cost(txn) {
                0 => None,
                cost => Some(cost),
            },
            Growth::Lease => Some(LEASE_BYTES),
            Growth::Accounts(bytes) => (bytes > 0).then_some(bytes),
        }
    }

    /// Returns whether all puts of this write satisfy `predicate`. Always false for leases and accounts.
    pub(crate) fn all_puts(self, predicate: &dyn Fn(&PutRequest) -> bool) -> bool {
        match self {
            Growth::Put(put) => predicate(put),
            Growth::Txn(txn) => !any_put(txn, &|put| !predicate(put)),
            Growth::Lease | Growth::Accounts(_) => false,
        }
    }
}

impl Quota {
    fn limit(self) -> Option<u64> {
        match self {
            Quota::Bytes(bytes) => Some(bytes),
            Quota::Unlimited => None,
        }
    }

    /// Returns the quota in bytes, or 0 if there is none, as reported by Status.
    pub(crate) fn bytes(self) -> u64 {
        self.limit().unwrap_or(0)
    }

    /// Returns the number of bytes that are left if `used` are used; without a quota, the largest number.
    pub(crate) fn left(self, used: u64) -> u64 {
        self.limit()
            .map_or(u64::MAX, |limit| limit.saturating_sub(used))
    }

    /// Returns whether a write fits in addition to the used bytes.
    pub(crate) fn fits(self, growth: Growth<'_>, used: u64) -> bool {
        match (self.limit(), growth.cost()) {
            (Some(limit), Some(cost)) => used.saturating_add(cost) < limit,
            _ => true,
        }
    }

    /// Returns whether a write that exceeds the quota is small enough for the head room. The caller must check that it
    /// only overwrites existing keys.
    pub(crate) fn fits_head_room(self, growth: Growth<'_>, used: u64) -> bool {
        let Some(limit) = self.limit() else {
            return true;
        };
        if !growth.all_puts(&is_small_put) {
            return false;
        }

        let needed = used.saturating_add(growth.cost().unwrap_or(0));
        needed < limit.saturating_add(limit / HEAD_ROOM_SHARE)
    }

    /// Returns whether so much space is free that an alarm can be disarmed.
    pub(crate) fn is_well_above(self, used: u64) -> bool {
        self.limit()
            .is_none_or(|limit| used <= limit / 100 * WELL_BELOW_PERCENT)
    }
}

fn put_cost(put: &PutRequest) -> u64 {
    PAIR_OVERHEAD + (put.key.len() + put.value.len()) as u64
}

/// Returns the cost of the more expensive branch, including nested transactions.
fn txn_cost(txn: &TxnRequest) -> u64 {
    branch_cost(&txn.success).max(branch_cost(&txn.failure))
}

fn branch_cost(ops: &[RequestOp]) -> u64 {
    ops.iter()
        .map(|op| match &op.request {
            Some(Request::RequestPut(put)) => put_cost(put),
            Some(Request::RequestTxn(nested)) => txn_cost(nested),
            _ => 0,
        })
        .fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(bytes: usize) -> PutRequest {
        PutRequest {
            key: "k".into(),
            value: vec![0; bytes].into(),
            ..Default::default()
        }
    }

    fn txn(success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
        let ops = |requests: Vec<Request>| {
            requests
                .into_iter()
                .map(|r| RequestOp { request: Some(r) })
                .collect()
        };
        TxnRequest {
            compare: vec![],
            success: ops(success),
            failure: ops(failure),
        }
    }

    /// etcd 22139: etcd doesn't count puts in nested transactions.
    #[test]
    fn nested_puts_count_like_others() {
        let quota = Quota::Bytes(10_000);
        let inner = txn(vec![Request::RequestPut(put(9_800))], vec![]);
        let outer = txn(vec![], vec![Request::RequestTxn(inner)]);
        assert!(!quota.fits(Growth::Txn(&outer), 0));
        assert!(quota.fits(Growth::Put(&put(9_000)), 0));
        assert!(!quota.fits(Growth::Put(&put(9_000)), 1_000));
        let both = txn(
            vec![Request::RequestPut(put(5_000))],
            vec![Request::RequestPut(put(5_000))],
        );
        assert!(quota.fits(Growth::Txn(&both), 0));
    }

    #[test]
    fn writes_that_free_space_are_always_allowed() {
        let quota = Quota::Bytes(1);
        assert!(quota.fits(Growth::Txn(&txn(vec![], vec![])), 100));
        let delete = txn(
            vec![Request::RequestDeleteRange(Default::default())],
            vec![],
        );
        assert!(quota.fits(Growth::Txn(&delete), 100));
        assert!(!quota.fits(Growth::Lease, 100));
        assert!(Quota::Unlimited.fits(Growth::Put(&put(1 << 20)), u64::MAX));
    }

    #[test]
    fn headroom_allows_a_bounded_amount_of_small_overwrites() {
        let quota = Quota::Bytes(16_000);
        assert!(quota.fits_head_room(Growth::Put(&put(100)), 16_000));
        assert!(!quota.fits_head_room(Growth::Put(&put(2_000)), 16_000));
        let keeps_value = PutRequest {
            ignore_value: true,
            ..put(0)
        };
        assert!(
            !quota.fits_head_room(Growth::Put(&keeps_value), 16_000),
            "the kept value may have any size"
        );
        assert!(!quota.fits_head_room(Growth::Put(&put(100)), 17_000));
        assert!(quota.is_well_above(12_000) && !quota.is_well_above(13_000));
    }
}
