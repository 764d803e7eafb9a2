//! Produces the updates for a follower, which is a client of `/watch`: the changes since its position if they are
//! known, and otherwise a reset followed by all keys.
//!
//! The server stores no keys for a follower and retries nothing. After an error, the client reconnects with its last
//! position.

use std::time::Duration;

use futures::{Stream, stream};
use stentor_client::raw::Tracker;
use stentor_client::{KeyRange, Position};
use stentor_proto::Revision;
use stentor_proto::kv::{KeyValue, Namespace};
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::query::Query;
use super::revision;
use super::store::{FollowedStore, PairReader};
use super::watcher::{WatchItem, WatchReader};

/// Minimum time between two lists for one request. This prevents a busy loop while a relay replaces its copy of the
/// keys, during which it may cancel every new watcher.
const LIST_INTERVAL: Duration = Duration::from_secs(1);

/// An event that is sent to a follower; see `docs/guides/agents.md`.
pub(super) enum FollowerUpdate {
    /// The follower must forget its keys. Resuming from this position leads to another reset.
    Reset(ResetCause, Position),
    Put(KeyValue),
    Delete(KeyValue),
    /// History after this revision was compacted, so the next updates are net changes.
    Gap {
        after: Revision,
    },
    /// A position in the middle of a backlog from which the client can resume. Without checkpoints, a client with
    /// short-lived connections might never catch up.
    Checkpoint(Position),
    /// The follower's keys now equal the store's keys at this position.
    Synced(Position),
}

/// Why a follower must start over. In each case, the server can't tell which deletes the follower missed.
#[derive(Clone, Copy)]
pub(super) enum ResetCause {
    NoPosition,
    Compacted,
    /// The store was restored or replaced, or went back in time.
    HistoryReset,
}

enum FollowerState {
    /// The client's position has to be checked.
    Resuming,
    /// A reset has to be sent.
    Resetting(ResetCause),
    /// All keys of the range are being sent.
    Listing(PairReader),
    /// A watch has to be opened. The follower has caught up once it reaches this revision.
    Opening(Revision),
    /// Changes are being sent.
    Watching(Box<WatchReader>),
}

/// The next state, and the update to send with the transition, if any.
type FollowerStep = (FollowerState, Option<FollowerUpdate>);

struct HttpFollower {
    store: FollowedStore,
    query: Query,
    tracker: Tracker,
    /// The lowest revision at which [`FollowerUpdate::Synced`] may be sent.
    min_synced_revision: Revision,
    next_list_at: Instant,
}

/// Returns the updates for a query, which end only with an error.
///
/// # Errors
/// Fails if the query's position belongs to another range.
pub(super) fn updates(
    store: FollowedStore,
    mut query: Query,
) -> Result<impl Stream<Item = Result<FollowerUpdate, Status>>, Status> {
    let range = KeyRange::from_interval(query.range.clone());
    let (tracker, state) = match query.position.take() {
        Some(position) => {
            let tracker = Tracker::resume(position, &range)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            (tracker, FollowerState::Resuming)
        }
        None => (
            Tracker::new(&range, 0),
            FollowerState::Resetting(ResetCause::NoPosition),
        ),
    };

    let follower = Box::new(HttpFollower {
        store,
        query,
        tracker,
        min_synced_revision: Revision::ZERO,
        next_list_at: Instant::now(),
    });
    Ok(stream::try_unfold(
        (follower, state),
        |(mut follower, state)| async move {
            let (state, update) = follower.next(state).await?;
            Ok(Some((update, (follower, state))))
        },
    ))
}

impl HttpFollower {
    /// Advances the state machine until it produces an update.
    async fn next(
        &mut self,
        mut state: FollowerState,
    ) -> Result<(FollowerState, FollowerUpdate), Status> {
        loop {
            // The rare steps are boxed, so that they don't enlarge every idle stream.
            let step = match state {
                FollowerState::Resuming => Box::pin(self.resume()).await?,
                FollowerState::Resetting(cause) => Box::pin(self.reset(cause)).await?,
                FollowerState::Listing(list) => self.list(list).await?,
                FollowerState::Opening(target) => Box::pin(self.open(target)).await?,
                FollowerState::Watching(watcher) => self.watch(watcher).await?,
            };

            match step {
                (next, Some(update)) => return Ok((next, update)),
                (next, None) => state = next,
            }
        }
    }

