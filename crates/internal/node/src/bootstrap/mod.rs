//! How a member gets into a cluster before it starts: by creating, joining or rejoining it. A running member changes
//! the cluster through [`Membership`](crate::Membership).

mod evidence;
mod identity;
mod ids;
mod join;
mod lineage;
mod rejoin;
mod search;

pub(crate) use self::evidence::says_empty;
pub use self::evidence::{Evidence, Founders, Sighting};
pub use self::identity::{BEFORE_FIRST, Joined, KeptLog, RestoredError, begin_restored};
pub(crate) use self::identity::{announcement, ensure_identity, min_vote_position, own_record};
pub(crate) use self::ids::{founders, new_member_id};
pub use self::join::{JoinError, MIGRATING, ensure_cluster, ensure_no_majority, is_expected, join};
pub(crate) use self::join::{has_started, is_described, is_meant};
pub(crate) use self::lineage::{AccessNotice, awaited_lineage, new_lineage_id};
pub use self::rejoin::{Rejoin, RejoinError, Remembered};
pub use self::search::create_or_join;
