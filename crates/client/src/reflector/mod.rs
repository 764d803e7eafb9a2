//! A local copy of a range of keys that keeps itself up to date.
//!
//! | module | purpose |
//! |---|---|
//! | `builder`, `handle` | the public API: [`ReflectBuilder`] and [`Reflector`] |
//! | `wait_until` | waits for a condition |
//! | `latest` | the latest value of a single key |
//! | `subscription`, `snapshot`, `status` | what a reflector returns |
//! | `store` | the copy and what its subscribers have yet to take; free of I/O |
//! | `task` | applies the updates of a [`Follow`](crate::Follow) to the copy |
//! | `shared` | state shared by the task and the handles |

mod builder;
mod handle;
mod latest;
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
pub use handle::Reflector;
pub use latest::Latest;
pub use snapshot::Snapshot;
pub use status::ReflectorStatus;
pub(crate) use store::ChangedValues;
pub use subscription::Subscription;
