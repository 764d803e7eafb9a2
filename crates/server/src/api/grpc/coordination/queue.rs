//! The names of the keys in a queue, and their order.

use bytes::Bytes;
use stentor_mvcc::LeaseId;
use stentor_proto::{KeyInterval, Revision};

use super::Error;
use super::store::Keys;

/// The keys that wait for a lock or an election, as named by etcd's own clients: `NAME/LEASE`, with the id of the lease
/// in hexadecimal. The oldest key is the first.
#[derive(Clone, Debug)]
pub(super) struct Queue {
    prefix: Bytes,
    keys: KeyInterval,
}

impl Queue {
    pub(super) fn named(name: &[u8]) -> Queue {
        let prefix = Bytes::from([name, b"/"].concat());
        Queue {
            keys: KeyInterval::prefix(prefix.clone()),
            prefix,
        }
    }

    /// Returns the range that contains exactly the keys of the queue.
    pub(super) fn keys(&self) -> &KeyInterval {
        &self.keys
    }

    /// Returns the key of a lease.
    pub(super) fn key_of(&self, lease: LeaseId) -> Bytes {
        let sign = if lease.get() < 0 { "-" } else { "" };
        let lease = format!("{sign}{:x}", lease.get().unsigned_abs());
        [&self.prefix[..], lease.as_bytes()].concat().into()
    }
}

/// Returns the key directly before the one that was created at `created`, or `None` if that one is the first.
///
/// Visits the whole queue, which takes about 50 µs for a thousand keys. A caller does this when it joins, and when the
/// key before its own is deleted.
pub(super) fn predecessor(keys: &Keys, created: Revision) -> Result<Option<Bytes>, Error> {
    let mut last = None;
    for found in keys.iter() {
        let (key, other) = found?;
        if other < created && last.is_none_or(|(_, newest)| other >= newest) {
            last = Some((key, other));
        }
    }
    Ok(last.map(|(key, _)| Bytes::copy_from_slice(key)))
}
