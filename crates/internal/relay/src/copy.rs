//! Keeps the local store up to date with the source: by a list, and then by a watch that never ends.

use std::convert::Infallible;
use std::time::Duration;

use futures::FutureExt as _;
use stentor_client::request::ReadPoint;
use stentor_client::{Batch, Error, ErrorKind, Interruption, Watch, WatchItem};
use stentor_node::{Halt, ProposeError};
use stentor_proto::bug;
use stentor_proto::mvccpb::Event;
use stentor_proto::storagepb::Relayed;
use stentor_proto::{EtcdError, Revision};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::list::{AttemptError, ENTRY_BYTES, List, Listed, Start, batches, revision_of};
use crate::pair::event_to_wire;
use crate::relay::Relay;
use crate::verify::{self, FULL_SPEED_TIME};
use crate::{compaction, prefix};

/// Delay before a retry. The client has its own retries, so a failure that gets here needs time or an operator.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum time for which changes wait for a comparison before the relay is ready. It is far below the five minutes
/// of history that Kubernetes keeps.
const MAX_DELAY: Duration = Duration::from_secs(30);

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
#[derive(PartialEq)]
enum Since {
    /// It was just listed, so no comparison of all keys is needed.
    List,
    /// It wasn't watched for a while, and may have been restored.
    Gap,
}

/// Copies all changes until an error makes that impossible.
pub(crate) async fn run(relay: &Relay) -> Result<Infallible, CopyError> {
    // The store must first contain everything that was copied before the last stop.
    relay.node().leadership.caught_up().await?;
    let listed = match relay.node().view().compacted() {
        Some(_) => Listed::default(),
        None => Box::pin(first_copy(relay)).await?,
    };
    let catching_up = async {
        catch_up(relay).await;
        relay.verification.verified().await;
        // The sender lives as long as the relay.
        let _ = relay.status().wait_for(|status| status.is_connected).await;
        relay.set_ready();
        compaction::run(relay).await
    };
    tokio::select! {
        failed = copy_all_changes(relay, listed) => failed,
        never = catching_up => Ok(never),
    }
}

/// Copies all keys of the source into the empty store.
async fn first_copy(relay: &Relay) -> Result<Listed, CopyError> {
    if relay.node().view().is_relay() {
        return Err(CopyError::Incomplete);
    }
    info!("copying all keys of the source");
    let mut start = Start::WithHistory;
    let list = loop {
        match List::read(relay, start).await {
            Ok(list) => break list,
            // The source was compacted meanwhile. The newest revision will stay readable for longer than older ones.
            Err(AttemptError::Source(error)) if error.kind() == ErrorKind::Compacted => {
                start = Start::Newest
            }
            Err(AttemptError::Source(error)) => retry_after(relay, error).await?,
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
            // Copying changes has the same problem and reports it.
            _ => sleep(RETRY_DELAY).await,
        }
    }
}

/// Copies changes, with a new watch whenever one ends.
async fn copy_all_changes(relay: &Relay, mut listed: Listed) -> Result<Infallible, CopyError> {
    loop {
        let watched = match listed.watch.take() {
            Some(watch) => Ok(watch),
            None => watch(relay, relay.revision()).await,
        };
        let is_new = listed
            .at
            .take()
            .is_some_and(|at| at.elapsed() < FULL_SPEED_TIME);
        let since = if is_new { Since::List } else { Since::Gap };
        let Err(ended) = match watched {
            Ok(mut watch) => tokio::select! {
                never = prefix::request_progress(relay, watch.control()) => match never {},
                ended = copy_changes(relay, &mut watch, since) => ended,
            },
            Err(error) => Err(error.into()),
        };
        relay.verification.interrupted();
        relay.set_connected(false);
        match ended {
            AttemptError::Source(error) => retry_after(relay, error).await?,
            AttemptError::Copy(error) => return Err(error),
        }
    }
}

/// Watches the changes after a revision. Waits while the source is unavailable.
pub(crate) async fn watch(relay: &Relay, after: Revision) -> Result<Watch, Error> {
    let seen = ReadPoint::in_cluster(after, relay.node().identity().cluster_id);
    let watch = relay
        .source()
        .client()
        .watch(prefix::watched_keys(relay.source()).await)
        .after(seen);
    // This also gives it its own stream. On a shared one, watchers of clients could delay progress notifications.
    let watch = watch.backpressure_with_large_window();
    // etcd 3.7 took 43 s to split a response with 40,000 deletions, and nothing here limits the size of a response.
    watch
        .fragment(false)
        .progress()
        .notices()
        .ready_timeout(None)
        .await
}

