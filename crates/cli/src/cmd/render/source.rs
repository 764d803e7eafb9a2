//! The keys that a template reads, always at one revision.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::select_all;
use stentor_client::{Client, ErrorKind, KeyRange, KeyValue, Reflector, Revision, Subscription};
use tokio::time::{Instant, timeout, timeout_at};

use crate::failure::{CliFailure, Result};
use crate::progress;

/// Values by their keys.
pub(super) type Pairs = BTreeMap<Bytes, Bytes>;

/// Limit of the delay that a burst of changes can cause, as a multiple of `--settle`.
const MAX_SETTLE_FACTOR: u32 = 10;

/// Reads the prefixes from the store, at its current revision. Shows the progress on a terminal.
pub(super) async fn read(client: &Client, prefixes: &[Bytes]) -> Result<Pairs> {
    let counter = progress::counter("keys read");
    let mut pairs = Pairs::new();
    let mut revision = Revision::ZERO;

    for prefix in prefixes {
        let mut pages = client.list(KeyRange::prefix(prefix)).at(revision).pages();
        while let Some(page) = pages.next().await {
            pairs.extend(page?.into_iter().map(KeyValue::into_parts));
            counter.set_position(pairs.len() as u64);
        }
        revision = pages.revision();
    }
    Ok(pairs)
}

/// Follows some prefixes.
pub(super) struct FollowedKeys {
    client: Client,
    prefixes: Vec<Bytes>,
    copies: Vec<PrefixCopy>,
}

struct PrefixCopy {
    reflector: Reflector,
    changes: Subscription,
}

impl PrefixCopy {
    /// Waits for a change. Reports the errors after which the reflector keeps trying.
    async fn changed(&mut self) -> Result<()> {
        loop {
            match self.changes.changed().await {
                Ok(_) => return Ok(()),
                Err(error) if self.reflector.status().ended => return Err(CliFailure::from(error)),
                Err(error) if error.kind() == ErrorKind::OtherCluster => {
                    eprintln!(
                        "Warning: {error:#}; retrying. For `render`, that option is --accept-replaced-cluster"
                    );
                }
                Err(error) => eprintln!("Warning: {error:#}; retrying"),
            }
        }
    }

    /// Waits for the first list, even if it is empty.
    async fn listed(&mut self) -> Result<()> {
        while let Err(error) = self.reflector.ready().await {
            if self.reflector.status().ended {
                return Err(error.into());
            }
            // An empty list is no change, so look again from time to time.
            if let Ok(changed) = timeout(Duration::from_secs(1), self.changed()).await {
                changed?;
            }
        }
        Ok(())
    }
}

impl FollowedKeys {
    pub(super) fn start(client: Client, prefixes: Vec<Bytes>) -> FollowedKeys {
        let copies = prefixes.iter().map(|prefix| {
            let reflector = client.reflect(KeyRange::prefix(prefix)).start();
            let (_, changes) = reflector.subscribe();
            PrefixCopy { reflector, changes }
        });

        FollowedKeys {
            copies: copies.collect(),
            client,
            prefixes,
        }
    }

    /// Waits until all prefixes have been listed.
    pub(super) async fn listed(&mut self) -> Result<()> {
        for copy in &mut self.copies {
            copy.listed().await?;
        }
        Ok(())
    }

    /// Returns the keys. Only later changes count for [`changed`](Self::changed).
    pub(super) async fn current(&mut self) -> Result<Pairs> {
        let mut snapshots = Vec::new();
        for copy in &mut self.copies {
            let (snapshot, changes) = copy.reflector.subscribe();
            copy.changes = changes;
            snapshots.push(snapshot);
        }

        match &snapshots[..] {
            [only] => Ok(only
                .iter()
                .map(|pair| (pair.key().clone(), pair.value().clone()))
                .collect()),
            // Each copy has its own revision, so together they could show half of a transaction.
            _ => read(&self.client, &self.prefixes).await,
        }
    }

    /// Waits for a change.
    pub(super) async fn changed(&mut self) -> Result<()> {
        let changes = self.copies.iter_mut().map(|copy| Box::pin(copy.changed()));
        select_all(changes).await.0
    }

    /// Waits until no key has changed for the time `quiet`, but not for ever.
    pub(super) async fn settled(&mut self, quiet: Duration) -> Result<()> {
        let deadline = Instant::now() + quiet.saturating_mul(MAX_SETTLE_FACTOR);
        while Instant::now() < deadline {
            match timeout_at(deadline.min(Instant::now() + quiet), self.changed()).await {
                Ok(changed) => changed?,
                Err(_) => break,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use stentor_testkit::TestServer;
    use tokio::time::sleep;

    use super::*;

    const QUIET: Duration = Duration::from_secs(1);

    /// Returns how long it takes to settle after the first of some puts, which come twice within the quiet time.
    async fn time_to_settle(puts: usize) -> Duration {
        let server = TestServer::start().await.unwrap();
        let mut keys = FollowedKeys::start(server.client(), vec!["/a/".into(), "/b/".into()]);
        keys.listed().await.unwrap();

        let write = async {
            for _ in 0..puts {
                server.put("/b/key", "").await.unwrap();
                sleep(QUIET / 2).await;
            }
        };
        let settle = async {
            keys.changed().await.unwrap();
            let start = Instant::now();
            keys.settled(QUIET).await.unwrap();
            start.elapsed()
        };
        tokio::join!(write, settle).1
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_delays_the_file_until_it_is_over_but_not_for_ever() {
        assert_eq!(time_to_settle(1).await.as_secs(), 1);
        assert_eq!(time_to_settle(7).await.as_secs(), 4);
        assert_eq!(time_to_settle(100).await.as_secs(), 10);
    }
}