    /// Checks that the position is part of this store's history.
    async fn resume(&mut self) -> Result<FollowerStep, Status> {
        let header = self.store.header(&self.query.range).await?;
        let current_revision = revision(header.revision);

        let can_resume = self.matches_cluster(header.cluster_id)
            && self.tracker.revision() <= current_revision
            && self.tracker.is_part_of(&self.store).await?;
        if !can_resume {
            return Ok((FollowerState::Resetting(ResetCause::HistoryReset), None));
        }

        self.tracker.set_cluster_id(header.cluster_id);
        // A client that crashed may have applied changes beyond its saved position. Its keys are only known to match
        // the store once it reaches the current revision.
        self.min_synced_revision = current_revision;
        Ok((FollowerState::Opening(current_revision), None))
    }

    /// Starts to list the range, and tells the follower to forget its keys.
    async fn reset(&mut self, cause: ResetCause) -> Result<FollowerStep, Status> {
        sleep_until(self.next_list_at).await;
        self.next_list_at = Instant::now() + LIST_INTERVAL;

        let list = self.store.list(&self.query.range).await?;
        let cluster_id = list.header.cluster_id;
        self.check_cluster(cluster_id).await?;

        let range = KeyRange::from_interval(self.query.range.clone());
        self.tracker = Tracker::new(&range, cluster_id);
        self.min_synced_revision = Revision::ZERO;
        let reset = FollowerUpdate::Reset(cause, self.tracker.position());
        Ok((FollowerState::Listing(list), Some(reset)))
    }

    async fn list(&mut self, mut list: PairReader) -> Result<FollowerStep, Status> {
        let Some(pair) = list.next().await? else {
            let listed = revision(list.header.revision);
            return Ok((FollowerState::Opening(listed), self.reached(listed)));
        };

        self.tracker.put(&pair);
        Ok((
            FollowerState::Listing(list),
            Some(FollowerUpdate::Put(pair)),
        ))
    }

    async fn open(&self, target: Revision) -> Result<FollowerStep, Status> {
        let after = self.tracker.revision();
        let watcher = self.store.watch(&self.query.range, after, target).await?;
        Ok((FollowerState::Watching(Box::new(watcher)), None))
    }

    async fn watch(&mut self, mut watcher: Box<WatchReader>) -> Result<FollowerStep, Status> {
        let item = watcher.next().await?;
        if !self.matches_cluster(watcher.cluster_id) {
            return Ok((FollowerState::Resetting(ResetCause::HistoryReset), None));
        }

        let update = match item {
            WatchItem::Event(event) => Some(self.changed(event)),
            WatchItem::Gap => Some(FollowerUpdate::Gap {
                after: self.tracker.revision(),
            }),
            WatchItem::Reached(revision) => self.reached(revision),
            WatchItem::Compacted => {
                return Ok((FollowerState::Resetting(ResetCause::Compacted), None));
            }
        };
        Ok((FollowerState::Watching(watcher), update))
    }

    fn changed(&mut self, event: Event) -> FollowerUpdate {
        let kind = event.r#type();
        let pair = Namespace::default().pair(event.kv.unwrap_or_default());
        match kind {
            EventType::Put => {
                self.tracker.put(&pair);
                FollowerUpdate::Put(pair)
            }
            EventType::Delete => {
                self.tracker.delete(&pair);
                FollowerUpdate::Delete(pair)
            }
        }
    }

    /// Records that all changes up to `revision` were sent. Returns `Synced` or `Checkpoint` if one is due.
    fn reached(&mut self, revision: Revision) -> Option<FollowerUpdate> {
        let has_advanced = revision > self.tracker.revision();
        self.tracker.reached(revision);
        if revision < self.min_synced_revision {
            return has_advanced.then(|| FollowerUpdate::Checkpoint(self.tracker.position()));
        }

        self.min_synced_revision = revision.next();
        Some(FollowerUpdate::Synced(self.tracker.position()))
    }

    /// Returns whether `cluster_id` matches the cluster of the follower's position. An unknown id, 0, matches any.
    fn matches_cluster(&self, cluster_id: u64) -> bool {
        let position_cluster_id = self.tracker.cluster_id();
        position_cluster_id == 0 || cluster_id == 0 || position_cluster_id == cluster_id
    }

    /// Refuses an unrelated cluster, whose keys would replace the follower's.
    async fn check_cluster(&self, cluster_id: u64) -> Result<(), Status> {
        let position_cluster_id = self.tracker.cluster_id();
        if self.matches_cluster(cluster_id)
            || self.query.accepts_replaced_cluster
            || self.store.descends(cluster_id, position_cluster_id).await?
        {
            return Ok(());
        }

        Err(Status::aborted(format!(
            "the position is of cluster {position_cluster_id:x}, but this is cluster {cluster_id:x}, which has no \
             record of being restored from it. Check the address. To replace your keys with this cluster's, add \
             accept_replaced_cluster=true"
        )))
    }
}
