//! The keys that a user may read and write.

use bytes::Bytes;
use stentor_proto::RangeEnd;
use stentor_proto::authpb::{Permission, permission::Type};

use super::{KeyAccess, range_of};

/// Combined permissions of a user's roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Permissions {
    read: PermittedKeys,
    write: PermittedKeys,
}

impl Permissions {
    pub(super) fn of<'a>(granted: impl Iterator<Item = &'a Permission> + Clone) -> Permissions {
        let readable = granted
            .clone()
            .filter(|permission| grants(permission, Type::Read));
        let writable = granted.filter(|permission| grants(permission, Type::Write));
        Permissions {
            read: PermittedKeys::of(readable.map(Interval::of)),
            write: PermittedKeys::of(writable.map(Interval::of)),
        }
    }

    fn keys(&self, access: KeyAccess) -> &PermittedKeys {
        match access {
            KeyAccess::Read => &self.read,
            KeyAccess::Write => &self.write,
        }
    }

    /// Returns whether the access is allowed for every key in the range.
    pub(super) fn allow(&self, access: KeyAccess, start: &[u8], end: RangeEndRef<'_>) -> bool {
        self.keys(access).cover(start, end)
    }

    /// Given a key for which the access is allowed, returns the next key for which it isn't, if any.
    pub(super) fn allowed_until(&self, access: KeyAccess, key: &[u8]) -> Option<&[u8]> {
        self.keys(access)
            .last_interval_at_or_before(key)?
            .end
            .as_deref()
    }
}

/// Returns whether a permission includes this type of access. An unknown type grants nothing, as in etcd.
fn grants(permission: &Permission, access: Type) -> bool {
    permission.perm_type == access as i32 || permission.perm_type == Type::Readwrite as i32
}

/// End of a range of keys, borrowed from a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RangeEndRef<'a> {
    /// The range contains only its start.
    Single,
    /// Exclusive upper bound.
    Before(&'a [u8]),
    /// No upper bound.
    Unbounded,
}

impl<'a> RangeEndRef<'a> {
    /// Interprets the field `range_end` of a request.
    pub(super) fn from_wire(range_end: &'a [u8]) -> RangeEndRef<'a> {
        match range_end {
            [] => RangeEndRef::Single,
            [0] => RangeEndRef::Unbounded,
            end => RangeEndRef::Before(end),
        }
    }
}

/// A set of keys: intervals in ascending order, with gaps between them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PermittedKeys(Vec<Interval>);

impl PermittedKeys {
    /// Combines overlapping and adjacent intervals, so that a request may span both.
    fn of(intervals: impl Iterator<Item = Interval>) -> PermittedKeys {
        let mut sorted: Vec<Interval> = intervals.collect();
        sorted.sort_unstable();

        let mut merged: Vec<Interval> = Vec::with_capacity(sorted.len());
        for next in sorted {
            match merged.last_mut() {
                Some(last) if last.reaches(&next.start) => last.extend_to(next.end),
                _ => merged.push(next),
            }
        }
        PermittedKeys(merged)
    }

    /// Returns the last interval that starts at or below a key.
    fn last_interval_at_or_before(&self, key: &[u8]) -> Option<&Interval> {
        let after = self
            .0
            .partition_point(|interval| &interval.start[..] <= key);
        self.0[..after].last()
    }

    /// Returns whether the set contains every key in the range.
    fn cover(&self, start: &[u8], end: RangeEndRef<'_>) -> bool {
        let Some(interval) = self.last_interval_at_or_before(start) else {
            return false;
        };
        let Some(limit) = interval.end.as_deref() else {
            return true;
        };

        match end {
            RangeEndRef::Single => start < limit,
            // An empty range needs permission for its start.
            RangeEndRef::Before(end) => start < limit && end <= limit,
            RangeEndRef::Unbounded => false,
        }
    }
}

/// Consecutive keys. Intervals are ordered by their start.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Interval {
    start: Bytes,
    /// Exclusive; `None` if there is no upper bound.
    end: Option<Bytes>,
}

impl Interval {
    /// Returns the keys of a permission.
    fn of(permission: &Permission) -> Interval {
        let range = range_of(permission);
        let start = range.start().clone();
        let end = match range.end() {
            // The next possible key is the same with a zero byte appended.
            RangeEnd::Single => Some([&start[..], &[0]].concat().into()),
            RangeEnd::Before(end) => Some(end.clone()),
            RangeEnd::Unbounded => None,
        };
        Interval { start, end }
    }

    /// Returns whether there is no gap between the end of this interval and a key.
    fn reaches(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| key <= end)
    }

    /// Raises the end to at least `end`.
    fn extend_to(&mut self, end: Option<Bytes>) {
        self.end = match (self.end.take(), end) {
            (Some(current), Some(other)) => Some(current.max(other)),
            (None, _) | (_, None) => None,
        };
    }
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
                KeyAccess::Read,
                start.as_bytes(),
                RangeEndRef::from_wire(end.as_bytes()),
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
                KeyAccess::Write,
                start.as_bytes(),
                RangeEndRef::from_wire(end.as_bytes()),
            )
        };
        assert!(writes("x", "\0") && writes("y", "z") && writes("b", "c"));
        assert!(!writes("b", "d") && !writes("m", "") && !writes("w", "\0"));
    }
}
