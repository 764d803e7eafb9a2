//! Compares the copy with the source.
//!
//! A source that was restored from a backup can reuse revisions for different changes, and neither its cluster id nor
//! its term shows that reliably. Only an unbroken watch rules it out, since the store of a running member never goes
//! back. So a relay compares its whole copy whenever its watch starts or resumes. Until then, it forwards linearizable
//! reads to the source.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use stentor_client::ErrorKind;
use stentor_mvcc::internal::ProgressLog;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{KeyInterval, Revision};
use stentor_state::StateView;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::copy::CopyError;
use crate::list::AttemptError;
use crate::pair::{to_client_range, to_wire};
use crate::relay::Relay;

/// Number of keys that are compared at one revision.
const PART_KEYS: usize = 1_000;

/// Number of recent changes that are compared first.
const RECENT_CHANGES: usize = 64;

/// Maximum number of concurrent reads of recent changes.
const CONCURRENT_READS: usize = 16;

/// Time for which a requested comparison runs without pauses. Copying of changes waits this long for it.
pub(crate) const FULL_SPEED_TIME: Duration = Duration::from_secs(3);

/// Average time between routine comparisons.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Pause after each part of a routine comparison, as a multiple of the time that the part has taken.
const ROUTINE_PAUSE_FACTOR: u32 = 9;

/// Delay before a retry.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Reason why the copy is not known to equal the source.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VerifyError {
    /// Describes the first difference.
    #[error("the copy differs from the source in {0}")]
    Differs(String),
    #[error(transparent)]
    Source(#[from] stentor_client::Error),
    #[error(transparent)]
    Store(#[from] stentor_mvcc::Error),
}

impl VerifyError {
    /// Converts the error of a comparison that began at `revision`, and logs a difference.
    pub(crate) fn into_attempt_error(self, relay: &Relay, revision: Revision) -> AttemptError {
        match self {
            VerifyError::Differs(_) => {
                warn!("{self}");
                if relay.revision() > revision {
                    warn!(%revision, "the changes after this revision were copied while the source already differed");
                }
                CopyError::Restored(revision).into()
            }
            VerifyError::Source(error) => error.into(),
            VerifyError::Store(error) => CopyError::Halted(error.into()).into(),
        }
    }
}

/// Tracks whether the copy is known to equal the source.
#[derive(Default)]
pub(crate) struct Verification(watch::Sender<Comparisons>);

/// Requests for a comparison, by serial number. One comparison completes all requests that were made before it began.
#[derive(Clone, Copy, Default)]
struct Comparisons {
    requested: u64,
    completed: u64,
    /// The request that must be completed before the copy can be relied on; `None` while the source isn't watched.
    needed: Option<u64>,
}

impl Comparisons {
    fn is_verified(&self) -> bool {
        self.needed.is_some_and(|needed| self.completed >= needed)
    }

    /// Returns the reason for a comparison that begins in this state.
    fn reason(&self) -> ComparisonReason {
        if self.requested == self.completed {
            ComparisonReason::Routine
        } else {
            ComparisonReason::Requested
        }
    }

    /// Returns whether a comparison that began in the state `state_at_start` must start again: because the watch was
    /// interrupted, or because a request shouldn't wait for a slow routine comparison.
    fn supersedes(&self, state_at_start: &Comparisons) -> bool {
        let has_new_request = self.requested > state_at_start.requested;
        self.needed != state_at_start.needed
            || (state_at_start.reason() == ComparisonReason::Routine && has_new_request)
    }
}

/// Reason for a comparison of all keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ComparisonReason {
    /// The interval has passed. No client waits for the result.
    Routine,
    Requested,
}

impl Verification {
    /// Returns whether the copy was found equal to the source since the current watch began.
    pub(crate) fn is_verified(&self) -> bool {
        self.0.borrow().is_verified()
    }

    /// Returns whether the source is watched, but the copy has yet to be verified.
    pub(crate) fn is_pending(&self) -> bool {
        let state = *self.0.borrow();
        state.needed.is_some() && !state.is_verified()
    }

    /// Waits until the copy is verified. Cancel safe.
    pub(crate) async fn wait_until_verified(&self) {
        self.wait_for(Comparisons::is_verified).await;
    }

    /// Records that the source is no longer watched.
    pub(crate) fn interrupted(&self) {
        self.0.send_modify(|state| state.needed = None);
    }

    /// Records that the source is watched again. It may have been restored in the meantime, so this requests a
    /// comparison.
    pub(crate) fn watch_resumed(&self) {
        self.0.send_modify(|state| {
            state.requested += 1;
            state.needed = Some(state.requested);
        });
    }

    /// Records that the source has been watched since the copy was listed.
    pub(crate) fn listed(&self) {
        self.0
            .send_modify(|state| state.needed = Some(state.completed));
    }

