//! Keeps the local store up to date with the source: by a list, and then by a watch that never ends.

use std::convert::Infallible;
use std::time::Duration;

use futures::FutureExt as _;
use stentor_client::request::ReadPoint;
use stentor_client::{Batch, Error, ErrorKind, Interruption, Watch, WatchControl, WatchItem};
use stentor_conventions::bug;
use stentor_mvcc::check::is_possible_change;
use stentor_node::{Halt, ProposeError};
use stentor_proto::mvccpb::Event;
use stentor_proto::storagepb::Relayed;
use stentor_proto::{EtcdError, Revision};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::lag::MAX_SILENCE;
use crate::list::{
    AttemptError, ENTRY_BYTES, InitialList, ListStart, Listed, batches, revision_of,
};
use crate::pair::event_to_wire;
use crate::relay::Relay;
use crate::verify::{self, FULL_SPEED_TIME};
use crate::{compaction, epochs, prefix};

/// Delay before a retry. The client has its own retries, so a failure that gets here needs time or an operator.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum time for which a starting relay delays copying changes until its copy is verified. It is far below the five
/// minutes of history that Kubernetes keeps.
const MAX_VERIFICATION_WAIT: Duration = Duration::from_secs(30);

/// Reason why a relay can't continue its copy.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The source has compacted changes that the relay lacks.
    #[error(
        "the source has compacted changes that this relay has not copied: a new copy is needed"
    )]
    Compacted,
    /// The source was restored from a backup, or is another cluster.
    #[error("the source has another history than this copy, so a new copy is needed: {0:#}")]
    Replaced(Error),
    /// The source has moved from etcd to Stentor. The copy stays valid, but the member must restart with the new id.
    #[error("the source was migrated, and continues as cluster {cluster_id:x}")]
    Migrated {
        /// Id of the new cluster.
        cluster_id: u64,
    },
    /// The keys differ, most likely because the source was restored from a backup and has reached the same revision.
    #[error(
        "the source differs from what this relay has copied up to revision {0}, so a new copy is needed: the source \
         was restored from a backup, or one of them is damaged"
    )]
    Restored(Revision),
    /// The first copy was interrupted by a restart.
    #[error("this relay was stopped before its first copy was complete: a new copy is needed")]
    Incomplete,
    /// The source sent a change that this version doesn't know.
    #[error("the source sends a kind of event that this version doesn't know: run a newer version")]
    UnknownEvent,
    /// The source sent a change that no store can have made.
    #[error(
        "the source sends a change at revision {0} without a key, or with an impossible version or create revision: \
         check that the source is etcd or Stentor, and that its data is intact"
    )]
    ImpossibleChange(i64),
    /// The temporary file of the first copy can't be written or read.
    #[error(
        "can't use a temporary file in --data-dir, which needs room for twice the source's data: {0}"
    )]
    Spool(#[source] std::io::Error),
    /// The local store can't be written.
    #[error(transparent)]
    Halted(#[from] Halt),
    /// The local member refuses the changes, for example because it is stopping.
    #[error("the local store refuses the changes of the source: {0}")]
    Refused(ProposeError),
}

impl CopyError {
    /// Returns whether the relay can continue with an empty store.
    pub fn needs_new_copy(&self) -> bool {
        matches!(
            self,
            Self::Compacted | Self::Replaced(_) | Self::Restored(_) | Self::Incomplete
        )
    }
}

/// What preceded a watch of the source, which determines how much must be verified.
#[derive(Clone, Copy, PartialEq)]
enum WatchStart {
    /// The source was just listed, so no comparison of all keys is needed.
    AfterList,
    /// The source wasn't watched for a while, and may have been restored.
    AfterInterruption,
}

/// Copies all changes until an error makes that impossible.
pub(crate) async fn run(relay: &Relay) -> Result<Infallible, CopyError> {
    // First let the local member apply its log, so that the store has everything that was copied before the last stop.
    relay.node().leadership.caught_up().await?;

    // The first copy ends with a compaction, so a compacted store is complete.
    let listed = match relay.node().view().compacted() {
        Some(_) => Listed::default(),
        None => Box::pin(first_copy(relay)).await?,
    };

    tokio::select! {
        failed = copy_all_changes(relay, listed) => failed,
        never = become_ready_then_compact(relay) => Ok(never),
    }
}

/// Marks the relay as ready once its copy is current, verified and watched. Then follows the source's compactions.
async fn become_ready_then_compact(relay: &Relay) -> Infallible {
    catch_up(relay).await;
    if !relay.source().has_waiting_clients {
        relay.verification.wait_until_verified().await;
    }
    // The sender lives as long as the relay.
    let _ = relay.status().wait_for(|status| status.is_connected).await;
    relay.set_ready();

    compaction::run(relay).await
}

/// Copies all keys of the source into the empty store.
async fn first_copy(relay: &Relay) -> Result<Listed, CopyError> {
    // The store already has relayed changes, but no complete copy.
    if relay.node().view().is_relay() {
        return Err(CopyError::Incomplete);
    }

    info!("copying all keys of the source");
    let mut start = ListStart::WithHistory;
    let list = loop {
        match InitialList::read(relay, start).await {
            Ok(list) => break list,
            // The source was compacted meanwhile. The newest revision will stay readable for longer than older ones.
            Err(AttemptError::Source(error)) if error.kind() == ErrorKind::Compacted => {
                start = ListStart::Newest
            }
            Err(AttemptError::Source(error)) => pause_or_fail(relay, error).await?,
            Err(AttemptError::Copy(error)) => return Err(error),
        }
    };

    let listed = list.apply().await?;
    relay.metrics.lists.inc();
    info!(
        revision = relay.revision().get(),
        "copied all keys, continuing with later changes"
    );
    Ok(listed)
}

/// Waits until the copy has everything that the source has now.
async fn catch_up(relay: &Relay) {
    let cluster_id = relay.node().identity().cluster_id;
    loop {
        match relay.source().newest().await {
            Ok(newest)
                if newest.cluster_id() == cluster_id && newest.revision() >= relay.revision() =>
            {
                return relay.reached(newest.revision()).await;
            }
            // Retry silently: `copy_all_changes` meets the same problem, and reports it.
            _ => sleep(RETRY_DELAY).await,
        }
    }
}

/// Copies changes, with a new watch whenever one ends.
async fn copy_all_changes(relay: &Relay, mut listed: Listed) -> Result<Infallible, CopyError> {
    loop {
        let opened = match listed.watch.take() {
            Some(watch) => Ok(watch),
            None => watch(relay, relay.revision()).await,
        };
        let watch_start = match listed.at.take() {
            Some(listed_at) if listed_at.elapsed() < FULL_SPEED_TIME => WatchStart::AfterList,
            _ => WatchStart::AfterInterruption,
        };

        let Err(ended) = match opened {
            Ok(mut watch) => tokio::select! {
                never = prefix::request_progress(relay, watch.control()) => match never {},
                never = check_watched_member(relay, watch.control()) => match never {},
                ended = copy_changes(relay, &mut watch, watch_start) => ended,
            },
            Err(error) => Err(error.into()),
        };

        relay.verification.interrupted();
        relay.set_connected(false);
        match ended {
            AttemptError::Source(error) => pause_or_fail(relay, error).await?,
            AttemptError::Copy(error) => return Err(error),
        }
    }
}

/// Has the watched member checked whenever the copy is left behind. Otherwise the watch would stay with a silent member
/// until a ping times out, and with a relay that has lost its own source for a minute.
///
/// Being behind is no reason to move by itself: each move costs a comparison of all keys, and a large response that
/// needs long on a slow link would start again for ever.
async fn check_watched_member(relay: &Relay, watch: WatchControl) -> Infallible {
    loop {
        relay.left_behind.notified().await;
        watch.check_member(MAX_SILENCE);
    }
}

/// Watches the changes after a revision. Waits while the source is unavailable.
pub(crate) async fn watch(relay: &Relay, after: Revision) -> Result<Watch, Error> {
    let node = relay.node();
    let seen = ReadPoint::in_cluster(after, node.identity().cluster_id)
        .in_epoch(node.store().epoch_of(after));
    let keys = prefix::watched_keys(relay.source()).await;
    let watch = relay.source().client().watch(keys).after(seen);

    // Backpressure also gives the watch its own stream. On a shared stream, watchers of clients could delay its
    // progress notifications.
    watch
        .backpressure_with_large_window()
        .progress()
        .notices()
        .ready_timeout(None)
        .await
}

/// Checks that the source was not restored from a backup, before its changes are copied.
///
/// Compares the newest changes at once, and waits a limited time for the comparison of all keys. For a large copy, that
/// continues in the background: waiting would delay clients, and the source would compact the changes that are still to
/// be copied.
async fn check_not_restored(relay: &Relay, watch_start: WatchStart) -> Result<(), AttemptError> {
    verify::compare_recent_changes(relay)
        .await
        .map_err(|error| error.into_attempt_error(relay, relay.revision()))?;

    if watch_start == WatchStart::AfterList {
        relay.verification.listed();
        return Ok(());
    }

    relay.verification.watch_resumed();
    let started_at = Instant::now();
    loop {
        if !relay.source().has_revision(relay.revision()).await? {
            // The copy can't be compared, since the source no longer knows what it had at this revision.
            return Err(CopyError::Compacted.into());
        }

        if relay.source().has_waiting_clients && !relay.status().borrow().is_ready {
            return Ok(());
        }

        let is_verified = timeout(FULL_SPEED_TIME, relay.verification.wait_until_verified())
            .await
            .is_ok();
        if is_verified
            || relay.status().borrow().is_ready
            || started_at.elapsed() >= MAX_VERIFICATION_WAIT
        {
            return Ok(());
        }
    }
}

/// Copies changes until the watch ends.
async fn copy_changes(
    relay: &Relay,
    watch: &mut Watch,
    watch_start: WatchStart,
) -> Result<Infallible, AttemptError> {
    check_not_restored(relay, watch_start).await?;
    if watch_start != WatchStart::AfterList {
        epochs::copy_current(relay, relay.revision()).await?;
    }
    relay.set_connected(true);

    let mut changes = PendingChanges::default();
    loop {
        // Wait only for the first change, and then add whatever has already arrived, up to one log entry. `None` means
        // that it is time to apply them.
        let received = if changes.revision == Revision::ZERO {
            Some(watch.next().await)
        } else if changes.bytes < ENTRY_BYTES {
            watch.next().now_or_never()
        } else {
            None
        };
        let Some(item) = received else {
            changes.apply(relay, watch.epoch()).await?;
            continue;
        };

        match item {
            Some(Ok(WatchItem::Events(batch))) => {
                relay.record_source_revision(batch.revision());
                changes.add(batch, relay.source().prefix())?;
            }
            Some(Ok(WatchItem::Progress(revision))) => {
                relay.record_source_revision(revision);
                changes.revision = changes.revision.max(revision);
            }
            Some(Ok(WatchItem::Interrupted(interruption))) => {
                report_interruption(relay, &interruption)
            }
            Some(Ok(WatchItem::Resumed { endpoint, gap, .. })) => {
                changes.apply(relay, watch.epoch()).await?;
                check_not_restored(relay, WatchStart::AfterInterruption).await?;
                relay.set_connected(true);
                info!(%endpoint, gap_seconds = gap.as_secs_f64(), "copying from the source again");
            }
            Some(Ok(_)) => {}
            ended => {
                relay.verification.interrupted();
                changes.apply(relay, watch.epoch()).await?;
                ended.transpose()?;
                return Err(ended_without_error().into());
            }
        }
    }
}

/// Records that the watch of the source is interrupted. The client resumes it by itself.
fn report_interruption(relay: &Relay, interruption: &Interruption) {
    relay.verification.interrupted();

    if let Interruption::Broken { error, .. } = interruption {
        relay.metrics.interruptions.inc();
        relay.set_connected(false);
        warn!(
            error = format_args!("{error:#}"),
            revision = relay.revision().get(),
            "lost the source: serving older data"
        );
    }
}

/// Reports a watch that ended without an error. That is a bug: only a cancelled watch ends like that, and the relay
/// never cancels its watch.
pub(crate) fn ended_without_error() -> CopyError {
    Halt::from(bug!("the watch of the source has ended without an error")).into()
}

/// Changes that were received, but not applied yet.
#[derive(Default)]
pub(crate) struct PendingChanges {
    pub(crate) events: Vec<Event>,
    /// Size of keys and values.
    pub(crate) bytes: usize,
    /// Revision up to which the changes are complete; zero if nothing was received.
    pub(crate) revision: Revision,
}

impl PendingChanges {
    /// Adds the events of a batch whose keys have the prefix.
    pub(crate) fn add(&mut self, batch: Batch, prefix: &[u8]) -> Result<(), CopyError> {
        self.revision = batch.revision();

        for event in batch {
            if !event.kv().key().starts_with(prefix) {
                continue;
            }
            self.bytes += event.kv().key().len() + event.kv().value().len();
            let event = event_to_wire(event).ok_or(CopyError::UnknownEvent)?;
            self.events.push(event);
        }
        Ok(())
    }

    /// Moves the changes into the local store. They are part of the history of `epoch`.
    async fn apply(&mut self, relay: &Relay, epoch: u64) -> Result<(), AttemptError> {
        let PendingChanges {
            events, revision, ..
        } = std::mem::take(self);
        if revision <= relay.revision() {
            return Ok(());
        }
        epochs::copy(relay, epoch, revision).await?;
        relay.metrics.events.inc_by(events.len() as u64);

        let mut batches = batches(events.into_iter(), ENTRY_BYTES);
        let mut events = batches.next().unwrap_or_default();
        for next in batches {
            apply(relay, entry_up_to_last_event(events)).await?;
            events = next;
        }

        // The last entry advances the copy to `revision`, which may lie beyond its events. So it is needed even without
        // events.
        let last = Relayed {
            revision: revision.get(),
            events,
            ..Relayed::default()
        };
        Ok(apply(relay, last).await?)
    }
}

/// Returns a log entry that advances the copy to the revision of the last event.
pub(crate) fn entry_up_to_last_event(events: Vec<Event>) -> Relayed {
    Relayed {
        revision: events.last().map_or(0, revision_of),
        events,
        ..Relayed::default()
    }
}

/// Applies changes to the local store. Retries if the outcome is unknown, since applying them twice is harmless.
pub(crate) async fn apply(relay: &Relay, changes: Relayed) -> Result<(), CopyError> {
    // Check before writing to the log, where an impossible change would halt the member at every start.
    if let Some(event) = changes
        .events
        .iter()
        .find(|event| !is_possible_change(event))
    {
        return Err(CopyError::ImpossibleChange(revision_of(event)));
    }

    loop {
        let error = match relay.node().writes.apply_relayed(changes.clone()).await {
            Ok(_) => return Ok(()),
            Err(ProposeError::Halted(halt)) if !halt.is_transient() => return Err(halt.into()),
            Err(error @ ProposeError::Etcd(EtcdError::Stopped | EtcdError::Corrupt)) => {
                return Err(CopyError::Refused(error));
            }
            Err(error) => error,
        };

        warn!(%error, "can't write changes of the source: retrying");
        sleep(RETRY_DELAY).await;
    }
}

/// Handles an error of the source: pauses if it may be retried, and fails otherwise.
pub(crate) async fn pause_or_fail(relay: &Relay, error: Error) -> Result<(), CopyError> {
    match error.kind() {
        ErrorKind::Compacted => {
            // Cancel the local watchers below that revision. The source may be a relay that discarded a wrong copy, and
            // they would otherwise resume later without noticing.
            if let Some(compacted) = error.compact_revision() {
                relay.give_up_copy(compacted);
            }
            return Err(CopyError::Compacted);
        }
        ErrorKind::HistoryReset => return Err(CopyError::Replaced(error)),
        ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => {
            warn!(
                error = format_args!("{error:#}"),
                "the source refuses this relay: its user needs read permission for its keys"
            );
        }
        _ => warn!(
            error = format_args!("{error:#}"),
            "can't copy from the source: retrying"
        ),
    }

    sleep(RETRY_DELAY).await;
    Ok(())
}
