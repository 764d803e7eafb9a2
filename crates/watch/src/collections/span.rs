//! A compact key range: one allocation, classified by how it can be indexed.

use stentor_proto::{KeyInterval, RangeEnd};

/// Kinds of range, by how they are indexed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum SpanKind {
    /// A single key.
    Key,
    /// Keys with a common prefix.
    Prefix,
    /// Keys from a start on.
    From,
    /// Keys from a start (inclusive) to an end (exclusive). Both are stored in one buffer.
    Interval,
}

/// A non-empty range of keys.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Span {
    bytes: Box<[u8]>,
    /// Length of the start in `bytes`.
    start_len: u32,
    kind: SpanKind,
}

impl Span {
    pub(crate) fn of(range: &KeyInterval) -> Span {
        let start = range.start();
        let (kind, bytes) = match range.end() {
            RangeEnd::Single => (SpanKind::Key, start.to_vec()),
            RangeEnd::Unbounded => (SpanKind::From, start.to_vec()),
            RangeEnd::Before(end) if is_prefix(start, end) => (SpanKind::Prefix, start.to_vec()),
            RangeEnd::Before(end) => (SpanKind::Interval, [&start[..], &end[..]].concat()),
        };

        // No truncation: a key comes from a request, and requests are limited to far less than 4 GiB.
        Span {
            bytes: bytes.into(),
            start_len: start.len() as u32,
            kind,
        }
    }

    pub(crate) fn range(&self) -> KeyInterval {
        let start = self.start().to_vec();
        match self.kind {
            SpanKind::Key => KeyInterval::key(start),
            SpanKind::Prefix => KeyInterval::prefix(start),
            SpanKind::From => KeyInterval::from_key(start),
            SpanKind::Interval => KeyInterval::interval(start, self.stored_end().to_vec()),
        }
    }

    /// Returns the size in bytes. That of a prefix includes its implied end, so that [`Span::into_interval`] doesn't
    /// change the result.
    pub(crate) fn size_bytes(&self) -> usize {
        let end_len = match self.kind {
            SpanKind::Prefix => last_incrementable(&self.bytes).map_or(0, |last| last + 1),
            _ => 0,
        };

        self.bytes.len() + end_len
    }

    pub(crate) fn kind(&self) -> SpanKind {
        self.kind
    }

    /// Returns the key, the prefix, or the inclusive start.
    pub(crate) fn start(&self) -> &[u8] {
        &self.bytes[..self.start_len as usize]
    }

    fn stored_end(&self) -> &[u8] {
        &self.bytes[self.start_len as usize..]
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match self.kind {
            SpanKind::Key => self.start() == key,
            SpanKind::Prefix => key.starts_with(self.start()),
            SpanKind::From => self.start() <= key,
            SpanKind::Interval => self.start() <= key && key < self.stored_end(),
        }
    }

    /// Returns whether `key`, which must not be below the start, lies beyond the range.
    pub(crate) fn ends_before(&self, key: &[u8]) -> bool {
        match self.kind {
            SpanKind::Key => self.start() < key,
            SpanKind::Prefix => !key.starts_with(self.start()),
            SpanKind::From => false,
            SpanKind::Interval => self.stored_end() <= key,
        }
    }

    /// Returns whether every key of the range is below `key`.
    pub(crate) fn is_entirely_below(&self, key: &[u8]) -> bool {
        self.start() <= key && self.ends_before(key)
    }

    /// Returns the exclusive end of the range as an interval; `None` if it is unbounded.
    pub(crate) fn end(&self) -> Option<&[u8]> {
        match self.kind {
            SpanKind::Interval => Some(self.stored_end()),
            SpanKind::Key | SpanKind::Prefix | SpanKind::From => None,
        }
    }

    /// Converts a prefix to the equivalent interval, for indexes that don't support prefixes.
    pub(crate) fn into_interval(self) -> Span {
        match self.range().end() {
            RangeEnd::Before(end) if self.kind == SpanKind::Prefix => Span {
                bytes: [&self.bytes[..], &end[..]].concat().into(),
                start_len: self.start_len,
                kind: SpanKind::Interval,
            },
            _ => self,
        }
    }
}

/// Returns whether `start..end` contains exactly the keys with prefix `start`.
fn is_prefix(start: &[u8], end: &[u8]) -> bool {
    let Some(at) = last_incrementable(start) else {
        return false;
    };
    end.strip_suffix(&[start[at] + 1]) == Some(&start[..at])
}

/// Returns the position of the last byte below `0xff`. The end of a prefix is the prefix up to this byte, incremented.
fn last_incrementable(prefix: &[u8]) -> Option<usize> {
    prefix.iter().rposition(|byte| *byte != 0xff)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_keeps_its_range() {
        let ranges = [
            (KeyInterval::key("a"), SpanKind::Key),
            (KeyInterval::prefix("a"), SpanKind::Prefix),
            (
                KeyInterval::prefix(vec![b'a', 0xff, 0xff]),
                SpanKind::Prefix,
            ),
            (KeyInterval::prefix(vec![0xff, 0xff]), SpanKind::From),
            (KeyInterval::from_key("a"), SpanKind::From),
            (KeyInterval::interval("a", "c"), SpanKind::Interval),
            (KeyInterval::interval("a", "aa"), SpanKind::Interval),
            (KeyInterval::interval("ab", "b"), SpanKind::Interval),
        ];
        let keys: [&[u8]; 10] = [
            b"a",
            b"a\0",
            b"a\xff\xff",
            b"a\xff\xff\0",
            b"ab",
            b"b",
            b"",
            b"\xff\xff\xff",
            b"c",
            b"aa",
        ];

        for (range, kind) in ranges {
            let span = Span::of(&range);
            assert_eq!(span.kind(), kind, "{range:?}");
            assert_eq!(span.range(), range);

            for key in keys {
                assert_eq!(span.contains(key), range.contains(key), "{range:?} {key:?}");
                if key >= span.start() {
                    assert_eq!(
                        span.ends_before(key),
                        range.ends_before(key),
                        "{range:?} {key:?}"
                    );
                }
            }

            assert_eq!(span.into_interval().range(), range);
        }
    }

    #[test]
    fn a_prefix_counts_the_same_as_its_interval() {
        for (suffix, bytes) in [(&b""[..], 1_200), (b"\xff\xff", 1_202)] {
            let span = Span::of(&KeyInterval::prefix([&[b'a'; 600][..], suffix].concat()));
            assert_eq!(
                (span.size_bytes(), span.into_interval().size_bytes()),
                (bytes, bytes)
            );
        }
    }
}
