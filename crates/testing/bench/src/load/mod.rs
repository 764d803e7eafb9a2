//! The load generator.
//!
//! It shares the machine with the server, so it must be cheap: it uses HTTP/2 without a gRPC library ([`connection`]),
//! and scans responses only for the fields that it checks ([`scan`]). Everything here must run within a `LocalSet`.

pub(crate) mod clients;
pub(crate) mod connection;
pub(crate) mod keys;
pub(crate) mod latency;
pub(crate) mod scan;
pub(crate) mod session;
pub(crate) mod users;
pub(crate) mod watchers;
pub(crate) mod work;

use std::time::Duration;

/// Maximum time without progress.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a future that may spawn local tasks on the current thread.
pub(crate) fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    tokio::task::LocalSet::new().block_on(&runtime, future)
}
