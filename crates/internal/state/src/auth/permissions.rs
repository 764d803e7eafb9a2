//! The keys that a user may read and write.

use bytes::Bytes;
use stentor_proto::RangeEnd;
use stentor_proto::authpb::{Permission, permission::Type};

use super::{Access, range_of};

/// Combined permissions of a user's roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Permissions {
    read: Keys,
    write: Keys,
}

impl Permissions {
    pub(super) fn of<'a>(granted: impl Iterator<Item = &'a Permission> + Clone) -> Permissions {
        // An unknown type grants nothing, as in etcd.
        let grants = |p: &Permission, kind: Type| {
            p.perm_type == kind as i32 || p.perm_type == Type::Readwrite as i32
        };
        let keys = |kind: Type| Keys::of(granted.clone().filter(|p| grants(p, kind)).map(bounds));
        Permissions {
            read: keys(Type::Read),
            write: keys(Type::Write),
        }
    }

    fn keys(&self, access: Access) -> &Keys {
        match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        }
    }

    /// Returns whether the access is allowed for every key in the range.
    pub(super) fn allow(&self, access: Access, (start, end): (&[u8], End<'_>)) -> bool {
        self.keys(access).cover(start, end)
    }

    /// Returns the first key above an allowed one for which the access is not allowed, if there is one.
    pub(super) fn allowed_until(&self, access: Access, key: &[u8]) -> Option<&[u8]> {
        self.keys(access).last_from(key)?.1.as_deref()
    }
}

/// End of a range of keys, borrowed from a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End<'a> {
    /// The range contains only its start.
    Single,
    /// Exclusive upper bound.
    Before(&'a [u8]),
    /// No upper bound.
    Unbounded,
}

impl<'a> End<'a> {
    /// Interprets the field `range_end` of a request.
    pub(super) fn from_wire(range_end: &'a [u8]) -> End<'a> {
        match range_end {
            [] => End::Single,
            [0] => End::Unbounded,
            end => End::Before(end),
        }
    }
}

/// A set of keys: intervals in ascending order, with gaps between them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Keys(Vec<Interval>);

/// The inclusive start and the exclusive end, which is `None` if there is no upper bound.
type Interval = (Bytes, Option<Bytes>);

impl Keys {
    /// Combines overlapping and adjacent intervals, so that a request may span both.
    fn of(intervals: impl Iterator<Item = Interval>) -> Keys {
        let mut all: Vec<Interval> = intervals.collect();
        all.sort_unstable();
        let mut keys: Vec<Interval> = Vec::with_capacity(all.len());
        for (start, end) in all {
            match keys.last_mut() {
                Some((_, last)) if last.as_ref().is_none_or(|last| start <= *last) => {
                    *last = last.take().zip(end).map(|(last, end)| last.max(end));
                }
                _ => keys.push((start, end)),
            }
        }
        Keys(keys)
    }

    /// Returns the last interval that starts at or below a key.
    fn last_from(&self, key: &[u8]) -> Option<&Interval> {
        self.0.get(
            self.0
                .partition_point(|(first, _)| &first[..] <= key)
                .checked_sub(1)?,
        )
    }

    /// Returns whether the set contains every key in the range.
    fn cover(&self, start: &[u8], end: End<'_>) -> bool {
        let Some((_, last)) = self.last_from(start) else {
            return false;
        };
        let is_before_last = |key: &[u8]| last.as_ref().is_none_or(|last| key < &last[..]);
        match end {
            End::Single => is_before_last(start),
            End::Unbounded => last.is_none(),
            // An empty range needs permission for its start.
            End::Before(end) => {
                is_before_last(start) && last.as_ref().is_none_or(|last| end <= &last[..])
            }
        }
    }
}

/// Returns the keys of a permission as an interval. The smallest key above a single one is the same with a zero byte.
fn bounds(permission: &Permission) -> Interval {
    let range = range_of(permission);
    let start = range.start().clone();
    let end = match range.end() {
        RangeEnd::Single => Some([&start[..], &[0]].concat().into()),
        RangeEnd::Before(end) => Some(end.clone()),
        RangeEnd::Unbounded => None,
    };
    (start, end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(perm_type: Type, key: &'static str, range_end: &'static str) -> Permission {
        Permission {
            perm_type: perm_type.into(),
            key: key.into(),
            range_end: range_end.into(),
        }
    }

    #[test]
    fn touching_and_overlapping_ranges_are_combined() {
        let granted = [
            permission(Type::Read, "m", "p"),
            permission(Type::Readwrite, "a", "c"),
            permission(Type::Read, "b", "f"),
            permission(Type::Read, "f", ""),
            permission(Type::Read, "f\0", "g"),
            permission(Type::Write, "x", "\0"),
        ];
        let permissions = Permissions::of(granted.iter());
        let reads = |start: &str, end: &str| {
            permissions.allow(
                Access::Read,
                (start.as_bytes(), End::from_wire(end.as_bytes())),
            )
        };
        assert!(reads("a", "g") && reads("f", "") && reads("c", "f\0"));
        assert!(
            !reads("a", "h")
                && !reads("g", "")
                && !reads("a", "\0")
                && !reads("l", "n")
                && !reads("", "")
        );
        let writes = |start: &str, end: &str| {
            permissions.allow(
                Access::Write,
                (start.as_bytes(), End::from_wire(end.as_bytes())),
            )
        };
        assert!(writes("x", "\0") && writes("y", "z") && writes("b", "c"));
        assert!(!writes("b", "d") && !writes("m", "") && !writes("w", "\0"));
    }
}
