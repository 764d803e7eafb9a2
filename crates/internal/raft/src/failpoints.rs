//! Failpoints of this crate; see docs/development/testing.md.

stentor_conventions::failpoints! {
    /// Entries or a hard state are about to be appended to the log. With a value, the append fails.
    pub BEFORE_SAVE = "raftBeforeSave";
    /// Entries or a hard state were appended, but the outputs that depend on them were not released yet.
    pub AFTER_SAVE = "raftAfterSave";
    /// A leader is about to send messages.
    pub BEFORE_LEADER_SEND = "raftBeforeLeaderSend";
    /// A follower or candidate is about to send messages. Its log has everything that they acknowledge.
    pub BEFORE_FOLLOWER_SEND = "raftBeforeFollowerSend";
    /// The outputs of a `Ready` were processed, and the Raft library is about to be notified.
    pub BEFORE_ADVANCE = "raftBeforeAdvance";
    /// A snapshot was received, and the log is about to be reset to it.
    pub BEFORE_SNAPSHOT = "raftBeforeApplySnap";
    /// The log was reset to a snapshot that is not in use yet.
    pub AFTER_SNAPSHOT = "raftAfterApplySnap";
    /// Frames were written to the log file and are about to be synced.
    pub BEFORE_SYNC = "walBeforeSync";
    /// The frames were synced.
    pub AFTER_SYNC = "walAfterSync";
}
