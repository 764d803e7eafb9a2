//! Admission control: decides whether a request may proceed, and when.
//!
//! | limit | protects | over the limit, a request |
//! |---|---|---|
//! | [`quota`] | disk space | fails with `NoSpace` |
//! | [`backpressure`] | watchers and compactions that fall behind | is delayed |
//! | [`turns`] | the applier and the async threads | waits for its client's turn |
//! | [`large_reads`] | memory and blocking threads | waits for a thread, and responds in smaller pieces |
//! | [`slow_readers`] | memory and disk space | loses its unread response |
//!
//! The limits are independent of each other, and know nothing of the log. [`writes`](crate::writes) shows the order in
//! which a write passes them, and explains that order.

mod backpressure;
mod large_reads;
mod pacer;
mod quota;
mod slow_readers;
mod threads;
mod turns;

pub use self::backpressure::{
    BacklogReport, Backpressure, Delivery, FADE, FanOut, Lateness, MAX_BACKLOG_BYTES, TICK,
};
pub use self::large_reads::{MEDIUM_BYTES, ReadAdmission, ResponseMemory, SMALL_BYTES};
pub use self::quota::Growth;
pub use self::slow_readers::{Holdings, LowDiskSpace, Shortage, SlowReader, SlowReaders};
pub use self::threads::FairThreads;
pub(crate) use self::turns::{InlineTurns, WriteTurns, work_of};
