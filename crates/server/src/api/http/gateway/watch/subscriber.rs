//! Produces the updates for a subscriber, which is a client of `/watch`: the changes since its position if they are
//! known, and otherwise a reset followed by all keys.
//!
//! The server stores no keys for a subscriber and retries nothing. After an error, the client reconnects with its last
//! position.
//!
//! A reset that is interrupted goes on from its last *continuation*, which names a key and a revision: the subscriber
//! has the keys up to that key, as they were at that revision. The server first brings these keys up to date from
//! history, and then lists the others. It doesn't just read on at the old revision, because that may be compacted.
//!
//! A continuation can't point into the middle of a revision or a gap. If one of those is too large for the subscriber's
//! connections, such as the delete of a large prefix, the reset starts again, and so gets past it.

use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, stream};
use stentor_client::raw::{ClusterIdentity, Tracker};
use stentor_client::{KeyRange, Position};
use stentor_proto::kv::{KeyValue, Namespace};
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::{EtcdError, KeyInterval, Revision};
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status};

use super::query::Query;
use super::store::{FollowedStore, PairReader};
use super::watcher::{WatchItem, WatchReader};
use super::{revision, successor};

/// Minimum time between two lists for one request. This prevents a busy loop while a relay replaces its copy of the
/// keys, during which it may cancel every new watcher.
const LIST_INTERVAL: Duration = Duration::from_secs(1);

/// Approximate size of the events between two continuations. A subscriber makes progress if this much gets through a
/// connection, and the continuations add about a tenth to a reset.
const BYTES_PER_CONTINUATION: usize = 2 << 10;

/// Number of connections that may end within the same revision or gap before a reset starts again. The first may have
/// been nearly used up before. The second begins with these changes, so they don't fit into a connection.
const MAX_STALLS: u8 = 2;

/// Approximate size of an event without its key and value.
const EVENT_BYTES: usize = 64;

/// An event that is sent to a subscriber; see `docs/guides/agents.md`.
pub(super) enum SubscriberUpdate {
    /// The subscriber must forget its keys. Resuming from this position leads to another reset.
    Reset(ResetCause, Position),
    /// A continuation of the reset. It is only valid while the subscriber remembers which of its keys are stale.
    Listed(Position),
    Put(KeyValue),
    Delete(KeyValue),
    /// History after this revision was compacted, so the next updates are net changes.
    Gap {
        after: Revision,
    },
    /// A position in the middle of a backlog from which the client can resume. Without checkpoints, a client with
    /// short-lived connections might never catch up.
    Checkpoint(Position),
    /// The subscriber's keys now equal the store's keys at this position.
    Synced(Position),
}

/// Why a subscriber must start over. In each case, the server can't tell which deletes the subscriber missed.
#[derive(Clone, Copy)]
pub(super) enum ResetCause {
    NoPosition,
    Compacted,
    /// The store was restored or replaced, or went back in time.
    HistoryReset,
    /// The changes since a continuation don't fit into the subscriber's connections.
    TooLarge,
}

enum SubscriberState {
    /// The client's position has to be checked.
    Resuming,
    /// A reset has to be sent.
    Resetting(ResetCause),
    /// The rest of an interrupted reset has to be listed, from this key on.
    Continuing(Bytes),
    /// The keys of a reset are being sent.
    Listing(PairReader),
    /// A watch has to be opened. The subscriber has caught up once it reaches this revision.
    Opening(Revision),
    /// Changes are being sent.
    Watching(Box<WatchReader>),
}

/// The next state, and the update to send with the transition, if any.
type SubscriberStep = (SubscriberState, Option<SubscriberUpdate>);

struct HttpSubscriber {
    store: FollowedStore,
    query: Query,
    tracker: Tracker,
    /// The lowest revision at which [`SubscriberUpdate::Synced`] may be sent.
    min_synced_revision: Revision,
    next_list_at: Instant,
    /// Size of the events of a reset since its last continuation.
    bytes_since_continuation: usize,
    /// The revision after which this connection has last counted a stall.
    stalled_after: Option<Revision>,
}

