//! The keys that a user may read and write.

use std::sync::Arc;

use bytes::Bytes;
use stentor_mvcc::internal::work;
use stentor_proto::RangeEnd;
use stentor_proto::authpb::{Permission, permission::Type};

use super::{KeyAccess, range_of};

/// Maximum number of intervals in a role that is copied for each of its users. The copies of a user's small roles are
/// merged, so that a check needs one search however many there are.
const MAX_COPIED_INTERVALS: usize = 8;

/// The keys that one role may read and write.
#[derive(Debug)]
pub(super) struct RoleKeys {
    read: PermittedKeys,
    write: PermittedKeys,
}

impl RoleKeys {
    pub(super) fn of(granted: &[Permission]) -> RoleKeys {
        let keys_for = |access| {
            let matching = granted.iter().filter(|granted| grants(granted, access));
            PermittedKeys::of(matching.map(Interval::of))
        };
        RoleKeys {
            read: keys_for(Type::Read),
            write: keys_for(Type::Write),
        }
    }

    fn merged(roles: &[Arc<RoleKeys>]) -> RoleKeys {
        let keys_for = |access| {
            let intervals = roles.iter().flat_map(|role| &role.keys(access).0);
            PermittedKeys::of(intervals.cloned())
        };
        RoleKeys {
            read: keys_for(KeyAccess::Read),
            write: keys_for(KeyAccess::Write),
        }
    }

    fn keys(&self, access: KeyAccess) -> &PermittedKeys {
        match access {
            KeyAccess::Read => &self.read,
            KeyAccess::Write => &self.write,
        }
    }
}

/// The keys of all roles of a user. Large roles are shared, or memory would grow with users times permissions.
#[derive(Clone, Debug)]
pub(super) struct Permissions(Vec<Arc<RoleKeys>>);

impl Permissions {
    pub(super) fn of(roles: impl Iterator<Item = Arc<RoleKeys>>) -> Permissions {
        let (small, mut shared): (Vec<_>, Vec<_>) =
            roles.partition(|role| role.read.0.len() + role.write.0.len() <= MAX_COPIED_INTERVALS);
        if small.len() > 1 {
            shared.push(Arc::new(RoleKeys::merged(&small)));
        } else {
            shared.extend(small);
        }
        Permissions(shared)
    }

    /// Returns whether the access is allowed for every key in the range. An empty range needs permission for its start.
    pub(super) fn allow(&self, access: KeyAccess, start: &[u8], end: RangeEndRef<'_>) -> bool {
        // The range may span intervals of several roles.
        let mut unchecked = start;
        while let Some(interval) = self.longest_from(access, unchecked) {
            unchecked = match (interval.end.as_deref(), end) {
                (None, _) | (_, RangeEndRef::Single) => return true,
                (Some(limit), RangeEndRef::Before(end)) if end <= limit => return true,
                (Some(limit), _) => limit,
            };
        }
        false
    }

    /// Given a key for which the access is allowed, returns a key before which it stays allowed. `None` means that it
    /// is allowed for all further keys.
    pub(super) fn allowed_until(&self, access: KeyAccess, key: &[u8]) -> Option<&[u8]> {
        self.longest_from(access, key)?.end.as_deref()
    }

    /// Returns the interval that contains `key` and ends last, so that a check of a range needs the fewest steps.
    fn longest_from(&self, access: KeyAccess, key: &[u8]) -> Option<&Interval> {
        work::add(work::KEY * self.0.len() as u64);
        self.0
            .iter()
            .filter_map(|role| role.keys(access).containing(key))
            .max_by_key(|interval| (interval.end.is_none(), &interval.end))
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
#[derive(Debug)]
struct PermittedKeys(Vec<Interval>);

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

    /// Returns the interval that contains a key.
    fn containing(&self, key: &[u8]) -> Option<&Interval> {
        let after = self
            .0
            .partition_point(|interval| &interval.start[..] <= key);
        self.0[..after]
            .last()
            .filter(|interval| interval.end.as_deref().is_none_or(|end| key < end))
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

        // The result must be the same for one role, for merged roles, and for roles that are searched separately.
        let roles = |size| granted.chunks(size).map(RoleKeys::of).map(Arc::new);
        check_combination(&Permissions::of(roles(granted.len())));
        check_combination(&Permissions::of(roles(1)));
        check_combination(&Permissions(roles(1).collect()));
    }

    fn check_combination(permissions: &Permissions) {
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
