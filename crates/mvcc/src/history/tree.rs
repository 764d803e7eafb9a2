//! Keys as a tree, with `/` as the separator.

use bytes::Bytes;
use stentor_proto::{KeyInterval, RangeEnd};

const SEPARATOR: u8 = b'/';

/// A node directly below a prefix: a single key, or all keys that are the same up to their next separator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Child<'a> {
    /// The whole key, or the common prefix including its separator.
    pub(crate) name: &'a [u8],
    pub(crate) is_prefix: bool,
}

impl<'a> Child<'a> {
    /// Returns the child that contains `key`, below its first `prefix_len` bytes.
    pub(crate) fn of(key: &'a [u8], prefix_len: usize) -> Child<'a> {
        let mut rest = key.iter().skip(prefix_len);
        match rest.position(|&byte| byte == SEPARATOR) {
            Some(at) => Child {
                name: &key[..=prefix_len + at],
                is_prefix: true,
            },
            None => Child {
                name: key,
                is_prefix: false,
            },
        }
    }

    /// Returns whether a key belongs to the child.
    #[inline]
    pub(crate) fn contains(self, key: &[u8]) -> bool {
        if self.is_prefix {
            key.starts_with(self.name)
        } else {
            key == self.name
        }
    }

    /// Returns the keys that the child contains.
    pub(crate) fn range(self) -> KeyInterval {
        let name = Bytes::copy_from_slice(self.name);
        if self.is_prefix {
            KeyInterval::prefix(name)
        } else {
            KeyInterval::key(name)
        }
    }

    /// Returns the lowest key after all of its keys.
    pub(crate) fn end(self) -> Bytes {
        match self.name.split_last() {
            Some((_, before)) if self.is_prefix => [before, &[SEPARATOR + 1]].concat().into(),
            _ => [self.name, &[0]].concat().into(),
        }
    }
}

/// Returns the keys with a prefix, from `start` on.
pub(crate) fn keys_from(prefix: &[u8], start: &[u8]) -> KeyInterval {
    let all = KeyInterval::prefix(Bytes::copy_from_slice(prefix));
    let start = Bytes::copy_from_slice(start.max(all.start()));
    match all.end() {
        RangeEnd::Before(end) => KeyInterval::interval(start, end.clone()),
        RangeEnd::Unbounded | RangeEnd::Single => KeyInterval::from_key(start),
    }
}
