use std::fmt;

use bytes::Bytes;

use crate::kv::IntoBytes;
use crate::{Revision, mvccpb};

/// A key and its value, as of some revision.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyValue {
    key: Bytes,
    value: Bytes,
    created: Revision,
    modified: Revision,
    version: u64,
    lease: Option<LeaseId>,
}

/// Id of a lease.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(i64);

impl KeyValue {
    /// Creates a pair for a test of your program, as if it had been put once, at [`Revision::FIRST`], without a lease.
    ///
    /// ```
    /// # use stentor_proto::kv::{KeyValue, Revision};
    /// let pair = KeyValue::new("/task/17/logs", "rotate").with_mod_revision(Revision::FIRST.next()).with_version(2);
    /// assert_eq!(pair.value_str(), Some("rotate"));
    /// assert!(pair.mod_revision() > pair.create_revision());
    /// ```
    pub fn new(key: impl IntoBytes, value: impl IntoBytes) -> KeyValue {
        KeyValue {
            key: key.into_bytes(),
            value: value.into_bytes(),
            created: Revision::FIRST,
            modified: Revision::FIRST,
            version: 1,
            lease: None,
        }
    }

    /// Sets the [revision that created the key](Self::create_revision).
    #[must_use]
    pub fn with_create_revision(self, created: Revision) -> KeyValue {
        KeyValue { created, ..self }
    }

    /// Sets the [revision of the last change](Self::mod_revision).
    #[must_use]
    pub fn with_mod_revision(self, modified: Revision) -> KeyValue {
        KeyValue { modified, ..self }
    }

    /// Sets the [number of puts](Self::version).
    #[must_use]
    pub fn with_version(self, version: u64) -> KeyValue {
        KeyValue { version, ..self }
    }

    /// Sets the [lease](Self::lease).
    #[must_use]
    pub fn with_lease(self, lease: impl Into<LeaseId>) -> KeyValue {
        KeyValue {
            lease: Some(lease.into()),
            ..self
        }
    }

    /// Converts the message of the protocol.
    pub(crate) fn read(kv: mvccpb::KeyValue) -> KeyValue {
        KeyValue {
            created: revision(kv.create_revision),
            modified: revision(kv.mod_revision),
            version: u64::try_from(kv.version).unwrap_or(0),
            lease: LeaseId::new(kv.lease),
            key: kv.key,
            value: kv.value,
        }
    }

    /// Returns the key.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the key as text, if it is UTF-8.
    pub fn key_str(&self) -> Option<&str> {
        std::str::from_utf8(&self.key).ok()
    }

    /// Returns the value.
    pub fn value(&self) -> &Bytes {
        &self.value
    }

    /// Returns the value as text, if it is UTF-8.
    pub fn value_str(&self) -> Option<&str> {
        std::str::from_utf8(&self.value).ok()
    }

    /// Returns the key and the value.
    pub fn into_parts(self) -> (Bytes, Bytes) {
        (self.key, self.value)
    }

    /// Returns the revision that created the key. It changes if the key is deleted and created again.
    pub fn create_revision(&self) -> Revision {
        self.created
    }

    /// Returns the revision of the last change.
    pub fn mod_revision(&self) -> Revision {
        self.modified
    }

    /// Returns the number of puts since the key was created: 1 for a new key.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the lease to which the key is attached.
    pub fn lease(&self) -> Option<LeaseId> {
        self.lease
    }

    /// Returns a copy in its own allocation, for pairs that are kept longer than the rest of their list or watch
    /// response.
    ///
    /// Key and value are slices of the message in which they arrived and keep it in memory, up to about 1 MiB for a
    /// pair of a list. Pairs of a reflector are already detached.
    #[must_use]
    pub fn detached(&self) -> KeyValue {
        let mut value = Bytes::from([&self.key[..], &self.value].concat());
        let key = value.split_to(self.key.len());
        KeyValue {
            key,
            value,
            ..*self
        }
    }

    /// Returns the state of a missing key before the put that creates it at `revision`.
    #[doc(hidden)]
    pub fn missing(key: Bytes, revision: Revision) -> KeyValue {
        KeyValue {
            key,
            value: Bytes::new(),
            created: revision,
            modified: revision,
            version: 0,
            lease: None,
        }
    }

    /// Returns the pair after a put at `revision`, which attaches the key to `lease` or keeps its lease.
    #[doc(hidden)]
    pub fn replaced(self, value: Bytes, lease: Option<LeaseId>, revision: Revision) -> KeyValue {
        KeyValue {
            value,
            lease: lease.or(self.lease),
            modified: revision,
            version: self.version + 1,
            ..self
        }
    }

    /// Removes a prefix of this length from the key.
    pub(crate) fn without(mut self, bytes: usize) -> KeyValue {
        if bytes > 0 {
            self.key = self.key.split_off(bytes.min(self.key.len()));
        }
        self
    }

    /// Returns the approximate size in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.key.len() + self.value.len() + size_of::<KeyValue>()
    }
}

/// Converts a revision from a server. Negative numbers are invalid and count as 0.
#[doc(hidden)]
pub fn revision(n: i64) -> Revision {
    Revision::new(n).unwrap_or(Revision::ZERO)
}

impl LeaseId {
    /// Converts a lease id; 0 means no lease.
    pub fn new(id: i64) -> Option<LeaseId> {
        (id != 0).then_some(LeaseId(id))
    }

    /// Returns the id as a number.
    pub fn get(self) -> i64 {
        self.0
    }
}

impl fmt::Debug for KeyValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyValue")
            .field("key", &Truncated(&self.key))
            .field("value", &Truncated(&self.value))
            .field("created", &self.created.get())
            .field("modified", &self.modified.get())
            .field("version", &self.version)
            .field("lease", &self.lease)
            .finish()
    }
}

impl fmt::Debug for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Hexadecimal, as in etcdctl.
        write!(f, "{:x}", self.0)
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Formats a key or value as text, truncated to keep logs short.
struct Truncated<'a>(&'a Bytes);

impl fmt::Debug for Truncated<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const BYTES: usize = 64;
        match self.0.get(..BYTES) {
            Some(head) if self.0.len() > BYTES => {
                write!(f, "\"{}\"… ({} bytes)", head.escape_ascii(), self.0.len())
            }
            _ => write!(f, "\"{}\"", self.0.escape_ascii()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detached_pairs_release_their_message() {
        let message = Bytes::from(b"..key..value..".to_vec());
        let key = message.slice(2..5);
        let value = message.slice(7..12);
        let pair = KeyValue::read(mvccpb::KeyValue {
            key,
            value,
            mod_revision: 7,
            ..mvccpb::KeyValue::default()
        });
        let kept = pair.detached();
        assert_eq!(
            (&kept, kept.key_str(), kept.value_str()),
            (&pair, Some("key"), Some("value"))
        );
        assert!(!message.is_unique());
        drop(pair);
        assert!(message.is_unique());
    }

    #[test]
    fn long_values_are_truncated_in_debug_output() {
        let text = format!("{:?}", Truncated(&Bytes::from(vec![b'x'; 1000])));
        assert!(text.len() < 100 && text.contains("1000 bytes"), "{text}");
        assert_eq!(
            format!("{:?}", Truncated(&Bytes::from_static(b"a\xff"))),
            "\"a\\xff\""
        );
    }
}
