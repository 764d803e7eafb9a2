//! Defects in a member's data.

use std::sync::Arc;

use stentor_mvcc::LogPosition;

/// A defect in this member's data. Unless it is transient, the member must [`rejoin`](crate::Rejoin) its cluster
/// without this data.
///
/// The messages give no advice, since that depends on the cluster and on where the data is stored.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Damage {
    /// The store can't be read, or contradicts itself.
    #[error(transparent)]
    Store(stentor_mvcc::Error),
    /// The log can't be read, or contradicts itself.
    #[error(transparent)]
    Log(Arc<dyn std::error::Error + Send + Sync>),
    /// The provider of the [`Storage`](crate::Storage) found damaged files.
    #[error(transparent)]
    Files(Arc<dyn std::error::Error + Send + Sync>),
    /// There is a log, but the store is missing or empty.
    #[error("the store is missing or empty, although this member has a log")]
    StoreMissing,
    /// The store was damaged, and no member has sent another in [time](crate::NodeSettings::repair_timeout).
    #[error("no other member can replace the damaged store, so it is checked again")]
    StoreNotReplaced,
    /// The store had a log, which is missing now.
    #[error("the log of this store is missing")]
    LogMissing,
    /// The log belongs to a different store.
    #[error("the log belongs to another store, such as another member's or an earlier one")]
    ForeignLog,
    /// The log doesn't continue the store: one of them is an older copy, or incomplete.
    #[error(
        "the store has applied entry {} of term {}, which is not in the log: that begins after entry {} and ends with \
         entry {} of term {}",
        .applied.index, .applied.term, .start.index, .last.index, .last.term
    )]
    StoreOutsideLog {
        /// Position of the store.
        applied: LogPosition,
        /// Position before the first entry of the log.
        start: LogPosition,
        /// Position of the last entry of the log.
        last: LogPosition,
    },
    /// The data and the flags describe different members of this cluster.
    #[error(
        "the data belongs to member {owner:x}, but the name and the URLs are those of member {own:x}"
    )]
    ForeignData {
        /// Id of the member that wrote the data.
        owner: u64,
        /// Id of the member that the flags describe.
        own: u64,
    },
    /// There is no data, but the other members know that this one has run before.
    #[error("this member has been part of its cluster before, but has no data")]
    Empty,
    /// A majority of the voters agrees on other data.
    #[error("the data of this member differs from that of the majority ({majority}) in the {what}")]
    Diverged {
        /// The checksum or hash that was compared.
        what: String,
        /// Ids of the members of that majority.
        majority: String,
    },
    /// A majority follows a leader whose log contradicts that of this member.
    #[error(
        "the majority around leader {leader:x} has continued without writes that this member has, since one of them went \
         back to an older copy of its data"
    )]
    Conflict {
        /// Id of the leader.
        leader: u64,
    },
}
