//! Tracks the keys that the program has received, and compares lists with them. Free of I/O.

use std::collections::BTreeMap;
use std::ops::Bound;

use stentor_proto::mvccpb;

use crate::follow::position::{Change, digest_of};
use crate::follow::tracker::Tracker;
use crate::follow::update::Details;
use crate::keyspace::Namespace;
use crate::kv::ReadPoint;
use crate::{
    Batch, Error, Gap, KeyRange, KeyValue, Position, Reset, Result, Revision, Update, WatchEvent,
};

/// The keys that the program has. Each change to them queues an update, so the two can't disagree, wherever a read fails.
pub(super) struct Known {
    namespace: Namespace,
    /// The range in the store, with the namespace.
    pub(super) range: KeyRange,
    keys: BTreeMap<Box<[u8]>, Version>,
    /// True once a reset has ended. Until then, the program may have other keys too.
    is_complete: bool,
    pub(super) tracker: Tracker,
    /// While the program catches up, the revision at which it is in step. It may already have changes up to there, from
    /// before a crash or from an interrupted gap, so an earlier mark could be false.
    target: Option<Revision>,
    /// Updates that have not been sent yet.
    pub(super) updates: Vec<(Update, Details)>,
}

#[derive(Clone, Copy, PartialEq)]
struct Version {
    revision: Revision,
    digest: u64,
}

impl Known {
    pub(super) fn new(
        namespace: Namespace,
        range: &KeyRange,
        saved: Option<Position>,
    ) -> Result<Known> {
        let range = namespace.range(range)?;
        let tracker = match saved {
            Some(position) => Tracker::resume(position, &range)?,
            None => Tracker::new(&range, 0),
        };

        Ok(Known {
            namespace,
            range,
            keys: BTreeMap::new(),
            is_complete: false,
            tracker,
            target: None,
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
        self.updates.push((update, Details::NONE));
    }

    pub(super) fn begin_reset(&mut self, cause: Option<Error>, cluster_id: u64) {
        self.keys.clear();
        self.is_complete = false;
        self.tracker = Tracker::new(&self.range, cluster_id);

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

    /// Holds back marks until `revision` is reached.
    pub(super) fn catch_up_with(&mut self, revision: Revision) {
        self.target = self.target.max(Some(revision));
    }

    /// Returns the revision that the program has yet to reach to be in step.
    pub(super) fn target(&self) -> Option<Revision> {
        self.target
            .filter(|target| *target > self.tracker.revision())
    }

    /// Takes the events of whole revisions.
    pub(super) fn events(&mut self, batch: Batch) {
        let end = batch.revision();
        let mut events = batch.into_iter().peekable();
        while let Some(event) = events.next() {
            let revision = event.revision();
            self.event(event);
            if events.peek().is_none_or(|next| next.revision() != revision) {
                self.reached(revision);
            }
        }

        // The last revisions may only have changed keys between the parts of a segment. No notification repeats them.
        self.reached(end);
    }

    /// Takes a part of a gap, which doesn't move the position.
    pub(super) fn net_changes(&mut self, events: Vec<WatchEvent>) {
        for event in events {
            self.catch_up_with(event.revision());
            self.event(event);
        }
    }

    fn event(&mut self, event: WatchEvent) {
        let key = event.kv().key();
        let absolute = self.namespace.absolute(key);
        let revision = event.revision();
        let details = Details {
            prev: event.prev().clone(),
            checkpoint: None,
        };

        if event.is_put() {
            let digest = digest_of(event.kv());
            // Some of the keys would be of no use for a difference.
            if self.is_complete {
                self.keys
                    .insert(key[..].into(), Version { revision, digest });
            }
            self.tracker
                .record(&absolute, revision, Change::Put(digest));
            self.updates.push((Update::Put(event.into_kv()), details));
        } else if event.is_delete() {
            self.keys.remove(&key[..]);
            self.tracker.record(&absolute, revision, Change::Deleted);
            self.updates
                .push((Update::Delete(event.into_kv()), details));
        }
    }

    /// Records that no event up to `revision` is missing, and marks that if the program is in step.
    pub(super) fn reached(&mut self, revision: Revision) {
        let due = self.target.unwrap_or(self.tracker.revision().next());
        self.tracker.reached(revision);
        if revision >= due {
            self.mark();
        } else if self.target.is_some()
            && let Some((_, details)) = self.updates.last_mut()
        {
            details.checkpoint = Some(self.tracker.position());
        }
    }

    pub(super) fn mark(&mut self) {
        self.target = None;
        self.queue(Update::Synced(self.tracker.position()));
    }

    /// Returns whether the value of a listed key must be fetched. Fails if its revision shows that the store has another
    /// history, in which equal revisions prove nothing.
    pub(super) fn is_outdated(&self, listed: &KeyValue) -> Result<bool> {
        let known = self
            .keys
            .get(&listed.key()[..])
            .map(|version| version.revision);
        let stored = listed.mod_revision();
        if known == Some(stored) {
            return Ok(false);
        }
        if known > Some(stored) || (self.is_complete && stored <= self.tracker.revision()) {
            return Err(self.contradicted());
        }
        Ok(true)
    }

    /// Returns the error for a store whose history doesn't fit the updates that were delivered.
    pub(super) fn contradicted(&self) -> Error {
        let text = match self.tracker.revision() {
            Revision::ZERO => "an earlier reset has not ended".to_owned(),
            revision => format!("the changes up to revision {revision} are not those seen before"),
        };
        Error::history_reset(self.tracker.cluster_id(), text)
    }

    /// Takes a pair of a list, and passes it on unless the program has it.
    pub(super) fn found(&mut self, pair: KeyValue) {
        let version = Version {
            revision: pair.mod_revision(),
            digest: digest_of(&pair),
        };
        if self.keys.insert(pair.key()[..].into(), version) != Some(version) {
            self.queue(Update::Put(pair));
        }
    }

    /// Deletes the keys that a page has skipped. It begins `after` a key, and is empty at the end of the list.
    pub(super) fn delete_missing(&mut self, after: &[u8], page: &[KeyValue], revision: Revision) {
        let end = page
            .last()
            .map_or(Bound::Unbounded, |last| Bound::Included(&last.key()[..]));
        let covered = self
            .keys
            .range::<[u8], _>((Bound::Excluded(after), end))
            .map(|(key, _)| key);
        let missing = covered.filter(|key| {
            page.binary_search_by(|pair| pair.key()[..].cmp(key))
                .is_err()
        });
        for key in missing.cloned().collect::<Vec<_>>() {
            self.keys.remove(&key);
            let deleted = mvccpb::KeyValue {
                key: key.into(),
                mod_revision: revision.get(),
                ..Default::default()
            };
            self.queue(Update::Delete(Namespace::default().pair(deleted)));
        }
    }

    /// Ends a list.
    pub(super) fn listed(&mut self, point: ReadPoint) {
        self.tracker = Tracker::new(&self.range, point.cluster.id());
        let newest = self.keys.iter().max_by_key(|(_, version)| version.revision);
        if let Some((key, version)) = newest {
            let key = self.namespace.absolute(&key.clone().into());
            self.tracker
                .record(&key, version.revision, Change::Put(version.digest));
        }

        self.tracker.reached(point.revision);
        self.is_complete = true;
        self.mark();
    }
}
