//! Contents of a log line.

use std::fmt::{self, Write as _};

use jiff::Timestamp;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

use crate::config::LogFormat;

/// Names of fields that every line has. A field of an event with the same name gets a suffix.
const RESERVED: [&str; 4] = ["level", "ts", "caller", "msg"];

/// Maximum size of a message or a field in bytes, including escapes. Any of them may contain data from clients.
const FIELD_BYTES: usize = 4 << 10;

/// End of a text that was too long.
const TRUNCATED: &str = "... (truncated)";

#[derive(Debug)]
pub(super) struct LogRecord {
    pub(super) level: &'static str,
    ts: String,
    pub(super) caller: String,
    pub(super) msg: String,
    fields: Vec<(String, Value)>,
}

impl LogRecord {
    pub(super) fn new(level: &'static str, caller: String, msg: &str) -> LogRecord {
        let ts = Timestamp::now()
            .strftime("%Y-%m-%dT%H:%M:%S%.6fZ")
            .to_string();
        LogRecord {
            level,
            ts,
            caller,
            msg: msg.to_owned(),
            fields: Vec::new(),
        }
    }

    pub(super) fn of(event: &Event<'_>) -> LogRecord {
        let metadata = event.metadata();
        let level = match *metadata.level() {
            Level::ERROR => "error",
            Level::WARN => "warn",
            Level::INFO => "info",
            Level::DEBUG | Level::TRACE => "debug",
        };
        let caller = caller(
            metadata.file().unwrap_or("unknown"),
            metadata.line().unwrap_or(0),
        );

        let mut record = LogRecord::new(level, caller, "");
        event.record(&mut record);
        record
    }

    pub(super) fn with(mut self, name: &str, value: Value) -> LogRecord {
        self.add(name, value);
        self
    }

    fn add(&mut self, name: &str, value: Value) {
        let name = if RESERVED.contains(&name) {
            format!("{name}_")
        } else {
            name.to_owned()
        };
        self.fields.push((name, value));
    }

    pub(super) fn format(&self, format: LogFormat) -> String {
        match format {
            LogFormat::Json => self.json(),
            LogFormat::Console => self.console(),
        }
    }

    /// Formats the line as JSON, including the line break.
    pub(super) fn json(&self) -> String {
        // The JSON is written manually to keep the fields in a readable order.
        let mut out = format!(
            "{{\"level\":\"{}\",\"ts\":\"{}\",\"caller\":{},\"msg\":{}",
            self.level,
            self.ts,
            Value::from(self.caller.as_str()),
            Value::from(self.msg.as_str())
        );

        for (name, value) in &self.fields {
            let _ = write!(out, ",{}:{value}", Value::from(name.as_str()));
        }
        out.push_str("}\n");
        out
    }

    /// Formats the line as text for humans, including the line break.
    fn console(&self) -> String {
        let msg = self.msg.replace(char::is_control, " ");
        let mut out = format!("{}\t{}\t{}\t{msg}", self.ts, self.level, self.caller);

        if !self.fields.is_empty() {
            let fields: Map<String, Value> = self.fields.iter().cloned().collect();
            let _ = write!(out, "\t{}", Value::Object(fields));
        }
        out.push('\n');
        out
    }
}

impl Visit for LogRecord {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = bounded(format_args!("{value:?}"));
        if field.name() == "message" {
            self.msg = text;
        } else {
            self.add(field.name(), Value::String(text));
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field.name(), value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field.name(), value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field.name(), value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field.name(), value.into());
    }
}

/// Formats a text, and truncates it so that it takes at most [`FIELD_BYTES`] once it is escaped for JSON.
fn bounded(text: fmt::Arguments<'_>) -> String {
    struct Bounded {
        text: String,
        remaining_bytes: usize,
    }

    impl fmt::Write for Bounded {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            for character in text.chars() {
                let escaped_bytes = match character {
                    '\0'..' ' => 6,
                    '"' | '\\' => 2,
                    _ => character.len_utf8(),
                };
                // The error stops the formatting, so that a huge value is never rendered completely.
                self.remaining_bytes = self
                    .remaining_bytes
                    .checked_sub(escaped_bytes)
                    .ok_or(fmt::Error)?;
                self.text.push(character);
            }
            Ok(())
        }
    }

    let mut out = Bounded {
        text: String::new(),
        remaining_bytes: FIELD_BYTES - TRUNCATED.len(),
    };
    if out.write_fmt(text).is_err() {
        out.text.push_str(TRUNCATED);
    }
    out.text
}

/// Returns the file name with its last meaningful directory, and the line number. The full path is omitted, since it is
/// specific to the machine that built the program.
pub(super) fn caller(file: &str, line: u32) -> String {
    let mut parts = file.rsplit(['/', '\\']);
    let name = parts.next().unwrap_or_default();
    match parts.find(|folder| *folder != "src") {
        Some(folder) => format!("{folder}/{name}:{line}"),
        None => format!("{name}:{line}"),
    }
}

#[cfg(test)]
mod tests {
    use super::caller;

    #[test]
    fn log_callers_are_abbreviated() {
        assert_eq!(
            caller("crates/server/src/member.rs", 7),
            "server/member.rs:7"
        );
        assert_eq!(
            caller("crates/internal/transport/src/tls/listener.rs", 7),
            "tls/listener.rs:7"
        );
        assert_eq!(caller("build.rs", 7), "build.rs:7");
    }
}
