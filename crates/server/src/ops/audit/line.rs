//! The format of the log. It is documented for users in docs/guides/audit-log.md.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt::Write as _;

use bytes::Bytes;
use jiff::Timestamp;
use serde::ser::{Serialize, SerializeMap as _, Serializer};
use sha2::{Digest as _, Sha256};
use stentor_proto::KeyInterval;

/// Maximum length of a key or text in bytes. A longer one is truncated, and gets its [`hash`] appended.
const TEXT_BYTES: usize = 1 << 10;

/// A line of the log: an object of JSON with these fields, in the order in which they were added.
#[derive(Debug, Default)]
pub(super) struct AuditLine<'a> {
    fields: Vec<(&'static str, FieldValue<'a>)>,
    /// True if a key or text was too long.
    is_truncated: bool,
}

/// Value of a field.
#[derive(Debug, serde::Serialize)]
#[serde(untagged)]
enum FieldValue<'a> {
    Flag(bool),
    Number(i64),
    Text(Cow<'a, str>),
    Texts(Vec<String>),
    Keys(Vec<EscapedRange>),
}

/// A range of keys, which are [escaped](escape).
#[derive(Debug, serde::Serialize)]
#[serde(rename_all = "lowercase")]
enum EscapedRange {
    Key(String),
    Prefix(String),
    /// The keys from `from` (inclusive) to `to` (exclusive).
    #[serde(untagged)]
    Interval {
        from: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        to: Option<String>,
    },
}

impl<'a> AuditLine<'a> {
    /// Creates a line for something that happened at `time`.
    pub(super) fn new(time: Timestamp) -> AuditLine<'a> {
        let mut line = AuditLine {
            fields: Vec::with_capacity(12),
            is_truncated: false,
        };
        line.time("ts", time);
        line
    }

    /// Creates a line about the log itself.
    pub(super) fn event(name: &'static str) -> AuditLine<'a> {
        let mut line = AuditLine::new(Timestamp::now());
        line.text("event", name);
        line
    }

    /// Adds all fields of another line.
    pub(super) fn append(&mut self, other: AuditLine<'a>) {
        self.fields.extend(other.fields);
        self.is_truncated |= other.is_truncated;
    }

    pub(super) fn flag(&mut self, name: &'static str, flag: bool) {
        self.fields.push((name, FieldValue::Flag(flag)));
    }

    pub(super) fn number(&mut self, name: &'static str, number: i64) {
        self.fields.push((name, FieldValue::Number(number)));
    }

    /// Adds the id of a lease or member, in the form that `etcdctl` prints. As a number, it would be too large for many
    /// programs that read JSON.
    pub(super) fn id(&mut self, name: &'static str, id: u64) {
        self.text(name, format!("{id:x}"));
    }

    pub(super) fn time(&mut self, name: &'static str, time: Timestamp) {
        self.text(name, time.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string());
    }

    pub(super) fn text(&mut self, name: &'static str, text: impl Into<Cow<'a, str>>) {
        let text = self.shorten(text.into());
        self.fields.push((name, FieldValue::Text(text)));
    }

    pub(super) fn texts(&mut self, name: &'static str, texts: Vec<String>) {
        let texts = texts
            .into_iter()
            .map(|text| self.shorten(text.into()).into_owned())
            .collect();
        self.fields.push((name, FieldValue::Texts(texts)));
    }

    /// Adds a field with these ranges, without duplicates. Adds nothing if there are no ranges.
    pub(super) fn keys<'k>(
        &mut self,
        name: &'static str,
        ranges: impl IntoIterator<Item = &'k KeyInterval>,
    ) {
        let mut seen = HashSet::new();
        let mut keys = Vec::new();
        for range in ranges {
            if seen.insert(range) {
                keys.push(self.range(range));
            }
        }

        if !keys.is_empty() {
            self.fields.push((name, FieldValue::Keys(keys)));
        }
    }

    /// Returns the line with its line break.
    pub(super) fn encode(&self) -> Vec<u8> {
        // This can't fail: all names are text.
        let mut line = serde_json::to_vec(self).unwrap_or_default();
        line.push(b'\n');
        line
    }

    fn range(&mut self, range: &KeyInterval) -> EscapedRange {
        let (start, end) = range.to_wire();
        if end.is_empty() {
            return EscapedRange::Key(self.key(&start));
        }
        if *range == KeyInterval::all() {
            return EscapedRange::Prefix(String::new());
        }
        if *range == KeyInterval::prefix(start.clone()) {
            return EscapedRange::Prefix(self.key(&start));
        }

        let is_unbounded = end[..] == *b"\0";
        EscapedRange::Interval {
            from: self.key(&start),
            to: (!is_unbounded).then(|| self.key(&end)),
        }
    }

    fn key(&mut self, key: &[u8]) -> String {
        if key.len() <= TEXT_BYTES {
            return escape(key);
        }

        self.is_truncated = true;
        escape(key.get(..TEXT_BYTES).unwrap_or(key)) + &hash(key)
    }

    fn shorten<'t>(&mut self, text: Cow<'t, str>) -> Cow<'t, str> {
        if text.len() <= TEXT_BYTES {
            return text;
        }

        self.is_truncated = true;
        let end = (0..=TEXT_BYTES)
            .rev()
            .find(|end| text.is_char_boundary(*end))
            .unwrap_or(0);
        (text.get(..end).unwrap_or_default().to_owned() + &hash(text.as_bytes())).into()
    }
}

