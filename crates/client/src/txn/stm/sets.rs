//! Read and write sets of a run, and the conditions of its commit. Free of I/O.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use stentor_conventions::bug;

use crate::txn::{Compare, Op, OpResult, delete, key, put};
use crate::{Error, KeyValue, LeaseId, Result, Revision};

/// Keys and their pairs; `None` for keys that don't exist.
pub(super) type Pairs = BTreeMap<Bytes, Option<KeyValue>>;

/// Returns the pair of a key that is known to exist.
fn existing<'a>(pairs: &'a Pairs, key: &Bytes) -> Option<&'a KeyValue> {
    pairs.get(key)?.as_ref()
}

/// Matches keys with the results of a transaction that read them in this order.
pub(super) fn pairs_by_key(
    keys: impl IntoIterator<Item = Bytes>,
    results: Vec<OpResult>,
) -> Result<Pairs> {
    let mut pairs = Pairs::new();
    let mut results = results.into_iter();
    for key in keys {
        let Some(OpResult::Get(pair)) = results.next() else {
            return Err(Error::internal(bug!(
                "a transaction has no result for the read of {key:?}"
            )));
        };
        pairs.insert(key, pair);
    }
    Ok(pairs)
}

/// Pending write to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BufferedWrite {
    Put {
        value: Bytes,
        lease: Option<LeaseId>,
    },
    Delete,
}

impl BufferedWrite {
    fn to_op(&self, key: &Bytes) -> Op {
        match self {
            BufferedWrite::Put { value, lease: None } => put(key, value).into(),
            BufferedWrite::Put {
                value,
                lease: Some(lease),
            } => put(key, value).lease(*lease).into(),
            BufferedWrite::Delete => delete(key).into(),
        }
    }
}

/// Read and write sets of one run.
#[derive(Debug, Default)]
pub(super) struct ReadWriteSets {
    pub(super) reads: Pairs,
    pub(super) writes: BTreeMap<Bytes, BufferedWrite>,
    /// Revision of the first read, at which all later reads are made.
    pub(super) read_revision: Option<Revision>,
    /// Values at `read_revision` that the previous run's failed commit returned. They count as read only once the
    /// function asks for them.
    prefetched: Pairs,
}

/// Condition on a key at the commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Guard {
    /// The last change of the key has this revision. Zero: the key doesn't exist.
    LastChangedAt(Revision),
    /// The key was not put after this revision. It may have been deleted.
    NotAfter(Revision),
}

impl ReadWriteSets {
    /// Creates the sets for a retry that starts with the pairs found by the conflict at `revision`.
    pub(super) fn after_conflict(prefetched: Pairs, revision: Revision) -> ReadWriteSets {
        ReadWriteSets {
            prefetched,
            read_revision: Some(revision),
            ..ReadWriteSets::default()
        }
    }

    /// Returns those of `keys` that must be fetched from the server. Prefetched ones move into the read set instead.
    pub(super) fn missing(&mut self, keys: &[Bytes]) -> Vec<Bytes> {
        let mut missing = BTreeSet::new();
        for key in keys {
            if self.reads.contains_key(key) {
                continue;
            }
            if let Some(pair) = self.prefetched.remove(key) {
                self.reads.insert(key.clone(), pair);
            } else {
                missing.insert(key.clone());
            }
        }
        missing.into_iter().collect()
    }

    /// Returns all keys of the run in order.
    pub(super) fn keys(&self) -> BTreeSet<Bytes> {
        self.reads
            .keys()
            .chain(self.writes.keys())
            .cloned()
            .collect()
    }

    pub(super) fn conditions(&self) -> Vec<Compare> {
        self.keys()
            .into_iter()
            .filter_map(|name| self.condition(name))
            .collect()
    }

    fn condition(&self, name: Bytes) -> Option<Compare> {
        Some(match self.guard(&name)? {
            Guard::LastChangedAt(revision) => key(name).mod_revision().eq(revision),
            Guard::NotAfter(revision) => key(name).mod_revision().lt(revision.next()),
        })
    }

    pub(super) fn steps(&self) -> Vec<Op> {
        self.writes
            .iter()
            .map(|(key, write)| write.to_op(key))
            .collect()
    }

