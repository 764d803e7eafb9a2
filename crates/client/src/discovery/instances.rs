//! Decides how the endpoints of a channel change. Free of I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::transport::channel::Change;

/// Time without further disappearances after which missing instances are removed. After an outage, leases may expire one
/// after the other.
const QUIET: Duration = Duration::from_secs(2);

/// Maximum time until a missing instance is removed.
const LONGEST: Duration = Duration::from_secs(10);

/// The value and the endpoint of each registered instance, by its key.
type Registered<'a> = BTreeMap<&'a Bytes, (&'a Bytes, &'a Endpoint)>;

/// Instances known to a channel.
#[derive(Default)]
pub(crate) struct Instances(BTreeMap<Bytes, Known>);

struct Known {
    value: Bytes,
    /// Time since which it is no longer registered, while others are.
    missing_since: Option<Instant>,
}

impl Instances {
    /// Returns the changes that lead to the registered instances. Missing ones are removed later: call this again at
    /// [`removal_due`](Self::removal_due). If none is registered, all known ones are kept.
    pub(crate) fn update(
        &mut self,
        registered: &Registered<'_>,
        now: Instant,
    ) -> Vec<Change<Bytes, Endpoint>> {
        if registered.is_empty() {
            self.0
                .values_mut()
                .for_each(|known| known.missing_since = None);
            return Vec::new();
        }
        let mut changes = Vec::new();
        for (&key, &(value, endpoint)) in registered {
            let before = self.0.insert(
                key.clone(),
                Known {
                    value: value.clone(),
                    missing_since: None,
                },
            );
            if before.is_none_or(|before| before.value != value) {
                changes.push(Change::Insert(key.clone(), endpoint.clone()));
            }
        }
        for (key, known) in &mut self.0 {
            if !registered.contains_key(key) {
                known.missing_since.get_or_insert(now);
            }
        }
        if self.removal_due().is_some_and(|due| due <= now) {
            self.0.retain(|key, known| {
                let is_missing = known.missing_since.is_some();
                if is_missing {
                    changes.push(Change::Remove(key.clone()));
                }
                !is_missing
            });
        }
        changes
    }

    /// Returns when the missing instances are removed, unless there are further changes.
    pub(crate) fn removal_due(&self) -> Option<Instant> {
        let missing = || self.0.values().filter_map(|known| known.missing_since);
        Some((missing().max()? + QUIET).min(missing().min()? + LONGEST))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Instances in a store, and those known to a channel.
    struct Service {
        store: BTreeMap<Bytes, Bytes>,
        instances: Instances,
        now: Instant,
    }

    impl Service {
        fn start() -> Service {
            Service {
                store: BTreeMap::new(),
                instances: Instances::default(),
                now: Instant::now(),
            }
        }

        /// Returns the changes of the channel after some seconds.
        fn after(&mut self, seconds: u64) -> String {
            self.now += Duration::from_secs(seconds);
            let endpoint = Endpoint::from_static("http://a");
            let registered = self
                .store
                .iter()
                .map(|(key, value)| (key, (value, &endpoint)))
                .collect();
            let changes = self.instances.update(&registered, self.now);
            let changes = changes.into_iter().map(|change| match change {
                Change::Insert(key, _) => format!("+{}", key.escape_ascii()),
                Change::Remove(key) => format!("-{}", key.escape_ascii()),
            });
            changes.collect::<Vec<_>>().join(" ")
        }

        fn put(&mut self, key: &str, value: &str) -> String {
            self.store
                .insert(key.to_owned().into(), value.to_owned().into());
            self.after(0)
        }

        fn delete(&mut self, key: &str) -> String {
            self.store.remove(key.as_bytes());
            self.after(1)
        }
    }

    #[test]
    fn missing_instances_are_removed_after_a_pause() {
        let mut service = Service::start();
        assert_eq!(service.put("/s/a", "1"), "+/s/a");
        assert_eq!(service.put("/s/b", "1"), "+/s/b");
        assert_eq!(service.put("/s/b", "1"), "", "the same address");
        assert_eq!(service.put("/s/b", "2"), "+/s/b");
        assert_eq!(service.delete("/s/a"), "");
        assert_eq!(service.after(2), "-/s/a");
        assert_eq!(service.instances.removal_due(), None);

        // An instance that registers again in time is not removed.
        service.put("/s/a", "1");
        service.delete("/s/a");
        assert_eq!(service.put("/s/a", "1"), "");
        assert_eq!(service.after(60), "");

        // The removal is not delayed forever while others disappear.
        for n in 0..20 {
            service.put(&format!("/s/x{n}"), "1");
        }
        let mut removed = Vec::new();
        for n in 0..20 {
            removed.push(service.delete(&format!("/s/x{n}")));
        }
        assert!(
            removed[..10].iter().all(String::is_empty) && removed[10].starts_with("-/s/x0 "),
            "{removed:?}"
        );
    }

    #[test]
    fn the_last_instances_are_kept_if_all_disappear() {
        let mut service = Service::start();
        for key in ["/s/a", "/s/b", "/s/c"] {
            service.put(key, "1");
        }
        // Leases expire one after the other.
        for key in ["/s/a", "/s/b", "/s/c"] {
            assert_eq!(service.delete(key), "");
        }
        assert_eq!(service.after(3600), "", "no instance is left");

        // Two instances register again, one after the other.
        assert_eq!(service.put("/s/b", "1"), "");
        assert_eq!(service.put("/s/a", "2"), "+/s/a");
        assert_eq!(service.after(2), "-/s/c");
    }
}
