//! Failpoints of this crate; see docs/development/testing.md.

stentor_conventions::failpoints! {
    /// A group of writes was evaluated, but not written to the engine. With a value, the engine fails.
    pub BEFORE_COMMIT = "beforeCommit";
    /// A group of writes was written to the engine, but is not visible yet.
    pub AFTER_COMMIT = "afterCommit";
    /// Like [`BEFORE_COMMIT`], for a group with a compaction.
    pub BEFORE_COMPACTION_COMMIT = "compactBeforeCommitScheduledCompact";
    /// Like [`AFTER_COMMIT`], for a group with a compaction.
    pub AFTER_COMPACTION_COMMIT = "compactAfterCommitScheduledCompact";
    /// A step of reclaiming space has determined what to delete.
    pub BEFORE_COMPACTION_STEP = "compactBeforeCommitBatch";
    /// A step of reclaiming space has deleted it.
    pub AFTER_COMPACTION_STEP = "compactAfterCommitBatch";
    /// Reclaiming the space of a compaction is complete, but not recorded yet.
    pub BEFORE_COMPACTION_FINISHED = "compactBeforeSetFinishedCompact";
    /// Reclaiming the space of a compaction is complete and recorded.
    pub AFTER_COMPACTION_FINISHED = "compactAfterSetFinishedCompact";
    /// A defragmentation started.
    pub BEFORE_DEFRAGMENT = "defragBeforeCopy";
}
