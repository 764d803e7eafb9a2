//! Keeps the local store up to date with the source: by a list, and then by a watch that never ends.

use std::time::Duration;

use futures::FutureExt as _;
use stentor_client::admin::AlarmKind;
use stentor_client::request::ReadPoint;
use stentor_client::{Batch, Error, ErrorKind, EventKind, Interruption, Watch, WatchItem};
use stentor_node::{Halt, ProposeError};
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::storagepb::Followed;
use stentor_proto::{EtcdError, Revision};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::follower::Follower;
use crate::list::{ENTRY_BYTES, List, entries};
use crate::pair::to_wire;
use crate::verify::{self, VerifyError};
use crate::{compaction, prefix};

/// Delay before a retry. The client has its own retries, so a failure that gets here needs time or an operator.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Reason why a follower can't continue its copy.
#[derive(Debug, thiserror::Error)]
pub enum FollowError {
    /// The source has compacted changes that the follower lacks.
    #[error("the followed cluster has compacted changes that this follower has not copied: a new copy is needed")]
    Compacted,
    /// The source was restored from a backup, or is another cluster.
    #[error("the followed cluster has another history than this copy, so a new copy is needed: {0}")]
    Replaced(Error),
    /// The source was restored from a backup, and has reached later revisions since then.
    #[error(
        "the followed cluster was restored from a backup: its revision {0} is not the one that this follower has copied, \
         so a new copy is needed"
    )]
    Restored(Revision),
    /// The source was restored or replaced, and the copy is kept: see [`crate::Source::keep_diverged_copy`].
    #[error(
        "the followed cluster was restored or replaced, so this copy may have the only remaining data, and is kept. Check \
         --source. To continue with the copy, stop that cluster, start this follower, and run `stentorctl follow promote \
         --force`. To continue with that cluster, remove --data-dir or set --discard-diverged-copy"
    )]
    Diverged,
    /// The source is compacted beyond the copy, which hides whether it was also restored. The copy was not discarded, and
    /// can still be promoted: see [`crate::Source::keep_diverged_copy`].
    #[error(
        "the followed cluster has compacted changes that this follower has not copied, or was restored from a backup: a new \
         copy is needed"
    )]
    Unverifiable,
    /// The first copy was interrupted by a restart.
    #[error("this follower was stopped before its first copy was complete: a new copy is needed")]
    Incomplete,
    /// An earlier run or another member has found that the copy can't be continued.
    #[error("the copy of the followed cluster can't be continued: a new copy is needed")]
    Outdated,
    /// A revision doesn't fit into a message between members.
    #[error("revision {0} of the followed cluster is too large to replicate: raise --max-request-bytes on all members")]
    TooLarge(i64),
    /// The source sent a change that this version doesn't know.
    #[error("the followed cluster sends a kind of event that this version doesn't know: run a newer version")]
    UnknownEvent,
    /// The local store can't be written.
    #[error(transparent)]
    Halted(#[from] Halt),
    /// The local member refuses the changes, for example because it is stopping.
    #[error("the local store refuses the changes of the followed cluster: {0}")]
    Refused(ProposeError),
}

impl FollowError {
    /// Returns whether the follower can continue with an empty store.
    pub fn needs_new_copy(&self) -> bool {
        use FollowError::{Compacted, Incomplete, Outdated, Replaced, Restored, Unverifiable};
        matches!(self, Compacted | Replaced(_) | Restored(_) | Unverifiable | Incomplete | Outdated)
    }
}

/// Copies all changes until an error makes that impossible.
pub(crate) async fn run(follower: &Follower) -> FollowError {
    let is_new = follower.node().view().compacted().is_none();
    if is_new && let Err(error) = first_copy(follower).await {
        return error;
    }
    let catching_up = async {
        catch_up(follower).await;
        // A connected copy has passed `check_history`. The sender lives as long as the follower.
        let _ = follower.status().wait_for(|status| status.is_connected).await;
        follower.set_ready();
        match compaction::follow(follower).await {}
    };
    tokio::select! {
        error = copy_all_changes(follower) => error,
        error = catching_up => error,
    }
}

