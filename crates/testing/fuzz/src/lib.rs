//! Fuzz targets: one for every decoder of bytes from disk or network.
//!
//! A [`Target`] accepts or refuses any bytes. It panics if the decoder panics, or if accepted data reads differently
//! after it was encoded again. Each target is an ordinary test (`tests/fuzz.rs`) that runs a fixed number of inputs
//! derived from valid samples ([`Inputs`]), and also a libFuzzer target where cargo-bolero and a nightly toolchain are
//! installed: `cargo xtask fuzz`.

mod inputs;
mod panics;
mod random;
mod target;
pub mod targets;

pub use inputs::Inputs;
pub use random::{Budget, InputCounts, run};
pub use target::{Outcome, Target};
