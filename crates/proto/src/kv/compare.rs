use std::fmt;

use bytes::Bytes;
use stentor_conventions::debug_fields;

use crate::etcdserverpb::Compare as Wire;
use crate::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::kv::namespace::Result;
use crate::kv::{IntoBytes, InvalidKeys, KeyRange, LeaseId, Namespace, Revision};

/// Condition of a transaction, created by [`key`] or [`each`].
#[derive(Clone, PartialEq)]
#[must_use = "give it to `when`"]
pub struct Compare {
    range: KeyRange,
    result: CompareResult,
    with: TargetUnion,
}

/// Subject of a [`Compare`]: one key, or every key of a range.
#[derive(Clone, Debug)]
#[must_use = "it is no condition yet: say what is compared, and with what"]
pub struct Subject(KeyRange);

/// Left side of a [`Compare`], to be compared with a `T`.
#[derive(Clone)]
#[must_use = "it is no condition yet: say what it is compared with"]
pub struct Operand<T> {
    range: KeyRange,
    with: fn(T) -> TargetUnion,
}

/// Starts a condition on a key. If the key doesn't exist, its version, revisions and lease are 0, and no comparison of
/// its value holds.
pub fn key(key: impl IntoBytes) -> Subject {
    Subject(KeyRange::key(key))
}

/// Starts a condition that must hold for every key of a range. An empty range counts as one [`key`] that doesn't exist.
/// A [segment](KeyRange::segment) is refused, since it consists of two ranges.
pub fn each(range: KeyRange) -> Subject {
    Subject(range)
}

impl Subject {
    /// Compares the number of puts since the key was created; 0 if it doesn't exist.
    pub fn version(self) -> Operand<u64> {
        Operand {
            range: self.0,
            with: |n| TargetUnion::Version(i64::try_from(n).unwrap_or(i64::MAX)),
        }
    }

    /// Compares the revision that created the key.
    pub fn create_revision(self) -> Operand<Revision> {
        Operand {
            range: self.0,
            with: |revision| TargetUnion::CreateRevision(revision.get()),
        }
    }

    /// Compares the revision of the last change.
    pub fn mod_revision(self) -> Operand<Revision> {
        Operand {
            range: self.0,
            with: |revision| TargetUnion::ModRevision(revision.get()),
        }
    }

    /// Compares the value byte by byte.
    pub fn value(self) -> Operand<Bytes> {
        Operand {
            range: self.0,
            with: TargetUnion::Value,
        }
    }

    /// Compares the lease to which the key is attached.
    pub fn lease(self) -> Operand<Option<LeaseId>> {
        Operand {
            range: self.0,
            with: |lease| TargetUnion::Lease(lease.map_or(0, LeaseId::get)),
        }
    }

    /// Requires that the key exists.
    pub fn exists(self) -> Compare {
        self.version().ne(0)
    }

    /// Requires that the key doesn't exist.
    pub fn is_missing(self) -> Compare {
        self.version().eq(0)
    }
}

/// A value that an [`Operand<T>`] can be compared with.
pub trait Comparable<T> {
    /// Converts it to the type of the operand.
    fn into_operand(self) -> T;
}

// No other integer implements this, so that literals work.
impl Comparable<u64> for u64 {
    fn into_operand(self) -> u64 {
        self
    }
}

impl Comparable<Revision> for Revision {
    fn into_operand(self) -> Revision {
        self
    }
}

impl<B: IntoBytes> Comparable<Bytes> for B {
    fn into_operand(self) -> Bytes {
        self.into_bytes()
    }
}

impl<L: Into<Option<LeaseId>>> Comparable<Option<LeaseId>> for L {
    fn into_operand(self) -> Option<LeaseId> {
        self.into()
    }
}

// The methods have the names of the comparison operators, but can't implement their traits, which return `bool`.
#[allow(clippy::should_implement_trait)]
impl<T> Operand<T> {
    /// Requires that the operand is equal to `other`.
    pub fn eq(self, other: impl Comparable<T>) -> Compare {
        self.compare(CompareResult::Equal, other.into_operand())
    }

