use std::fmt;

use stentor_proto::Revision;

/// Identifies a change of a key: the revision of its transaction, and its position within the transaction. Events are
/// delivered in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChangeId {
    /// Revision of the transaction.
    pub revision: Revision,
    /// Position within the transaction, starting at 0. etcd calls it the sub-revision.
    pub sub: u32,
}

impl ChangeId {
    /// Returns the lowest id above this one.
    pub fn next(self) -> ChangeId {
        match self.sub.checked_add(1) {
            Some(sub) => ChangeId { sub, ..self },
            None => self.revision.next().into(),
        }
    }

    /// Returns the key of the change's record in the engine. Keys have the same order as changes.
    pub fn to_bytes(self) -> [u8; 12] {
        let mut key = [0; 12];
        key[..8].copy_from_slice(&self.revision.get().to_be_bytes());
        key[8..].copy_from_slice(&self.sub.to_be_bytes());
        key
    }

    /// Parses a key of the engine. Returns `None` if it is invalid.
    pub fn from_bytes(key: &[u8]) -> Option<ChangeId> {
        let (revision, sub) = key.split_first_chunk::<8>()?;
        let revision = Revision::new(i64::from_be_bytes(*revision))?;
        let sub = u32::from_be_bytes(sub.try_into().ok()?);
        Some(ChangeId { revision, sub })
    }
}

impl From<Revision> for ChangeId {
    /// Returns the id of the first change of a revision.
    fn from(revision: Revision) -> ChangeId {
        ChangeId { revision, sub: 0 }
    }
}

impl fmt::Display for ChangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.revision, self.sub)
    }
}
