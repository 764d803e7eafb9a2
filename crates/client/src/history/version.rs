use std::time::SystemTime;

use bytes::Bytes;
use stentor_proto::historypb;

use crate::history::moment::time;
use crate::keyspace::Namespace;
use crate::{Error, ErrorKind, KeyValue, Result};

/// A put or the deletion of a key, with its time and its user.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Version {
    /// The pair that was written. For a deletion, it contains only the key and the revision.
    pub kv: KeyValue,
    /// True if the key was deleted.
    pub deleted: bool,
    /// Time of the change, if it is known.
    pub time: Option<SystemTime>,
    /// Size of the value in bytes, even with [`keys_only`](super::Scan::keys_only).
    pub value_bytes: u64,
    /// User who made the change. `None` unless authentication and the audit log were enabled.
    pub user: Option<String>,
    /// The replaced pair, which only [`changes`](super::History::changes) reads. `None` if the key didn't exist, if the pair
    /// is no longer kept, and with [`keys_only`](super::Scan::keys_only).
    pub previous: Option<KeyValue>,
}

/// Key whose value or lease differs between two moments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Difference {
    /// The key exists only at the second moment.
    Added(Version),
    /// The key exists at both moments.
    #[non_exhaustive]
    Changed {
        /// Version at the first moment.
        before: Version,
        /// Version at the second moment.
        after: Version,
    },
    /// The key exists only at the first moment.
    #[non_exhaustive]
    Removed {
        /// Version at the first moment.
        before: Version,
        /// The key's last deletion up to the second moment, or `None` if the comparison goes back in time.
        deletion: Option<Version>,
    },
}

impl Version {
    /// Returns the version for a pair whose time and user are unknown.
    pub(super) fn of(kv: KeyValue) -> Version {
        Version {
            value_bytes: kv.value().len() as u64,
            kv,
            deleted: false,
            time: None,
            user: None,
            previous: None,
        }
    }

    pub(super) fn from_wire(version: historypb::Version, namespace: &Namespace) -> Result<Version> {
        Ok(Version {
            kv: namespace.pair(version.kv.ok_or_else(missing_key_error)?),
            deleted: version.deleted,
            time: time(version.unix_ms),
            value_bytes: version.value_bytes,
            user: Some(version.user).filter(|user| !user.is_empty()),
            previous: None,
        })
    }

    /// Converts a change, including the pair that it replaced.
    pub(super) fn from_change(change: historypb::Change, namespace: &Namespace) -> Result<Version> {
        let version = change.version.ok_or_else(missing_key_error)?;
        let mut version = Version::from_wire(version, namespace)?;
        version.previous = change.prev_kv.map(|pair| namespace.pair(pair));
        Ok(version)
    }
}

impl Difference {
    pub(super) fn from_wire(
        difference: historypb::Difference,
        namespace: &Namespace,
    ) -> Result<Difference> {
        Ok(match (difference.before, difference.after) {
            (None, Some(after)) => Difference::Added(Version::from_wire(after, namespace)?),
            (Some(before), Some(after)) => Difference::Changed {
                before: Version::from_wire(before, namespace)?,
                after: Version::from_wire(after, namespace)?,
            },
            (Some(before), None) => Difference::Removed {
                before: Version::from_wire(before, namespace)?,
                deletion: match difference.deletion {
                    Some(deletion) => Some(Version::from_wire(deletion, namespace)?),
                    None => None,
                },
            },
            (None, None) => return Err(missing_key_error()),
        })
    }

    /// Returns the key.
    pub fn key(&self) -> &Bytes {
        match self {
            Difference::Added(after) | Difference::Changed { after, .. } => after.kv.key(),
            Difference::Removed { before, .. } => before.kv.key(),
        }
    }

    /// Returns the version at the first moment, or `None` if the key was added.
    pub fn before(&self) -> Option<&Version> {
        match self {
            Difference::Changed { before, .. } | Difference::Removed { before, .. } => Some(before),
            Difference::Added(_) => None,
        }
    }

    /// Returns the version at the second moment, or `None` if the key was removed.
    pub fn after(&self) -> Option<&Version> {
        match self {
            Difference::Changed { after, .. } | Difference::Added(after) => Some(after),
            Difference::Removed { .. } => None,
        }
    }

    /// Returns when a removed key was deleted, and by whom.
    pub fn deletion(&self) -> Option<&Version> {
        match self {
            Difference::Removed { deletion, .. } => deletion.as_ref(),
            Difference::Added(_) | Difference::Changed { .. } => None,
        }
    }
}

fn missing_key_error() -> Error {
    Error::with(ErrorKind::Protocol, "a change without a key")
}
