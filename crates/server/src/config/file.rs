//! The configuration file: YAML in the schema of etcd. Most keys are the names of flags.

use serde_json::{Map, Value};

use super::error::{ConfigError, usage};
use super::flags::{Flag, Kind, SECURITY, did_you_mean, find, is_misspelled_own};
use super::values::Values;

const CLIENT_TLS: &str = "client-transport-security";
const PEER_TLS: &str = "peer-transport-security";
const SOCKETS: &str = "socket-options";
const DISCOVERY: &str = "discovery-config";

/// Keys of etcd that stand for no flag and have no effect, with their sections.
const IGNORED: [(&str, &str); 5] = [
    ("", "disable-log-sampling"),
    ("", "grpc-additional-server-options"),
    (CLIENT_TLS, "skip-client-san-verification"),
    (DISCOVERY, "auth"),
    (DISCOVERY, "secure"),
];

/// Reads the file into `values`. Returns a warning for each unknown key: etcd ignores them, so generated files have
/// those of other versions.
pub(crate) fn read_file(path: &str, values: &mut Values) -> Result<Vec<String>, ConfigError> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| usage!("can't read the configuration file {path}: {error}"))?;
    if text.trim().is_empty() {
        return Ok(Vec::new());
    }
    // A snippet of the file could show a password.
    let root = serde_saphyr::from_str(&text).map_err(|error| {
        let message = error
            .without_snippet()
            .render_with_formatter(&serde_saphyr::UserMessageFormatter);
        usage!("{path}: {}", one_line(&message))
    })?;
    let entries = |name: &str, value| match value {
        Value::Object(entries) => Ok(entries),
        Value::Null => Ok(Map::new()),
        _ => Err(usage!(
            "{path}: {name} must contain settings in the form NAME: VALUE"
        )),
    };
    // Keys are case-insensitive, as in Go's JSON decoder.
    let mut settings = Vec::new();
    for (key, value) in entries("the file", root)? {
        match [CLIENT_TLS, PEER_TLS, SOCKETS, DISCOVERY]
            .into_iter()
            .find(|name| key.eq_ignore_ascii_case(name))
        {
            Some(section) => settings.extend(
                entries(section, value)?
                    .into_iter()
                    .map(|entry| (section, entry)),
            ),
            None => settings.push(("", (key, value))),
        }
    }
    let mut warnings = Vec::new();
    for (section, (key, value)) in settings {
        let key = key.to_ascii_lowercase();
        match flag_of(section, &key) {
            Some(flag) if flag.name == "config-file" => {
                return Err(usage!(
                    "{path}: config-file can't be set in the configuration file"
                ));
            }
            Some(flag) => set(flag, &value, path, values)?,
            None if IGNORED.contains(&(section, key.as_str())) => {}
            None if !section.is_empty() => warnings.push(format!(
                "{path}: unknown key {key:?} in {section} is ignored"
            )),
            // No file for etcd has such a key, and ignoring it could turn off TLS or backups.
            None if is_misspelled_own(&key) => {
                return Err(usage!(
                    "{path}: {key:?} is not a valid setting{}",
                    did_you_mean(&key, str::to_owned)
                ));
            }
            None => warnings.push(format!(
                "{path}: unknown key {key:?} is ignored{}",
                did_you_mean(&key, str::to_owned)
            )),
        }
    }
    Ok(warnings)
}

/// Returns the flag that a key stands for. `section` is empty at the top level.
fn flag_of(section: &str, key: &str) -> Option<&'static Flag> {
    let name = match (section, key) {
        (CLIENT_TLS, "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
        (CLIENT_TLS, "crl-file") => "client-crl-file".to_owned(),
        (PEER_TLS, "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        (PEER_TLS, _) => format!("peer-{key}"),
        (SOCKETS, _) => format!("socket-{key}"),
        (DISCOVERY, _) => format!("discovery-{}", key.trim_start_matches("discovery-")),
        ("", "experimental-snapshot-catch-up-entries") => "snapshot-catchup-entries".to_owned(),
        _ => key.to_owned(),
    };
    find(&name).filter(|flag| section != CLIENT_TLS || SECURITY.contains(flag))
}

fn set(
    flag: &'static Flag,
    value: &Value,
    path: &str,
    values: &mut Values,
) -> Result<(), ConfigError> {
    let Some(mut text) = scalar(value) else {
        return Err(usage!("{path}: {} has an invalid value", flag.name));
    };
    // As in etcd, an empty value keeps the default, except for text.
    if value.is_null() || (text.is_empty() && flag.kind != Kind::Text) {
        return Ok(());
    }
    // etcd's durations are numbers of nanoseconds. In Stentor's own settings, the unit was more likely forgotten.
    if value.is_number() && flag.kind == Kind::Duration && !flag.is_own() {
        text += "ns";
    }
    values.set(flag, text, path)
}

/// Returns the value as it would be written on the command line. Lists are joined with commas, and maps become a
/// comma-separated list of `name=value`.
fn scalar(value: &Value) -> Option<String> {
    Some(match value {
        Value::Null => String::new(),
        Value::Bool(yes) => yes.to_string(),
        // Templates write large integers as 8.589934592e+09.
        Value::Number(number) if number.is_f64() => number.as_f64()?.to_string(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items
            .iter()
            .map(scalar)
            .collect::<Option<Vec<_>>>()?
            .join(","),
        Value::Object(entries) => entries
            .iter()
            .map(|(name, value)| Some(format!("{name}={}", scalar(value)?)))
            .collect::<Option<Vec<_>>>()?
            .join(","),
    })
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
