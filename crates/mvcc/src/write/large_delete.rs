//! A delete of so many keys that their records would take too much memory.
//!
//! The group only remembers where to find the keys: in the index before the delete, or in the set of a lease. Both are
//! in memory anyway until the group is published. The records are encoded from there when the group is committed.

use std::sync::Arc;

use stentor_proto::{KeyInterval, Revision};

use crate::attachments::LeaseKeys;
use crate::key_index::IndexView;
use crate::record::{encode_deleted_pair, encode_head};
use crate::{ChangeId, ChangeKind};

/// The keys to delete.
#[derive(Clone)]
pub(crate) enum DeletedKeys {
    /// The keys of a range that exist in this index.
    Range(IndexView, KeyInterval),
    /// The keys that were attached to a lease.
    Lease(LeaseKeys),
}

impl DeletedKeys {
    /// Iterates over the keys in ascending order.
    pub(crate) fn iter(&self) -> Box<dyn Iterator<Item = &[u8]> + '_> {
        match self {
            DeletedKeys::Range(index, range) => {
                Box::new(index.range(range, Revision::MAX).map(|(key, _)| key))
            }
            DeletedKeys::Lease(keys) => Box::new(keys.iter().map(|key| &key[..])),
        }
    }
}

/// Consecutive tombstones of one revision.
pub(crate) struct LargeDelete {
    pub(crate) keys: DeletedKeys,
    /// Number of keys.
    pub(crate) len: u32,
    /// Id of the first tombstone.
    pub(crate) first: ChangeId,
    pub(crate) time_unix_ms: u64,
    pub(crate) user: Option<Arc<str>>,
}

/// One change of a [`LargeDelete`].
pub(crate) struct Tombstone<'a> {
    pub(crate) id: ChangeId,
    key: &'a [u8],
    previous: Option<ChangeId>,
}

impl LargeDelete {
    /// Iterates over the tombstones in order. `after` is an index that has them.
    pub(crate) fn tombstones<'a>(
        &'a self,
        after: &'a IndexView,
    ) -> Box<dyn Iterator<Item = Tombstone<'a>> + 'a> {
        let ids = (self.first.sub..).map(|sub| ChangeId { sub, ..self.first });
        match &self.keys {
            DeletedKeys::Range(before, range) => {
                let keys = before.range(range, Revision::MAX).zip(ids);
                Box::new(keys.map(|((key, found), id)| Tombstone {
                    id,
                    key,
                    previous: Some(found.change),
                }))
            }
            // Look up the replaced changes in `after`. Keeping the earlier index, as for a range, would cost too much:
            // the keys of many leases can be interleaved, and each lease would keep its own copy of the leaves.
            DeletedKeys::Lease(keys) => Box::new(keys.iter().zip(ids).map(|(key, id)| Tombstone {
                id,
                key,
                previous: after.change_before(key, id),
            })),
        }
    }

    /// Appends the encoded record of a tombstone.
    pub(crate) fn encode(&self, tombstone: &Tombstone<'_>, out: &mut Vec<u8>) {
        encode_head(
            ChangeKind::Delete,
            self.time_unix_ms,
            tombstone.previous,
            self.user.as_deref(),
            out,
        );
        encode_deleted_pair(tombstone.key, tombstone.id.revision, out);
    }
}
