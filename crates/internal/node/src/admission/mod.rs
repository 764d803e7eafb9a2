//! Admission control: decides whether a request may proceed, and when. docs/design/admission.md shows all gates in their
//! order, including those of the transport.
//!
//! | module | protects | over the limit, a request |
//! |---|---|---|
//! | [`quota`] | disk space | fails with `NoSpace` |
//! | [`inline`] | the async threads | waits, if its connection has had expensive requests |
//! | [`backpressure`] | the delivery of events, and compaction | is delayed, if it adds to their backlog |
//! | [`applier`] | the applier's time | waits for permits |
//! | [`threads`] | the blocking threads | waits for a thread |
//! | [`large_reads`] | memory | responds in smaller pieces |
//! | [`slow_readers`] | memory and disk space | loses its unread response |
//!
//! The modules know nothing of the log. [`writes`](crate::writes) takes a write through them, and explains their order.

mod applier;
mod backpressure;
mod inline;
mod large_reads;
mod quota;
mod slow_readers;
mod threads;

pub(crate) use self::applier::{ApplierGate, MAX_LIGHT_WRITES, WritePermit, work_of};
pub use self::backpressure::{
    BacklogReport, Backpressure, Delivery, FADE, FanOut, Lateness, MAX_BACKLOG_BYTES, TICK,
};
pub(crate) use self::inline::InlineGate;
pub use self::large_reads::{MEDIUM_BYTES, ReadAdmission, ResponseMemory, SMALL_BYTES};
pub use self::quota::Growth;
pub use self::slow_readers::{Holdings, LowDiskSpace, Shortage, SlowReader, SlowReaders};
pub use self::threads::FairThreads;
