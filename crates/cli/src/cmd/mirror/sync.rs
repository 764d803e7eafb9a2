//! Maintains a copy of some keys in another cluster. The mirror copies a complete list first, and then each change. If
//! history was compacted before all changes were copied, it lists the keys again and copies the differences. If the
//! source was replaced by another store or restored from a backup, the mirror stops and preserves the copy, because it
//! may contain data that no longer exists elsewhere.

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use stentor_client::request::WatchBuilder;
use stentor_client::txn::{Op, delete, put};
use stentor_client::{
    Batch, Client, Error, ErrorKind, EventKind, KeyRange, Result, Revision, WatchItem,
};

use super::copied::{Change, Copied};

/// Key prefixes at the source and the destination.
#[derive(Clone, Debug)]
pub(super) struct Prefixes {
    pub(super) source: Bytes,
    pub(super) destination: Bytes,
}

/// Reads from one cluster and writes to another.
pub(super) struct Mirror<'a> {
    source: Client,
    destination: Client,
    prefixes: Prefixes,
    max_txn_ops: usize,
    copied: Copied,
    /// The destination has all changes up to this revision. Zero until the first list is complete.
    seen: Revision,
    /// Number of puts and deletions written to the destination.
    written: &'a Cell<u64>,
}

/// Maximum size of the keys and values in a transaction, in bytes. Matches the default request limit of servers.
const BATCH_BYTES: usize = 3 << 19;

/// Pause before a failed operation is repeated. The client has already retried it for some time.
const PAUSE: Duration = Duration::from_secs(1);

