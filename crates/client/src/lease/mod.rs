//! Leases, and the task that keeps each one alive.
//!
//! | module | purpose |
//! |---|---|
//! | `handle` | [`Lease`], which renews itself |
//! | `keeper` | the task that renews one lease |
//! | `renewal` | decides when to renew, and what is known about the lease; free of I/O |
//! | `calls` | single calls: grant, renew, revoke, time to live |

mod calls;
mod handle;
mod keeper;
mod renewal;

pub use calls::{Granted, LeaseGrant, LeaseInfo, TimeToLive};
pub use handle::{Lease, LeaseBuilder};
pub use renewal::{LeaseLoss, LeaseState};
