//! Administration of the cluster and its members.
//!
//! | module | purpose |
//! |---|---|
//! | `members` | lists, adds, changes and removes members |
//! | `compact` | discards old revisions |
//! | `maintenance` | calls about a single member, such as status and hashes; alarms |
//! | `top` | the prefixes that fill the store |
//! | `backup`, `checksum` | streams a backup, and verifies its checksum |

#[cfg(feature = "backup")]
mod backup;
#[cfg(feature = "backup")]
mod checksum;
mod compact;
mod maintenance;
mod members;
mod top;

#[cfg(feature = "backup")]
pub use backup::Backup;
pub use compact::Compact;
pub use maintenance::{Alarm, AlarmKind, HashKv, Member, MemberStatus};
pub use members::{MemberAdd, MemberAdded, MemberId, MemberInfo, MemberList};
pub use top::{PrefixUsage, Top, Usage, UsageOrder};
