use std::fmt;

use bytes::Bytes;

use crate::kv::IntoBytes;
use crate::{KeyInterval, RangeEnd};

/// Set of keys to list, watch or delete. Cheap to clone.
///
/// The constructor says which keys are meant: [`key`](Self::key) for a single key, [`prefix`](Self::prefix) for all keys
/// that begin with it, or [`segment`](Self::segment) for a key and the keys below it.
///
/// ```
/// # use stentor_proto::kv::KeyRange;
/// let task = KeyRange::segment("/task/10.0.0.1");
/// assert!(task.contains("/task/10.0.0.1") && task.contains("/task/10.0.0.1/log"));
/// assert!(!task.contains("/task/10.0.0.10") && !task.contains("/task/10.0.0.1-old"));
/// assert!(KeyRange::prefix("/task/10.0.0.1").contains("/task/10.0.0.10"));
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct KeyRange(RangeShape);

#[derive(Clone, PartialEq, Eq, Hash)]
enum RangeShape {
    Interval(KeyInterval),
    /// A key and the keys below it. They are not an interval: "-" and "." sort before "/", so the smallest interval
    /// that contains them also contains other keys.
    Segment {
        key: KeyInterval,
        below: KeyInterval,
        both: KeyInterval,
    },
}

impl KeyRange {
    /// Returns a range with a single key.
    pub fn key(key: impl IntoBytes) -> KeyRange {
        KeyRange(RangeShape::Interval(KeyInterval::key(key.into_bytes())))
    }

    /// Returns a range with a key and all keys below it, which begin with the key and a slash. A slash at the end of
    /// the key makes no difference. Unlike a [prefix](Self::prefix), the segment `/task/10.0.0.1` does not contain
    /// `/task/10.0.0.10`.
    ///
    /// A watch requests the smallest interval that contains the segment, and filters out the other keys.
    pub fn segment(key: impl IntoBytes) -> KeyRange {
        let key = key.into_bytes();
        match key.strip_suffix(b"/") {
            Some(name) => KeyRange::at_and_below(key.slice(..name.len())),
            None => KeyRange::at_and_below(key),
        }
    }

    fn at_and_below(key: Bytes) -> KeyRange {
        let below = KeyInterval::prefix([&key[..], b"/"].concat());
        if key.is_empty() {
            return KeyRange(RangeShape::Interval(below));
        }

        let both = match below.end() {
            RangeEnd::Before(end) => KeyInterval::interval(key.clone(), end.clone()),
            _ => KeyInterval::from_key(key.clone()),
        };
        KeyRange(RangeShape::Segment {
            key: KeyInterval::key(key),
            below,
            both,
        })
    }

    /// Returns all keys that begin with these bytes. The prefix `/task/10.0.0.1` also contains `/task/10.0.0.10`. To
    /// avoid that, end the prefix with the separator, or use [`segment`](Self::segment).
    pub fn prefix(prefix: impl IntoBytes) -> KeyRange {
        KeyRange(RangeShape::Interval(KeyInterval::prefix(
            prefix.into_bytes(),
        )))
    }

    /// Returns the keys from `start` (included) to `end` (excluded). Empty if they are equal.
    ///
    /// If `end` is below `start`, every call fails with `InvalidArgument`. That
    /// includes an empty `end`, which in the protocol can mean that there is no upper end; use
    /// [`from_key`](Self::from_key) for that.
    pub fn interval(start: impl IntoBytes, end: impl IntoBytes) -> KeyRange {
        KeyRange(RangeShape::Interval(KeyInterval::interval(
            start.into_bytes(),
            end.into_bytes(),
        )))
    }

    /// Returns all keys at or above `start`.
    pub fn from_key(start: impl IntoBytes) -> KeyRange {
        KeyRange(RangeShape::Interval(KeyInterval::from_key(
            start.into_bytes(),
        )))
    }

    /// Returns the range of all keys.
    pub fn all() -> KeyRange {
        KeyRange(RangeShape::Interval(KeyInterval::all()))
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        let key = key.as_ref();
        match &self.0 {
            RangeShape::Interval(interval) => interval.contains(key),
            RangeShape::Segment {
                key: first, below, ..
            } => first.contains(key) || below.contains(key),
        }
    }

    #[doc(hidden)]
    pub fn from_interval(interval: KeyInterval) -> KeyRange {
        KeyRange(RangeShape::Interval(interval))
    }

    /// Returns the range with its key or interval replaced.
    pub(crate) fn map<E>(
        &self,
        replace: impl Fn(&KeyInterval) -> Result<KeyInterval, E>,
    ) -> Result<KeyRange, E> {
        match &self.0 {
            RangeShape::Interval(interval) => {
                Ok(KeyRange(RangeShape::Interval(replace(interval)?)))
            }
            RangeShape::Segment { key, .. } => {
                Ok(KeyRange::at_and_below(replace(key)?.start().clone()))
            }
        }
    }

    /// Returns the smallest interval that contains the range.
    #[doc(hidden)]
    pub fn covering(&self) -> &KeyInterval {
        match &self.0 {
            RangeShape::Interval(interval) => interval,
            RangeShape::Segment { both, .. } => both,
        }
    }

    /// Returns the intervals of which the range consists, in ascending order.
    #[doc(hidden)]
    pub fn parts(&self) -> Vec<KeyInterval> {
        match &self.0 {
            RangeShape::Interval(interval) => vec![interval.clone()],
            RangeShape::Segment { key, below, .. } => vec![key.clone(), below.clone()],
        }
    }
}

impl fmt::Debug for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            RangeShape::Interval(interval) => interval.fmt(f),
            RangeShape::Segment { key, .. } => write!(f, "{key:?} and below"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_includes_a_key_and_its_children() {
        let all = [
            "a", "a!", "a-b", "a.b", "a/", "a/b", "a/b/c", "a0", "aa", "b",
        ];
        let inside: Vec<_> = all
            .into_iter()
            .filter(|key| KeyRange::segment("a").contains(key))
            .collect();
        assert_eq!(inside, ["a", "a/", "a/b", "a/b/c"]);

        // The covering interval and the parts both contain every key of the segment.
        let segment = KeyRange::segment("a");
        for key in all {
            let of_parts = segment
                .parts()
                .iter()
                .any(|part| part.contains(key.as_bytes()));
            assert_eq!(of_parts, segment.contains(key));
            assert!(!of_parts || segment.covering().contains(key.as_bytes()));
        }
        assert!(!segment.covering().contains(b"a0"));
    }

    #[test]
    fn a_slash_at_the_end_of_a_segment_makes_no_difference() {
        assert_eq!(KeyRange::segment("/a/"), KeyRange::segment("/a"));
        assert_eq!(KeyRange::segment("/"), KeyRange::segment(""));
        // A path component can be empty.
        let nameless = KeyRange::segment("/a//");
        assert!(
            nameless.contains("/a/") && nameless.contains("/a//b") && !nameless.contains("/a/b")
        );
        let same = nameless.map(|interval| Ok::<_, ()>(interval.clone()));
        assert_eq!(same, Ok(nameless));
    }

    #[test]
    fn the_empty_segment_contains_the_children_of_the_root() {
        assert!(KeyRange::segment("").contains("/a") && !KeyRange::segment("").contains("a"));
    }
}
