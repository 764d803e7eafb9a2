//! Coordination between programs: locks and leader elections.
//!
//! | module | purpose |
//! |---|---|
//! | `lock` | [`Lock`] and the guard of a held lock |
//! | `election` | [`Election`], leadership, and observers of the leader |
//! | `lead` | runs a function whenever the election is won |
//! | `queue` | the queue of keys behind both, in the layout of etcd's own clients |
//! | `queue_key` | creates a client's own key in a queue |
//! | `cleanup` | deletes that key, also if a delayed request creates it again |
//! | `registration` | keeps a key in the store while the program runs |
//! | `ownership` | a held lock or leadership |
//! | `loss` | notices the loss of a key |

mod cleanup;
mod election;
mod lead;
mod lock;
mod loss;
mod ownership;
mod queue;
mod queue_key;
mod registration;

pub use election::{Campaign, Election, Leadership, Observation, Observe};
pub(crate) use lead::Term;
pub use lock::{Lock, LockGuard};
pub use loss::OwnershipLoss;
pub use ownership::Ownership;
pub use registration::{Register, Registration};