    /// Requests another comparison and waits for it. Returns false if the source isn't watched, or differs from the
    /// copy. Cancel safe.
    pub(crate) async fn compare_again(&self) -> bool {
        self.0.send_modify(|state| state.requested += 1);
        let requested = self.0.borrow().requested;
        self.wait_for(|state| state.needed.is_none() || state.completed >= requested)
            .await
            .is_verified()
    }

    async fn wait_for(&self, condition: impl FnMut(&Comparisons) -> bool) -> Comparisons {
        // The sender lives as long as `self`.
        self.0
            .subscribe()
            .wait_for(condition)
            .await
            .map(|state| *state)
            .unwrap_or_default()
    }
}

/// Compares the copy on request, and otherwise about once per [`INTERVAL`]. Returns only if it differs or can't be
/// read.
pub(crate) fn run(relay: &Relay) -> BoxFuture<'_, CopyError> {
    let verification = &relay.verification;
    let random = &relay.node().local.environment.random;
    Box::pin(async move {
        loop {
            // Randomize the interval, so that relays that started together don't all compare at once.
            let interval = INTERVAL / 2 + Duration::from_secs(random() % INTERVAL.as_secs());
            let requested = verification.wait_for(|state| state.requested > state.completed);
            let _ = timeout(interval, requested).await;

            // A comparison begins only while the source is watched.
            let state_at_start = verification.wait_for(|state| state.needed.is_some()).await;
            let result = tokio::select! {
                biased;
                _ = verification.wait_for(|state| state.supersedes(&state_at_start)) => continue,
                result = compare_all(relay, state_at_start.reason()) => result,
            };
            if let Err(error) = result {
                return error;
            }

            verification
                .0
                .send_modify(|state| state.completed = state_at_start.requested);
            relay.metrics.verifications.inc();
        }
    })
}

/// Compares all keys, with retries. The pauses grow with the time that the source takes to respond, so that many relays
/// leave it room for its other clients.
async fn compare_all(relay: &Relay, reason: ComparisonReason) -> Result<(), CopyError> {
    let start = Instant::now();
    let revision = relay.revision();
    let mut next_key = Some(relay.source().first_key());
    let progress = ProgressLog::new(
        "comparing the copy with the source",
        "keys",
        relay.node().view().keys(),
    );

    while let Some(from) = next_key.clone() {
        let part_started_at = Instant::now();
        match compare_part(relay, from).await {
            Ok(next_part_key) => {
                next_key = next_part_key;
                // A routine comparison delays no client, so its progress isn't worth logging.
                if reason == ComparisonReason::Requested {
                    progress.add(PART_KEYS as u64);
                }
            }
            Err(error) => wait_to_retry(error.into_attempt_error(relay, revision)).await?,
        }

        if next_key.is_none() {
            break;
        }
        match reason {
            ComparisonReason::Routine => {
                sleep(part_started_at.elapsed() * ROUTINE_PAUSE_FACTOR).await
            }
            ComparisonReason::Requested if start.elapsed() < FULL_SPEED_TIME => {}
            ComparisonReason::Requested => sleep(part_started_at.elapsed()).await,
        }
    }

    info!(
        keys = relay.node().view().keys(),
        seconds = start.elapsed().as_secs_f64(),
        "the copy matches the source"
    );
    Ok(())
}

/// Pauses after a failure of the source. Any other error ends the comparison.
async fn wait_to_retry(error: AttemptError) -> Result<(), CopyError> {
    match error {
        AttemptError::Copy(error) => return Err(error),
        // A compaction needs no warning, since the next attempt uses a later revision.
        AttemptError::Source(error) if error.kind() == ErrorKind::Compacted => {}
        AttemptError::Source(error) => warn!(
            error = format_args!("{error:#}"),
            "can't compare the copy with the source: retrying"
        ),
    }

    sleep(RETRY_DELAY).await;
    Ok(())
}

/// Compares some keys, beginning at `from`. Returns where the next part begins, if there is one.
///
/// Each part uses the newest revision of the copy, so a compaction can't overtake a long comparison. The request names
/// the end of the part, since etcd visits all keys of a range even with a limit.
async fn compare_part(relay: &Relay, from: Bytes) -> Result<Option<Bytes>, VerifyError> {
    let view = relay.node().view();
    let prefix = relay.source().prefix();
    let copied = if prefix.is_empty() {
        KeyInterval::all()
    } else {
        KeyInterval::prefix(prefix.clone())
    };
    let (_, end) = copied.to_wire();

    // One additional key shows where the next part begins.
    let request = RangeRequest {
        key: from.clone(),
        range_end: end.clone(),
        limit: PART_KEYS as i64 + 1,
        keys_only: true,
        ..RangeRequest::default()
    };
    let mut local_keys = read(relay, &view, move |view| Ok(view.range(&request)?.kvs)).await?;
    let next_part_key = local_keys.get(PART_KEYS).map(|pair| pair.key.clone());
    local_keys.truncate(PART_KEYS);

    let part = KeyInterval::from_wire(from, next_part_key.clone().unwrap_or(end));
    let list = relay.source().client().list(to_client_range(&part));
    let mut pages = list.at(view.revision()).pages();
    let mut local_keys = local_keys.into_iter();
    while let Some(page) = pages.next().await {
        let page: Vec<_> = page?.iter().map(to_wire).collect();
        compare_keys(&mut local_keys, &page)?;
        read(relay, &view, move |view| compare_page(view, &page)).await?;
    }

    match local_keys.next() {
        Some(extra) => Err(differs_in(&extra.key)),
        None => Ok(next_part_key),
    }
}

