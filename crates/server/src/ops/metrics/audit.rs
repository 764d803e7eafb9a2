//! Records of the audit log.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use stentor_transport::metrics::Register as _;

/// Metrics of the audit log, which stay at zero if there is none. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct AuditMetrics {
    /// Number of records in the file.
    pub records: Counter,
    /// Number of records that were lost because the file could not be written in time.
    pub dropped: Counter,
    /// Number of failed attempts to write the file.
    pub write_errors: Counter,
}

impl AuditMetrics {
    pub(super) fn new(registry: &mut Registry) -> AuditMetrics {
        AuditMetrics {
            records: registry.add(
                "stentor_audit_records",
                "Number of records written to the audit log",
            ),
            dropped: registry.add(
                "stentor_audit_dropped_records",
                "Number of records lost because the audit log could not be written in time",
            ),
            write_errors: registry.add(
                "stentor_audit_write_errors",
                "Number of failed attempts to write the audit log",
            ),
        }
    }
}
