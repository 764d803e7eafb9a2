//! Counts failed proposals.

use prometheus_client::metrics::counter::Counter;
use stentor_proto::EtcdError;

use crate::error::ProposeError;
use crate::metrics::NodeMetrics;

/// A write that waits for its result. If it is dropped before [`WriteAttempt::end`], it counts as failed, as in etcd:
/// during an outage, most clients give up before the server does.
pub(crate) struct WriteAttempt<'a> {
    failures: Option<&'a Counter>,
}

impl WriteAttempt<'_> {
    pub(crate) fn begin(metrics: &NodeMetrics) -> WriteAttempt<'_> {
        WriteAttempt {
            failures: Some(&metrics.server.proposals_failed),
        }
    }

    /// Ends the wait. A write that is refused, for example for its size or its lease, is no failure of the cluster.
    pub(crate) fn end(mut self, error: Option<&ProposeError>) {
        let has_failed = matches!(
            error,
            Some(ProposeError::Etcd(EtcdError::Timeout) | ProposeError::Halted(_))
        );
        if !has_failed {
            self.failures = None;
        }
    }
}

impl Drop for WriteAttempt<'_> {
    fn drop(&mut self) {
        if let Some(failures) = self.failures {
            failures.inc();
        }
    }
}
