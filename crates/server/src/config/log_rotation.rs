//! Settings of log rotation: `--enable-log-rotation`, `--log-rotation-config-json` and
//! `--audit-log-rotation-config-json`.

use std::time::Duration;

use serde_json::{Map, Value};
use stentor_proto::{parse_duration, parse_size};

use super::LogRotation;
use super::error::{ConfigError, usage};
use super::values::Values;

/// Default value of etcd.
pub(crate) const DEFAULT: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;
/// Maximum file size in bytes if none is given, or if it is 0.
const DEFAULT_SIZE: u64 = 100 << 20;
const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

/// Returns the settings of log rotation, if it is enabled.
pub(crate) fn read(values: &Values) -> Result<Option<LogRotation>, ConfigError> {
    if !values.bool("enable-log-rotation") {
        return Ok(None);
    }
    read_flag(values, "log-rotation-config-json").map(Some)
}

/// Returns the settings of log rotation for the audit log: specific ones if given, otherwise the general ones.
pub(crate) fn read_audit(values: &Values) -> Result<Option<LogRotation>, ConfigError> {
    const OWN: &str = "audit-log-rotation-config-json";
    if values.text(OWN).is_empty() {
        read(values)
    } else {
        read_flag(values, OWN).map(Some)
    }
}

fn read_flag(values: &Values, flag: &str) -> Result<LogRotation, ConfigError> {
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
    let number = |name| match fields.get(name) {
        None | Some(Value::Null) => Ok(0),
        Some(value) => value
            .as_u64()
            .ok_or_else(|| format!("has a {name} that is not a non-negative integer")),
    };
    // A text has its own unit.
    let text = |name: &str| fields.get(name).and_then(Value::as_str);
    let size = match text("maxsize") {
        Some(text) if text.ends_with(char::is_alphabetic) => {
            parse_size(text).map_err(|why| format!("has an invalid maxsize: {why}"))?
        }
        _ => number("maxsize")?.saturating_mul(1 << 20),
    };
    let age = match text("maxage") {
        Some(text) => {
            parse_duration(text).map_err(|why| format!("has an invalid maxage: {why}"))?
        }
        None => Duration::from_secs(number("maxage")?.saturating_mul(SECONDS_PER_DAY)),
    };
    let switch = |name| match fields.get(name) {
        None | Some(Value::Null) => Ok(false),
        Some(value) => value
            .as_bool()
            .ok_or_else(|| format!("has a {name} that is neither true nor false")),
    };
    let limit = |number: u64| Some(number).filter(|number| *number > 0);
    Ok(LogRotation {
        max_size: limit(size).unwrap_or(DEFAULT_SIZE),
        max_age: Some(age).filter(|age| !age.is_zero()),
        max_backups: limit(number("maxbackups")?)
            .map(|count| usize::try_from(count).unwrap_or(usize::MAX)),
        local_time: switch("localtime")?,
        compress: switch("compress")?,
    })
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
