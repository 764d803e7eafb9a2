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

use super::copied::{Copied, MirroredChange};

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
    copied_revision: Revision,
    phase: MirrorPhase,
    /// Changes that have not been written yet. A transaction may write each key only once.
    pending: BTreeMap<Bytes, MirroredChange>,
    /// Number of puts and deletions written to the destination.
    written: &'a Cell<u64>,
}

/// The kind of changes that the source is currently sending.
#[derive(Clone, Copy, PartialEq)]
enum MirrorPhase {
    /// Ordinary events, one revision at a time.
    Revision,
    /// The last change of each key within a span of revisions whose events are no longer available.
    Gap,
    /// A full listing of the source's keys.
    List,
}

/// Maximum size of the keys and values in a transaction, in bytes. Matches the default request limit of servers.
const MAX_TXN_BYTES: usize = 3 << 19;

/// Maximum number of changes that are buffered during a list or a gap, even if `max_txn_ops` is higher.
const MAX_PENDING: usize = 1000;

/// Pause before a failed operation is repeated. The client has already retried it for some time.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl<'a> Mirror<'a> {
    pub(super) fn new(
        source: Client,
        destination: Client,
        prefixes: Prefixes,
        max_txn_ops: usize,
        written: &'a Cell<u64>,
    ) -> Mirror<'a> {
        Mirror {
            source,
            destination,
            prefixes,
            max_txn_ops,
            copied: Copied::default(),
            copied_revision: Revision::ZERO,
            phase: MirrorPhase::Revision,
            pending: BTreeMap::new(),
            written,
        }
    }

    /// Copies until an error occurs that retries can't solve. With `from`, it copies only changes from that revision
    /// on, so the destination must have all earlier ones.
    pub(super) async fn run(&mut self, from: Option<Revision>) -> Result<Infallible> {
        let after = from.map(Revision::previous);
        if let Some(from) = from {
            self.copied_revision = from.previous();
            self.mark_copied(from).await?;
        }
        self.follow(after.map(Position::from)).await
    }

    /// Returns the revision from which another run can continue: the destination has all earlier changes. `None` while
    /// a list or a gap is being copied.
    pub(super) fn resume_revision(&self) -> Option<Revision> {
        (self.copied_revision > Revision::ZERO).then(|| self.copied_revision.next())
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
                    pause_before_retry(&error, &mut is_reported).await;
                }
                other => break other?,
            }
        };

        for pair in listing.pairs() {
            // A change at `from` has yet to be copied. Record it with revision zero, which matches no listed pair.
            let revision = if pair.mod_revision() < from {
                pair.mod_revision()
            } else {
                Revision::ZERO
            };
            self.copied.put(pair.key(), revision);
        }
        Ok(())
    }

    async fn follow(&mut self, after: Option<Position>) -> Result<Infallible> {
        let mut updates = self.source.follow(self.range()).resume(after);
        while let Some(update) = updates.next().await {
            match update? {
                Update::Reset(reset) => {
                    self.begin_phase(MirrorPhase::List, reset.cause).await?;
                    self.copied.begin_list();
                }
                Update::Gap(gap) => self.begin_phase(MirrorPhase::Gap, Some(gap.cause)).await?,
                // Skip a listed pair that the destination already has.
                Update::Put(pair)
                    if self.phase == MirrorPhase::List && self.copied.confirm(&pair) => {}
                Update::Put(pair) => self.stage(&pair, Some(pair.value().clone())).await?,
                Update::Delete(pair) => self.stage(&pair, None).await?,
                Update::Synced(position) => self.complete_revision(position.revision()).await?,
            }

            if let Some(position) = updates.checkpoint() {
                self.complete_revision(position.revision()).await?;
            }
        }
        // The stream ends only after an error.
        std::future::pending().await
    }

    /// Begins a list or a gap. Fails if `cause` is anything but unavailable events, such as a replaced source.
    async fn begin_phase(&mut self, phase: MirrorPhase, cause: Option<Error>) -> Result<()> {
        if let Some(cause) = cause {
            if !matches!(cause.kind(), ErrorKind::Compacted | ErrorKind::TooLarge) {
                return Err(cause);
            }
            eprintln!("some changes are no longer available ({cause}); copying the difference");
        }

        self.phase = phase;
        self.copied_revision = Revision::ZERO;
        self.flush().await
    }

    /// Buffers a change. The changes of one revision are written together, so that they stay atomic if they fit into
    /// one transaction.
    async fn stage(&mut self, pair: &KeyValue, value: Option<Bytes>) -> Result<()> {
        let change = MirroredChange {
            key: pair.key().clone(),
            value,
            revision: pair.mod_revision(),
        };
        self.pending.insert(change.key.clone(), change);

        if self.phase != MirrorPhase::Revision
            && self.pending.len() >= self.max_txn_ops.min(MAX_PENDING)
        {
            self.flush().await?;
        }
        Ok(())
    }

    /// Writes what remains to bring the destination up to `revision`, all of whose changes have arrived.
    async fn complete_revision(&mut self, revision: Revision) -> Result<()> {
        self.flush().await?;
        if self.phase == MirrorPhase::List {
            // Delete last: only the complete list shows which keys are gone.
            self.write(&self.copied.unlisted(revision)).await?;
        }

        // Advance only after the writes. Otherwise a run that continues from `resume_revision` could skip this
        // revision.
        self.copied_revision = revision;
        self.phase = MirrorPhase::Revision;
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        let changes: Vec<_> = std::mem::take(&mut self.pending).into_values().collect();
        self.write(&changes).await
    }

    /// Writes changes of different keys in as few transactions as possible. Retries while the destination is
    /// unavailable.
    async fn write(&mut self, changes: &[MirroredChange]) -> Result<()> {
        let mut rest = changes;
        let mut max_ops = self.max_txn_ops;
        let mut is_reported = false;
        while !rest.is_empty() {
            let (batch, after_batch) = rest.split_at(fitting_changes(rest, max_ops));
            let ops = batch
                .iter()
                .map(|change| self.prefixes.destination_op(change));

            match self.destination.txn().then_all(ops).await {
                Ok(_) => {
                    for change in batch {
                        self.copied.record(change);
                    }
                    self.written.set(self.written.get() + batch.len() as u64);
                    rest = after_batch;
                    is_reported = false;
                }
                Err(error) if batch.len() > 1 && is_txn_too_large(&error) => {
                    max_ops = batch.len() / 2
                }
                // The write may have been applied; repeating it is harmless.
                Err(error) if is_temporary(&error) => {
                    pause_before_retry(&error, &mut is_reported).await
                }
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
    /// Returns the operation that makes a change at the destination, with the key's prefix replaced.
    fn destination_op(&self, change: &MirroredChange) -> Op {
        let suffix = change
            .key
            .strip_prefix(&self.source[..])
            .unwrap_or(&change.key);
        let key = [&self.destination, suffix].concat();
        match &change.value {
            Some(value) => put(key, value.clone()).into(),
            None => delete(key).into(),
        }
    }
}

/// Returns how many of the first changes fit into one transaction, at least one.
fn fitting_changes(changes: &[MirroredChange], max_ops: usize) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for change in changes.iter().take(max_ops) {
        bytes += change.key.len() + change.value.as_ref().map_or(0, Bytes::len);
        if bytes > MAX_TXN_BYTES {
            break;
        }
        count += 1;
    }
    count.max(1)
}

fn is_txn_too_large(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::TooManyOps | ErrorKind::TooLarge)
}

fn is_temporary(error: &Error) -> bool {
    error.is_retryable() || error.may_have_applied()
}

/// Waits before a retry. Reports the error once per outage.
async fn pause_before_retry(error: &Error, is_reported: &mut bool) {
    if !std::mem::replace(is_reported, true) {
        eprintln!("{error:#}; retrying");
    }
    tokio::time::sleep(RETRY_PAUSE).await;
}