    /// Requires that the operand is not equal to `other`.
    pub fn ne(self, other: impl Comparable<T>) -> Compare {
        self.compare(CompareResult::NotEqual, other.into_operand())
    }

    /// Requires that the operand is greater than `other`.
    pub fn gt(self, other: impl Comparable<T>) -> Compare {
        self.compare(CompareResult::Greater, other.into_operand())
    }

    /// Requires that the operand is less than `other`.
    pub fn lt(self, other: impl Comparable<T>) -> Compare {
        self.compare(CompareResult::Less, other.into_operand())
    }

    fn compare(self, result: CompareResult, other: T) -> Compare {
        Compare {
            range: self.range,
            result,
            with: (self.with)(other),
        }
    }
}

impl Compare {
    pub(super) fn to_wire(&self, namespace: &Namespace) -> Result<Wire> {
        let parts = self.range.parts();
        let [part] = parts.as_slice() else {
            return Err(InvalidKeys::Other(
                "a segment consists of two ranges: compare them separately",
            ));
        };
        let (key, range_end) = namespace.to_wire(part)?;

        let target = match &self.with {
            TargetUnion::Version(_) => CompareTarget::Version,
            TargetUnion::CreateRevision(_) => CompareTarget::Create,
            TargetUnion::ModRevision(_) => CompareTarget::Mod,
            TargetUnion::Value(_) => CompareTarget::Value,
            TargetUnion::Lease(_) => CompareTarget::Lease,
        };
        Ok(Wire {
            result: self.result as i32,
            target: target as i32,
            key,
            range_end,
            target_union: Some(self.with.clone()),
        })
    }
}

impl fmt::Debug for Compare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let result = match self.result {
            CompareResult::Equal => "==",
            CompareResult::NotEqual => "!=",
            CompareResult::Greater => ">",
            CompareResult::Less => "<",
        };

        write!(f, "{:?} ", self.range)?;
        match &self.with {
            // Values may be secrets.
            TargetUnion::Value(_) => write!(f, "value {result} .."),
            TargetUnion::Version(n) => write!(f, "version {result} {n}"),
            TargetUnion::CreateRevision(n) => write!(f, "create_revision {result} {n}"),
            TargetUnion::ModRevision(n) => write!(f, "mod_revision {result} {n}"),
            TargetUnion::Lease(id) => write!(f, "lease {result} {id:x}"),
        }
    }
}

debug_fields!(Operand<T> { range });

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparisons_are_encoded_correctly() {
        let none = Namespace::default();
        let wire = key("a").version().eq(0).to_wire(&none).unwrap();
        assert_eq!(
            (wire.result, wire.target),
            (CompareResult::Equal as i32, CompareTarget::Version as i32)
        );
        assert_eq!((&wire.key[..], &wire.range_end[..]), (&b"a"[..], &b""[..]));
        assert_eq!(wire.target_union, Some(TargetUnion::Version(0)));

        let wire = each(KeyRange::prefix("a"))
            .value()
            .lt("x")
            .to_wire(&none)
            .unwrap();
        assert_eq!(
            (wire.result, wire.target),
            (CompareResult::Less as i32, CompareTarget::Value as i32)
        );
        assert_eq!((&wire.key[..], &wire.range_end[..]), (&b"a"[..], &b"b"[..]));

        let wire = key("a").lease().ne(LeaseId::new(7)).to_wire(&none).unwrap();
        assert_eq!(wire.target_union, Some(TargetUnion::Lease(7)));
        let wire = key("a").lease().gt(None).to_wire(&none).unwrap();
        assert_eq!(wire.target_union, Some(TargetUnion::Lease(0)));
    }

    #[test]
    fn segments_cannot_be_compared() {
        let error = each(KeyRange::segment("a"))
            .exists()
            .to_wire(&Namespace::default())
            .unwrap_err();
        assert!(error.to_string().contains("two ranges"), "{error}");
    }

    #[test]
    fn debug_output_omits_values() {
        let text = format!("{:?}", key("a").value().eq("s3cret"));
        assert_eq!(text, "\"a\" value == ..");
    }
}
