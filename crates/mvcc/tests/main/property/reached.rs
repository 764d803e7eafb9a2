//! Counts the situations reached by the cases.

use std::collections::BTreeMap;

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::etcdserverpb::request_op::Request;

use crate::application::{Entry, Op, Outcome};
use crate::model::{Found, Model};

/// Counters by name. Every name must be in [`NAMES`].
#[derive(Debug, Default)]
pub(crate) struct Reached(BTreeMap<&'static str, u64>);

/// Situations that a sufficient number of cases must reach.
pub(crate) const NAMES: &[&str] = &[
    "put",
    "delete",
    "delete of nothing",
    "txn",
    "txn changing nothing",
    "nested txn",
    "compact",
    "grant",
    "revoke with keys",
    "refused: EmptyKey",
    "refused: ValueProvided",
    "refused: LeaseProvided",
    "refused: KeyNotFound",
    "refused: LeaseNotFound",
    "refused: DuplicateKey",
    "refused: InvalidSortOption",
    "refused: Compacted",
    "refused: FutureRev",
    "txn rolled back",
    "put then delete in one revision",
    "delete then put in one revision",
    "lease moved",
    "lease detached",
    "previous value at the compacted revision",
    "tombstone at the compacted revision",
    "double change at the compacted revision",
    "read at an old revision",
    "read of a compacted revision refused",
    "more",
    "sorted and limited",
    "filtered",
    "held view outlived a compaction",
    "reclaiming waited for a view",
    "reclaiming in parts",
    "reclaiming resumed after reopening",
    "reclaiming finished",
    "newer compaction before the last was finished",
    "crash lost entries",
    "lost entries applied again",
    "crash lost nothing",
    "reopened",
    "observer notified",
    "opened from a checkpoint",
    "opened from a checkpoint and changes after it",
    "opened from a checkpoint, trimmed by a later compaction",
    "checkpoint overtaken by a compaction",
    "checkpoint renewed by a compaction",
    "checkpoint outlived a crash that lost entries",
    "replaced by a snapshot",
    "replaced while a view was held",
    "snapshot omitted reclaimable changes",
    "quiet gap",
    "quiet gap after interrupted reclaiming",
    "gap with creations",
    "gap with single puts",
    "gap with last changes",
    "gap with deletes that have aged out",
];

impl Reached {
    pub(crate) fn note(&mut self, name: &'static str) {
        debug_assert!(NAMES.contains(&name), "{name} is not in the list");
        *self.0.entry(name).or_default() += 1;
    }

    pub(crate) fn note_if(&mut self, condition: bool, name: &'static str) {
        if condition {
            self.note(name);
        }
    }

    /// Counts the reason of a refusal.
    pub(crate) fn refused(&mut self, error: stentor_proto::EtcdError) {
        let name = format!("refused: {error:?}");
        if let Some(name) = NAMES.iter().find(|n| **n == name) {
            self.note(name);
        }
    }

    pub(crate) fn add(&mut self, other: Reached) {
        for (name, times) in other.0 {
            *self.0.entry(name).or_default() += times;
        }
    }

    /// Returns the situations that were never reached.
    pub(crate) fn missing(&self) -> Vec<&'static str> {
        NAMES
            .iter()
            .filter(|name| !self.0.contains_key(*name))
            .copied()
            .collect()
    }
}

impl Reached {
    /// Counts the effects of an entry.
    pub(crate) fn note_entry(
        &mut self,
        entry: &Entry,
        outcome: &Outcome,
        before: &Model,
        after: &Model,
    ) {
        let events = &after.events[before.events.len()..];
        match (&entry.op, outcome) {
            (_, Err(error)) => {
                self.refused(*error);
                self.note_if(
                    after.rolled_back.get() > before.rolled_back.get(),
                    "txn rolled back",
                );
            }
            (Op::Put(put), Ok(_)) => {
                self.note("put");
                let lease = before.newest().get(&put.key).map_or(0, |old| old.lease);
                self.note_if(
                    lease != 0 && put.lease != 0 && put.lease != lease,
                    "lease moved",
                );
                self.note_if(
                    lease != 0 && put.lease == 0 && !put.ignore_lease,
                    "lease detached",
                );
            }
            (Op::DeleteRange(_), Ok(_)) => {
                self.note(if events.is_empty() {
                    "delete of nothing"
                } else {
                    "delete"
                });
            }
            (Op::Txn(txn), Ok(_)) => {
                self.note(if events.is_empty() {
                    "txn changing nothing"
                } else {
                    "txn"
                });
                let ops = txn.success.iter().chain(&txn.failure);
                self.note_if(
                    ops.into_iter()
                        .any(|op| matches!(op.request, Some(Request::RequestTxn(_)))),
                    "nested txn",
                );
            }
            (Op::Compact(_), Ok(_)) => self.note("compact"),
            (Op::Grant(_), Ok(_)) => self.note("grant"),
            (Op::Revoke(_), Ok(_)) => self.note_if(!events.is_empty(), "revoke with keys"),
        }

        for (i, second) in events.iter().enumerate() {
            for first in events[..i]
                .iter()
                .filter(|first| first.pair.key == second.pair.key)
            {
                self.note_if(
                    !first.delete && second.delete,
                    "put then delete in one revision",
                );
                self.note_if(
                    first.delete && !second.delete,
                    "delete then put in one revision",
                );
            }
        }
    }

    /// Counts properties of the compacted revision.
    pub(crate) fn note_compacted(&mut self, model: &Model) {
        let at: Vec<_> = model
            .events
            .iter()
            .filter(|e| e.revision == model.compacted)
            .collect();
        for (i, event) in at.iter().enumerate() {
            let had = model
                .state(event.revision - 1)
                .contains_key(&event.pair.key);
            self.note_if(had, "previous value at the compacted revision");
            self.note_if(event.delete, "tombstone at the compacted revision");
            let again = at[..i].iter().any(|e| e.pair.key == event.pair.key);
            self.note_if(again, "double change at the compacted revision");
        }
    }

    /// Counts properties of a range read.
    pub(crate) fn note_range(
        &mut self,
        request: &RangeRequest,
        found: &Result<Found, EtcdError>,
        model: &Model,
    ) {
        let old = request.revision > 0 && request.revision < model.revision();
        match found {
            Err(error) => {
                self.refused(*error);
                self.note_if(
                    *error == EtcdError::Compacted,
                    "read of a compacted revision refused",
                );
            }
            Ok(found) => {
                self.note_if(old && found.count > 0, "read at an old revision");
                self.note_if(found.more, "more");
                self.note_if(found.more && request.sort_target != 0, "sorted and limited");
                let filtered =
                    found.count as usize > found.kvs.len() && !found.more && !request.count_only;
                self.note_if(filtered, "filtered");
            }
        }
    }
}
