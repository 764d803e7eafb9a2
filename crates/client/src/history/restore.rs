use std::fmt;

use crate::history::{Difference, History, Moment, Stamp};
use crate::kv::{MAX_TXN_BYTES, MAX_TXN_OPS, exceeds_txn_limits};
use crate::txn::{self, TxnOutcome};
use crate::{Client, Conditional, Error, ErrorKind, KeyRange, KeyValue, Result, Revision};

/// The writes that put a range back as it was; see [`History::plan_restore`]. Nothing is written until it is
/// [applied](Self::apply).
#[must_use = "nothing is restored until the plan is applied"]
pub struct RestorePlan {
    client: Client,
    base: Stamp,
    target: Stamp,
    changes: Vec<Difference>,
    skipped: Vec<Difference>,
    /// Number of changes that were written.
    applied: usize,
    /// Revision of the last transaction, or of `base` before the first one.
    revision: Revision,
}

/// Upper bound of the bytes that a change adds to a transaction, besides its key and value.
const OVERHEAD_BYTES: usize = 64;

impl History {
    /// Finds the writes that put a range back as it was at a moment. For each key that differs, the plan keeps the
    /// current and the old value in memory.
    ///
    /// Keys that are attached to a lease, now or at that moment, are [skipped](RestorePlan::skipped). They stand for
    /// running programs: restoring them would register programs that have ended, or take locks from their owners.
    ///
    /// # Errors
    /// Returns the errors of [`History`], and [`UnreliableTime`](ErrorKind::UnreliableTime) for a time whose revision
    /// is not [reliable](Stamp::is_reliable). A [`Stamp`] counts as a revision, and is never refused for this reason.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the read, which has no side effects.
    pub async fn plan_restore(
        &self,
        range: KeyRange,
        at: impl Into<Moment>,
    ) -> Result<RestorePlan> {
        let target = self.resolve(at).await?;
        if !target.is_reliable {
            return Err(Error::new(ErrorKind::UnreliableTime));
        }

        let base = self.resolve(Moment::Now).await?;
        let differences = self.diff(range, base, target).read_all().await?;
        let (skipped, changes) = differences.into_iter().partition(has_lease);

        Ok(RestorePlan {
            client: self.client.clone(),
            base,
            target,
            changes,
            skipped,
            applied: 0,
            revision: base.revision,
        })
    }
}

impl RestorePlan {
    /// Returns the revision whose keys are restored.
    pub fn target(&self) -> Stamp {
        self.target
    }

    /// Returns the newest revision when the plan was made. Restoring it undoes the plan.
    pub fn base(&self) -> Stamp {
        self.base
    }

    /// Returns the planned changes in key order. They lead from the [base](Self::base) to the
    /// [target](Self::target): an [added](Difference::Added) key will be created, and a
    /// [removed](Difference::Removed) one will be deleted.
    pub fn changes(&self) -> &[Difference] {
        &self.changes
    }

    /// Returns the differences that are not restored, because their keys are or were attached to a lease.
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

    /// Writes the changes as new revisions, and returns the last one; that of the [base](Self::base) if there are no
    /// changes.
    ///
    /// This is atomic if the changes fit into one transaction: up to about 1 MiB, and up to the server's
    /// `--max-txn-ops`, which is 128 by default. Larger plans are written in several transactions, and other clients
    /// can see the states in between.
    ///
    /// A key that another client has written since the plan was made is never overwritten. Keys that are not part of
    /// the plan are neither checked nor changed.
    ///
    /// # Errors
    /// Returns [`Conflict`](ErrorKind::Conflict) if a key of the plan was written by another client, and otherwise the
    /// errors of a [`Put`](crate::request::Put). Earlier transactions stay [applied](Self::applied). To complete the
    /// restore, make a new plan for the same [target](Self::target).
    ///
    /// # Cancel safety
    /// If the future is dropped, the transaction in progress may or may not be applied.
    pub async fn apply(&mut self) -> Result<Revision> {
        // The first attempt takes as many changes as fit, so that the restore is atomic if the server allows it.
        let mut max_changes = usize::MAX;
        while self.applied < self.changes.len() {
            let remaining = &self.changes[self.applied..];
            let batch = &remaining[..batch_len(remaining, max_changes)];

            match self.write_batch(batch).await {
                Ok(Conditional::Done(outcome)) => {
                    self.applied += batch.len();
                    self.revision = outcome.revision;
                }
                Ok(Conditional::Lost(outcome)) => return Err(conflict_error(batch, &outcome)),
                // Fall back on the default limit of servers, and then keep halving.
                Err(error) if batch.len() > 1 && exceeds_txn_limits(error.kind()) => {
                    max_changes = if batch.len() > MAX_TXN_OPS {
                        MAX_TXN_OPS
                    } else {
                        batch.len() / 2
                    };
                }
                Err(error) => return Err(error),
            }
        }
        Ok(self.revision)
    }

    /// Writes changes if none of their keys has changed. Otherwise, reads the revisions of the keys.
    async fn write_batch(
        &self,
        batch: &[Difference],
    ) -> Result<Conditional<TxnOutcome, TxnOutcome>> {
        let unchanged = batch.iter().map(|change| {
            txn::key(change.key())
                .mod_revision()
                .eq(expected_revision(change))
        });

        let mut request = self.client.txn().when_all(unchanged);
        for change in batch {
            let key = change.key();
            request = match change.after() {
                Some(version) => request.then(txn::put(key, version.kv.value())),
                None => request.then(txn::delete(key)),
            };
            request = request.or_else(txn::list(KeyRange::key(key)).keys_only());
        }
        request.await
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

/// Returns how many of the first changes fit into one transaction, at least one.
fn batch_len(changes: &[Difference], max_changes: usize) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for change in changes.iter().take(max_changes) {
        bytes += bytes_in_txn(change);
        if bytes > MAX_TXN_BYTES {
            break;
        }
        count += 1;
    }
    count.max(1)
}

/// Returns an upper bound of the bytes that a change adds to a transaction.
fn bytes_in_txn(change: &Difference) -> usize {
    // The key is part of the condition and of both branches.
    let key_bytes = 3 * change.key().len();
    let value_bytes = change.after().map_or(0, |after| after.kv.value().len());
    OVERHEAD_BYTES + key_bytes + value_bytes
}

/// Creates the error for a transaction whose condition has failed.
fn conflict_error(batch: &[Difference], outcome: &TxnOutcome) -> Error {
    let changed = batch
        .iter()
        .zip(&outcome.results)
        .find(|(change, current)| {
            current
                .pair()
                .map_or(Revision::ZERO, KeyValue::mod_revision)
                != expected_revision(change)
        });
    let key = match changed {
        Some((change, _)) => format!("\"{}\"", change.key().escape_ascii()),
        None => "a key".to_owned(),
    };

    Error::with_full_message(
        ErrorKind::Conflict,
        format!("{key} was changed after the restore was planned"),
    )
}

impl fmt::Debug for RestorePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestorePlan")
            .field("base", &self.base)
            .field("target", &self.target)
            .field("changes", &self.changes.len())
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}
