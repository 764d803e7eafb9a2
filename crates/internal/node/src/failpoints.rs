//! Failpoints of test builds, which can stop, delay or fail the member; see docs/development/testing.md.

stentor_conventions::failpoints! {
    /// Reached before a store received from another member replaces the current one.
    pub(crate) BEFORE_OPEN_SNAPSHOT = "applyBeforeOpenSnapshot";
    /// Reached before a committed membership change is applied.
    pub(crate) BEFORE_CONF_CHANGE = "beforeApplyOneConfChange";
}
