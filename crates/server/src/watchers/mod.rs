//! Reports on slow watchers for operators ([`survey()`]), the log and the metrics ([`Sampler`]).
//!
//! Streams are locked only while their own watchers are visited, and memory is bounded regardless of the number of
//! watchers.

mod lag;
mod sampler;
mod slow;
mod streams;
mod survey;
#[cfg(test)]
mod tests;
mod top;

pub use lag::Lag;
pub use sampler::Sampler;
pub use stentor_dataplane::StreamLabel;
pub use stentor_watch::{StreamReport, WatcherReport, WatcherState};
pub use streams::{OpenStream, Streams};
pub use survey::{Order, Query, States, StreamRow, Survey, Totals, WatcherRow, survey};
