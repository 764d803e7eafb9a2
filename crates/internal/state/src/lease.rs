//! Leases. Their expiry is decided elsewhere, since the state machine has no clock.

use prost::Message;
use rpds::HashTrieMapSync;
use stentor_mvcc::engine::Engine;
use stentor_mvcc::{Error, LeaseId};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{LeaseCheckpoint, LeaseGrantRequest};
use stentor_proto::storagepb::LeaseRecord;

use crate::ApplyResponse;
use crate::tables::{ApplyGroup, load_rows};

/// Prefix of the keys of lease records.
pub(crate) const PREFIX: &[u8] = b"lease/";

/// Number of bytes that a lease counts in the space quota: about its memory use, without its keys.
pub const LEASE_BYTES: u64 = 512;

/// A lease. Its keys are in [`View::attachments`](stentor_mvcc::View::attachments).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Time to live in seconds, counted from the last renewal.
    pub ttl_seconds: i64,
    /// Remaining seconds at the last checkpoint; `None` if there was no checkpoint since the lease was granted or
    /// renewed.
    pub remaining_seconds: Option<i64>,
}

impl Lease {
    fn record(&self, id: LeaseId) -> (Vec<u8>, Vec<u8>) {
        // 0 means that there was no checkpoint.
        let remaining_seconds = self.remaining_seconds.unwrap_or(0);
        let record = LeaseRecord {
            id: id.get(),
            ttl_seconds: self.ttl_seconds,
            remaining_seconds,
        };
        (key(id), record.encode_to_vec())
    }
}

fn key(id: LeaseId) -> Vec<u8> {
    [PREFIX, &id.get().to_be_bytes()].concat()
}

/// Table of all leases. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Leases {
    by_id: HashTrieMapSync<LeaseId, Lease>,
}

impl Leases {
    /// Returns a lease.
    pub fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.by_id.get(&id)
    }

    /// Iterates over all leases, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease))
    }

    /// Returns the number of leases.
    pub fn len(&self) -> usize {
        self.by_id.size()
    }

    /// Returns whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns all records.
    pub(crate) fn records(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        self.iter().map(|(id, lease)| lease.record(id))
    }
}

pub(crate) fn load(engine: &dyn Engine) -> Result<Leases, Error> {
    let mut leases = Leases::default();
    load_rows(engine, PREFIX, "lease", |_, value| {
        let record = LeaseRecord::decode(value).ok()?;
        let id = LeaseId::new(record.id)?;
        let lease = Lease {
            ttl_seconds: record.ttl_seconds,
            remaining_seconds: remaining(record.remaining_seconds),
        };
        leases.by_id.insert_mut(id, lease);
        Some(())
    })?;
    Ok(leases)
}

/// Interprets the seconds that a lease has left: 0 stands for its full TTL.
fn remaining(seconds: i64) -> Option<i64> {
    (seconds > 0).then_some(seconds)
}

pub(crate) fn grant(
    group: &mut ApplyGroup<'_>,
    request: &LeaseGrantRequest,
) -> Result<ApplyResponse, Error> {
    let id = LeaseId::new(request.id).ok_or(EtcdError::LeaseNotFound)?;
    if group.extension.leases.by_id.contains_key(&id) {
        return Err(EtcdError::LeaseExist.into());
    }

    let lease = Lease {
        ttl_seconds: request.ttl,
        remaining_seconds: None,
    };
    store(group, id, lease);
    Ok(ApplyResponse::LeaseGrant(group.revision()))
}

fn store(group: &mut ApplyGroup<'_>, id: LeaseId, lease: Lease) {
    group.extension.leases.by_id.insert_mut(id, lease);
    let (key, value) = lease.record(id);
    group.put_record(key, value);
}

/// Revokes a lease and deletes its keys.
pub(crate) fn revoke(group: &mut ApplyGroup<'_>, id: i64) -> Result<ApplyResponse, Error> {
    let id = LeaseId::new(id).ok_or(EtcdError::LeaseNotFound)?;
    if !group.extension.leases.by_id.remove_mut(&id) {
        return Err(EtcdError::LeaseNotFound.into());
    }
    group.delete_record(key(id));

    let (revision, deleted) = group.delete_attached(id)?;
    Ok(ApplyResponse::LeaseRevoke { revision, deleted })
}

/// Stores the remaining time of leases. Skips leases that have ended meanwhile.
pub(crate) fn checkpoint(
    group: &mut ApplyGroup<'_>,
    checkpoints: &[LeaseCheckpoint],
) -> ApplyResponse {
    for checkpoint in checkpoints {
        if let Some(id) = LeaseId::new(checkpoint.id)
            && let Some(mut lease) = group.extension.leases.get(id).copied()
        {
            lease.remaining_seconds = remaining(checkpoint.remaining_ttl);
            store(group, id, lease);
        }
    }
    ApplyResponse::LeaseCheckpoint
}
