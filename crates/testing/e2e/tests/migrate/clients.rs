//! Clients that keep running while their cluster is moved.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use stentor_client::{Bytes, Client, KeyRange, Revision, Update};
use stentor_harness::process::TIMEOUT;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

const PREFIX: &str = "/log/";

/// Keys that were each put once, by the revision of that put.
pub(super) type Puts = BTreeMap<Revision, Bytes>;

/// Returns the puts that the cluster has.
pub(super) async fn stored(client: &Client) -> Result<Puts> {
    let listing = client.list(KeyRange::prefix(PREFIX)).await?;
    Ok(listing
        .into_iter()
        .map(|pair| (pair.mod_revision(), pair.key().clone()))
        .collect())
}

/// Puts new keys until it is dropped.
pub(super) struct Writer {
    acknowledged: watch::Receiver<Puts>,
    _task: JoinSet<()>,
}

impl Writer {
    pub(super) fn start(client: Client, name: &'static str) -> Writer {
        let (sender, acknowledged) = watch::channel(Puts::new());
        let mut task = JoinSet::new();
        task.spawn(async move {
            for n in 0.. {
                let key = Bytes::from(format!("{PREFIX}{name}/{n}"));
                if let Ok(revision) = client.put(key.clone(), "value").await {
                    sender.send_modify(|puts| assert_eq!(puts.insert(revision, key), None));
                }
                tokio::task::yield_now().await;
            }
        });

        Writer {
            acknowledged,
            _task: task,
        }
    }

    /// Waits until some more puts were acknowledged.
    pub(super) async fn progress(&mut self) -> Result<()> {
        let wanted = self.acknowledged.borrow().len() + 20;
        let waiting = self.acknowledged.wait_for(|puts| puts.len() >= wanted);
        timeout(TIMEOUT, waiting)
            .await
            .context("no more writes")??;
        Ok(())
    }

    /// Checks that the writer goes on, and that each acknowledged put is stored with its revision.
    pub(super) async fn check(&mut self, client: &Client) -> Result<()> {
        self.progress().await?;
        let acknowledged = self.acknowledged.borrow().clone();
        let stored = stored(client).await?;
        for (revision, key) in acknowledged {
            ensure!(
                stored.get(&revision) == Some(&key),
                "{key:?} of revision {revision} was lost"
            );
        }
        Ok(())
    }
}

/// What a watch or a `follow` has delivered.
#[derive(Default)]
pub(super) struct Delivered {
    puts: Puts,
    /// All puts up to this revision must be there.
    complete_until: Revision,
    /// Number of resets and gaps. A `follow` without a position begins with one.
    breaks: usize,
}

/// Receives the puts until it is dropped.
pub(super) struct Reader {
    delivered: watch::Receiver<Delivered>,
    task: JoinSet<Result<()>>,
}

impl Reader {
    fn start<F>(read: impl FnOnce(watch::Sender<Delivered>) -> F) -> Reader
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (sender, delivered) = watch::channel(Delivered::default());
        let mut task = JoinSet::new();
        task.spawn(read(sender));
        Reader { delivered, task }
    }

    /// Watches from the first revision on.
    pub(super) fn watch(client: Client) -> Reader {
        Reader::start(async move |sender| {
            let watch = client.watch(KeyRange::prefix(PREFIX)).from(Revision::FIRST);
            let mut events = watch.await?.into_events();
            loop {
                let event = events.next().await.context("the watch has ended")??;
                ensure!(
                    event.revision() > sender.borrow().complete_until,
                    "{event:?} is out of order"
                );
                sender.send_modify(|delivered| {
                    delivered
                        .puts
                        .insert(event.revision(), event.kv().key().clone());
                    delivered.complete_until = event.revision();
                });
            }
        })
    }

    pub(super) fn follow(client: Client) -> Reader {
        Reader::start(async move |sender| {
            let mut follow = client.follow(KeyRange::prefix(PREFIX));
            loop {
                let update = follow.next().await.context("the follower has ended")??;
                sender.send_modify(|delivered| match update {
                    Update::Put(pair) => drop(
                        delivered
                            .puts
                            .insert(pair.mod_revision(), pair.key().clone()),
                    ),
                    Update::Synced(position) => delivered.complete_until = position.revision(),
                    Update::Reset(_) | Update::Gap(_) => delivered.breaks += 1,
                    Update::Delete(pair) => panic!("nobody has deleted {pair:?}"),
                });
            }
        })
    }

    /// Checks that exactly the stored puts arrive, and returns the number of resets and gaps.
    pub(super) async fn check(&mut self, client: &Client) -> Result<usize> {
        let stored = stored(client).await?;
        let (&last, _) = stored.last_key_value().context("nothing was written")?;

        let waiting = self
            .delivered
            .wait_for(|delivered| delivered.complete_until >= last);
        if timeout(TIMEOUT, waiting)
            .await
            .context("no more events")?
            .is_err()
        {
            self.task.join_next().await.context("no task")???;
        }

        let delivered = self.delivered.borrow();
        ensure!(
            delivered.puts.range(..=last).eq(&stored),
            "the events differ from the keys"
        );
        Ok(delivered.breaks)
    }
}
