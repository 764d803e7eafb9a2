//! Decides how the endpoints of a channel change. Free of I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use stentor_client::{Entry, Snapshot};
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::transport::channel::Change;

/// Time without further disappearances after which missing instances are removed. After an outage, leases may expire one
/// after the other.
const QUIET: Duration = Duration::from_secs(2);

/// Maximum time until a missing instance is removed.
const LONGEST: Duration = Duration::from_secs(10);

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
        registered: &Snapshot<Entry<Endpoint>>,
        now: Instant,
    ) -> Vec<Change<Bytes, Endpoint>> {
        if registered.is_empty() {
            self.0.values_mut().for_each(|known| known.missing_since = None);
            return Vec::new();
        }
        let mut changes = Vec::new();
        for instance in registered {
            let key = instance.pair().key();
            let value = instance.pair().value();
            let before = self.0.insert(key.clone(), Known { value: value.clone(), missing_since: None });
            if before.is_none_or(|before| before.value != value) {
                changes.push(Change::Insert(key.clone(), instance.value().clone()));
            }
        }
        for (key, known) in &mut self.0 {
            if registered.get(key).is_none() {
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
    use stentor_client::{KeyRange, Reflector, Revision};
    use stentor_testkit::TestServer;

    use super::*;

    /// Instances in a store, their local copy, and the instances known to a channel.
    struct Service {
        store: TestServer,
        copy: Reflector<Entry<Endpoint>>,
        instances: Instances,
    }

    impl Service {
        async fn start() -> Service {
            let store = TestServer::start().await.unwrap();
            let endpoint = |_: &_| Ok::<_, std::io::Error>(Endpoint::from_static("http://a"));
            let copy = store.client().reflect(KeyRange::prefix("/s/")).decode(endpoint).start();
            Service { store, copy, instances: Instances::default() }
        }

        /// Returns the changes of the channel at this revision, after some seconds.
        async fn after(&mut self, seconds: u64, revision: Revision) -> String {
            self.copy.wait_for(revision).await.unwrap();
            tokio::time::advance(Duration::from_secs(seconds)).await;
            let changes = self.instances.update(&self.copy.snapshot(), Instant::now());
            let changes = changes.into_iter().map(|change| match change {
                Change::Insert(key, _) => format!("+{}", key.escape_ascii()),
                Change::Remove(key) => format!("-{}", key.escape_ascii()),
            });
            changes.collect::<Vec<_>>().join(" ")
        }

        async fn put(&mut self, key: &str, value: &str) -> String {
            let revision = self.store.put(key, value).await.unwrap();
            self.after(0, revision).await
        }

        async fn delete(&mut self, key: &str) -> String {
            let revision = self.store.delete(key).await.unwrap();
            self.after(1, revision).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn missing_instances_are_removed_after_a_pause() {
        let mut service = Service::start().await;
        assert_eq!(service.put("/s/a", "1").await, "+/s/a");
        assert_eq!(service.put("/s/b", "1").await, "+/s/b");
        assert_eq!(service.put("/s/b", "1").await, "", "the same address");
        assert_eq!(service.put("/s/b", "2").await, "+/s/b");
        assert_eq!(service.delete("/s/a").await, "");
        assert_eq!(service.after(2, Revision::FIRST).await, "-/s/a");
        assert_eq!(service.instances.removal_due(), None);

        // An instance that registers again in time is not removed.
        service.put("/s/a", "1").await;
        service.delete("/s/a").await;
        assert_eq!(service.put("/s/a", "1").await, "");
        assert_eq!(service.after(60, Revision::FIRST).await, "");

        // The removal is not delayed forever while others disappear.
        for n in 0..20 {
            service.put(&format!("/s/x{n}"), "1").await;
        }
        let mut removed = Vec::new();
        for n in 0..20 {
            removed.push(service.delete(&format!("/s/x{n}")).await);
        }
        assert!(removed[..10].iter().all(String::is_empty) && removed[10].starts_with("-/s/x0 "), "{removed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_instances_are_kept_if_all_disappear() {
        let mut service = Service::start().await;
        for key in ["/s/a", "/s/b", "/s/c"] {
            service.put(key, "1").await;
        }
        // Leases expire one after the other.
        for key in ["/s/a", "/s/b", "/s/c"] {
            assert_eq!(service.delete(key).await, "");
        }
        assert_eq!(service.after(3600, Revision::FIRST).await, "", "no instance is left");

        // Two instances register again, one after the other.
        assert_eq!(service.put("/s/b", "1").await, "");
        assert_eq!(service.put("/s/a", "2").await, "+/s/a");
        assert_eq!(service.after(2, Revision::FIRST).await, "-/s/c");
    }
}