/// Returns the updates for a query, which end only with an error.
///
/// # Errors
/// Fails if the query's position belongs to another range.
pub(super) fn updates(
    store: FollowedStore,
    mut query: Query,
) -> Result<impl Stream<Item = Result<SubscriberUpdate, Status>>, Status> {
    let range = KeyRange::from_interval(query.range.clone());
    let (tracker, state) = match query.position.take() {
        Some(position) => {
            let tracker = Tracker::resume(position, &range)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            (tracker, SubscriberState::Resuming)
        }
        None => (
            Tracker::new(&range, ClusterIdentity::default()),
            SubscriberState::Resetting(ResetCause::NoPosition),
        ),
    };

    let subscriber = Box::new(HttpSubscriber {
        store,
        query,
        tracker,
        min_synced_revision: Revision::ZERO,
        next_list_at: Instant::now(),
        bytes_since_continuation: 0,
        stalled_after: None,
    });
    Ok(stream::try_unfold(
        (subscriber, state),
        |(mut subscriber, state)| async move {
            match subscriber.next(state).await {
                Ok((state, update)) => Ok(Some((update, (subscriber, state)))),
                Err(status) => Err(Box::pin(subscriber.attribute_refusal(status)).await),
            }
        },
    ))
}

impl HttpSubscriber {
    /// Advances the state machine until it produces an update.
    async fn next(
        &mut self,
        mut state: SubscriberState,
    ) -> Result<(SubscriberState, SubscriberUpdate), Status> {
        loop {
            // The rare steps are boxed, so that they don't enlarge every idle stream.
            let step = match state {
                SubscriberState::Resuming => Box::pin(self.resume()).await?,
                SubscriberState::Resetting(cause) => Box::pin(self.reset(cause)).await?,
                SubscriberState::Continuing(key) => Box::pin(self.continue_reset(key)).await?,
                SubscriberState::Listing(list) => self.list(list).await?,
                SubscriberState::Opening(target) => Box::pin(self.open(target)).await?,
                SubscriberState::Watching(watcher) => self.watch(watcher).await?,
            };

            match step {
                (next, Some(update)) => return Ok((next, update)),
                (next, None) => state = next,
            }
        }
    }

    /// Marks a refusal of the subscriber's user if it comes from the subscriber's own cluster. The subscriber would
    /// otherwise take it for an outage, and move to a copy in which it still has its permission.
    async fn attribute_refusal(&mut self, mut status: Status) -> Status {
        let is_refusal = matches!(
            status.code(),
            Code::PermissionDenied | Code::Unauthenticated
        );
        if is_refusal && self.store.is_cluster(self.tracker.cluster().id).await {
            successor::mark_as_own_cluster(&mut status);
        }
        status
    }

    /// Checks that the position is part of this store's history.
    async fn resume(&mut self) -> Result<SubscriberStep, Status> {
        let header = self.store.header(&self.query.range).await?;
        let current_revision = revision(header.revision);

        if !self.matches_cluster(header.cluster_id) {
            self.follow_migration(header.cluster_id).await?;
        }
        if self.tracker.cluster().id != header.cluster_id {
            let cluster = self.accept_cluster(header.cluster_id).await?;
            self.tracker.complete_cluster(cluster);
        }

        let (epoch, seen) = (self.tracker.epoch(), self.tracker.revision());
        let can_resume = self.matches_cluster(header.cluster_id)
            && seen <= current_revision
            && self.store.continues(header, epoch, seen).await?
            && self.tracker.is_part_of(&self.range(), &self.store).await?;
        if !can_resume {
            return Ok((SubscriberState::Resetting(ResetCause::HistoryReset), None));
        }

        if self.tracker.stalls() >= MAX_STALLS {
            return Ok((SubscriberState::Resetting(ResetCause::TooLarge), None));
        }

        // A client that crashed may have applied changes beyond its saved position. Its keys are only known to match
        // the store once it reaches the current revision.
        self.min_synced_revision = current_revision;
        Ok((SubscriberState::Opening(current_revision), None))
    }

    /// Moves the position to this cluster if that continues the position's etcd, and has its last change. Any other
    /// position keeps its cluster, so that the subscriber is asked before its keys are replaced.
    async fn follow_migration(&mut self, cluster_id: u64) -> Result<(), Status> {
        let (_, Some(migration)) = self.store.identity(cluster_id).await? else {
            return Ok(());
        };

        let mut migrated = self.tracker.clone();
        if migrated.migrate(migration) && migrated.is_part_of(&self.range(), &self.store).await? {
            self.tracker = migrated;
        }
        Ok(())
    }

