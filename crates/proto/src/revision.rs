use std::fmt;

/// A version of the whole store. An empty store is at revision 1, and every transaction that changes something
/// increments it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(i64);

impl Revision {
    /// Lower than any revision of a store.
    pub const ZERO: Revision = Revision(0);
    /// The revision of an empty store.
    pub const FIRST: Revision = Revision(1);
    /// The highest possible revision.
    pub const MAX: Revision = Revision(i64::MAX);

    /// Creates a revision, or returns `None` if `n` is negative.
    ///
    /// ```
    /// # use stentor_proto::Revision;
    /// assert_eq!(Revision::new(7).unwrap().get(), 7);
    /// assert_eq!(Revision::new(-1), None);
    /// ```
    pub const fn new(n: i64) -> Option<Revision> {
        if n < 0 { None } else { Some(Revision(n)) }
    }

    /// The number on the wire; never negative.
    pub const fn get(self) -> i64 {
        self.0
    }

    /// The next revision.
    #[must_use]
    pub const fn next(self) -> Revision {
        Revision(self.0.saturating_add(1))
    }

    /// The previous revision, or [`Revision::ZERO`].
    #[must_use]
    pub const fn previous(self) -> Revision {
        Revision(if self.0 > 0 { self.0 - 1 } else { 0 })
    }
}

#[cfg(feature = "serde-revision")]
impl serde::Serialize for Revision {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_i64(self.0)
    }
}

#[cfg(feature = "serde-revision")]
impl<'de> serde::Deserialize<'de> for Revision {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Revision, D::Error> {
        Revision::new(i64::deserialize(deserializer)?)
            .ok_or_else(|| serde::de::Error::custom("a revision must not be negative"))
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
