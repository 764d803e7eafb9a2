//! Whether a member may serve clients.

/// The state of a member's *lineage*: one unbroken history of writes. A restore or a forced new cluster
/// begins a new lineage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LineageStatus {
    /// The lineage has begun.
    pub(crate) has_begun: bool,
    /// The store has the data of a lineage that has ended.
    pub(crate) is_awaited: bool,
    /// No majority can accept this member, or its cluster has continued without it.
    pub(crate) is_refused: bool,
}

impl LineageStatus {
    /// Returns whether clients may see the member's data.
    pub(crate) fn may_serve(self) -> bool {
        !self.is_awaited && !self.is_refused
    }
}
