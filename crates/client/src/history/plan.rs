//! Writes many changes in one revision, unless another client has touched their keys.

use std::collections::BTreeMap;
use std::fmt;

use crate::history::{Difference, Version};
use crate::kv::{MAX_TXN_BYTES, MAX_TXN_OPS, exceeds_txn_limits};
use crate::txn::{self, Compare, Nested, Op};
use crate::{
    Client, Conditional, Error, ErrorKind, IntoBytes, KeyRange, KeyValue, Result, Revision,
};

/// Writes that are applied only if their keys are still as they were; see [`Client::plan_changes`]. Nothing is written
/// until it is [applied](Self::apply).
#[must_use = "nothing is written until the plan is applied"]
pub struct ChangePlan {
    client: Client,
    changes: Vec<Difference>,
    skipped: Vec<Difference>,
    /// Number of changes that were written.
    applied: usize,
    /// Revision of the last transaction.
    revision: Revision,
    /// Maximum number of changes in a transaction, once the server has refused a larger one.
    max_changes: Option<usize>,
}

/// Upper bound of the bytes that a change adds to a transaction, besides its key and value.
const OVERHEAD_BYTES: usize = 64;

impl Client {
    /// Finds the writes that turn the `current` pairs into the `wanted` ones. It calls no server, and its plan works
    /// with etcd too.
    ///
    /// Keys that are attached to a lease belong to running programs, and are [skipped](ChangePlan::skipped).
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::KeyRange;
    ///
    /// let current = client.list(KeyRange::prefix("/app/")).await?;
    /// let mut plan = client.plan_changes(current, [("/app/limit", "10"), ("/app/mode", "fast")]);
    /// // Delete nothing.
    /// plan.retain(|change| change.after().is_some());
    /// plan.apply_atomically().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn plan_changes<K: IntoBytes, V: IntoBytes>(
        &self,
        current: impl IntoIterator<Item = KeyValue>,
        wanted: impl IntoIterator<Item = (K, V)>,
    ) -> ChangePlan {
        let mut wanted: BTreeMap<_, _> = wanted
            .into_iter()
            .map(|(key, value)| (key.into_bytes(), value.into_bytes()))
            .collect();

        let mut differences = Vec::new();
        for pair in current {
            let difference = match wanted.remove_entry(pair.key()) {
                Some((_, value)) if value == pair.value() => continue,
                Some((key, value)) => Difference::Changed {
                    before: Version::of(pair),
                    after: Version::of(KeyValue::new(key, value)),
                },
                None => Difference::Removed {
                    before: Version::of(pair),
                    deletion: None,
                },
            };
            differences.push(difference);
        }

        let added = wanted
            .into_iter()
            .map(|(key, value)| KeyValue::new(key, value));
        differences.extend(added.map(Version::of).map(Difference::Added));
        ChangePlan::new(self, differences, Revision::ZERO)
    }
}

impl ChangePlan {
    /// Creates a plan. Applying it returns `revision` if there is nothing to write.
    pub(super) fn new(
        client: &Client,
        mut differences: Vec<Difference>,
        revision: Revision,
    ) -> ChangePlan {
        differences.sort_by(|one, other| one.key().cmp(other.key()));
        differences.dedup_by(|one, other| one.key() == other.key());
        let (skipped, changes) = differences.into_iter().partition(has_lease);

        ChangePlan {
            client: client.clone(),
            changes,
            skipped,
            applied: 0,
            revision,
            max_changes: None,
        }
    }

    /// Returns the planned changes in key order. An [added](Difference::Added) key will be created, and a
    /// [removed](Difference::Removed) one will be deleted.
    pub fn changes(&self) -> &[Difference] {
        &self.changes
    }

    /// Returns the differences that are not written, because their keys are attached to a lease.
    pub fn skipped(&self) -> &[Difference] {
        &self.skipped
    }

