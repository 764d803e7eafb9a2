use crate::history::{ChangePlan, Difference, History, Moment, Stamp};
use crate::{Error, ErrorKind, KeyRange, Result, Revision};

/// The writes that put a range back as it was; see [`History::plan_restore`]. Nothing is written until it is
/// [applied](Self::apply).
#[derive(Debug)]
#[must_use = "nothing is restored until the plan is applied"]
pub struct RestorePlan {
    base: Stamp,
    target: Stamp,
    plan: ChangePlan,
}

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
        self.plan_restore_all([range], at).await
    }

    /// Like [`plan_restore`](Self::plan_restore), for several ranges. They may overlap, and the keys between them need
    /// no permission.
    ///
    /// # Errors
    /// Returns the errors of [`plan_restore`](Self::plan_restore).
    ///
    /// # Cancel safety
    /// Dropping the future cancels the read, which has no side effects.
    pub async fn plan_restore_all(
        &self,
        ranges: impl IntoIterator<Item = KeyRange>,
        at: impl Into<Moment>,
    ) -> Result<RestorePlan> {
        let target = self.resolve(at).await?;
        if !target.is_reliable {
            return Err(Error::new(ErrorKind::UnreliableTime));
        }

        let base = self.resolve(Moment::Now).await?;
        let mut differences = Vec::new();
        for range in ranges {
            differences.extend(self.diff(range, base, target).read_all().await?);
        }

        let plan = ChangePlan::new(&self.client, differences, base.revision);
        Ok(RestorePlan { base, target, plan })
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
        self.plan.changes()
    }

    /// Returns the differences that are not restored, because their keys are or were attached to a lease.
    pub fn skipped(&self) -> &[Difference] {
        self.plan.skipped()
    }

    /// Limits the plan to the differences for which `keep` returns true. Changes that were written already are kept.
    pub fn retain(&mut self, keep: impl FnMut(&Difference) -> bool) {
        self.plan.retain(keep);
    }

    /// Returns how many of the first [changes](Self::changes) are known to be written.
    pub fn applied(&self) -> usize {
        self.plan.applied()
    }

    /// Writes the changes as new revisions, and returns the last one; that of the [base](Self::base) if there are no
    /// changes.
    ///
    /// This is atomic if the changes [fit into one request](ChangePlan::apply_atomically). Larger plans are written in
    /// several transactions, and other clients can see the states in between.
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
        self.plan.apply().await
    }
}
