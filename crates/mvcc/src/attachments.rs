//! Index of the keys that are attached to leases.

use std::ops::Bound;
use std::{panic, thread};

use bytes::Bytes;
use rpds::{HashTrieMapSync, RedBlackTreeSetSync};
use stentor_proto::kv::LeaseId;

use crate::{Error, ProgressLog};

/// Number of keys from which a second thread is worthwhile, and between two checks whether to stop.
const MANY_KEYS: usize = 5_000;

/// The keys attached to one lease.
pub(crate) type LeaseKeys = RedBlackTreeSetSync<Bytes>;

/// The keys attached to leases at the newest revision. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Attachments {
    by_key: HashTrieMapSync<Bytes, LeaseId>,
    /// Attached keys by lease. Omits leases without keys.
    by_lease: HashTrieMapSync<LeaseId, LeaseKeys>,
}

impl Attachments {
    /// Creates the index of distinct keys, which are sorted by lease. Gives up when `check` fails.
    ///
    /// Several times as fast as attaching them one by one: the tree of each lease stays in the processor's cache.
    pub(crate) fn of(
        attached: &[(LeaseId, Bytes)],
        check: &(dyn Fn() -> Result<(), Error> + Sync),
    ) -> Result<Attachments, Error> {
        let progress = ProgressLog::new(
            "attaching keys to their leases",
            "steps",
            2 * attached.len() as u64,
        );
        let step = |n: usize| {
            if n % MANY_KEYS != MANY_KEYS - 1 {
                return Ok(());
            }
            progress.add(MANY_KEYS as u64);
            check()
        };
        let by_key = || {
            let mut by_key = HashTrieMapSync::default();
            for (n, (lease, key)) in attached.iter().enumerate() {
                by_key.insert_mut(key.clone(), *lease);
                step(n)?;
            }
            Ok::<_, Error>(by_key)
        };
        thread::scope(|scope| {
            let spawn = || {
                thread::Builder::new()
                    .name("open".into())
                    .spawn_scoped(scope, by_key)
                    .ok()
            };
            let other = if attached.len() >= MANY_KEYS {
                spawn()
            } else {
                None
            };
            let mut by_lease = HashTrieMapSync::default();
            let mut keys = RedBlackTreeSetSync::default();
            for (n, (lease, key)) in attached.iter().enumerate() {
                keys.insert_mut(key.clone());
                if attached.get(n + 1).is_none_or(|(next, _)| next != lease) {
                    by_lease.insert_mut(*lease, std::mem::take(&mut keys));
                }
                step(n)?;
            }
            let by_key = other.map_or_else(by_key, |other| {
                other.join().unwrap_or_else(|e| panic::resume_unwind(e))
            })?;
            Ok(Attachments { by_key, by_lease })
        })
    }

    /// Returns the lease that a key is attached to.
    pub fn lease_of(&self, key: &[u8]) -> Option<LeaseId> {
        if self.by_key.is_empty() {
            None
        } else {
            self.by_key.get(key).copied()
        }
    }

    /// Iterates over the keys attached to a lease, in order.
    pub fn keys_of(&self, lease: LeaseId) -> impl Iterator<Item = &Bytes> {
        self.by_lease.get(&lease).into_iter().flatten()
    }

    /// Returns the number of keys attached to a lease.
    pub fn count_of(&self, lease: LeaseId) -> usize {
        self.by_lease
            .get(&lease)
            .map_or(0, RedBlackTreeSetSync::size)
    }

    /// Returns the first key attached to a lease that is not below `start`.
    pub fn first_key_from(&self, lease: LeaseId, start: &[u8]) -> Option<&Bytes> {
        self.by_lease
            .get(&lease)?
            .range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
            .next()
    }

    /// Iterates over all attached keys, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, LeaseId)> {
        self.by_key.iter().map(|(key, id)| (key, *id))
    }

    /// Detaches all keys of a lease, and returns them.
    pub(crate) fn detach_all(&mut self, lease: LeaseId) -> LeaseKeys {
        let keys = self.by_lease.get(&lease).cloned().unwrap_or_default();
        self.by_lease.remove_mut(&lease);
        for key in &keys {
            self.by_key.remove_mut(key);
        }
        keys
    }

    /// Attaches a key to a lease, or detaches it.
    pub(crate) fn attach(&mut self, key: &[u8], to: Option<LeaseId>) -> Result<(), Error> {
        let from = self.lease_of(key);
        if from == to {
            return Ok(());
        }
        if let Some(lease) = from {
            self.by_key.remove_mut(key);
            let keys = self.by_lease.get_mut(&lease);
            let keys = keys.ok_or_else(|| {
                Error::bug(format!(
                    "lease {} of an attached key has no keys",
                    lease.get()
                ))
            })?;
            keys.remove_mut(key);
            if keys.is_empty() {
                self.by_lease.remove_mut(&lease);
            }
        }
        if let Some(lease) = to {
            // Copy the key, so that it doesn't keep its whole request in memory.
            let key = Bytes::copy_from_slice(key);
            self.by_key.insert_mut(key.clone(), lease);
            match self.by_lease.get_mut(&lease) {
                Some(keys) => keys.insert_mut(key),
                None => {
                    self.by_lease.insert_mut(lease, [key].into_iter().collect());
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease_id(id: i64) -> LeaseId {
        LeaseId::new(id).unwrap()
    }

    #[test]
    fn keys_are_attached_to_their_last_lease_only() {
        let one = lease_id(1);
        let two = lease_id(-2);
        let mut attachments = Attachments::default();
        attachments.attach(b"k", Some(one)).unwrap();
        attachments.attach(b"k", Some(two)).unwrap();
        assert_eq!(attachments.keys_of(one).count(), 0);
        assert_eq!(attachments.lease_of(b"k"), Some(two));
        assert!(attachments.keys_of(two).eq(["k"]));
        attachments.attach(b"k", None).unwrap();
        assert_eq!(
            (attachments.lease_of(b"k"), attachments.keys_of(two).count()),
            (None, 0)
        );
        assert!(
            attachments.by_lease.is_empty(),
            "leases without keys take no memory"
        );
        attachments.attach(b"k", None).unwrap();
    }

    #[test]
    fn many_keys_are_attached_at_once_unless_that_is_stopped() {
        let attached: Vec<_> = (0..6_000)
            .map(|n| (lease_id(1 + n / 2_500), Bytes::from(format!("{n:04}"))))
            .collect();
        let attachments = Attachments::of(&attached, &|| Ok(())).unwrap();
        assert!(
            attached
                .iter()
                .all(|(lease, key)| attachments.lease_of(key) == Some(*lease))
        );
        let by_lease = (1..=3).flat_map(|lease| attachments.keys_of(lease_id(lease)));
        assert!(by_lease.eq(attached.iter().map(|(_, key)| key)));
        assert_eq!(
            [1, 2, 3].map(|lease| attachments.count_of(lease_id(lease))),
            [2_500, 2_500, 1_000]
        );
        assert!(
            Attachments::of(&attached, &|| Err(stentor_proto::EtcdError::Stopped.into())).is_err()
        );
    }

    /// An attached key must not be a slice of its request: the request may contain a value of a megabyte, and the lease
    /// may last for days.
    #[test]
    fn attached_keys_do_not_keep_their_request_in_memory() {
        let request = Bytes::from(vec![b'k'; 1_000_000]);
        let mut attachments = Attachments::default();
        attachments
            .attach(&request.slice(..10), Some(lease_id(1)))
            .unwrap();
        assert!(request.is_unique());
        assert_eq!(attachments.lease_of(b"kkkkkkkkkk"), Some(lease_id(1)));
    }
}
