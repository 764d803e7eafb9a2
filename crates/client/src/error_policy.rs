//! Decides which failures of background work are reported to the program. Every layer that retries by itself uses
//! this policy.

use std::time::Duration;

use tokio::time::Instant;

use crate::{Error, ErrorKind};

/// Time for which an error must last before it is reported. An operator who replaces a role revokes one permission
/// before granting the next, and that shouldn't end every program of a fleet.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The recent failures of one piece of background work. Free of clocks.
pub(crate) struct ErrorPolicy {
    /// Describes the work in logs.
    work: String,
    has_ever_succeeded: bool,
    /// Time since which every attempt has failed for another reason than an outage.
    failing_since: Option<Instant>,
    /// The kind of the last warning, which isn't repeated.
    last_warned_kind: Option<ErrorKind>,
}

impl ErrorPolicy {
    pub(crate) fn new(work: String) -> ErrorPolicy {
        ErrorPolicy {
            work,
            has_ever_succeeded: false,
            failing_since: None,
            last_warned_kind: None,
        }
    }

    pub(crate) fn record_success(&mut self) {
        self.has_ever_succeeded = true;
        self.failing_since = None;
        if self.last_warned_kind.take().is_some() {
            tracing::info!(work = self.work, "background work has recovered");
        }
    }

    /// Records how long a candidate waited in an election before its attempt failed. A long wait counts as a success,
    /// since a candidate that is never elected would otherwise never have one.
    pub(crate) fn record_wait(&mut self, time: Duration) {
        if time >= GRACE_PERIOD {
            self.has_ever_succeeded = true;
            self.failing_since = None;
        }
    }

    /// Records and logs a failed attempt. Returns the error if it needs an operator, and so must reach the program.
    pub(crate) fn record_failure(&mut self, error: &Error, now: Instant) -> Result<(), Error> {
        self.log(error);

        if is_outage(error) {
            self.failing_since = None;
        } else {
            self.failing_since.get_or_insert(now);
        }

        let has_lasted = self
            .failing_since
            .is_some_and(|since| now >= since + GRACE_PERIOD);
        let is_misconfigured = !self.has_ever_succeeded && suggests_wrong_settings(error);
        if error.is_final() || has_lasted || is_misconfigured {
            return Err(error.clone());
        }
        Ok(())
    }

    /// Shortens the pause before the next attempt, so that a lasting error is reported as soon as the grace period
    /// ends.
    pub(crate) fn limit_pause(&self, pause: Duration, now: Instant) -> Duration {
        match self.failing_since {
            Some(since) if now < since + GRACE_PERIOD => pause.min(since + GRACE_PERIOD - now),
            _ => pause,
        }
    }

    fn log(&mut self, error: &Error) {
        // The transport already warns about failing endpoints.
        let needs_no_warning = error.is_retryable() || error.kind() == ErrorKind::Closed;
        if needs_no_warning || self.last_warned_kind == Some(error.kind()) {
            tracing::debug!(
                work = self.work,
                error = format_args!("{error:#}"),
                "background work has failed"
            );
        } else {
            tracing::warn!(
                work = self.work,
                error = format_args!("{error:#}"),
                "background work has failed"
            );
            self.last_warned_kind = Some(error.kind());
        }
    }
}

/// Returns whether an error is caused by an outage or its aftermath, and so is never reported to the program.
///
/// That includes a refused certificate or token, which the client picks up once it is renewed, and a full store, which
/// restarting the program wouldn't fix.
fn is_outage(error: &Error) -> bool {
    error.is_recoverable()
        || matches!(
            error.kind(),
            ErrorKind::Ambiguous
                | ErrorKind::Compacted
                | ErrorKind::HistoryReset
                | ErrorKind::LeaseLost
                | ErrorKind::LeaseNotFound
                | ErrorKind::NoSpace
        )
}

fn suggests_wrong_settings(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::OtherCluster
            | ErrorKind::PermissionDenied
            | ErrorKind::Tls
            | ErrorKind::Unauthenticated
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails once a second for an hour, and returns the second of the first report.
    fn first_report(mut policy: ErrorPolicy, errors: &[Error], start: Instant) -> Option<u64> {
        let mut attempts = (0..3600).zip(errors.iter().cycle());
        attempts.find_map(|(second, error)| {
            let now = start + Duration::from_secs(second);
            policy.record_failure(error, now).is_err().then_some(second)
        })
    }

    /// Checks the table of errors in the background in the crate's documentation.
    #[test]
    fn reports_match_the_documentation() {
        let denied = Error::new(ErrorKind::PermissionDenied);
        let outage = Error::new(ErrorKind::Unavailable);
        let unknown = Error::new(ErrorKind::Other);
        let wrong_password = Error::new(ErrorKind::Unauthenticated);
        let expired_token = wrong_password.clone().temporary();
        let now = Instant::now();

        for (errors, at_the_start, later) in [
            (vec![outage.clone()], None, None),
            (vec![Error::new(ErrorKind::NoSpace)], None, None),
            (vec![unknown.clone(), outage.clone()], None, None),
            (vec![expired_token], Some(0), None),
            (vec![outage, Error::new(ErrorKind::Tls)], Some(1), None),
            (vec![denied], Some(0), Some(10)),
            (vec![Error::new(ErrorKind::OtherCluster)], Some(0), Some(10)),
            (vec![unknown], Some(10), Some(10)),
            (vec![wrong_password], Some(0), Some(0)),
        ] {
            let new = ErrorPolicy::new(String::new());
            assert_eq!(first_report(new, &errors, now), at_the_start, "{errors:?}");

            let mut running = ErrorPolicy::new(String::new());
            running.record_success();
            assert_eq!(first_report(running, &errors, now), later, "{errors:?}");
        }
    }
}
