//! What Stentor's tests share.

#[cfg(feature = "cluster")]
pub mod cluster;
#[cfg(feature = "network")]
pub mod network;
pub mod settings;
mod skip;

pub use skip::skip;
