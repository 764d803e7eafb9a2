//! Forwards the Raft library's log lines to tracing.
//!
//! They help with debugging this crate. Messages for operators are logged by the server.

use std::fmt::{self, Write as _};

use slog::{Drain, KV, Level, Logger, Never, OwnedKVList, Record, Serializer};

/// Creates the slog logger for the library.
pub(crate) fn logger() -> Logger {
    Logger::root(ToTracing, slog::o!())
}

struct ToTracing;

impl Drain for ToTracing {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        // Check the level first, because formatting the values is expensive.
        if !self.is_enabled(record.level()) {
            return Ok(());
        }

        let mut line = LineWithValues(record.msg().to_string());
        // Omit values that can't be formatted.
        let _ = record.kv().serialize(record, &mut line);
        let _ = values.serialize(record, &mut line);

        match record.level() {
            Level::Critical => tracing::error!("{}", line.0),
            Level::Error => tracing::warn!("{}", line.0),
            Level::Warning | Level::Info => tracing::debug!("{}", line.0),
            Level::Debug | Level::Trace => tracing::trace!("{}", line.0),
        }
        Ok(())
    }

    fn is_enabled(&self, level: Level) -> bool {
        match level {
            Level::Critical => tracing::enabled!(tracing::Level::ERROR),
            Level::Error => tracing::enabled!(tracing::Level::WARN),
            Level::Warning | Level::Info => tracing::enabled!(tracing::Level::DEBUG),
            Level::Debug | Level::Trace => tracing::enabled!(tracing::Level::TRACE),
        }
    }
}

/// A message followed by its values.
struct LineWithValues(String);

impl Serializer for LineWithValues {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        write!(self.0, ", {key} {value}").map_err(slog::Error::from)
    }
}

#[cfg(test)]
mod tests {
    use slog::{b, record};

    use super::*;

    #[test]
    fn log_values_follow_the_message() {
        let mut line = LineWithValues("became leader".to_owned());
        b!("term" => 3)
            .serialize(
                &record!(Level::Info, "", &format_args!(""), b!()),
                &mut line,
            )
            .unwrap();
        assert_eq!(line.0, "became leader, term 3");
    }
}