    /// Returns whether repeated commits are applied at most once, because the commit permanently invalidates one of its
    /// own conditions. That holds if it changes an existing key that was read, since no key returns to an earlier
    /// revision. A condition that a key is missing becomes true again when the key is deleted.
    pub(super) fn applies_at_most_once(&self) -> bool {
        self.writes.keys().any(|key| match self.guard(key) {
            Some(Guard::LastChangedAt(revision)) => revision > Revision::ZERO,
            Some(Guard::NotAfter(_)) | None => false,
        })
    }

    /// Returns whether the current state of the keys proves that a commit without a response was not applied and never
    /// will be.
    pub(super) fn is_certainly_not_applied(&self, current: &Pairs) -> bool {
        // A commit is atomic, so one write that was not applied proves that none was.
        self.can_never_commit(current)
            && self
                .writes
                .iter()
                .any(|(key, write)| self.is_untouched(key, write, existing(current, key)))
    }

    /// Returns whether a condition of the commit can never hold again.
    fn can_never_commit(&self, current: &Pairs) -> bool {
        self.reads
            .iter()
            .any(|(key, read)| match (read, existing(current, key)) {
                // A key never returns to an earlier revision.
                (Some(read), Some(current)) => read.mod_revision() != current.mod_revision(),
                (Some(_), None) => true,
                // The condition that a key is missing holds again if the key is deleted.
                (None, _) => false,
            })
    }

    /// Returns whether the current state of the key proves that this write was not applied.
    fn is_untouched(&self, key: &Bytes, write: &BufferedWrite, current: Option<&KeyValue>) -> bool {
        let (Some(current), Some(guard)) = (current, self.guard(key)) else {
            return false;
        };

        match (guard, write) {
            (Guard::NotAfter(revision), _) => current.mod_revision() <= revision,
            (Guard::LastChangedAt(revision), _) if current.mod_revision() == revision => true,
            // The key has existed without interruption since it was read, so it was not deleted.
            (Guard::LastChangedAt(revision), BufferedWrite::Delete) => {
                current.create_revision() <= revision
            }
            // If the key was written exactly once since the read, and with different data, another client wrote it.
            (Guard::LastChangedAt(_), BufferedWrite::Put { value, lease }) => {
                let was_written_once = existing(&self.reads, key).is_some_and(|read| {
                    read.create_revision() == current.create_revision()
                        && read.version() + 1 == current.version()
                });
                was_written_once && (current.value() != value || current.lease() != *lease)
            }
        }
    }

