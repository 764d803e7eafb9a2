//! How a member gets into a cluster: by creating, joining or rejoining it. The safety rules for membership
//! changes are here too. A running member makes such changes through [`Membership`](crate::Membership).

mod auto;
mod bootstrap;
mod ids;
mod join;
mod lineage;
mod reconfiguration;
mod rejoin;
mod version;

use stentor_raft::Membership;
use stentor_state::Members;

pub(crate) use self::auto::says_empty;
pub use self::auto::{create_or_join, without_data};
pub use self::bootstrap::{BEFORE_FIRST, Joined, KeptLog, RestoredError, begin_restored};
pub(crate) use self::bootstrap::{begin, floor, own};
pub(crate) use self::ids::new_member_id;
pub use self::join::{JoinError, ensure_cluster, ensure_new, ensure_no_majority, join};
pub(crate) use self::join::{has_started, is_described};
pub(crate) use self::lineage::{AccessNotice, awaited_lineage, new_lineage_id};
pub(crate) use self::reconfiguration::{change_of, may_add, may_promote, may_remove};
pub use self::rejoin::{Rejoin, RejoinError, Remembered};
pub(crate) use self::version::VersionNotice;

/// Returns the voters and learners recorded in the store.
pub(crate) fn membership(members: &Members) -> Membership {
    Membership {
        voters: members.voters().collect(),
        learners: members.learners().collect(),
    }
}
