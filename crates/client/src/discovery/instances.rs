//! Decides how the endpoints of a channel change. Free of I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::transport::channel::Change;

/// Missing instances are removed once no other instance has disappeared for this long. After an outage, leases may
/// expire one after the other.
const REMOVAL_DELAY: Duration = Duration::from_secs(2);

/// Maximum time until a missing instance is removed.
const MAX_REMOVAL_DELAY: Duration = Duration::from_secs(10);
const _: () = assert!(REMOVAL_DELAY.as_millis() <= MAX_REMOVAL_DELAY.as_millis());

/// The value and the endpoint of each registered instance, by its key.
type Registered<'a> = BTreeMap<&'a Bytes, (&'a Bytes, &'a Endpoint)>;

/// Instances known to a channel.
#[derive(Default)]
pub(crate) struct Instances(BTreeMap<Bytes, KnownInstance>);

struct KnownInstance {
    value: Bytes,
    /// Time since which the instance is no longer registered, while others are.
    missing_since: Option<Instant>,
}

impl Instances {
    /// Returns the changes that bring the channel in line with the registered instances. Missing instances are removed
    /// with a delay: call this again at [`removal_due`](Self::removal_due).
    pub(crate) fn update(
        &mut self,
        registered: &Registered<'_>,
        now: Instant,
    ) -> Vec<Change<Bytes, Endpoint>> {
        // If all registrations are gone, their leases have probably expired in an outage. Keep all known instances.
        if registered.is_empty() {
            for known in self.0.values_mut() {
                known.missing_since = None;
            }
            return Vec::new();
        }

        let mut changes = Vec::new();
        for (&key, &(value, endpoint)) in registered {
            let known = KnownInstance {
                value: value.clone(),
                missing_since: None,
            };
            let previous = self.0.insert(key.clone(), known);
            if previous.is_none_or(|previous| previous.value != value) {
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
        let missing_since = self.0.values().filter_map(|known| known.missing_since);
        let latest = missing_since.clone().max()?;
        let earliest = missing_since.min()?;
        Some((latest + REMOVAL_DELAY).min(earliest + MAX_REMOVAL_DELAY))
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
