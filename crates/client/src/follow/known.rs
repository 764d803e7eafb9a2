//! Tracks the keys that the program has received, and compares lists with them. Free of I/O.

use std::collections::BTreeMap;
use std::ops::Bound;

use stentor_proto::mvccpb;

use crate::follow::position::{KeyEffect, digest_of_pair};
use crate::follow::tracker::Tracker;
use crate::follow::update::UpdateDetails;
use crate::keyspace::{ClusterIdentity, Namespace};
use crate::kv::ReadPoint;
use crate::{
    Batch, Error, ErrorKind, Gap, KeyRange, KeyValue, Position, Reset, Result, Revision, Update,
    WatchEvent,
};

/// The keys that were delivered to the program. Each change to this set also queues an update, so the set matches
/// the program's state even if a read fails halfway.
pub(super) struct DeliveredKeys {
    namespace: Namespace,
    /// The range in the store, with the namespace.
    pub(super) range: KeyRange,
    keys: BTreeMap<Box<[u8]>, DeliveredVersion>,
    /// True if `keys` has every key that the program has, which is the case once a list has finished.
    is_complete: bool,
    pub(super) tracker: Tracker,
    /// The revision to reach before the next `Synced`. The program may already have some changes up to this
    /// revision, from before a crash or from an interrupted gap, so its keys may not match any earlier revision.
    catch_up_target: Option<Revision>,
    pub(super) backlog: Backlog,
    /// Updates that have not been sent yet.
    pub(super) updates: Vec<(Update, UpdateDetails)>,
}

/// The changes that the program may have missed during an interruption. A server that confirms a watcher hasn't sent
/// them yet, and may never do so.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Backlog {
    None,
    /// The store's revision wasn't read since the interruption.
    Unknown,
    /// The store had this revision after the interruption.
    Until(Revision),
}

#[derive(Clone, Copy, PartialEq)]
struct DeliveredVersion {
    revision: Revision,
    digest: u64,
}

