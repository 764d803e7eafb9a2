//! The keys that a request or a watch selects.

use std::collections::BTreeMap;
use std::ops::Bound;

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
            Keys::Segment(above) => key
                .strip_prefix(above.as_str())
                .is_some_and(|r| r.is_empty() || r.starts_with('/')),
            Keys::Interval(start, end) => start.as_str() <= key && key < end.as_str(),
            Keys::All => true,
        }
    }

    /// Returns the selected entries of a map, without visiting all others.
    pub(crate) fn select<'a, V>(
        &'a self,
        map: &'a BTreeMap<String, V>,
    ) -> impl Iterator<Item = (&'a String, &'a V)> {
        let first = match self {
            Keys::One(first)
            | Keys::Prefix(first)
            | Keys::Segment(first)
            | Keys::Interval(first, _) => first,
            Keys::All => "",
        };
        let is_near = move |key: &str| match self {
            // Other keys lie between those of a segment.
            Keys::Segment(above) => key.starts_with(above),
            _ => self.contains(key),
        };
        let later = map.range::<str, _>((Bound::Included(first), Bound::Unbounded));
        later
            .take_while(move |(key, _)| is_near(key))
            .filter(|(key, _)| self.contains(key))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::KEYS;

    #[test]
    fn select_agrees_with_contains() {
        let map: BTreeMap<_, _> = KEYS.map(|key| (key.to_owned(), ())).into();
        for first in KEYS.into_iter().chain(["", "/a", "/d"]).map(String::from) {
            let interval = Keys::Interval(first.clone(), "/b/1".to_owned());
            let kinds = [Keys::One, Keys::Prefix, Keys::Segment].map(|kind| kind(first.clone()));
            for keys in kinds.into_iter().chain([interval, Keys::All]) {
                assert!(
                    keys.select(&map)
                        .eq(map.iter().filter(|(key, _)| keys.contains(key))),
                    "{keys:?}"
                );
            }
        }
    }
}
