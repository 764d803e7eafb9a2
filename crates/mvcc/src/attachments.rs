//! Index of the keys that are attached to leases.

use std::ops::Bound;
use std::{panic, thread};

use bytes::Bytes;
use rpds::{HashTrieMapSync, RedBlackTreeSetSync};
use stentor_conventions::audit;
use stentor_conventions::invariants::should_audit;
use stentor_proto::kv::LeaseId;

use crate::{Error, ProgressLog};

/// Minimum number of keys for which a second thread is worthwhile. Also the number of keys between two checks for
/// cancellation.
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
    /// Builds the index from distinct keys that are sorted by lease. Calls `check_cancelled` regularly, and returns its
    /// error.
    ///
    /// Several times as fast as attaching them one by one: the tree of each lease stays in the processor's cache.
    pub(crate) fn of(
        attached: &[(LeaseId, Bytes)],
        check_cancelled: &(dyn Fn() -> Result<(), Error> + Sync),
    ) -> Result<Attachments, Error> {
        let steps = 2 * attached.len() as u64;
        let builder = AttachmentsBuilder {
            attached,
            progress: ProgressLog::new("attaching keys to their leases", "steps", steps),
            check_cancelled,
        };

        thread::scope(|scope| {
            // If the helper thread can't be started, the calling thread builds both maps.
            let helper = if attached.len() >= MANY_KEYS {
                thread::Builder::new()
                    .name("open".into())
                    .spawn_scoped(scope, || builder.by_key())
                    .ok()
            } else {
                None
            };

            let by_lease = builder.by_lease()?;
            let by_key = match helper {
                Some(helper) => helper.join().unwrap_or_else(|e| panic::resume_unwind(e))?,
                None => builder.by_key()?,
            };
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

    /// Checks that the keys of each lease and the lease of each key agree, and that `exists` is true for each attached
    /// key with its lease.
    pub(crate) fn audit(&self, exists: impl Fn(&[u8], LeaseId) -> bool) {
        let is_empty = self.by_key.is_empty() && self.by_lease.is_empty();
        if is_empty || !should_audit(self.by_key.size()) {
            return;
        }

        let mut listed = 0;
        for (lease, keys) in &self.by_lease {
            listed += keys.size();
            for key in keys {
                let named = self.lease_of(key);
                audit!(
                    named == Some(*lease),
                    "lease {lease} lists the key {key:?}, whose lease is {named:?}"
                );
                audit!(
                    exists(key, *lease),
                    "the key {key:?} is attached to lease {lease}, but one of them is gone"
                );
            }
        }
        audit!(
            listed == self.by_key.size(),
            "{} keys have a lease, but the leases list {listed}",
            self.by_key.size()
        );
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
    pub(crate) fn attach(&mut self, key: &[u8], new_lease: Option<LeaseId>) -> Result<(), Error> {
        let old_lease = self.lease_of(key);
        if old_lease == new_lease {
            return Ok(());
        }

        if let Some(lease) = old_lease {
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

        if let Some(lease) = new_lease {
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

/// Builds the two maps of [`Attachments`], which don't depend on each other.
struct AttachmentsBuilder<'a> {
    /// Sorted by lease.
    attached: &'a [(LeaseId, Bytes)],
    progress: ProgressLog,
    check_cancelled: &'a (dyn Fn() -> Result<(), Error> + Sync),
}

impl AttachmentsBuilder<'_> {
    fn by_key(&self) -> Result<HashTrieMapSync<Bytes, LeaseId>, Error> {
        let mut by_key = HashTrieMapSync::default();
        for (position, (lease, key)) in self.attached.iter().enumerate() {
            by_key.insert_mut(key.clone(), *lease);
            self.report_progress(position)?;
        }
        Ok(by_key)
    }

    fn by_lease(&self) -> Result<HashTrieMapSync<LeaseId, LeaseKeys>, Error> {
        let mut by_lease = HashTrieMapSync::default();
        let mut keys = LeaseKeys::default();
        for (position, (lease, key)) in self.attached.iter().enumerate() {
            keys.insert_mut(key.clone());

            let next_lease = self.attached.get(position + 1).map(|(next, _)| next);
            if next_lease != Some(lease) {
                by_lease.insert_mut(*lease, std::mem::take(&mut keys));
            }
            self.report_progress(position)?;
        }
        Ok(by_lease)
    }

    /// Logs the progress and checks whether to stop, once for every [`MANY_KEYS`] keys.
    fn report_progress(&self, position: usize) -> Result<(), Error> {
        if position % MANY_KEYS != MANY_KEYS - 1 {
            return Ok(());
        }

        self.progress.add(MANY_KEYS as u64);
        (self.check_cancelled)()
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
