//! Limits of the tables that every member keeps in memory: users, roles and alarms.
//!
//! They are checked before a write is proposed, and never when it is applied. So a committed entry always applies, and
//! a store that exceeds a limit opens, and can shrink. Concurrent writes may exceed a limit by what the applier's
//! gate admits at once.

use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::storagepb::AuthChange;
use stentor_proto::storagepb::log_entry::Op;

use crate::StateView;

/// Maximum size of all users and roles. That is about 100,000 users who each have a role with a permission.
const MAX_ACCOUNTS_BYTES: u64 = 128 << 20;

/// Maximum size of one user or role, which each change writes anew. That is about 25,000 roles or permissions.
const MAX_ACCOUNT_BYTES: u64 = 8 << 20;

/// Maximum number of alarms that clients can raise. They may name any member, but a real one has at most two.
const MAX_ALARMS: usize = 1_000;

/// The limit that a write would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OverLimit {
    /// All users and roles together are too large.
    #[error(
        "stentor: users, roles and permissions may take {} MiB together: delete some first",
        MAX_ACCOUNTS_BYTES >> 20
    )]
    Accounts,
    /// One user or role is too large.
    #[error(
        "stentor: the permissions of a role, or the roles of a user, may take {} MiB: grant prefixes instead of \
         single keys, or revoke some first",
        MAX_ACCOUNT_BYTES >> 20
    )]
    Account,
    /// There are too many alarms.
    #[error("stentor: {MAX_ALARMS} alarms are raised already: disarm them first")]
    Alarms,
}

impl StateView {
    /// Checks a write against the limits of users, roles and alarms. Returns the bytes that it adds to users and roles.
    ///
    /// # Errors
    /// Returns the limit that the write would exceed.
    pub fn check_limits(&self, op: &Op) -> Result<u64, OverLimit> {
        let growth = match op {
            Op::Auth(AuthChange {
                change: Some(change),
            }) => self.auth().growth(change),
            Op::Alarm(request)
                if request.action() == AlarmAction::Activate
                    && self.all_alarms().count() >= MAX_ALARMS =>
            {
                return Err(OverLimit::Alarms);
            }
            _ => None,
        };
        let Some(growth) = growth else { return Ok(0) };

        if growth.existing_bytes + growth.added_bytes > MAX_ACCOUNT_BYTES {
            Err(OverLimit::Account)
        } else if self.auth().counted_bytes() + growth.added_bytes > MAX_ACCOUNTS_BYTES {
            Err(OverLimit::Accounts)
        } else {
            Ok(growth.added_bytes)
        }
    }
}
