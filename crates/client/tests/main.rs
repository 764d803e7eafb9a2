//! Tests the client against members in this process. They form a single executable, since each one links a whole
//! server.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod cancel;
mod coordination;
mod follow;
mod harness;
mod history;
mod interface;
mod kv;
mod lease;
mod maintenance;
mod reflector;
mod stm;
mod transport;
#[cfg(feature = "json")]
mod typed;
mod watch;
