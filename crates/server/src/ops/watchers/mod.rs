//! Reports on slow watchers for operators ([`survey()`]), the log and the metrics ([`Sampler`]).
//!
//! Streams are locked only while their own watchers are visited, and memory is bounded regardless of the number of
//! watchers.

mod lag;
pub(crate) mod reach;
mod rows;
mod sampler;
mod slow;
mod streams;
mod survey;
#[cfg(test)]
mod tests;

pub(crate) use sampler::Sampler;
pub(crate) use survey::{Query, merge, survey};