/// Checks that the source was not restored from a backup, before its changes are copied.
///
/// The comparison of a large copy continues in the background. Waiting for it would delay clients, and the source would
/// compact the changes that are still to be copied.
async fn check_history(relay: &Relay, since: Since) -> Result<(), AttemptError> {
    verify::recent_changes(relay)
        .await
        .map_err(|error| error.of_attempt(relay, relay.revision()))?;
    if since == Since::List {
        relay.verification.listed();
        return Ok(());
    }
    relay.verification.resumed();
    let begun = Instant::now();
    loop {
        if !relay.source().has_revision(relay.revision()).await? {
            // The source can't tell any more what it had at this revision.
            return Err(CopyError::Compacted.into());
        }
        let is_verified = timeout(FULL_SPEED_TIME, relay.verification.verified())
            .await
            .is_ok();
        if is_verified || relay.status().borrow().is_ready || begun.elapsed() >= MAX_DELAY {
            return Ok(());
        }
    }
}

/// Copies changes until the watch ends.
async fn copy_changes(
    relay: &Relay,
    watch: &mut Watch,
    since: Since,
) -> Result<Infallible, AttemptError> {
    check_history(relay, since).await?;
    relay.set_connected(true);
    let mut changes = Changes::default();
    loop {
        // Changes that have arrived meanwhile share a log entry.
        let received = match changes.bytes {
            _ if changes.revision == Revision::ZERO => Some(watch.next().await),
            bytes if bytes < ENTRY_BYTES => watch.next().now_or_never(),
            _ => None,
        };
        let Some(item) = received else {
            changes.apply(relay).await?;
            continue;
        };
        match item {
            Some(Ok(WatchItem::Events(batch))) => {
                relay.saw(batch.revision());
                changes.add(batch, relay.source().prefix())?;
            }
            Some(Ok(WatchItem::Progress(revision))) => {
                relay.saw(revision);
                changes.revision = changes.revision.max(revision);
            }
            Some(Ok(WatchItem::Interrupted(Interruption::Broken { error, .. }))) => {
                relay.verification.interrupted();
                relay.metrics.interruptions.inc();
                relay.set_connected(false);
                warn!(
                    error = format_args!("{error:#}"),
                    revision = relay.revision().get(),
                    "lost the source: serving older data"
                );
            }
            Some(Ok(WatchItem::Interrupted(_))) => relay.verification.interrupted(),
            Some(Ok(WatchItem::Resumed { endpoint, gap })) => {
                changes.apply(relay).await?;
                check_history(relay, Since::Gap).await?;
                relay.set_connected(true);
                info!(%endpoint, gap_seconds = gap.as_secs_f64(), "copying from the source again");
            }
            Some(Ok(_)) => {}
            ended => {
                relay.verification.interrupted();
                changes.apply(relay).await?;
                ended.transpose()?;
                return Err(ended_without_error().into());
            }
        }
    }
}

/// Reports a watch that has ended without an error. That is a bug: only a cancelled watch does so, and nothing cancels
/// this one.
pub(crate) fn ended_without_error() -> CopyError {
    bug!("the watch of the source has ended without an error");
    Halt::Internal("the watch of the source has ended").into()
}

/// Changes that were received, but not applied yet.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) events: Vec<Event>,
    /// Size of keys and values.
    pub(crate) bytes: usize,
    /// Revision up to which the changes are complete; zero if nothing was received.
    pub(crate) revision: Revision,
}

impl Changes {
    pub(crate) fn add(&mut self, batch: Batch, prefix: &[u8]) -> Result<(), CopyError> {
        self.revision = batch.revision();
        for event in batch
            .into_iter()
            .filter(|event| event.kv().key().starts_with(prefix))
        {
            self.bytes += event.kv().key().len() + event.kv().value().len();
            self.events
                .push(event_to_wire(event).ok_or(CopyError::UnknownEvent)?);
        }
        Ok(())
    }

    async fn apply(&mut self, relay: &Relay) -> Result<(), CopyError> {
        let Changes {
            events, revision, ..
        } = std::mem::take(self);
        if revision <= relay.revision() {
            return Ok(());
        }
        relay.metrics.events.inc_by(events.len() as u64);
        let mut rest = batches(events.into_iter(), ENTRY_BYTES).peekable();
        loop {
            let events = rest.next().unwrap_or_default();
            if rest.peek().is_none() {
                return apply(
                    relay,
                    Relayed {
                        revision: revision.get(),
                        events,
                        compacted: 0,
                    },
                )
                .await;
            }
            apply(
                relay,
                Relayed {
                    revision: events.last().map_or(0, revision_of),
                    events,
                    compacted: 0,
                },
            )
            .await?;
        }
    }
}

/// Applies changes to the local store. Retries if the outcome is unknown, since applying them twice is harmless.
pub(crate) async fn apply(relay: &Relay, changes: Relayed) -> Result<(), CopyError> {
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
pub(crate) async fn retry_after(relay: &Relay, error: Error) -> Result<(), CopyError> {
    match error.kind() {
        ErrorKind::Compacted => {
            // If the source is a relay that has given up its copy, watchers could resume after its restart.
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
