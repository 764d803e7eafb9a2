//! The keys that a request or a watch selects.

use bytes::Bytes;

/// A set of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Keys {
    One(String),
    Prefix(String),
    /// A key and everything below it, separated by `/`.
    Segment(String),
    /// Keys from the first one (inclusive) to the second (exclusive).
    Interval(String, String),
    All,
}

impl Keys {
    /// Returns whether `key` is selected.
    pub fn contains(&self, key: &str) -> bool {
        match self {
            Keys::One(one) => key == one,
            Keys::Prefix(prefix) => key.starts_with(prefix),
            Keys::Segment(above) => {
                key.strip_prefix(above.as_str()).is_some_and(|r| r.is_empty() || r.starts_with('/'))
            }
            Keys::Interval(start, end) => start.as_str() <= key && key < end.as_str(),
            Keys::All => true,
        }
    }

    /// Returns the fields `key` and `range_end` of a request. No single range expresses a segment, so it is widened to
    /// a prefix.
    pub fn range(&self) -> (Bytes, Bytes) {
        match self.clone() {
            Keys::One(key) => (key.into(), Bytes::new()),
            Keys::Interval(start, end) => (start.into(), end.into()),
            // No key contains a character this high.
            Keys::Prefix(prefix) | Keys::Segment(prefix) if !prefix.is_empty() => {
                (prefix.clone().into(), format!("{prefix}\u{7f}").into())
            }
            _ => ("\0".into(), "\0".into()),
        }
    }
}
