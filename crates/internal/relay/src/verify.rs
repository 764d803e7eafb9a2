//! Compares the copy with the source.
//!
//! A source that was restored from a backup can reuse revisions for different changes, and neither its cluster id nor
//! its term shows that reliably. An unbroken watch does: the store of a running member never goes back. So a relay
//! compares its whole copy whenever its watch starts or resumes. Until it has done so, the source serves linearizable
//! reads.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use stentor_client::ErrorKind;
use stentor_mvcc::internal::ProgressLog;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{KeyInterval, Revision};
use stentor_state::View;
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

/// Time for which a comparison runs without pauses. Changes of the source wait for as long.
pub(crate) const FULL_SPEED_TIME: Duration = Duration::from_secs(3);

/// Average time between routine comparisons.
const INTERVAL: Duration = Duration::from_secs(3600);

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
    pub(crate) fn of_attempt(self, relay: &Relay, revision: Revision) -> AttemptError {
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

/// Numbers of comparisons. A comparison counts for all requests that were made before it began.
#[derive(Clone, Copy, Default)]
struct Comparisons {
    requested: u64,
    completed: u64,
    /// The comparison after which the copy can be relied on; `None` while the source isn't watched.
    needed: Option<u64>,
}

impl Comparisons {
    fn is_verified(&self) -> bool {
        self.needed.is_some_and(|needed| self.completed >= needed)
    }
}

impl Verification {
    /// Returns whether the copy has equalled the source since the current watch began.
    pub(crate) fn is_verified(&self) -> bool {
        self.0.borrow().is_verified()
    }

    /// Returns whether the copy is being compared, and can't be relied on until then.
    pub(crate) fn is_pending(&self) -> bool {
        let now = *self.0.borrow();
        now.needed.is_some() && !now.is_verified()
    }

    /// Waits until the copy is verified. Cancel safe.
    pub(crate) async fn verified(&self) {
        self.wait_for(Comparisons::is_verified).await;
    }

    /// Records that the source is no longer watched.
    pub(crate) fn interrupted(&self) {
        self.0.send_modify(|now| now.needed = None);
    }

    /// Records that the source is watched again, and may have been restored before.
    pub(crate) fn resumed(&self) {
        self.0.send_modify(|now| {
            now.requested += 1;
            now.needed = Some(now.requested);
        });
    }

    /// Records that the source has been watched since the copy was listed.
    pub(crate) fn listed(&self) {
        self.0.send_modify(|now| now.needed = Some(now.completed));
    }

    /// Compares the copy once more. Returns false if the source isn't watched, or if they differ. Cancel safe.
    pub(crate) async fn repeat(&self) -> bool {
        self.0.send_modify(|now| now.requested += 1);
        let requested = self.0.borrow().requested;
        self.wait_for(|now| now.needed.is_none() || now.completed >= requested)
            .await
            .is_verified()
    }

    async fn wait_for(&self, condition: impl FnMut(&Comparisons) -> bool) -> Comparisons {
        // The sender lives as long as `self`.
        self.0
            .subscribe()
            .wait_for(condition)
            .await
            .map(|now| *now)
            .unwrap_or_default()
    }
}

/// Compares the copy whenever that is requested, and from time to time. Returns if there is a difference.
pub(crate) fn run(relay: &Relay) -> BoxFuture<'_, CopyError> {
    let verification = &relay.verification;
    let random = &relay.node().local.environment.random;
    Box::pin(async move {
        loop {
            // Relays that have started together don't compare together.
            let interval = INTERVAL / 2 + Duration::from_secs(random() % INTERVAL.as_secs());
            let _ = timeout(
                interval,
                verification.wait_for(|now| now.requested > now.completed),
            )
            .await;
            let begun = verification.wait_for(|now| now.needed.is_some()).await;
            let is_routine = begun.requested == begun.completed;
            let is_outdated = |now: &Comparisons| {
                now.needed != begun.needed || is_routine && now.requested > begun.requested
            };
            tokio::select! {
                biased;
                _ = verification.wait_for(is_outdated) => continue,
                compared = compare_all(relay, is_routine) => if let Err(error) = compared {
                    return error;
                },
            }
            verification
                .0
                .send_modify(|now| now.completed = begun.requested);
            relay.metrics.verifications.inc();
        }
    })
}

/// Compares all keys, with retries. The pauses grow with the time that the source takes to respond, so that many relays
/// leave it room for its other clients.
async fn compare_all(relay: &Relay, is_routine: bool) -> Result<(), CopyError> {
    let start = Instant::now();
    let revision = relay.revision();
    let mut next = Some(relay.source().first_key());
    let progress = ProgressLog::new(
        "comparing the copy with the source",
        "keys",
        relay.node().view().keys(),
    );
    while let Some(from) = next.clone() {
        let begun = Instant::now();
        match compare_part(relay, from)
            .await
            .map_err(|error| error.of_attempt(relay, revision))
        {
            Ok(rest) => {
                next = rest;
                // A routine comparison delays no client.
                if !is_routine {
                    progress.add(PART_KEYS as u64);
                }
            }
            Err(AttemptError::Source(error)) => {
                // The next attempt uses a later revision.
                if error.kind() != ErrorKind::Compacted {
                    warn!(
                        error = format_args!("{error:#}"),
                        "can't compare the copy with the source: retrying"
                    );
                }
                sleep(RETRY_DELAY).await;
            }
            Err(AttemptError::Copy(error)) => return Err(error),
        }
        if next.is_some() && (is_routine || start.elapsed() >= FULL_SPEED_TIME) {
            sleep(begun.elapsed() * if is_routine { 9 } else { 1 }).await;
        }
    }
    info!(
        keys = relay.node().view().keys(),
        seconds = start.elapsed().as_secs_f64(),
        "the copy matches the source"
    );
    Ok(())
}