/// Copies all keys of the source into the empty store.
async fn first_copy(follower: &Follower) -> Result<(), FollowError> {
    let view = follower.node().view();
    // A single member starts again with an empty store. A cluster can't do that, so its new leader completes the copy.
    if view.is_follower() && view.members().iter().count() == 1 {
        return Err(FollowError::Incomplete);
    }
    wait_while_fenced(follower).await;
    info!("copying all keys of the followed cluster");
    let mut with_history = !view.is_follower();
    let mut list = loop {
        match List::read(follower.source(), with_history).await {
            Ok(list) => break list,
            // The source was compacted meanwhile. The newest revision will stay readable for longer than older ones.
            Err(error) if error.kind() == ErrorKind::Compacted => with_history = false,
            Err(error) => retry_after(error).await?,
        }
    };
    if view.is_follower() && !list.continue_copy(&view).map_err(Halt::from)? {
        return Err(FollowError::Incomplete);
    }
    drop(view);
    let revision = list.revision.get();
    for entry in list.into_entries() {
        apply(follower, entry).await?;
    }
    follower.metrics.lists.inc();
    info!(revision, "copied all keys, continuing with later changes");
    Ok(())
}

/// Waits while the source has a CORRUPT alarm. Otherwise a promoted member that has lost its data directory would serve
/// the outdated keys of its former source.
async fn wait_while_fenced(follower: &Follower) {
    loop {
        match follower.source().client().alarm_list().await {
            Ok(alarms) if alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt) => warn!(
                "not copying a cluster with a CORRUPT alarm: it is damaged, or a follower has taken over from it. Check \
                 --source and --data-dir"
            ),
            Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) => {
                warn!(%error, "can't follow the cluster: retrying");
            }
            // The follower's user may lack the permission to list alarms.
            _ => return,
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Waits until the copy has everything that the source has now.
async fn catch_up(follower: &Follower) {
    let cluster_id = follower.node().identity().cluster_id;
    loop {
        match follower.source().newest().await {
            Ok(newest) if newest.cluster_id() == cluster_id && newest.revision() >= follower.revision() => {
                return follower.reached(newest.revision()).await;
            }
            // Copying changes has the same problem and reports it.
            _ => sleep(RETRY_DELAY).await,
        }
    }
}

/// Copies changes, with a new watch whenever one ends.
async fn copy_all_changes(follower: &Follower) -> FollowError {
    loop {
        let ended = match watch(follower).await {
            Ok(mut watch) => tokio::select! {
                never = prefix::request_progress(follower, watch.control()) => match never {},
                ended = copy_changes(follower, &mut watch) => ended,
            },
            Err(error) => Ok(error),
        };
        let retry = match ended {
            Ok(error) => retry_after(error).await,
            Err(error) => Err(error),
        };
        if let Err(error) = retry {
            return error;
        }
    }
}

/// Watches the changes after the local revision. Waits while the source is unavailable.
async fn watch(follower: &Follower) -> Result<Watch, Error> {
    let seen = ReadPoint::in_cluster(follower.revision(), follower.node().identity().cluster_id);
    let watch = follower.source().client().watch(prefix::watched_keys(follower.source()).await).after(seen);
    // Watchers of clients could keep the source from answering progress requests on a shared stream.
    let watch = watch.own_stream();
    // etcd 3.7 took 43 s to split a response with 40,000 deletions, and nothing here limits the size of a response.
    watch.fragment(false).progress().notices().ready_timeout(None).await
}

/// Checks that the source was not restored from a backup. The inner error is one that a retry may fix.
async fn check_history(follower: &Follower) -> Result<Result<(), Error>, FollowError> {
    let view = follower.node().view();
    match verify::history(follower, &view).await {
        Ok(()) => Ok(Ok(())),
        Err(VerifyError::Differs(_)) => Err(FollowError::Restored(view.revision())),
        // The source can't tell any more what it had at this revision.
        Err(VerifyError::Source(error)) if error.kind() == ErrorKind::Compacted => Err(FollowError::Compacted),
        Err(VerifyError::Source(error)) => Ok(Err(error)),
        Err(VerifyError::Store(error)) => Err(Halt::from(error).into()),
    }
}

/// Copies changes until the watch ends. Returns the reason.
async fn copy_changes(follower: &Follower, watch: &mut Watch) -> Result<Error, FollowError> {
    if let Err(error) = check_history(follower).await? {
        return Ok(error);
    }
    follower.set_connected(true);
    let mut changes = Changes::default();
    loop {
        // Changes that have arrived meanwhile share a log entry.
        let received = match changes.bytes {
            _ if changes.revision == Revision::ZERO => Some(watch.next().await),
            bytes if bytes < ENTRY_BYTES => watch.next().now_or_never(),
            _ => None,
        };
        let Some(item) = received else {
            changes.apply(follower).await?;
            continue;
        };
        match item {
            Some(Ok(WatchItem::Events(batch))) => {
                follower.saw(batch.revision());
                changes.add(batch, follower.source().prefix())?;
            }
            Some(Ok(WatchItem::Progress(revision))) => {
                follower.saw(revision);
                changes.revision = changes.revision.max(revision);
            }
            Some(Ok(WatchItem::Interrupted(Interruption::Broken { error, .. }))) => {
                follower.metrics.interruptions.inc();
                follower.set_connected(false);
                warn!(%error, revision = follower.revision().get(), "lost the followed cluster: serving older data");
            }
            Some(Ok(WatchItem::Interrupted(Interruption::SlowConsumer))) => {
                warn!(
                    revision = follower.revision().get(),
                    "falling behind: changes arrive faster than they are copied"
                );
            }
            Some(Ok(WatchItem::Resumed { endpoint, gap })) => {
                changes.apply(follower).await?;
                if let Err(error) = check_history(follower).await? {
                    return Ok(error);
                }
                follower.set_connected(true);
                info!(%endpoint, gap_seconds = gap.as_secs_f64(), "following the cluster again");
            }
            Some(Ok(_)) => {}
            ended => {
                changes.apply(follower).await?;
                follower.set_connected(false);
                return Ok(match ended {
                    Some(Err(error)) => error,
                    // Only a cancelled watch ends without an error, and nothing cancels this one.
                    _ => return Err(FollowError::Refused(EtcdError::Stopped.into())),
                });
            }
        }
    }
}

/// Changes that were received, but not applied yet.
#[derive(Default)]
struct Changes {
    events: Vec<Event>,
    /// Size of keys and values.
    bytes: usize,
    /// Revision up to which the changes are complete; zero if nothing was received.
    revision: Revision,
}

impl Changes {
    fn add(&mut self, batch: Batch, prefix: &[u8]) -> Result<(), FollowError> {
        self.revision = batch.revision();
        for event in batch.into_iter().filter(|event| event.kv().key().starts_with(prefix)) {
            let kind = match event.kind() {
                EventKind::Put => EventType::Put,
                EventKind::Delete => EventType::Delete,
                _ => return Err(FollowError::UnknownEvent),
            };
            let pair = event.into_kv();
            self.bytes += pair.key().len() + pair.value().len();
            self.events.push(Event { r#type: kind.into(), kv: Some(to_wire(&pair)), prev_kv: None });
        }
        Ok(())
    }

    async fn apply(&mut self, follower: &Follower) -> Result<(), FollowError> {
        let Changes { events, revision, .. } = std::mem::take(self);
        if revision <= follower.revision() {
            return Ok(());
        }
        follower.metrics.events.inc_by(events.len() as u64);
        for entry in entries(events.into_iter(), revision, Revision::ZERO) {
            apply(follower, entry).await?;
        }
        Ok(())
    }
}

/// Applies changes to the local store. Repeats them if the result is unknown, which has no further effect.
async fn apply(follower: &Follower, changes: Followed) -> Result<(), FollowError> {
    loop {
        let error = match follower.node().apply_followed(changes.clone()).await {
            Ok(_) => return Ok(()),
            Err(ProposeError::Halted(halt)) if !halt.is_transient() => return Err(halt.into()),
            Err(error @ ProposeError::Etcd(EtcdError::Stopped | EtcdError::Corrupt)) => {
                return Err(FollowError::Refused(error));
            }
            Err(ProposeError::Etcd(EtcdError::RequestTooLarge)) => return Err(FollowError::TooLarge(changes.revision)),
            Err(error) => error,
        };
        warn!(%error, "can't write changes of the followed cluster: retrying");
        sleep(RETRY_DELAY).await;
    }
}

/// Returns after a pause if a retry can help against an error of the source.
async fn retry_after(error: Error) -> Result<(), FollowError> {
    match error.kind() {
        ErrorKind::Compacted => return Err(FollowError::Compacted),
        ErrorKind::HistoryReset => return Err(FollowError::Replaced(error)),
        ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => {
            warn!(%error, "the followed cluster refuses this follower: its user needs read permission for its keys");
        }
        _ => warn!(%error, "can't follow the cluster: retrying"),
    }
    sleep(RETRY_DELAY).await;
    Ok(())
}
