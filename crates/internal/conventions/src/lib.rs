//! Rules that all parts of Stentor must follow alike, each implemented once.
//!
//! - **Faults.** [`invariant!`] states an invariant, and [`bug!`] reports a violated one. [`failpoints!`] declares where
//!   tests may inject a crash.
//! - **Security.** [`debug_fields!`] keeps secrets out of logs, [`pem`] reads files of certificates and keys, and `tls`
//!   decides which certificates are accepted.
//! - **Files.** [`durable`] changes files so that they survive a power failure. [`layout`], [`placeholder`] and
//!   [`db_backup`] describe the data directory, which both the server and `stentorctl` write.
//! - **Resources.** [`cpu`] decides when long work gives way to requests, [`memory`] divides the memory limit, and
//!   [`allowance`] limits what clients can pile up.
//! - **Units.** [`parse_bool`], [`parse_duration`] and [`parse_size`] define the notation of all flags.
//! - **Input.** [`text`] reads text files and lists, and [`password`] reads passwords.
//!
//! Code belongs here only if several crates must agree on it, and none of them can own it. This crate depends on no
//! other part of Stentor, and knows nothing about the protocol or the store.

pub mod allowance;
mod boolean;
pub mod cpu;
pub mod db_backup;
mod debug;
pub mod durable;
mod duration;
pub mod failpoints;
pub mod invariants;
pub mod layout;
pub mod memory;
pub mod password;
pub mod pem;
pub mod placeholder;
mod size;
pub mod text;
#[cfg(feature = "tls")]
pub mod tls;

pub use boolean::parse_bool;
pub use duration::{ParseDurationError, parse_duration};
pub use size::{ParseSizeError, parse_size};
