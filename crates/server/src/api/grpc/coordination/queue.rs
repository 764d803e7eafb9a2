//! The names of the keys in a queue, and their order.

use bytes::Bytes;
use stentor_mvcc::LeaseId;
use stentor_proto::{KeyInterval, Revision};

use super::Error;
use super::store::QueueView;

/// The keys that wait for a lock or an election, as named by etcd's own clients: `NAME/LEASE`, with the id of the lease
/// in hexadecimal. The oldest key is the first.
#[derive(Clone, Debug)]
pub(super) struct KeyQueue {
    prefix: Bytes,
    keys: KeyInterval,
    /// True if the keys of a longer name, such as `NAME/eu/LEASE`, wait in this queue too.
    has_longer_names: bool,
}

impl KeyQueue {
    /// Returns the queue of a lock. As in etcd, whoever holds `NAME/eu` also blocks `NAME`, which programs may rely on.
    pub(super) fn of_lock(name: &[u8]) -> KeyQueue {
        KeyQueue {
            has_longer_names: true,
            ..KeyQueue::of_election(name)
        }
    }

    /// Returns the queue of an election, which is independent of all other names.
    pub(super) fn of_election(name: &[u8]) -> KeyQueue {
        let prefix = Bytes::from([name, b"/"].concat());
        KeyQueue {
            keys: KeyInterval::prefix(prefix.clone()),
            prefix,
            has_longer_names: false,
        }
    }

    /// Returns whether a key waits in this queue.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        key.strip_prefix(&self.prefix[..])
            .is_some_and(|rest| self.has_longer_names || !rest.contains(&b'/'))
    }

    /// Returns the range in which the keys of the queue are.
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

/// Returns the newest key that was created before the revision `created`, or `None` if there is no older key.
///
/// Visits the whole queue, which takes about 50 µs for a thousand keys. A caller does this when it joins, and when the
/// key before its own is deleted.
pub(super) fn predecessor(keys: &QueueView, created: Revision) -> Result<Option<Bytes>, Error> {
    let mut closest = None;
    for found in keys.iter() {
        let (key, key_created) = found?;
        let is_closer = closest.is_none_or(|(_, closest_created)| key_created >= closest_created);
        if key_created < created && is_closer {
            closest = Some((key, key_created));
        }
    }
    Ok(closest.map(|(key, _)| Bytes::copy_from_slice(key)))
}
