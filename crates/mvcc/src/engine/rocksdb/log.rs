//! Forwards RocksDB's log messages to our log, instead of writing separate files.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ::rocksdb::{InfoLogger, LogLevel};
use parking_lot::Mutex;

use super::errors::{contains_any, from_text, is_no_space};
use super::manifest::ManifestFailures;
use super::trash::Intake;
use crate::engine::EngineError;
use crate::engine::failure::WriteFailure;

/// Time for which an ENOSPC error counts as current: RocksDB retries every five seconds.
const FULL_TIME: Duration = Duration::from_secs(10);

/// Warnings that RocksDB gives for each table that it ingests, or moves down at startup. They need no action.
const HARMLESS: [&str; 3] = [
    "Tail prefetch size",
    "opened without unique ID to verify",
    " from from_level-",
];

/// Errors of RocksDB's background work.
#[derive(Default)]
pub(super) struct BackgroundError {
    /// First error other than ENOSPC.
    first: OnceLock<String>,
    /// Last ENOSPC error, with its time.
    full: Mutex<Option<(Instant, String)>>,
    failure: WriteFailure,
}

impl BackgroundError {
    /// Corruption is reported to `failure` at once, because an idle store has no write that would notice it.
    pub(super) fn new(failure: WriteFailure) -> Arc<BackgroundError> {
        Arc::new(BackgroundError {
            failure,
            ..BackgroundError::default()
        })
    }

    /// Returns the logger that detects these errors, and passes all messages to `trash` and `manifest`.
    pub(super) fn logger(
        self: &Arc<Self>,
        trash: Intake,
        manifest: Arc<ManifestFailures>,
    ) -> InfoLogger {
        let error = self.clone();
        InfoLogger::new_callback_logger(LogLevel::Info, move |level, message| {
            manifest.follow(message);
            trash.follow(message);
            error.message(level, message.trim_end());
        })
    }

    fn message(&self, level: LogLevel, message: &str) {
        match level {
            LogLevel::Warn if contains_any(message, &HARMLESS) => {
                tracing::debug!(target: "rocksdb", "{message}")
            }
            LogLevel::Debug | LogLevel::Header => tracing::trace!(target: "rocksdb", "{message}"),
            LogLevel::Info => tracing::debug!(target: "rocksdb", "{message}"),
            LogLevel::Warn => tracing::warn!(target: "rocksdb", "{message}"),
            LogLevel::Error | LogLevel::Fatal => tracing::error!(target: "rocksdb", "{message}"),
        }

        if matches!(level, LogLevel::Warn | LogLevel::Error | LogLevel::Fatal)
            && let Some(cause) = cause(message)
        {
            self.record(cause);
        }
    }

    fn record(&self, cause: &str) {
        if is_no_space(cause) {
            *self.full.lock() = Some((Instant::now(), cause.to_owned()));
            return;
        }

        // Keep the first error, since it causes the others.
        let _ = self.first.set(cause.to_owned());
        if let error @ EngineError::Corrupt(_) = from_text(cause.to_owned()) {
            self.failure.set(&error);
        }
    }

    /// Returns the cause of the background errors that RocksDB reports. Errors other than ENOSPC take precedence.
    pub(super) fn get(&self) -> EngineError {
        let full = self.full.lock().as_ref().map(|(_, cause)| cause.clone());
        let cause = self.first.get().cloned().or(full);
        from_text(
            cause.unwrap_or_else(|| "an error in the background; the log says which".to_owned()),
        )
    }

    /// Returns the last ENOSPC error if it is recent.
    pub(super) fn full(&self) -> Option<EngineError> {
        match &*self.full.lock() {
            Some((at, cause)) if at.elapsed() < FULL_TIME => Some(from_text(cause.clone())),
            _ => None,
        }
    }
}

/// Extracts the error from a message about a background error.
fn cause(message: &str) -> Option<&str> {
    [
        "Background IO error ",
        "background flush error: ",
        "background compaction error: ",
    ]
    .iter()
    .find_map(|start| message.split_once(start))
    .map(|(_, cause)| cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_about_space_are_replaced_by_other_errors() {
        let error = BackgroundError::default();
        error.message(LogLevel::Warn, "Compaction nothing to do");
        assert!(matches!(error.get(), EngineError::Io(_)) && error.full().is_none());

        error.message(
            LogLevel::Warn,
            "[x.cc:1] Background IO error IO error: No space left on device: f, reason 1",
        );
        let full = EngineError::Full("IO error: No space left on device: f, reason 1".to_owned());
        assert_eq!((error.get(), error.full()), (full.clone(), Some(full)));

        error.message(
            LogLevel::Error,
            "Waiting after background compaction error: Compaction too large: , Acc",
        );
        assert_eq!(
            error.get(),
            EngineError::Full("Compaction too large: , Acc".to_owned())
        );

        error.message(
            LogLevel::Error,
            "Waiting after background compaction error: Corruption: bad block, Acc",
        );
        error.message(
            LogLevel::Error,
            "[JOB 1] Waiting after background flush error: IO error: other, Accumulated",
        );
        assert_eq!(
            error.get(),
            EngineError::Corrupt("Corruption: bad block, Acc".to_owned())
        );
        assert_eq!(error.failure.check(), Err(error.get()));
    }
}