/// Compares some keys, beginning at `from`. Returns where the next part begins, if there is one.
///
/// Each part uses the newest revision of the copy, so a compaction can't overtake a long comparison. The request names
/// the end of the part, since etcd visits all keys of a range even with a limit.
async fn compare_part(relay: &Relay, from: Bytes) -> Result<Option<Bytes>, VerifyError> {
    let view = relay.node().view();
    let prefix = relay.source().prefix();
    let (_, end) = if prefix.is_empty() {
        KeyInterval::all()
    } else {
        KeyInterval::prefix(prefix.clone())
    }
    .to_wire();
    let key = from.clone();
    let range_end = end.clone();
    let limit = PART_KEYS as i64 + 1;
    let request = RangeRequest {
        key,
        range_end,
        limit,
        keys_only: true,
        ..RangeRequest::default()
    };
    let mut ours = read(relay, &view, move |view| Ok(view.range(&request)?.kvs)).await?;
    let next = ours.get(PART_KEYS).map(|pair| pair.key.clone());
    ours.truncate(PART_KEYS);
    let part = KeyInterval::from_wire(from, next.clone().unwrap_or(end));
    let mut pages = relay
        .source()
        .client()
        .list(to_client_range(&part))
        .at(view.revision())
        .pages();
    let mut ours = ours.into_iter();
    while let Some(page) = pages.next().await {
        let page: Vec<_> = page?.iter().map(to_wire).collect();
        for theirs in &page {
            match ours.next() {
                Some(pair)
                    if pair.key == theirs.key && pair.mod_revision == theirs.mod_revision => {}
                Some(pair) if pair.key < theirs.key => return Err(differs_in(&pair.key)),
                _ => return Err(differs_in(&theirs.key)),
            }
        }
        read(relay, &view, move |view| compare_page(view, &page)).await?;
    }
    ours.next()
        .map_or(Ok(next), |extra| Err(differs_in(&extra.key)))
}

/// Compares the pairs of consecutive keys. Unlike single lookups, a range reads them from disk in parallel.
fn compare_page(view: &View, theirs: &[KeyValue]) -> Result<(), VerifyError> {
    let Some((first, last)) = theirs.first().zip(theirs.last()) else {
        return Ok(());
    };
    let range_end = [&last.key[..], &[0]].concat().into();
    let ours = view
        .range(&RangeRequest {
            key: first.key.clone(),
            range_end,
            ..RangeRequest::default()
        })?
        .kvs;
    let different = theirs
        .iter()
        .enumerate()
        .find(|(at, pair)| ours.get(*at) != Some(pair));
    different.map_or(Ok(()), |(_, pair)| Err(differs_in(&pair.key)))
}

/// Compares the newest changes, since a restore loses them first. This finds most restores at once, before a change of
/// the restored source gets into the copy.
pub(crate) fn recent_changes(relay: &Relay) -> BoxFuture<'_, Result<(), VerifyError>> {
    let changed = |view: &View| {
        let oldest =
            Revision::new(view.revision().get() + 1 - RECENT_CHANGES as i64).unwrap_or_default();
        let floor = view.compacted().unwrap_or_default();
        let mut changes = Vec::new();
        for record in view
            .history(oldest.max(floor), view.revision())?
            .take(RECENT_CHANGES)
        {
            let record = record?;
            // A deleted key is also missing in a source that never had it.
            let at = if record.is_delete() {
                record.id.revision.previous()
            } else {
                record.id.revision
            };
            // A copy of the key doesn't keep the value in memory.
            changes.extend((at >= floor).then(|| (Bytes::copy_from_slice(record.key()), at)));
        }
        Ok(changes)
    };
    Box::pin(async move {
        let view = relay.node().view();
        let compare = |(key, at): (Bytes, Revision)| {
            let view = view.clone();
            async move {
                let theirs = match relay.source().client().get(key.clone()).at(at).await {
                    Err(error) if error.kind() == ErrorKind::Compacted => return Ok(()),
                    theirs => theirs?.as_ref().map(to_wire),
                };
                if view.pair_at(&key, at)? == theirs {
                    Ok(())
                } else {
                    Err(differs_in(&key))
                }
            }
            .boxed()
        };
        let comparisons: Vec<_> = read(relay, &view, changed)
            .await?
            .into_iter()
            .map(compare)
            .collect();
        stream::iter(comparisons)
            .buffered(CONCURRENT_READS)
            .try_collect()
            .await
    })
}

/// Reads the copy on a thread that may block.
async fn read<T: Send + 'static>(
    relay: &Relay,
    view: &View,
    read: impl FnOnce(&View) -> Result<T, VerifyError> + Send + 'static,
) -> Result<T, VerifyError> {
    let view = view.clone();
    relay.blocking(move || read(&view)).await
}

fn differs_in(key: &[u8]) -> VerifyError {
    VerifyError::Differs(format!("the key {}", key.escape_ascii()))
}