    /// Returns the commit's condition for a key. A run that read nothing has no conditions.
    fn guard(&self, key: &Bytes) -> Option<Guard> {
        match self.reads.get(key) {
            Some(Some(read)) => Some(Guard::LastChangedAt(read.mod_revision())),
            Some(None) => Some(Guard::LastChangedAt(Revision::ZERO)),
            None => self.read_revision.map(Guard::NotAfter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stentor_proto::mvccpb;

    fn pair(
        name: &'static str,
        value: &'static str,
        created: i64,
        modified: i64,
        version: i64,
    ) -> Option<KeyValue> {
        Some(
            crate::keyspace::Namespace::default().pair(mvccpb::KeyValue {
                key: Bytes::from_static(name.as_bytes()),
                value: Bytes::from_static(value.as_bytes()),
                create_revision: created,
                mod_revision: modified,
                version,
                lease: 0,
            }),
        )
    }

    fn sets(
        reads: &[(&'static str, Option<KeyValue>)],
        writes: &[(&'static str, BufferedWrite)],
    ) -> ReadWriteSets {
        let mut sets = ReadWriteSets {
            read_revision: Revision::new(10),
            ..ReadWriteSets::default()
        };
        sets.reads.extend(
            reads
                .iter()
                .map(|(key, pair)| (Bytes::from_static(key.as_bytes()), pair.clone())),
        );
        sets.writes.extend(
            writes
                .iter()
                .map(|(key, write)| (Bytes::from_static(key.as_bytes()), write.clone())),
        );
        sets
    }

    fn put_of(value: &'static str) -> BufferedWrite {
        BufferedWrite::Put {
            value: Bytes::from_static(value.as_bytes()),
            lease: None,
        }
    }

    #[test]
    fn a_commit_has_a_condition_for_each_key() {
        let read = [("a", pair("a", "1", 5, 7, 2)), ("n", None)];
        let written = [("a", put_of("2")), ("w", put_of("2"))];
        let text = format!("{:?}", sets(&read, &written).conditions());
        let of_reads = "\"a\" mod_revision == 7, \"n\" mod_revision == 0";
        assert_eq!(text, format!("[{of_reads}, \"w\" mod_revision < 11]"));
    }

    #[test]
    fn commits_are_retried_only_if_they_invalidate_their_own_condition() {
        let a = [("a", pair("a", "1", 5, 7, 2))];
        let once = |reads: &[_], writes: &[_]| sets(reads, writes).applies_at_most_once();

        assert!(once(&a, &[("a", put_of("2"))]));
        assert!(once(&a, &[("a", BufferedWrite::Delete)]));
        assert!(once(&a, &[("a", put_of("2")), ("w", put_of("2"))]));

        assert!(
            !once(&a, &[("w", put_of("2"))]),
            "the condition holds again once the key is deleted"
        );
        assert!(
            !once(&a, &[("w", BufferedWrite::Delete)]),
            "the condition still holds after the delete"
        );
        assert!(
            !once(&[("n", None)], &[("n", BufferedWrite::Delete)]),
            "deleting a missing key changes nothing"
        );
        assert!(
            !once(&[("n", None)], &[("n", put_of("1"))]),
            "the created key may be deleted again"
        );

        assert!(once(
            &[a[0].clone(), ("n", None)],
            &[("a", BufferedWrite::Delete), ("n", put_of("1"))]
        ));
    }

    /// Returns whether one key, read as (created 5, modified 7, version 2), proves that a write of "mine" without a
    /// response was not applied.
    fn failed(now: Option<KeyValue>, write: BufferedWrite) -> bool {
        let sets = sets(&[("a", pair("a", "old", 5, 7, 2))], &[("a", write)]);
        sets.is_certainly_not_applied(&BTreeMap::from([(Bytes::from_static(b"a"), now)]))
    }

    #[test]
    fn keys_prove_whether_an_unacknowledged_write_was_applied() {
        assert!(
            failed(pair("a", "other", 5, 8, 3), put_of("mine")),
            "the only write since the read is another client's"
        );
        assert!(
            !failed(pair("a", "mine", 5, 8, 3), put_of("mine")),
            "either client may have done it"
        );
        assert!(
            !failed(pair("a", "other", 5, 9, 4), put_of("mine")),
            "one of the two writes may be ours"
        );
        assert!(
            !failed(pair("a", "other", 8, 8, 1), put_of("mine")),
            "deleted in between"
        );
        assert!(!failed(None, put_of("mine")), "deleted since");

        assert!(
            failed(pair("a", "other", 5, 8, 3), BufferedWrite::Delete),
            "the key was never deleted"
        );
        assert!(
            !failed(pair("a", "other", 8, 8, 1), BufferedWrite::Delete),
            "created again"
        );
        assert!(
            !failed(None, BufferedWrite::Delete),
            "either client may have done it"
        );

        assert!(
            !failed(pair("a", "old", 5, 7, 2), put_of("mine")),
            "a delayed request may still be applied"
        );
    }

    #[test]
    fn one_untouched_key_proves_that_nothing_was_written() {
        let reads = [
            ("a", pair("a", "old", 5, 7, 2)),
            ("b", pair("b", "old", 6, 6, 1)),
        ];
        let sets = sets(&reads, &[("b", put_of("mine"))]);
        let now =
            |a, b| BTreeMap::from([(Bytes::from_static(b"a"), a), (Bytes::from_static(b"b"), b)]);

        assert!(sets.is_certainly_not_applied(&now(
            pair("a", "other", 5, 9, 3),
            pair("b", "old", 6, 6, 1)
        )));
        assert!(!sets.is_certainly_not_applied(&now(
            pair("a", "other", 5, 9, 3),
            pair("b", "mine", 6, 8, 2)
        )));
    }

    #[test]
    fn created_keys_may_have_been_deleted_again() {
        let sets = sets(
            &[("n", None)],
            &[("n", put_of("mine")), ("w", put_of("mine"))],
        );
        let now = [
            ("n", pair("n", "other", 11, 11, 1)),
            ("w", pair("w", "old", 3, 3, 1)),
        ];
        let now = now
            .into_iter()
            .map(|(key, pair)| (Bytes::from_static(key.as_bytes()), pair))
            .collect();
        assert!(
            !sets.is_certainly_not_applied(&now),
            "the condition may hold again before a delayed request arrives"
        );
    }
}
