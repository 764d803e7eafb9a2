//! Decides what a follower gets: what has changed since its position, or else a reset.
//!
//! It keeps no keys and retries nothing. After an error, the client comes back with its last position.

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
use super::store::{List, Store};
use super::watcher::{WatchItem, Watcher};

/// Minimum time between two lists for one request. A relay that replaces its copy may cancel every new watcher.
const LIST_INTERVAL: Duration = Duration::from_secs(1);

/// What a follower is told; see `docs/guides/agents.md`.
pub(super) enum Update {
    /// Its position leads to another reset.
    Reset(ResetCause, Position),
    Put(KeyValue),
    Delete(KeyValue),
    Gap {
        after: Revision,
    },
    /// A part of a backlog is complete. Without it, a client whose connections are short might never catch up.
    Checkpoint(Position),
    Synced(Position),
}

/// The reason why the deletes that a follower has missed can't be known.
#[derive(Clone, Copy)]
pub(super) enum ResetCause {
    NoPosition,
    Compacted,
    /// The store was restored or replaced, or went back in time.
    HistoryReset,
}

enum State {
    Resuming,
    Resetting(ResetCause),
    Listing(List),
    /// The follower is in step once it has reached this revision.
    Opening(Revision),
    Watching(Box<Watcher>),
}

/// The next state, and the update on the way there.
type Step = (State, Option<Update>);

struct Follower {
    store: Store,
    query: Query,
    tracker: Tracker,
    /// The lowest revision at which to send a mark.
    next_mark: Revision,
    next_list: Instant,
}

/// Returns the updates for a query, which end only with an error.
///
/// # Errors
/// Fails if the position is of another range.
pub(super) fn updates(
    store: Store,
    mut query: Query,
) -> Result<impl Stream<Item = Result<Update, Status>>, Status> {
    let range = KeyRange::from_interval(query.range.clone());
    let (tracker, state) = match query.position.take() {
        Some(position) => {
            let tracker = Tracker::resume(position, &range)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            (tracker, State::Resuming)
        }
        None => (
            Tracker::new(&range, 0),
            State::Resetting(ResetCause::NoPosition),
        ),
    };

    let follower = Box::new(Follower {
        store,
        query,
        tracker,
        next_mark: Revision::ZERO,
        next_list: Instant::now(),
    });
    Ok(stream::try_unfold(
        (follower, state),
        |(mut follower, state)| async move {
            let (state, update) = follower.next(state).await?;
            Ok(Some((update, (follower, state))))
        },
    ))
}

impl Follower {
    async fn next(&mut self, mut state: State) -> Result<(State, Update), Status> {
        loop {
            // The rare steps are boxed, so that they don't enlarge every idle stream.
            let step = match state {
                State::Resuming => Box::pin(self.resume()).await?,
                State::Resetting(cause) => Box::pin(self.reset(cause)).await?,
                State::Listing(list) => self.list(list).await?,
                State::Opening(target) => Box::pin(self.open(target)).await?,
                State::Watching(watcher) => self.watch(watcher).await?,
            };
            match step {
                (next, Some(update)) => return Ok((next, update)),
                (next, None) => state = next,
            }
        }
    }

    /// Checks that the position is part of this store's history.
    async fn resume(&mut self) -> Result<Step, Status> {
        let header = self.store.header(&self.query.range).await?;
        let now = revision(header.revision);

        let is_continued = self.is_own_cluster(header.cluster_id)
            && self.tracker.revision() <= now
            && self.tracker.is_part_of(&self.store).await?;
        if !is_continued {
            return Ok((State::Resetting(ResetCause::HistoryReset), None));
        }

        self.tracker.set_cluster_id(header.cluster_id);
        // A client that has crashed may be ahead of its position, so an earlier mark would be false.
        self.next_mark = now;
        Ok((State::Opening(now), None))
    }

    async fn reset(&mut self, cause: ResetCause) -> Result<Step, Status> {
        sleep_until(self.next_list).await;
        self.next_list = Instant::now() + LIST_INTERVAL;

        let list = self.store.list(&self.query.range).await?;
        let cluster_id = list.header.cluster_id;
        self.check_cluster(cluster_id).await?;

        let range = KeyRange::from_interval(self.query.range.clone());
        self.tracker = Tracker::new(&range, cluster_id);
        self.next_mark = Revision::ZERO;
        let reset = Update::Reset(cause, self.tracker.position());
        Ok((State::Listing(list), Some(reset)))
    }

    async fn list(&mut self, mut list: List) -> Result<Step, Status> {
        let Some(pair) = list.next().await? else {
            let listed = revision(list.header.revision);
            return Ok((State::Opening(listed), self.reached(listed)));
        };

        self.tracker.put(&pair);
        Ok((State::Listing(list), Some(Update::Put(pair))))
    }

    async fn open(&self, target: Revision) -> Result<Step, Status> {
        let after = self.tracker.revision();
        let watcher = self.store.watch(&self.query.range, after, target).await?;
        Ok((State::Watching(Box::new(watcher)), None))
    }

    async fn watch(&mut self, mut watcher: Box<Watcher>) -> Result<Step, Status> {
        let item = watcher.next().await?;
        if !self.is_own_cluster(watcher.cluster_id) {
            return Ok((State::Resetting(ResetCause::HistoryReset), None));
        }

        let update = match item {
            WatchItem::Event(event) => Some(self.changed(event)),
            WatchItem::Gap => Some(Update::Gap {
                after: self.tracker.revision(),
            }),
            WatchItem::Reached(revision) => self.reached(revision),
            WatchItem::Compacted => return Ok((State::Resetting(ResetCause::Compacted), None)),
        };
        Ok((State::Watching(watcher), update))
    }

    fn changed(&mut self, event: Event) -> Update {
        let kind = event.r#type();
        let pair = Namespace::default().pair(event.kv.unwrap_or_default());
        match kind {
            EventType::Put => {
                self.tracker.put(&pair);
                Update::Put(pair)
            }
            EventType::Delete => {
                self.tracker.delete(&pair);
                Update::Delete(pair)
            }
        }
    }

    /// Records that no change up to `revision` is missing, and returns a mark or a checkpoint if one is due.
    fn reached(&mut self, revision: Revision) -> Option<Update> {
        let has_advanced = revision > self.tracker.revision();
        self.tracker.reached(revision);
        if revision < self.next_mark {
            return has_advanced.then(|| Update::Checkpoint(self.tracker.position()));
        }

        self.next_mark = revision.next();
        Some(Update::Synced(self.tracker.position()))
    }

    /// Returns false if both this cluster and that of the position are known, and differ.
    fn is_own_cluster(&self, cluster_id: u64) -> bool {
        let own = self.tracker.cluster_id();
        own == 0 || cluster_id == 0 || own == cluster_id
    }

    /// Refuses an unrelated cluster, whose keys would replace the follower's.
    async fn check_cluster(&self, cluster_id: u64) -> Result<(), Status> {
        let own = self.tracker.cluster_id();
        if self.is_own_cluster(cluster_id)
            || self.query.accepts_replaced_cluster
            || self.store.descends(cluster_id, own).await?
        {
            return Ok(());
        }

        Err(Status::aborted(format!(
            "the position is of cluster {own:x}, but this is cluster {cluster_id:x}, which has no record of being \
             restored from it. Check the address. To replace your keys with this cluster's, add \
             accept_replaced_cluster=true"
        )))
    }
}
