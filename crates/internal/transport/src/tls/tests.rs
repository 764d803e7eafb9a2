//! Tests of limits, and of generated certificates over time.

pub(super) mod handshakes;
mod own;