    /// Limits the plan to the differences for which `keep` returns true. Changes that were written already are kept.
    pub fn retain(&mut self, mut keep: impl FnMut(&Difference) -> bool) {
        let pending = self.changes.split_off(self.applied);
        self.changes.extend(pending.into_iter().filter(&mut keep));
        self.skipped.retain(keep);
    }

    /// Returns how many of the first [changes](Self::changes) are known to be written.
    pub fn applied(&self) -> usize {
        self.applied
    }

    /// Writes all remaining changes as one revision, and returns it; [`Revision::ZERO`] if the plan is empty.
    ///
    /// They must fit into one request, which is 1.5 MiB by default. They may be more than the 128 operations to which
    /// servers limit a branch of a transaction by default.
    ///
    /// A key that another client has written since the plan was made is never overwritten. Keys that are not part of
    /// the plan are neither checked nor changed.
    ///
    /// # Errors
    /// Returns [`Conflict`](ErrorKind::Conflict) if a key of the plan was written by another client,
    /// [`TooLarge`](ErrorKind::TooLarge) or [`TooManyOps`](ErrorKind::TooManyOps) if the server's limits forbid the
    /// transaction, and otherwise the errors of a [`Put`](crate::request::Put).
    ///
    /// # Cancel safety
    /// If the future is dropped, either all or none of the changes are applied.
    pub async fn apply_atomically(&mut self) -> Result<Revision> {
        self.write(self.remaining().len()).await
    }

    /// Writes all remaining changes as one revision if the server allows that, and otherwise a part of them. Returns that
    /// revision. Call it until all changes are [applied](Self::applied), for example to show progress.
    ///
    /// # Errors
    /// Returns the errors of [`apply_atomically`](Self::apply_atomically). Limits are reported only if a single change
    /// exceeds them.
    ///
    /// # Cancel safety
    /// If the future is dropped, the transaction in progress may or may not be applied.
    pub async fn apply_part(&mut self) -> Result<Revision> {
        loop {
            let count = match self.max_changes {
                Some(max_changes) => part_len(self.remaining(), max_changes),
                None => self.remaining().len(),
            };

            match self.write(count).await {
                Err(error) if count > 1 && exceeds_txn_limits(error.kind()) => {
                    self.max_changes = Some(count / 2);
                }
                written => return written,
            }
        }
    }

    /// Writes all remaining changes, in several [parts](Self::apply_part) if necessary, and returns the last revision.
    /// Other clients can see the states in between.
    ///
    /// # Errors
    /// Returns the errors of [`apply_part`](Self::apply_part). Earlier parts stay [applied](Self::applied).
    ///
    /// # Cancel safety
    /// If the future is dropped, the transaction in progress may or may not be applied.
    pub async fn apply(&mut self) -> Result<Revision> {
        while !self.remaining().is_empty() {
            self.apply_part().await?;
        }
        Ok(self.revision)
    }

    fn remaining(&self) -> &[Difference] {
        &self.changes[self.applied..]
    }

    /// Writes the next `count` changes in one transaction, if none of their keys has changed.
    async fn write(&mut self, count: usize) -> Result<Revision> {
        let changes = &self.remaining()[..count];
        if changes.is_empty() {
            return Ok(self.revision);
        }

        let outcome = if count <= MAX_TXN_OPS {
            let guarded = self.client.txn().when_all(changes.iter().map(is_unchanged));
            guarded.then_all(changes.iter().map(write_op)).await
        } else {
            let branches = branches(changes, Nesting::for_changes(count));
            self.client
                .txn()
                .then_all(branches)
                .await
                .map(Conditional::Done)
        };

        match outcome {
            Ok(Conditional::Done(outcome)) => {
                self.applied += count;
                self.revision = outcome.revision;
                Ok(self.revision)
            }
            Err(error) if error.kind() != ErrorKind::FutureRevision => Err(error),
            Ok(Conditional::Lost(_)) | Err(_) => Err(self.conflict_error(changes).await),
        }
    }

