//! The timeouts of calls to the database, and the logging of outages.

use std::time::Duration;

use stentor_journal::{Call, DatabaseError, ErrorKind};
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
    call: Call<'_, T>,
) -> Result<T, DatabaseError> {
    let timed_out = |_| {
        DatabaseError::new(
            ErrorKind::Unreachable,
            format!(
                "no response within {limit:?}: it may be down or overloaded, or the call may wait for a synchronous \
                 standby, or for a member that was cut off"
            ),
        )
    };
    timeout(limit, call).await.map_err(timed_out)?
}

/// Logs the beginning, the changes and the end of a series of failed calls.
#[derive(Default)]
pub(super) struct Outage(Option<Failures>);

struct Failures {
    since: Instant,
    logged: Instant,
    kinds: Vec<ErrorKind>,
}

impl Outage {
    pub(super) fn is_ongoing(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn failed(&mut self, error: &DatabaseError) {
        let now = Instant::now();
        let failures = self.0.get_or_insert(Failures {
            since: now,
            logged: now,
            kinds: Vec::new(),
        });
        if now >= failures.logged + LOG_INTERVAL {
            failures.kinds.clear();
        }
        if !failures.kinds.contains(&error.kind) {
            failures.kinds.push(error.kind);
            failures.logged = now;
            if matches!(error.kind, ErrorKind::Missing | ErrorKind::Incomplete) {
                warn!(%error, "waiting for the journal: see `The journal is missing` in docs/guides/postgresql.md");
            } else {
                warn!(%error, "can't use the database: retrying until it works");
            }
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
