//! The revocations of leases that a leader has in its log, but may not have applied.
//!
//! A follower can acknowledge a revocation before the leader's own disk has it. A renewal of that
//! lease must wait for it, but for no other entry.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::Message;
use stentor_proto::etcdserverpb::LeaseRevokeRequest;
use stentor_proto::log_entry;

use crate::read_barrier::BarrierScope;

/// A `LogEntry` without its other fields, which are skipped instead of decoded.
#[derive(Message)]
struct RevocationEntry {
    #[prost(message, optional, tag = "15")]
    lease_revoke: Option<LeaseRevokeRequest>,
}

fn revoked_lease(data: &Bytes) -> Option<i64> {
    let (_, entry) = log_entry::split(data.clone()).ok()?;
    Some(RevocationEntry::decode(entry).ok()?.lease_revoke?.id)
}

/// Revocations that this member has appended. Some may have been overwritten by another leader, which
/// only makes a renewal wait like a read.
#[derive(Default)]
pub(super) struct Revocations {
    /// Index of the last revocation of each lease.
    by_lease: BTreeMap<i64, u64>,
    /// Index and lease of each revocation, oldest first.
    in_order: VecDeque<(u64, i64)>,
}

impl Revocations {
    /// Records an entry, if it revokes a lease.
    pub(super) fn record(&mut self, index: u64, data: &Bytes) {
        if let Some(lease) = revoked_lease(data) {
            self.by_lease.insert(lease, index);
            self.in_order.push_back((index, lease));
        }
    }

    /// Forgets the entries up to `applied`.
    pub(super) fn forget_through(&mut self, applied: u64) {
        while let Some(&(index, lease)) = self.in_order.front()
            && index <= applied
        {
            self.in_order.pop_front();
            if self.by_lease.get(&lease) == Some(&index) {
                self.by_lease.remove(&lease);
            }
        }
    }

    /// Returns the entry that a read of this scope must wait for, given its read index.
    pub(super) fn index_for(&self, scope: &BarrierScope, read_index: u64) -> u64 {
        match scope {
            // No unapplied entry revokes these leases, so their renewal needn't wait for the applier.
            BarrierScope::RevocationsOf(leases) if !self.contains_any(leases) => 0,
            _ => read_index,
        }
    }

    fn contains_any(&self, leases: &[i64]) -> bool {
        leases.iter().any(|lease| self.by_lease.contains_key(lease))
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::log_entry::ProposalId;
    use stentor_proto::storagepb::{LogEntry, log_entry::Op};

    use super::*;

    fn encode(op: Op) -> Bytes {
        let id = ProposalId {
            member_id: 1,
            number: 1,
        };
        let entry = LogEntry {
            op: Some(op),
            ..LogEntry::default()
        };
        log_entry::encode(id, &entry)
    }

    #[test]
    fn a_lease_is_listed_until_its_last_revocation_is_applied() {
        let revocation = encode(Op::LeaseRevoke(LeaseRevokeRequest { id: 7 }));
        let mut revocations = Revocations::default();
        revocations.record(1, &revocation);
        revocations.record(2, &revocation);
        revocations.record(3, &encode(Op::Put(Default::default())));

        revocations.forget_through(1);
        assert!(revocations.contains_any(&[6, 7]));
        assert!(!revocations.contains_any(&[6]));

        revocations.forget_through(2);
        assert!(revocations.by_lease.is_empty() && revocations.in_order.is_empty());
    }
}
