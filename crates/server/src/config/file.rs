//! The configuration file: YAML in the schema of etcd. Most keys are the names of flags.

use serde_json::{Map, Value};
use stentor_conventions::text;

use super::error::{ConfigError, usage};
use super::flags::{self, Flag, ValueSyntax, did_you_mean, find};
use super::misspelling::is_own_key;
use super::values::Values;

const CLIENT_TLS: &str = "client-transport-security";
const PEER_TLS: &str = "peer-transport-security";
const SOCKETS: &str = "socket-options";
const DISCOVERY: &str = "discovery-config";
const SECTIONS: [&str; 4] = [CLIENT_TLS, PEER_TLS, SOCKETS, DISCOVERY];

/// Keys of etcd that stand for no flag and have no effect, with their sections.
const IGNORED: [(&str, &str); 5] = [
    ("", "disable-log-sampling"),
    ("", "grpc-additional-server-options"),
    (CLIENT_TLS, "skip-client-san-verification"),
    (DISCOVERY, "auth"),
    (DISCOVERY, "secure"),
];

/// One `key: value` of the file.
struct FileSetting {
    /// One of [`SECTIONS`], or empty at the top level.
    section: &'static str,
    key: String,
    value: Value,
}

/// Reads the file into `values`, and returns a warning for each unknown key. etcd ignores unknown keys, so generated
/// files often contain keys of other versions.
pub(crate) fn read_file(path: &str, values: &mut Values) -> Result<Vec<String>, ConfigError> {
    let root = read_document(path)?;

    let mut unknown = Vec::new();
    for FileSetting {
        section,
        key,
        value,
    } in flatten(root, path)?
    {
        // Keys are case-insensitive, as in Go's JSON decoder.
        let key = key.to_ascii_lowercase();
        match flag_of(section, &key) {
            Some(flag) => set(flag, &value, path, values)?,
            None if IGNORED.contains(&(section, key.as_str())) => {}
            None => unknown.push(FileSetting {
                section,
                key,
                value,
            }),
        }
    }

    unknown
        .iter()
        .map(|setting| unknown_key_warning(setting, values, path))
        .collect()
}

/// Returns the only YAML document in the file. Empty documents, such as the one after a final `---`, don't count.
fn read_document(path: &str) -> Result<Value, ConfigError> {
    let text = text::read(path)
        .map_err(|error| usage!("can't read the configuration file {path}: {error}"))?;

    // Errors don't quote the file, since the quoted lines could contain a password.
    let mut documents: Vec<Value> = serde_saphyr::from_multiple(&text).map_err(|error| {
        let message = error
            .without_snippet()
            .render_with_formatter(&serde_saphyr::UserMessageFormatter);
        usage!("{path}: {}", one_line(&message))
    })?;

    if documents.len() > 1 {
        return Err(usage!(
            "{path}: the settings are divided into several YAML documents: remove the line --- between them"
        ));
    }
    Ok(documents.pop().unwrap_or_default())
}

/// Lists the settings of the top level and of the sections.
fn flatten(root: Value, path: &str) -> Result<Vec<FileSetting>, ConfigError> {
    let mut settings = Vec::new();
    for (key, value) in entries(root, "the file", path)? {
        let section = SECTIONS
            .into_iter()
            .find(|name| key.eq_ignore_ascii_case(name));
        match section {
            Some(section) => {
                for (key, value) in entries(value, section, path)? {
                    settings.push(FileSetting {
                        section,
                        key,
                        value,
                    });
                }
            }
            None => settings.push(FileSetting {
                section: "",
                key,
                value,
            }),
        }
    }
    Ok(settings)
}

/// Returns the entries of a mapping. `name` describes the mapping in the error message.
fn entries(mapping: Value, name: &str, path: &str) -> Result<Map<String, Value>, ConfigError> {
    match mapping {
        // Text from a web page may be indented with no-break spaces. Its keys would all be unknown, and be ignored.
        Value::Object(entries) => match entries.keys().find(|key| !key.is_ascii()) {
            Some(key) => Err(usage!(
                "{path}: the key \"{}\" has a character that isn't ASCII: type the line again",
                key.escape_default()
            )),
            None => Ok(entries),
        },
        Value::Null => Ok(Map::new()),
        _ => Err(usage!(
            "{path}: {name} must contain settings in the form NAME: VALUE"
        )),
    }
}

/// Returns the warning for an unknown key, or an error if it is unsafe to ignore.
fn unknown_key_warning(
    setting: &FileSetting,
    values: &Values,
    path: &str,
) -> Result<String, ConfigError> {
    let (section, key) = (setting.section, setting.key.as_str());
    let misplaced = if !section.is_empty() && is_own_key(key) {
        Some(key)
    } else {
        nested_own_key(&setting.value, values)
    };
    if let Some(misplaced) = misplaced {
        return Err(usage!(
            "{path}: {misplaced:?} is not valid in a section: Stentor's own settings belong at the top level"
        ));
    }
    if !section.is_empty() {
        return Ok(format!(
            "{path}: unknown key {key:?} in {section} is ignored"
        ));
    }

    let suggestion = did_you_mean(key, |flag| flag.to_string());
    if is_own_key(key) {
        return Err(usage!("{path}: {key:?} is not a valid setting{suggestion}"));
    }
    Ok(format!(
        "{path}: unknown key {key:?} is ignored{suggestion}"
    ))
}

