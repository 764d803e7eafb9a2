//! A local copy of a range of keys that keeps itself up to date.
//!
//! | module | purpose |
//! |---|---|
//! | `builder`, `handle` | the public API: [`ReflectBuilder`] and [`Reflector`] |
//! | `wait_until` | waits for a condition |
//! | `latest` | the latest value of a single key |
//! | `subscription`, `change`, `snapshot`, `entry`, `status` | what a reflector returns |
//! | `store` | the copy and the queues of its subscribers; free of I/O |
//! | `relist` | merges a new list into the copy; free of I/O |
//! | `change_queue` | the queue of one subscriber; free of I/O |
//! | `task` | keeps the copy up to date with lists and watches |
//! | `shared` | state shared by the task and the handles |

mod builder;
mod change;
mod change_queue;
mod entry;
mod handle;
mod latest;
mod relist;
mod shared;
mod snapshot;
mod status;
mod store;
mod subscription;
mod task;
#[cfg(test)]
mod tests;
mod wait_until;

pub use builder::ReflectBuilder;
pub use change::{Change, Changes, SubscriptionItem};
pub use entry::{DecodeError, Entry, Pair};
pub use handle::{Reflector, ReflectorWait};
pub use latest::Latest;
pub use snapshot::Snapshot;
pub use status::ReflectorStatus;
pub use subscription::Subscription;
