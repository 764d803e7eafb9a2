use std::fmt;

use bytes::Bytes;

/// A set of keys that a request can select: a single key, or an interval that may be unbounded.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct KeyInterval {
    start: Bytes,
    end: RangeEnd,
}

/// End of a [`KeyInterval`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RangeEnd {
    /// The range contains only its start.
    Single,
    /// Exclusive upper bound.
    Before(Bytes),
    /// No upper bound.
    Unbounded,
}

/// Special value on the wire. As `range_end`, it selects every key from `key` on. As both `key` and `range_end`, it
/// selects every key.
const OPEN: &[u8] = b"\0";

/// Special value on the wire. As both `key` and `range_end`, it selects no key.
const NOTHING: &[u8] = b"\x01";

impl KeyInterval {
    /// Selects a single key.
    pub fn key(key: impl Into<Bytes>) -> KeyInterval {
        KeyInterval {
            start: key.into(),
            end: RangeEnd::Single,
        }
    }

    /// Selects the keys from `start` (inclusive) to `end` (exclusive). Empty if `end` is not above `start`.
    pub fn interval(start: impl Into<Bytes>, end: impl Into<Bytes>) -> KeyInterval {
        KeyInterval {
            start: start.into(),
            end: RangeEnd::Before(end.into()),
        }
    }

    /// Selects every key at or above `start`.
    pub fn from_key(start: impl Into<Bytes>) -> KeyInterval {
        KeyInterval {
            start: start.into(),
            end: RangeEnd::Unbounded,
        }
    }

    /// Selects every key.
    pub fn all() -> KeyInterval {
        KeyInterval::from_key(OPEN)
    }

    /// Selects every key that starts with `prefix`. Note that `/task/10.0.0.1` also matches `/task/10.0.0.10`.
    ///
    /// ```
    /// use stentor_proto::KeyInterval;
    /// let tasks = KeyInterval::prefix("/task/");
    /// assert!(tasks.contains(b"/task/7"));
    /// assert!(!tasks.contains(b"/tasks"));
    /// assert_eq!(KeyInterval::prefix(""), KeyInterval::all());
    /// ```
    pub fn prefix(prefix: impl Into<Bytes>) -> KeyInterval {
        let prefix = prefix.into();
        if prefix.is_empty() {
            return KeyInterval::all();
        }

        // The end is the prefix with its last byte incremented, after dropping the bytes that would overflow.
        match prefix.iter().rposition(|&b| b != 0xff) {
            None => KeyInterval::from_key(prefix),
            Some(at) => {
                let mut end = prefix[..=at].to_vec();
                end[at] += 1;
                KeyInterval::interval(prefix, end)
            }
        }
    }

    /// Converts the fields `key` and `range_end` of a request.
    pub fn from_wire(key: Bytes, range_end: Bytes) -> KeyInterval {
        let end = if range_end.is_empty() {
            RangeEnd::Single
        } else if range_end == OPEN {
            RangeEnd::Unbounded
        } else {
            RangeEnd::Before(range_end)
        };
        KeyInterval { start: key, end }
    }

    /// Returns the fields `key` and `range_end` for a request.
    pub fn to_wire(&self) -> (Bytes, Bytes) {
        let end = match &self.end {
            RangeEnd::Single => Bytes::new(),
            // On the wire, the ends "" and "\0" mean a single key and no bound. As real bounds, they select no key.
            RangeEnd::Before(end) if end[..] <= *OPEN => {
                return (Bytes::from_static(NOTHING), Bytes::from_static(NOTHING));
            }
            RangeEnd::Before(end) => end.clone(),
            RangeEnd::Unbounded => Bytes::from_static(OPEN),
        };
        (self.start.clone(), end)
    }

    /// The inclusive lower bound.
    pub fn start(&self) -> &Bytes {
        &self.start
    }

    /// The upper bound.
    pub fn end(&self) -> &RangeEnd {
        &self.end
    }

    /// Returns the key if the range was created for a single one.
    pub fn single(&self) -> Option<&Bytes> {
        matches!(self.end, RangeEnd::Single).then_some(&self.start)
    }

    /// Returns whether the range can't contain any key.
    pub fn is_empty(&self) -> bool {
        matches!(&self.end, RangeEnd::Before(end) if end <= &self.start)
    }

    /// Returns whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            RangeEnd::Single => self.start == key,
            RangeEnd::Before(end) => self.start <= key && key < &end[..],
            RangeEnd::Unbounded => self.start <= key,
        }
    }

    /// Returns whether `key` lies beyond the upper bound.
    pub fn ends_before(&self, key: &[u8]) -> bool {
        match &self.end {
            RangeEnd::Single => &self.start[..] < key,
            RangeEnd::Before(end) => &end[..] <= key,
            RangeEnd::Unbounded => false,
        }
    }

    /// Returns whether a key could be in both ranges.
    pub fn overlaps(&self, other: &KeyInterval) -> bool {
        !self.is_empty()
            && !other.is_empty()
            && !self.ends_before(&other.start)
            && !other.ends_before(&self.start)
    }
}

impl fmt::Debug for KeyInterval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = self.start.escape_ascii();
        match &self.end {
            RangeEnd::Single => write!(f, "\"{start}\""),
            RangeEnd::Before(end) => write!(f, "[\"{start}\", \"{}\")", end.escape_ascii()),
            RangeEnd::Unbounded => write!(f, "[\"{start}\", ..)"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ranges_follow_the_protocol() {
        let end = |p: &'static [u8]| KeyInterval::prefix(p).to_wire().1;
        assert_eq!(end(b"a"), "b");
        assert_eq!(end(b"a\xff\xff"), "b");
        assert_eq!(end(b"\xff\xff"), "\0");
        assert_eq!(
            KeyInterval::prefix("").to_wire(),
            ("\0".into(), "\0".into())
        );
    }

    #[test]
    fn empty_ranges_stay_empty_on_the_wire() {
        for (start, end) in [
            ("b", ""),
            ("b", "\0"),
            ("", ""),
            ("\0", "\0"),
            ("b", "a"),
            ("b", "b"),
        ] {
            let (key, range_end) = KeyInterval::interval(start, end).to_wire();
            let read = KeyInterval::from_wire(key, range_end);
            assert!(read.is_empty(), "{start:?} to {end:?} became {read:?}");
        }
    }

    #[test]
    fn ranges_overlap_if_they_share_a_key() {
        let keys: Vec<Bytes> = ["a", "a\0", "aa", "b", "c"]
            .into_iter()
            .map(Bytes::from)
            .collect();
        let mut ranges: Vec<KeyInterval> = keys.iter().cloned().map(KeyInterval::key).collect();
        ranges.extend(keys.iter().cloned().map(KeyInterval::from_key));
        ranges.extend(keys.iter().flat_map(|a| {
            keys.iter()
                .map(|b| KeyInterval::interval(a.clone(), b.clone()))
        }));
        for a in &ranges {
            for b in &ranges {
                // Any two of these ranges that overlap have one of the keys in common.
                let common = keys.iter().any(|k| a.contains(k) && b.contains(k));
                assert_eq!(a.overlaps(b), common, "{a:?} {b:?}");
            }
        }
    }
}
