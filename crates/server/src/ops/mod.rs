//! What operators use to observe a member and to keep its data safe.
//!
//! - [`audit`]: the audit log, which records who called what.
//! - [`logging`]: the program's own log, and the rotation of log files.
//! - [`metrics`]: the Prometheus metrics.
//! - `traces`: sends traces of calls to an OpenTelemetry collector.
//! - `backups`: scheduled snapshots.
//! - `watchers`: lists of watchers, their lag, and warnings about slow ones.
//! - `prefix_usage`: which prefixes use the space, and get the writes.
//! - `history_growth`: the warning that history is filling the quota.
//! - `row_limits`: bounds on the size of such reports.

pub mod audit;
pub(crate) mod backups;
pub(crate) mod history_growth;
pub mod logging;
pub mod metrics;
pub(crate) mod prefix_usage;
pub(crate) mod row_limits;
#[cfg(feature = "otlp")]
pub(crate) mod traces;
pub(crate) mod watchers;