    /// Creates the error for a transaction whose conditions have failed.
    async fn conflict_error(&self, changes: &[Difference]) -> Error {
        let key = match self.find_conflict(changes).await {
            Some(change) => format!("\"{}\"", change.key().escape_ascii()),
            None => "a key".to_owned(),
        };
        Error::with_full_message(
            ErrorKind::Conflict,
            format!("{key} was changed after the plan was made"),
        )
    }

    /// Returns the first change whose key is no longer as planned, unless the keys can't be read.
    async fn find_conflict<'a>(&self, changes: &'a [Difference]) -> Option<&'a Difference> {
        for part in changes.chunks(MAX_TXN_OPS) {
            let reads = part
                .iter()
                .map(|change| txn::list(KeyRange::key(change.key())).keys_only());
            let outcome = self.client.txn().then_all(reads).await.ok()?;

            for (change, current) in part.iter().zip(&outcome.results) {
                let revision = current
                    .pair()
                    .map_or(Revision::ZERO, KeyValue::mod_revision);
                if revision != expected_revision(change) {
                    return Some(change);
                }
            }
        }
        None
    }
}

/// The shape of a tree of transactions. Servers limit the sum of the operations on each path through such a tree, not
/// their total. So two levels of 64 take 4,096 changes, and three levels of 42 take 74,088.
#[derive(Clone, Copy)]
struct Nesting {
    /// Maximum number of operations in each transaction.
    width: usize,
    /// Number of levels below the outermost transaction.
    levels: u32,
}

impl Nesting {
    /// Returns the flattest tree with room for this many changes, under the default limit.
    fn for_changes(count: usize) -> Nesting {
        let mut levels = 1;
        loop {
            let width = MAX_TXN_OPS / (levels as usize + 1);
            if width.saturating_pow(levels + 1) >= count {
                return Nesting { width, levels };
            }
            levels += 1;
        }
    }
}

/// Divides changes among nested transactions.
///
/// A failed condition only selects the other branch of its own transaction. So that branch reads at a revision that no
/// store has, which makes the server refuse the whole tree before it writes anything.
fn branches(changes: &[Difference], nesting: Nesting) -> Vec<Nested> {
    let parts = changes.chunks(nesting.width.saturating_pow(nesting.levels));
    parts
        .map(|part| match nesting.levels {
            1 => txn::nested()
                .when_all(part.iter().map(is_unchanged))
                .then_all(part.iter().map(write_op))
                .or_else(txn::get(part[0].key()).at(Revision::MAX)),
            levels => {
                let levels = levels - 1;
                txn::nested().then_all(branches(part, Nesting { levels, ..nesting }))
            }
        })
        .collect()
}

fn is_unchanged(change: &Difference) -> Compare {
    txn::key(change.key())
        .mod_revision()
        .eq(expected_revision(change))
}

fn write_op(change: &Difference) -> Op {
    match change.after() {
        Some(version) => txn::put(change.key(), version.kv.value()).into(),
        None => txn::delete(change.key()).into(),
    }
}

fn has_lease(difference: &Difference) -> bool {
    difference
        .before()
        .into_iter()
        .chain(difference.after())
        .any(|version| version.kv.lease().is_some())
}

/// Returns the revision that the key had when the plan was made; zero if it was missing.
fn expected_revision(change: &Difference) -> Revision {
    change
        .before()
        .map_or(Revision::ZERO, |version| version.kv.mod_revision())
}

/// Returns how many of the first changes fit into one request under the default limit, at least one.
fn part_len(changes: &[Difference], max_changes: usize) -> usize {
    let mut bytes = 0;
    let fitting = changes.iter().take(max_changes).take_while(|change| {
        // The key is part of the condition and of the write.
        let value_bytes = change.after().map_or(0, |after| after.kv.value().len());
        bytes += OVERHEAD_BYTES + 2 * change.key().len() + value_bytes;
        bytes <= MAX_TXN_BYTES
    });
    fitting.count().max(1).min(changes.len())
}

impl fmt::Debug for ChangePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangePlan")
            .field("changes", &self.changes.len())
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}
