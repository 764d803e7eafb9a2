//! Tracks the keys that the program has received, and compares lists with them. Free of I/O.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use stentor_proto::mvccpb;

use crate::follow::position::{LastEvent, digest_of};
use crate::keyspace::Namespace;
use crate::kv::ReadPoint;
use crate::{Error, EventKind, KeyValue, Position, Prev, Result, Revision, Update, WatchEvent};

/// The keys that the program has. Each change to them queues an update, so the two can't disagree, wherever a read fails.
pub(super) struct Known {
    keys: BTreeMap<Box<[u8]>, Version>,
    /// False until a list has ended: a program that resumes needn't name all of its keys.
    is_complete: bool,
    /// Position of the last mark.
    pub(super) position: Position,
    /// Updates that have not been sent yet.
    pub(super) updates: Vec<(Update, Prev)>,
}

#[derive(Clone, Copy, PartialEq)]
struct Version {
    revision: Revision,
    /// Tells pairs apart after a restore has reused their revision. `None` for a key from the program's last run.
    digest: Option<u64>,
}

impl Known {
    pub(super) fn new(
        position: Position,
        keys: impl IntoIterator<Item = (Bytes, Revision)>,
    ) -> Known {
        let keys = keys.into_iter().map(|(key, revision)| {
            (
                key[..].into(),
                Version {
                    revision,
                    digest: None,
                },
            )
        });
        Known {
            keys: keys.collect(),
            is_complete: false,
            position,
            updates: Vec::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn queue(&mut self, update: Update) {
        self.updates.push((update, Prev::NotAsked));
    }

    /// Takes the events of whole revisions.
    pub(super) fn events(&mut self, events: impl IntoIterator<Item = WatchEvent>) {
        let mut events = events.into_iter().peekable();
        while let Some(event) = events.next() {
            let revision = event.revision();
            self.event(event);
            if events.peek().is_none_or(|next| next.revision() != revision) {
                self.reached(revision);
            }
        }
    }

    fn event(&mut self, event: WatchEvent) {
        // A copy, since a slice would keep the whole response in memory.
        let key = Bytes::copy_from_slice(event.kv().key());
        let revision = event.revision();
        let prev = event.prev().clone();
        match event.kind() {
            EventKind::Put => {
                let digest = Some(digest_of(event.kv()));
                self.keys
                    .insert(key[..].into(), Version { revision, digest });
                self.position.last = Some(LastEvent {
                    key,
                    revision,
                    digest,
                });
                self.updates.push((Update::Put(event.into_kv()), prev));
            }
            EventKind::Delete => {
                let before = self.keys.remove(&key[..]);
                // No read shows a key that came and went in one revision.
                let can_be_checked = before.is_none_or(|before| before.revision < revision);
                self.position.last = can_be_checked.then_some(LastEvent {
                    key,
                    revision,
                    digest: None,
                });
                self.updates.push((Update::Delete(event.into_kv()), prev));
            }
            _ => {}
        }
    }

    /// Records that no event up to `revision` is missing.
    pub(super) fn reached(&mut self, revision: Revision) {
        if revision > self.position.revision() {
            self.position.point.revision = revision;
            self.queue(Update::Synced(self.position.clone()));
        }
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
        if known > Some(stored) || (self.is_complete && stored <= self.position.revision()) {
            return Err(self.contradicted(listed.key()));
        }
        Ok(true)
    }

    /// Returns the error for a key whose state doesn't fit the history that was delivered.
    pub(super) fn contradicted(&self, key: &[u8]) -> Error {
        let ReadPoint { revision, cluster } = self.position.point;
        let text = format!(
            "the changes of {} up to revision {revision} are not those seen before",
            key.escape_ascii()
        );
        Error::history_reset(cluster.id(), text)
    }

    /// Takes a pair of a list, and passes it on unless the program has it.
    pub(super) fn found(&mut self, pair: KeyValue) {
        let version = Version {
            revision: pair.mod_revision(),
            digest: Some(digest_of(&pair)),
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
        let seen = self
            .keys
            .iter()
            .filter(|(_, version)| version.digest.is_some());
        let newest = seen.max_by_key(|(_, version)| version.revision);
        self.position.last = newest.map(|(key, &Version { revision, digest })| LastEvent {
            key: key.clone().into(),
            revision,
            digest,
        });
        self.position.point = point;
        self.is_complete = true;
        self.queue(Update::Synced(self.position.clone()));
    }
}
