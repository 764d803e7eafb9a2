//! Settings of log rotation: `--enable-log-rotation`, `--log-rotation-config-json` and
//! `--audit-log-rotation-config-json`.

use std::time::Duration;

use serde_json::{Map, Value};
use stentor_conventions::{parse_duration, parse_size};

use super::LogRotation;
use super::error::{ConfigError, usage};
use super::flags::{self, Flag, Text};
use super::values::Values;

/// Default value of etcd.
pub(crate) const DEFAULT: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;
/// Maximum file size in bytes if none is given, or if it is 0.
const DEFAULT_SIZE: u64 = 100 << 20;
const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

/// Returns the settings of log rotation, if it is enabled.
pub(crate) fn read(values: &Values) -> Result<Option<LogRotation>, ConfigError> {
    if !values.bool(flags::ENABLE_LOG_ROTATION) {
        return Ok(None);
    }
    read_flag(values, flags::LOG_ROTATION_CONFIG_JSON).map(Some)
}

/// Returns the settings of log rotation for the audit log: specific ones if given, otherwise the general ones.
pub(crate) fn read_audit(values: &Values) -> Result<Option<LogRotation>, ConfigError> {
    if !values.has(flags::AUDIT_LOG_ROTATION_CONFIG_JSON) {
        return read(values);
    }
    read_flag(values, flags::AUDIT_LOG_ROTATION_CONFIG_JSON).map(Some)
}

fn read_flag(values: &Values, flag: Flag<Text>) -> Result<LogRotation, ConfigError> {
    let text = values.text(flag);
    parse(text).map_err(|why| usage!("--{flag}: {text:?} {why}"))
}

fn parse(text: &str) -> Result<LogRotation, String> {
    let Ok(Value::Object(fields)) = serde_json::from_str(text) else {
        return Err(format!("is not a JSON object such as {DEFAULT}"));
    };

    // Field names are case-insensitive and unknown ones are ignored, as in Go's JSON decoder.
    let fields: Map<String, Value> = fields
        .into_iter()
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
        .collect();

    Ok(LogRotation {
        max_size: max_size(&fields)?,
        max_age: max_age(&fields)?,
        max_backups: match number(&fields, "maxbackups")? {
            0 => None,
            count => Some(usize::try_from(count).unwrap_or(usize::MAX)),
        },
        local_time: boolean(&fields, "localtime")?,
        compress: boolean(&fields, "compress")?,
    })
}

/// Reads `maxsize`: a number of MiB, or a string with a unit.
fn max_size(fields: &Map<String, Value>) -> Result<u64, String> {
    let bytes = match fields.get("maxsize") {
        Some(Value::String(text)) if text.ends_with(char::is_alphabetic) => {
            parse_size(text).map_err(|why| format!("has an invalid maxsize: {why}"))?
        }
        _ => number(fields, "maxsize")?.saturating_mul(1 << 20),
    };

    Ok(if bytes == 0 { DEFAULT_SIZE } else { bytes })
}

/// Reads `maxage`: a number of days, or a string with a unit.
fn max_age(fields: &Map<String, Value>) -> Result<Option<Duration>, String> {
    let age = match fields.get("maxage") {
        Some(Value::String(text)) => {
            parse_duration(text).map_err(|why| format!("has an invalid maxage: {why}"))?
        }
        _ => Duration::from_secs(number(fields, "maxage")?.saturating_mul(SECONDS_PER_DAY)),
    };

    Ok((!age.is_zero()).then_some(age))
}

fn number(fields: &Map<String, Value>, name: &str) -> Result<u64, String> {
    match fields.get(name) {
        None | Some(Value::Null) => Ok(0),
        Some(value) => value
            .as_u64()
            .ok_or_else(|| format!("has a {name} that is not a non-negative integer")),
    }
}

fn boolean(fields: &Map<String, Value>, name: &str) -> Result<bool, String> {
    match fields.get(name) {
        None | Some(Value::Null) => Ok(false),
        Some(Value::Bool(value)) => Ok(*value),
        Some(_) => Err(format!("has a {name} that is neither true nor false")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_defaults_match_etcd() {
        let default = LogRotation {
            max_size: 100 << 20,
            max_age: None,
            max_backups: None,
            local_time: false,
            compress: false,
        };
        assert_eq!(parse(DEFAULT), Ok(default));
        assert_eq!(parse("{}"), Ok(default));
        assert_eq!(parse(r#"{"maxsize": null, "filename": "x"}"#), Ok(default));
    }

    #[test]
    fn every_field_is_read() {
        let text =
            r#"{"MaxSize": 1, "maxage": 2, "maxbackups": 3, "localtime": true, "compress": true}"#;
        let rotation = LogRotation {
            max_size: 1 << 20,
            max_age: Some(Duration::from_secs(2 * 86_400)),
            max_backups: Some(3),
            local_time: true,
            compress: true,
        };
        assert_eq!(parse(text), Ok(rotation));
        assert_eq!(
            parse(&text.replace('1', r#""1MiB""#).replace('2', r#""2d""#)),
            Ok(rotation)
        );
    }

    #[test]
    fn invalid_rotation_fields_are_named() {
        for (text, named) in [
            ("", "JSON object"),
            ("[1]", "JSON object"),
            (r#"{"maxsize": -1}"#, "maxsize"),
            (r#"{"maxage": "2"}"#, "maxage"),
            (r#"{"maxbackups": 1.5}"#, "maxbackups"),
            (r#"{"localtime": 1}"#, "localtime"),
            (r#"{"compress": "yes"}"#, "compress"),
        ] {
            let why = parse(text).unwrap_err();
            assert!(why.contains(named), "{text}: {why}");
        }
    }
}