impl<'a> Mirror<'a> {
    pub(super) fn new(
        source: Client,
        destination: Client,
        prefixes: Prefixes,
        max_txn_ops: usize,
        written: &'a Cell<u64>,
    ) -> Mirror<'a> {
        let copied = Copied::default();
        let seen = Revision::ZERO;
        Mirror {
            source,
            destination,
            prefixes,
            max_txn_ops,
            copied,
            seen,
            written,
        }
    }

    /// Copies until an error occurs that retries can't solve. With `from`, it copies only changes from that revision
    /// on, so the destination must have all earlier ones.
    pub(super) async fn run(&mut self, from: Option<Revision>) -> Result<Infallible> {
        let mut watch = match from {
            Some(from) => {
                self.seen = from.previous();
                self.mark_copied(from).await?;
                self.source.watch(self.range()).after(self.seen)
            }
            None => self.list().await?,
        };
        loop {
            let gap = self.follow(watch).await?;
            eprintln!("some changes are no longer available ({gap}); listing all keys again");
            // While it is listed, the copy mixes two revisions, so an interrupted run must not suggest a `--rev`.
            self.seen = Revision::ZERO;
            watch = self.list().await?;
        }
    }

    /// Returns the revision from which another run can continue: the destination has all earlier changes. `None` while
    /// a list is being copied.
    pub(super) fn next(&self) -> Option<Revision> {
        (self.seen > Revision::ZERO).then(|| self.seen.next())
    }

    /// Marks the keys that existed before a revision as copied. Waits until the source has reached that revision.
    async fn mark_copied(&mut self, from: Revision) -> Result<()> {
        let keys = self.source.list(self.range()).keys_only();
        let mut is_reported = false;
        let listing = loop {
            match keys.clone().at(from.previous()).await {
                // The previous revision may just have been compacted.
                Err(error) if error.kind() == ErrorKind::Compacted => break keys.at(from).await?,
                Err(error) if error.kind() == ErrorKind::FutureRevision || is_temporary(&error) => {
                    pause(&error, &mut is_reported).await;
                }
                other => break other?,
            }
        };
        for pair in listing.pairs() {
            // Later changes still have to be copied, so they must not count as seen.
            let revision = Some(pair.mod_revision()).filter(|revision| *revision < from);
            self.copied.put(pair.key(), revision.unwrap_or_default());
        }
        Ok(())
    }

    /// Copies the differences from a new list. Returns a watch that continues after it.
    async fn list(&mut self) -> Result<WatchBuilder> {
        let mut is_reported = false;
        loop {
            match self.list_once().await {
                // The list was overtaken by a compaction. The next attempt has fewer differences to copy.
                Err(error) if error.kind() == ErrorKind::Compacted => {}
                Err(error) if is_temporary(&error) => pause(&error, &mut is_reported).await,
                other => return other,
            }
        }
    }

    async fn list_once(&mut self) -> Result<WatchBuilder> {
        self.copied.begin_list();
        let mut pages = self.source.list(self.range()).pages();
        while let Some(page) = pages.next().await {
            let changes = self.copied.differing(&page?);
            self.write(&changes).await?;
        }
        // Delete last: only the complete list shows which keys are gone.
        self.write(&self.copied.unlisted(pages.revision())).await?;
        self.seen = pages.revision();
        Ok(self.source.watch(self.range()).after(&pages))
    }

    /// Copies changes until a new list is needed. Returns the reason for that.
    async fn follow(&mut self, watch: WatchBuilder) -> Result<Error> {
        let mut watch = match watch.progress().ready_timeout(None).await {
            Ok(watch) => watch,
            Err(error) => return needs_list(error),
        };
        loop {
            match watch.next().await {
                Some(Ok(WatchItem::Events(batch))) => self.copy_batch(&batch).await?,
                Some(Ok(WatchItem::Progress(revision))) => self.seen = revision,
                Some(Ok(_)) => {}
                Some(Err(error)) => return needs_list(error),
                // The watch ends with an error, which was already taken.
                None => std::future::pending().await,
            }
        }
    }

    /// Copies a batch atomically, if the destination accepts it as one transaction.
    async fn copy_batch(&mut self, batch: &Batch) -> Result<()> {
        for (revision, events) in batch.revisions() {
            // A transaction may write each key only once, so keep the last of several changes.
            let mut changes = BTreeMap::new();
            for event in events {
                let key = event.kv().key();
                let value = event.kv().value();
                let value = match event.kind() {
                    EventKind::Put => Some(value.clone()),
                    EventKind::Delete => None,
                    _ => continue,
                };
                changes.insert(
                    key,
                    Change {
                        key: key.clone(),
                        value,
                        revision,
                    },
                );
            }
            self.write(&changes.into_values().collect::<Vec<_>>())
                .await?;
            // Only after the write, or a run that continues from `next` would skip this revision.
            self.seen = revision;
        }
        Ok(())
    }

    /// Writes changes of different keys in as few transactions as possible. Retries while the destination is
    /// unavailable.
    async fn write(&mut self, changes: &[Change]) -> Result<()> {
        let mut rest = changes;
        let mut most = self.max_txn_ops;
        let mut is_reported = false;
        while !rest.is_empty() {
            let (now, later) = rest.split_at(fitting_changes(rest, most));
            match self
                .destination
                .txn()
                .then_all(now.iter().map(|change| self.prefixes.step(change)))
                .await
            {
                Ok(_) => {
                    now.iter().for_each(|change| self.copied.take(change));
                    self.written.set(self.written.get() + now.len() as u64);
                    rest = later;
                    is_reported = false;
                }
                Err(error) if now.len() > 1 && is_too_much(&error) => most = now.len() / 2,
                // The write may have been applied; repeating it is harmless.
                Err(error) if is_temporary(&error) => pause(&error, &mut is_reported).await,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn range(&self) -> KeyRange {
        KeyRange::prefix(self.prefixes.source.clone())
    }
}

impl Prefixes {
    fn step(&self, change: &Change) -> Op {
        let below = change
            .key
            .strip_prefix(&self.source[..])
            .unwrap_or(&change.key);
        let key = [&self.destination, below].concat();
        match &change.value {
            Some(value) => put(key, value.clone()).into(),
            None => delete(key).into(),
        }
    }
}

/// Returns how many of the first changes fit into one transaction, at least one.
fn fitting_changes(changes: &[Change], most: usize) -> usize {
    let mut bytes = 0;
    let fits = |change: &&Change| {
        bytes += change.key.len() + change.value.as_ref().map_or(0, Bytes::len);
        bytes <= BATCH_BYTES
    };
    changes.iter().take(most).take_while(fits).count().max(1)
}

/// Returns the reason why a watch ended if a new list is sufficient to continue.
fn needs_list(error: Error) -> Result<Error> {
    match error.kind() {
        ErrorKind::Compacted | ErrorKind::TooLarge => Ok(error),
        _ => Err(error),
    }
}

fn is_too_much(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::TooManyOps | ErrorKind::TooLarge)
}

fn is_temporary(error: &Error) -> bool {
    error.is_retryable() || error.may_have_applied()
}

/// Waits before a retry. Reports the error once per outage.
async fn pause(error: &Error, is_reported: &mut bool) {
    if !std::mem::replace(is_reported, true) {
        eprintln!("{error:#}; retrying");
    }
    tokio::time::sleep(PAUSE).await;
}