    /// Starts to list the range, and tells the subscriber to forget its keys.
    async fn reset(&mut self, cause: ResetCause) -> Result<SubscriberStep, Status> {
        self.wait_for_next_list().await;
        let list = self.store.list(&self.query.range, Revision::ZERO).await?;
        let cluster = self.accept_cluster(list.header.cluster_id).await?;

        self.tracker = Tracker::new(&self.range(), cluster);
        self.min_synced_revision = Revision::ZERO;
        let reset = SubscriberUpdate::Reset(cause, self.tracker.position());
        Ok((SubscriberState::Listing(list), Some(reset)))
    }

    /// Starts to list the keys that an interrupted reset lacks, at the revision that its other keys have reached.
    async fn continue_reset(&mut self, last_listed_key: Bytes) -> Result<SubscriberStep, Status> {
        self.wait_for_next_list().await;

        // The list begins with the last key again, since the range after that key may be empty, which is invalid.
        let rest = KeyInterval::from_wire(last_listed_key, self.query.range.to_wire().1);
        let next = match self.store.list(&rest, self.tracker.revision()).await {
            Ok(list) if self.matches_cluster(list.header.cluster_id) => {
                SubscriberState::Listing(list)
            }
            Ok(_) => SubscriberState::Resuming,
            Err(status) if status.message() == EtcdError::Compacted.text() => {
                SubscriberState::Resuming
            }
            Err(status) => return Err(status),
        };
        Ok((next, None))
    }

    async fn wait_for_next_list(&mut self) {
        sleep_until(self.next_list_at).await;
        self.next_list_at = Instant::now() + LIST_INTERVAL;
    }

    async fn list(&mut self, mut list: PairReader) -> Result<SubscriberStep, Status> {
        self.tracker.set_epoch(list.header.epoch);
        if let Some(listed) = self.continuation_if_due() {
            return Ok((SubscriberState::Listing(list), Some(listed)));
        }

        let Some(pair) = list.next().await? else {
            let listed = list.revision;
            self.tracker.finish_list(&self.range(), listed);
            self.bytes_since_continuation = 0;
            return Ok((SubscriberState::Opening(listed), self.reached(listed)));
        };
        if self.tracker.listed_up_to() == Some(pair.key()) {
            return Ok((SubscriberState::Listing(list), None));
        }

        self.tracker.put(&pair);
        self.tracker.listed(pair.key().clone(), list.revision);
        self.count_towards_continuation(&pair);
        Ok((
            SubscriberState::Listing(list),
            Some(SubscriberUpdate::Put(pair)),
        ))
    }

    fn count_towards_continuation(&mut self, pair: &KeyValue) {
        self.bytes_since_continuation += EVENT_BYTES + pair.key().len() + pair.value().len();
    }

    fn continuation_if_due(&mut self) -> Option<SubscriberUpdate> {
        if self.bytes_since_continuation < BYTES_PER_CONTINUATION {
            return None;
        }

        let continuation = self.tracker.continuation()?;
        self.bytes_since_continuation = 0;
        Some(SubscriberUpdate::Listed(continuation))
    }

    /// If a continuation is due in the middle of a revision or a gap, repeats the last one with a stall counted. The
    /// subscriber sends that back only if its connection ends before the next one.
    fn stall_if_due(&mut self) -> Option<SubscriberUpdate> {
        let after = Some(self.tracker.revision());
        if self.bytes_since_continuation < BYTES_PER_CONTINUATION || self.stalled_after == after {
            return None;
        }

        self.stalled_after = after;
        self.tracker.count_stall();
        self.tracker.continuation().map(SubscriberUpdate::Listed)
    }

    async fn open(&self, target: Revision) -> Result<SubscriberStep, Status> {
        let after = self.tracker.revision();
        let watcher = self.store.watch(&self.query.range, after, target).await?;
        Ok((SubscriberState::Watching(Box::new(watcher)), None))
    }