/// Checks that the next keys of the copy equal those of a page from the source, with the same `mod_revision`.
fn compare_keys(
    ours: &mut impl Iterator<Item = KeyValue>,
    page: &[KeyValue],
) -> Result<(), VerifyError> {
    for theirs in page {
        match ours.next() {
            Some(pair) if pair.key == theirs.key && pair.mod_revision == theirs.mod_revision => {}
            Some(pair) if pair.key < theirs.key => return Err(differs_in(&pair.key)),
            _ => return Err(differs_in(&theirs.key)),
        }
    }
    Ok(())
}

/// Compares a page from the source with the copy, including the values. Uses one range, which unlike single lookups
/// reads from disk in parallel.
fn compare_page(view: &StateView, theirs: &[KeyValue]) -> Result<(), VerifyError> {
    let Some((first, last)) = theirs.first().zip(theirs.last()) else {
        return Ok(());
    };

    let request = RangeRequest {
        key: first.key.clone(),
        range_end: [&last.key[..], &[0]].concat().into(),
        ..RangeRequest::default()
    };
    let ours = view.range(&request)?.kvs;

    for (at, pair) in theirs.iter().enumerate() {
        if ours.get(at) != Some(pair) {
            return Err(differs_in(&pair.key));
        }
    }
    Ok(())
}

/// Compares the newest changes, since a restore loses them first. This finds most restores at once, before a change of
/// the restored source gets into the copy.
pub(crate) fn compare_recent_changes(relay: &Relay) -> BoxFuture<'_, Result<(), VerifyError>> {
    Box::pin(async move {
        let view = relay.node().view();
        let changed = read(relay, &view, recently_changed).await?;

        let comparisons: Vec<_> = changed
            .into_iter()
            .map(|(key, at)| compare_key(relay, &view, key, at).boxed())
            .collect();
        stream::iter(comparisons)
            .buffered(CONCURRENT_READS)
            .try_collect()
            .await
    })
}

/// Returns the keys of the newest changes, each with the revision at which it should be compared.
fn recently_changed(view: &StateView) -> Result<Vec<(Bytes, Revision)>, VerifyError> {
    let oldest_readable = view.compacted().unwrap_or_default();
    let oldest_recent = view
        .skips()
        .step(view.revision(), 1 - RECENT_CHANGES as i64);
    let records = view.history(oldest_recent.max(oldest_readable), view.revision())?;

    let mut changed = Vec::new();
    for record in records.take(RECENT_CHANGES) {
        let record = record?;

        // For a delete, compare the revision before it. That the key is missing afterwards would also be true of a
        // source that never had it.
        let at = if record.is_delete() {
            record.id.revision.previous()
        } else {
            record.id.revision
        };
        if at >= oldest_readable {
            // The key is copied, so that it doesn't keep the value in memory.
            changed.push((Bytes::copy_from_slice(record.key()), at));
        }
    }
    Ok(changed)
}

/// Compares a key at a revision, unless the source has compacted that revision.
async fn compare_key(
    relay: &Relay,
    view: &StateView,
    key: Bytes,
    at: Revision,
) -> Result<(), VerifyError> {
    let theirs = match relay.source().client().get(key.clone()).at(at).await {
        Err(error) if error.kind() == ErrorKind::Compacted => return Ok(()),
        theirs => theirs?.as_ref().map(to_wire),
    };

    if view.pair_at(&key, at)? != theirs {
        return Err(differs_in(&key));
    }
    Ok(())
}

/// Reads the copy on a thread that may block.
async fn read<T: Send + 'static>(
    relay: &Relay,
    view: &StateView,
    read: impl FnOnce(&StateView) -> Result<T, VerifyError> + Send + 'static,
) -> Result<T, VerifyError> {
    let view = view.clone();
    relay.blocking(move || read(&view)).await
}

fn differs_in(key: &[u8]) -> VerifyError {
    VerifyError::Differs(format!("the key {}", key.escape_ascii()))
}
