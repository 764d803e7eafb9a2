//! Maintains a copy of some keys in another cluster. The mirror copies a complete list first, and then each change. If
//! history was compacted before all changes were copied, it copies the net changes. If the
//! source was replaced by another store or restored from a backup, the mirror stops and preserves the copy, because it
//! may contain data that no longer exists elsewhere.

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use stentor_client::txn::{Op, delete, put};
use stentor_client::{
    Client, Error, ErrorKind, KeyRange, KeyValue, Position, Result, Revision, Update,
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
    /// The destination has all changes up to this revision. Zero during a list or a gap, when it mixes revisions.
    seen: Revision,
    phase: Phase,
    /// Changes that have not been written yet. A transaction may write each key only once.
    pending: BTreeMap<Bytes, Change>,
    /// Number of puts and deletions written to the destination.
    written: &'a Cell<u64>,
}

/// The kind of the changes since the last position.
#[derive(Clone, Copy, PartialEq)]
enum Phase {
    Revision,
    Gap,
    List,
}

/// Maximum size of the keys and values in a transaction, in bytes. Matches the default request limit of servers.
const BATCH_BYTES: usize = 3 << 19;

/// Maximum number of changes of a list or a gap that wait in memory, however many a transaction may have.
const MAX_PENDING: usize = 1000;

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
            phase: Phase::Revision,
            pending: BTreeMap::new(),
            written,
        }
    }

    /// Copies until an error occurs that retries can't solve. With `from`, it copies only changes from that revision
    /// on, so the destination must have all earlier ones.
    pub(super) async fn run(&mut self, from: Option<Revision>) -> Result<Infallible> {
        let after = from.map(Revision::previous);
        if let Some(from) = from {
            self.seen = from.previous();
            self.mark_copied(from).await?;
        }
        self.follow(after.map(Position::from)).await
    }

    /// Returns the revision from which another run can continue: the destination has all earlier changes. `None` while
    /// a list or a gap is being copied.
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

    async fn follow(&mut self, after: Option<Position>) -> Result<Infallible> {
        let mut updates = self.source.follow(self.range()).resume(after);
        while let Some(update) = updates.next().await {
            match update? {
                Update::Reset(reset) => {
                    self.begin(Phase::List, reset.cause).await?;
                    self.copied.begin_list();
                }
                Update::Gap(gap) => self.begin(Phase::Gap, Some(gap.cause)).await?,
                Update::Put(pair) if self.phase == Phase::List && self.copied.confirm(&pair) => {}
                Update::Put(pair) => self.stage(&pair, Some(pair.value().clone())).await?,
                Update::Delete(pair) => self.stage(&pair, None).await?,
                Update::Synced(position) => self.reach(position.revision()).await?,
            }
            if let Some(position) = updates.checkpoint() {
                self.reach(position.revision()).await?;
            }
        }
        // The stream ends only after an error.
        std::future::pending().await
    }

    /// Begins a list or a gap, unless the source has another history.
    async fn begin(&mut self, phase: Phase, cause: Option<Error>) -> Result<()> {
        if let Some(cause) = cause {
            if !matches!(cause.kind(), ErrorKind::Compacted | ErrorKind::TooLarge) {
                return Err(cause);
            }
            eprintln!("some changes are no longer available ({cause}); copying the difference");
        }

        self.phase = phase;
        self.seen = Revision::ZERO;
        self.flush().await
    }

    /// Collects a change, so that a revision is copied atomically if the destination accepts it as one transaction.
    async fn stage(&mut self, pair: &KeyValue, value: Option<Bytes>) -> Result<()> {
        let change = Change {
            key: pair.key().clone(),
            value,
            revision: pair.mod_revision(),
        };
        self.pending.insert(change.key.clone(), change);

        if self.phase != Phase::Revision && self.pending.len() >= self.max_txn_ops.min(MAX_PENDING)
        {
            self.flush().await?;
        }
        Ok(())
    }

    /// Brings the destination to a revision whose changes have all arrived.
    async fn reach(&mut self, revision: Revision) -> Result<()> {
        self.flush().await?;
        if self.phase == Phase::List {
            // Delete last: only the complete list shows which keys are gone.
            self.write(&self.copied.unlisted(revision)).await?;
        }

        // Only after the writes, or a run that continues from `next` would skip this revision.
        self.seen = revision;
        self.phase = Phase::Revision;
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        let changes: Vec<_> = std::mem::take(&mut self.pending).into_values().collect();
        self.write(&changes).await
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
