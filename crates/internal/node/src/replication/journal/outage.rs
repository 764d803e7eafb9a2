//! The timeouts of calls to the database, and the logging of outages.

use std::time::Duration;

use stentor_journal::{DatabaseCall, DatabaseError, DatabaseErrorKind};
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

/// Interval at which a lasting failure is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the timeout of an exchange or another small call.
pub(super) fn call_timeout(election_timeout: Duration) -> Duration {
    (3 * election_timeout).max(Duration::from_secs(2))
}

/// Abandons a call after `limit`.
pub(super) async fn with_timeout<T>(
    limit: Duration,
    call: DatabaseCall<'_, T>,
) -> Result<T, DatabaseError> {
    if let Ok(result) = timeout(limit, call).await {
        return result;
    }

    let cause = format!(
        "no response within {limit:?}: it may be down or overloaded, or the call may wait for a synchronous \
         standby, or for a member that was cut off"
    );
    Err(DatabaseError::new(DatabaseErrorKind::Unreachable, cause))
}

/// Logs the beginning, the changes and the end of a series of failed calls.
#[derive(Default)]
pub(super) struct Outage(Option<FailedCalls>);

struct FailedCalls {
    since: Instant,
    logged_at: Instant,
    logged_kinds: Vec<DatabaseErrorKind>,
}

impl Outage {
    pub(super) fn is_ongoing(&self) -> bool {
        self.0.is_some()
    }

    /// Records a failed call. Each kind of error is logged at most once per [`LOG_INTERVAL`].
    pub(super) fn failed(&mut self, error: &DatabaseError) {
        let now = Instant::now();
        let failures = self.0.get_or_insert(FailedCalls {
            since: now,
            logged_at: now,
            logged_kinds: Vec::new(),
        });

        if now >= failures.logged_at + LOG_INTERVAL {
            failures.logged_kinds.clear();
        }
        if failures.logged_kinds.contains(&error.kind) {
            return;
        }

        failures.logged_kinds.push(error.kind);
        failures.logged_at = now;
        if matches!(
            error.kind,
            DatabaseErrorKind::Missing | DatabaseErrorKind::Incomplete
        ) {
            warn!(%error, "waiting for the journal: see `The journal is missing` in docs/guides/postgresql.md");
        } else {
            warn!(%error, "can't use the database: retrying until it works");
        }
    }

    /// Records a successful call. Returns true if it has ended an outage.
    pub(super) fn end(&mut self) -> bool {
        let Some(failures) = self.0.take() else {
            return false;
        };

        info!(
            after_ms = failures.since.elapsed().as_millis() as u64,
            "the database works again"
        );
        true
    }
}
