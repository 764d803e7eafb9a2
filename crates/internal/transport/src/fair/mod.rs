//! Shares resources between addresses, and then between the connections of each address; see docs/design/security.md.
//!
//! A [`Ledger`] records what each client holds. A [`FairSemaphore`] adds a queue to it. A [`MemoryPool`] uses one for
//! uploads, and takes memory back from clients that make no progress.

mod ledger;
mod pool;
mod queue;
mod semaphore;

pub use ledger::Ledger;
pub use pool::STALL_TIME;
pub(crate) use pool::{MemoryPool, Reservation};
pub use semaphore::{FairSemaphore, Permits};