impl Serialize for AuditLine<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (name, value) in &self.fields {
            map.serialize_entry(name, value)?;
        }
        if self.is_truncated {
            map.serialize_entry("truncated", &true)?;
        }
        map.end()
    }
}

/// Returns the suffix for a truncated key or text, which identifies the full value. It is unambiguous, since no escaped
/// key contains `%s`.
fn hash(whole: &[u8]) -> String {
    format!("%sha256:{:x}", Bytes::from_owner(Sha256::digest(whole)))
}

/// Converts a key to text by percent-encoding invalid UTF-8, control characters and `%` itself. Different keys yield
/// different texts.
pub(super) fn escape(key: &[u8]) -> String {
    let mut text = String::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        for char in chunk.valid().chars() {
            if char == '%' || char.is_control() {
                push_escaped(&mut text, char.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(char);
            }
        }
        push_escaped(&mut text, chunk.invalid());
    }
    text
}

fn push_escaped(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a string can't fail.
        let _ = write!(text, "%{byte:02X}");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::config::audit::unescape;

    fn written(line: &AuditLine<'_>) -> serde_json::Value {
        let out = line.encode();
        assert_eq!(out.iter().filter(|byte| **byte == b'\n').count(), 1);
        serde_json::from_slice(&out).unwrap()
    }

    #[test]
    fn keys_are_readable_and_unambiguous() {
        for (key, text) in [
            (&b"/registry/pods/a b"[..], "/registry/pods/a b"),
            ("schl\u{fc}ssel".as_bytes(), "schl\u{fc}ssel"),
            (b"100%", "100%25"),
            (b"a\0\n\x7f", "a%00%0A%7F"),
            (b"\xff\xc3a", "%FF%C3a"),
            (b"%FF", "%25FF"),
            (b"", ""),
        ] {
            assert_eq!(escape(key), text);
            assert_eq!(unescape(text).unwrap(), key);
        }

        assert_eq!(unescape("a%2fb").unwrap(), b"a/b");
        for invalid in ["%", "a%2", "%zz", "%+1", "%\u{fc}"] {
            assert_eq!(unescape(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn each_kind_of_range_has_its_form() {
        let mut line = AuditLine::new(Timestamp::UNIX_EPOCH);
        let ranges = [
            KeyInterval::key("a"),
            KeyInterval::prefix("a/"),
            KeyInterval::prefix(""),
            KeyInterval::interval("a", "c"),
            KeyInterval::from_key("a"),
        ];
        line.keys("read", &ranges);
        line.keys("put", []);

        let want = json!([{"key": "a"}, {"prefix": "a/"}, {"prefix": ""}, {"from": "a", "to": "c"}, {"from": "a"}]);
        assert_eq!(
            written(&line),
            json!({"ts": "1970-01-01T00:00:00.000000Z", "read": want})
        );
    }

    #[test]
    fn long_texts_are_cut_between_characters() {
        let mut line = AuditLine::default();
        let long = "x".to_owned() + &"\u{fc}".repeat(TEXT_BYTES);
        line.text("x", long.as_str());
        let want = long[..TEXT_BYTES - 1].to_owned() + &hash(long.as_bytes());
        assert_eq!(written(&line), json!({"x": want, "truncated": true}));
    }
}