    async fn watch(&mut self, mut watcher: Box<WatchReader>) -> Result<SubscriberStep, Status> {
        if let Some(listed) = self.stall_if_due() {
            return Ok((SubscriberState::Watching(watcher), Some(listed)));
        }

        let item = watcher.next().await?;
        if !self.matches_cluster(watcher.header.cluster_id) {
            return Ok((SubscriberState::Resetting(ResetCause::HistoryReset), None));
        }
        // A relay that lags may confirm the watcher with an earlier revision, whose epoch says nothing about this one.
        if matches!(item, WatchItem::Reached(reached) if reached.get() <= watcher.header.revision) {
            self.tracker.set_epoch(watcher.header.epoch);
        }

        let last_listed_key = self.tracker.listed_up_to().cloned();
        let update = match (item, last_listed_key) {
            (WatchItem::Compacted(_), _) => {
                return Ok((SubscriberState::Resetting(ResetCause::Compacted), None));
            }
            (WatchItem::Event(event), None) => Some(self.changed(event)),
            (WatchItem::Gap, None) => Some(SubscriberUpdate::Gap {
                after: self.tracker.revision(),
            }),
            (WatchItem::Reached(revision), None) => self.reached(revision),

            // The keys of an interrupted reset are being brought up to date.
            (WatchItem::Event(event), Some(key)) => self.changed_in_reset(event, &key),
            (WatchItem::Gap, Some(_)) => None,
            (WatchItem::Reached(revision), Some(key)) => {
                self.tracker.listed(key.clone(), revision);
                if revision >= self.min_synced_revision {
                    return Ok((SubscriberState::Continuing(key), None));
                }
                self.continuation_if_due()
            }
        };
        Ok((SubscriberState::Watching(watcher), update))
    }

    fn changed(&mut self, event: Event) -> SubscriberUpdate {
        let kind = event.r#type();
        let pair = Namespace::default().pair(event.kv.unwrap_or_default());
        match kind {
            EventType::Put => {
                self.tracker.put(&pair);
                SubscriberUpdate::Put(pair)
            }
            EventType::Delete => {
                self.tracker.delete(&pair);
                SubscriberUpdate::Delete(pair)
            }
        }
    }

    /// Returns the update for a change since a continuation, unless the rest of the list will make up for it.
    ///
    /// No delete is left out. The subscriber may have received keys after its last continuation, and no longer counts
    /// those as stale.
    fn changed_in_reset(
        &mut self,
        event: Event,
        last_listed_key: &Bytes,
    ) -> Option<SubscriberUpdate> {
        let update = self.changed(event);
        if let SubscriberUpdate::Put(pair) | SubscriberUpdate::Delete(pair) = &update {
            self.count_towards_continuation(pair);
        }

        match update {
            SubscriberUpdate::Put(pair) if pair.key() > last_listed_key => None,
            update => Some(update),
        }
    }

    /// Records that all changes up to `revision` were sent. Returns `Synced` or `Checkpoint` if one is due.
    fn reached(&mut self, revision: Revision) -> Option<SubscriberUpdate> {
        let has_advanced = revision > self.tracker.revision();
        self.tracker.reached(revision);
        if revision < self.min_synced_revision {
            return has_advanced.then(|| SubscriberUpdate::Checkpoint(self.tracker.position()));
        }

        self.min_synced_revision = revision.next();
        Some(SubscriberUpdate::Synced(self.tracker.position()))
    }

    fn range(&self) -> KeyRange {
        KeyRange::from_interval(self.query.range.clone())
    }

    /// Returns whether `cluster_id` matches the cluster of the subscriber's position. An unknown id, 0, matches any.
    fn matches_cluster(&self, cluster_id: u64) -> bool {
        let position_cluster_id = self.tracker.cluster().id;
        position_cluster_id == 0 || cluster_id == 0 || position_cluster_id == cluster_id
    }

    /// Returns the identity of the cluster that has responded, unless its keys must not replace the subscriber's.
    async fn accept_cluster(&self, cluster_id: u64) -> Result<ClusterIdentity, Status> {
        let own = self.tracker.cluster();
        let identity = self.store.identity(cluster_id).await;
        if !self.matches_cluster(cluster_id) {
            let (identity, migration) = identity?;
            successor::check(own, identity, migration, &self.query)?;
            return Ok(identity);
        }

        // The origin matters only after a restore, so the subscriber can do without it if a relay's source doesn't
        // respond.
        Ok(match identity {
            Ok((identity, _)) => identity,
            Err(_) if own.id == cluster_id => own,
            Err(_) => ClusterIdentity::without_ancestors(cluster_id),
        })
    }
}
