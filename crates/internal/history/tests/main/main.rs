//! Tests through the public API, with engines in memory.
#![allow(clippy::unwrap_used)]

mod archive;
mod fixture;
mod pages;
mod random;
mod time;
mod usage;