/// Finds one of Stentor's own settings within the value of an unknown key, unless that setting was read elsewhere. The
/// unknown key may only hold an anchor that the top level merges.
fn nested_own_key<'a>(value: &'a Value, values: &Values) -> Option<&'a str> {
    value
        .as_object()?
        .iter()
        .find_map(|(key, value)| match find(key) {
            Some(flag) if flag.is_own() && !values.is_given(flag) => Some(key.as_str()),
            _ => nested_own_key(value, values),
        })
}

/// Returns the flag that a key stands for. `section` is empty at the top level.
fn flag_of(section: &str, key: &str) -> Option<Flag> {
    match (section, key) {
        (CLIENT_TLS, "allowed-cn") => Some(flags::CLIENT_CERT_ALLOWED_CN.untyped()),
        (CLIENT_TLS, "allowed-hostname") => Some(flags::CLIENT_CERT_ALLOWED_HOSTNAME.untyped()),
        (CLIENT_TLS, "crl-file") => Some(flags::CLIENT_CRL_FILE.untyped()),
        (CLIENT_TLS, _) => find(key).filter(|flag| flags::SECURITY_SECTION.flags.contains(flag)),

        (PEER_TLS, "allowed-cn") => Some(flags::PEER_CERT_ALLOWED_CN.untyped()),
        (PEER_TLS, "allowed-hostname") => Some(flags::PEER_CERT_ALLOWED_HOSTNAME.untyped()),
        (PEER_TLS, _) => find(&format!("peer-{key}")),

        (SOCKETS, _) => find(&format!("socket-{key}")),
        (DISCOVERY, _) => {
            let key = key.trim_start_matches("discovery-");
            find(&format!("discovery-{key}"))
        }

        ("", "experimental-snapshot-catch-up-entries") => {
            Some(flags::SNAPSHOT_CATCHUP_ENTRIES.untyped())
        }
        _ => find(key),
    }
}

fn set(flag: Flag, value: &Value, path: &str, values: &mut Values) -> Result<(), ConfigError> {
    if flag == flags::CONFIG_FILE.untyped() {
        return Err(usage!(
            "{path}: {flag} can't be set in the configuration file"
        ));
    }
    let Some(mut text) = to_flag_text(value) else {
        return Err(usage!("{path}: {flag} has an invalid value"));
    };

    // As in etcd, an empty value keeps the default, except for text.
    let keeps_default = value.is_null() || (text.is_empty() && flag.syntax != ValueSyntax::Text);
    if keeps_default && !flag.needs_value() {
        return Ok(());
    }

    // etcd reads a duration without a unit as nanoseconds. For Stentor's own settings it stays an error, since the unit
    // was more likely forgotten.
    if value.is_number() && flag.syntax == ValueSyntax::Duration && !flag.is_own() {
        text += "ns";
    }
    values.set(flag, text, path)
}

/// Returns the value as it would be written on the command line. Lists are joined with commas, and maps become a
/// comma-separated list of `name=value`.
fn to_flag_text(value: &Value) -> Option<String> {
    Some(match value {
        Value::Null => String::new(),
        Value::Bool(boolean) => boolean.to_string(),
        // Templates write large integers as 8.589934592e+09.
        Value::Number(number) if number.is_f64() => number.as_f64()?.to_string(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items
            .iter()
            .map(to_flag_text)
            .collect::<Option<Vec<_>>>()?
            .join(","),
        Value::Object(entries) => entries
            .iter()
            .map(|(name, value)| Some(format!("{name}={}", to_flag_text(value)?)))
            .collect::<Option<Vec<_>>>()?
            .join(","),
    })
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::super::tests::run;

    /// Returns the name that a file sets, or the error.
    fn name_in(content: impl AsRef<[u8]>) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        match run(&["--config-file", file.path().to_str().unwrap()], &[]) {
            Ok((config, _)) => Ok(config.node.name),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn empty_documents_and_the_encoding_make_no_difference() {
        for text in [
            "name: a\n---\n",
            "---\nname: a\n...\n",
            "---\n# b\n---\nname: a\n---",
        ] {
            assert_eq!(name_in(text).as_deref(), Ok("a"), "{text:?}");
        }
        for text in ["", " \r\n", "# a\n", "---\n"] {
            assert_eq!(name_in(text).as_deref(), Ok("default"), "{text:?}");
        }

        let marked = "\u{feff}name: a\r\n";
        let utf16: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(name_in(marked).as_deref(), Ok("a"));
        assert_eq!(name_in(utf16).as_deref(), Ok("a"));
    }

    #[test]
    fn a_file_whose_settings_would_be_lost_is_refused() {
        let unmarked: Vec<_> = "name: a"
            .encode_utf16()
            .flat_map(u16::to_be_bytes)
            .collect();
        for (content, cause) in [
            (&unmarked[..], "save it as UTF-8"),
            (b"name: a\n---\ndata-dir: b\n", "several YAML documents"),
            ("name: a\n\u{a0}data-dir: b\n".as_bytes(), r"\u{a0}data-dir"),
        ] {
            let error = name_in(content).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
