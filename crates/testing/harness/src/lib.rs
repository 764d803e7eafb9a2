//! What Stentor's tests share.

#[cfg(feature = "cluster")]
pub mod auth;
#[cfg(feature = "ca")]
pub mod ca;
#[cfg(feature = "cluster")]
pub mod cluster;
#[cfg(feature = "database")]
pub mod database;
#[cfg(feature = "disk")]
pub mod disk;
mod documents;
#[cfg(feature = "in-process")]
pub mod in_process;
#[cfg(feature = "network")]
pub mod network;
#[cfg(feature = "process")]
pub mod process;
#[cfg(feature = "process")]
pub mod programs;
#[cfg(feature = "cluster")]
pub mod requests;
pub mod settings;
mod skip;

pub use documents::assert_current;
pub use skip::skip;