impl DeliveredKeys {
    pub(super) fn new(
        namespace: Namespace,
        range: &KeyRange,
        saved: Option<Position>,
    ) -> Result<DeliveredKeys> {
        let range = namespace.range(range)?;
        let mut tracker = match saved {
            Some(position) => Tracker::resume(position, &range)?,
            None => Tracker::new(&range, ClusterIdentity::default()),
        };
        // Only the run that began a reset over HTTP knows which keys are stale, so this one starts the reset again.
        if tracker.listed_up_to().is_some() {
            tracker = Tracker::new(&range, tracker.cluster());
        }

        Ok(DeliveredKeys {
            namespace,
            range,
            keys: BTreeMap::new(),
            is_complete: false,
            tracker,
            catch_up_target: None,
            backlog: Backlog::None,
            updates: Vec::new(),
        })
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns whether a list can show which keys the program has to delete.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    fn queue(&mut self, update: Update) {
        self.updates.push((update, UpdateDetails::NONE));
    }

    pub(super) fn begin_reset(&mut self, cause: Option<Error>, cluster: ClusterIdentity) {
        self.keys.clear();
        self.is_complete = false;
        self.tracker = Tracker::new(&self.range, cluster);

        let position = self.tracker.position();
        let reset = Reset { cause, position };
        if reset.cause.is_some() {
            tracing::warn!(range = ?self.range, "{reset}");
        }
        self.queue(Update::Reset(reset));
    }

    pub(super) fn begin_gap(&mut self, cause: Error) {
        let after = self.tracker.revision();
        let gap = Gap { after, cause };
        tracing::warn!(range = ?self.range, "{gap}");
        self.queue(Update::Gap(gap));
    }

    /// Holds back `Synced` until `revision` is reached.
    pub(super) fn defer_synced_until(&mut self, revision: Revision) {
        self.catch_up_target = self.catch_up_target.max(Some(revision));
    }

    /// Records the store's revision after an interruption.
    pub(super) fn expect_changes_until(&mut self, present: Revision) {
        self.backlog = if present > self.tracker.revision() {
            Backlog::Until(present)
        } else {
            Backlog::None
        };
    }

    /// Records that the range is the same at `revision` as at the position.
    pub(super) fn unchanged_until(&mut self, revision: Revision) {
        if self.backlog == Backlog::Until(revision) {
            self.backlog = Backlog::None;
        }
    }

    /// Returns the revision that must still be reached before the next `Synced`, if any.
    pub(super) fn catch_up_target(&self) -> Option<Revision> {
        self.catch_up_target
            .filter(|target| *target > self.tracker.revision())
    }

    /// Queues the updates for a batch of complete revisions.
    pub(super) fn apply_batch(&mut self, batch: Batch) {
        let end = batch.revision();
        let mut events = batch.into_iter().peekable();
        while let Some(event) = events.next() {
            let revision = event.revision();
            self.apply_event(event);

            let ends_revision = events.peek().is_none_or(|next| next.revision() != revision);
            if ends_revision {
                self.reached(revision);
            }
        }

        // The batch can end after its last event: if the range has two intervals, changes between them are filtered
        // out. No progress notification will report those revisions.
        self.reached(end);
    }

    /// Queues the updates for some of a gap's net changes. The position moves only at the end of the gap.
    pub(super) fn apply_net_changes(&mut self, events: Vec<WatchEvent>) {
        for event in events {
            self.defer_synced_until(event.revision());
            self.apply_event(event);
        }
    }

    fn apply_event(&mut self, event: WatchEvent) {
        let key = event.kv().key();
        let absolute_key = self.namespace.absolute(key);
        let revision = event.revision();
        let details = UpdateDetails {
            prev: event.prev().clone(),
            ..UpdateDetails::NONE
        };

        if event.is_put() {
            let digest = digest_of_pair(event.kv());
            // Only a complete set of keys can be compared with a list later.
            if self.is_complete {
                self.keys
                    .insert(key[..].into(), DeliveredVersion { revision, digest });
            }
            self.tracker
                .record(&absolute_key, revision, KeyEffect::Put(digest));
            self.updates.push((Update::Put(event.into_kv()), details));
        } else if event.is_delete() {
            self.keys.remove(&key[..]);
            self.tracker
                .record(&absolute_key, revision, KeyEffect::Deleted);
            self.updates
                .push((Update::Delete(event.into_kv()), details));
        }
    }

    /// Records that no event up to `revision` is missing. Queues `Synced` if the program has caught up, and
    /// otherwise attaches a checkpoint to the last update.
    pub(super) fn reached(&mut self, revision: Revision) {
        let synced_at = self
            .catch_up_target
            .unwrap_or(self.tracker.revision().next());
        self.tracker.reached(revision);
        if matches!(self.backlog, Backlog::Until(end) if end <= self.tracker.revision()) {
            self.backlog = Backlog::None;
        }

        if revision >= synced_at {
            self.queue_synced();
        } else if self.catch_up_target.is_some()
            && let Some((_, details)) = self.updates.last_mut()
        {
            details.checkpoint = Some(self.tracker.position());
        }
    }

    pub(super) fn queue_synced(&mut self) {
        self.catch_up_target = None;
        let details = UpdateDetails {
            is_in_sync: self.backlog == Backlog::None,
            ..UpdateDetails::NONE
        };
        self.updates
            .push((Update::Synced(self.tracker.position()), details));
    }

    /// Returns whether a listed key has changed since it was delivered, so that its value must be fetched. Fails if the
    /// key's revision shows that the store has a different history, in which case revisions can't be compared.
    pub(super) fn is_outdated(&self, listed: &KeyValue) -> Result<bool> {
        let delivered_revision = self
            .keys
            .get(&listed.key()[..])
            .map(|version| version.revision);
        let stored_revision = listed.mod_revision();
        if delivered_revision == Some(stored_revision) {
            return Ok(false);
        }

        let went_back = delivered_revision > Some(stored_revision);
        let change_was_never_seen = self.is_complete && stored_revision <= self.tracker.revision();
        if went_back || change_was_never_seen {
            return Err(self.history_mismatch_error());
        }
        Ok(true)
    }

    /// Returns the error for a store whose history doesn't fit the updates that were delivered.
    pub(super) fn history_mismatch_error(&self) -> Error {
        let revision = self.tracker.revision();
        if revision == Revision::ZERO {
            let text = "an earlier reset was interrupted, and starts again";
            return Error::with_full_message(ErrorKind::HistoryReset, text);
        }

        let text = format!("the changes up to revision {revision} are not those seen before");
        Error::history_reset(self.tracker.cluster().id, text)
    }

    /// Queues a put for a listed pair, unless the same version was already delivered.
    pub(super) fn apply_listed_pair(&mut self, pair: KeyValue) {
        let version = DeliveredVersion {
            revision: pair.mod_revision(),
            digest: digest_of_pair(&pair),
        };

        let previous = self.keys.insert(pair.key()[..].into(), version);
        if previous != Some(version) {
            self.queue(Update::Put(pair));
        }
    }

    /// Queues deletes for the delivered keys that a page of a list lacks. The page covers the keys above `after`, up to
    /// its last key. An empty page covers all remaining keys.
    pub(super) fn delete_missing(&mut self, after: &[u8], page: &[KeyValue], revision: Revision) {
        let end = match page.last() {
            Some(last) => Bound::Included(&last.key()[..]),
            None => Bound::Unbounded,
        };
        let missing: Vec<_> = self
            .keys
            .range::<[u8], _>((Bound::Excluded(after), end))
            .map(|(key, _)| key)
            .filter(|key| !page_contains(page, key))
            .cloned()
            .collect();

        for key in missing {
            self.keys.remove(&key);
            let deleted = mvccpb::KeyValue {
                key: key.into(),
                mod_revision: revision.get(),
                ..Default::default()
            };
            self.queue(Update::Delete(Namespace::default().pair(deleted)));
        }
    }

    /// Moves the position to the revision of a completed list, and queues `Synced`.
    pub(super) fn finish_list(&mut self, point: ReadPoint, cluster: ClusterIdentity) {
        let revision = point.revision;
        self.tracker = Tracker::new(&self.range, cluster);
        self.tracker.set_epoch(point.epoch);

        // The newest pair stands in for the last event, with which the store's history is checked later.
        let newest = self.keys.iter().max_by_key(|(_, version)| version.revision);
        if let Some((key, version)) = newest {
            let key = self.namespace.absolute(&key.clone().into());
            self.tracker
                .record(&key, version.revision, KeyEffect::Put(version.digest));
        }

        self.tracker.finish_list(&self.range, revision);
        self.tracker.reached(revision);
        self.is_complete = true;
        self.backlog = Backlog::None;
        self.queue_synced();
    }
}

/// Returns whether a page, which is sorted by key, has this key.
fn page_contains(page: &[KeyValue], key: &[u8]) -> bool {
    page.binary_search_by(|pair| pair.key()[..].cmp(key))
        .is_ok()
}
