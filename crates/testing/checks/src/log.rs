//! The agreed history: each change as published by the first member, checked against a model. What other members
//! publish must be identical.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use stentor_proto::mvccpb::{Event, KeyValue, event::EventType};

/// A key-value pair after a change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Pair {
    pub value: Bytes,
    pub created: i64,
    pub modified: i64,
    pub version: u64,
    /// The attached lease, or 0.
    pub lease: i64,
}

impl From<&KeyValue> for Pair {
    fn from(kv: &KeyValue) -> Pair {
        Pair {
            value: kv.value.clone(),
            created: kv.create_revision,
            modified: kv.mod_revision,
            // Negative versions are invalid, as is 0.
            version: u64::try_from(kv.version).unwrap_or_default(),
            lease: kv.lease,
        }
    }
}

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Change {
    pub revision: i64,
    pub key: String,
    /// `None` if the key was deleted.
    pub after: Option<Pair>,
    /// The pair at the previous revision. `None` if there was none, or if this change creates the key.
    pub before: Option<Pair>,
}

impl Change {
    pub(crate) fn apply(&self, pairs: &mut BTreeMap<String, Pair>) {
        match &self.after {
            Some(pair) => drop(pairs.insert(self.key.clone(), pair.clone())),
            None => drop(pairs.remove(&self.key)),
        }
    }
}

/// A change as published by a member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Published {
    pub revision: i64,
    pub key: String,
    pub after: Option<Pair>,
}

impl Published {
    /// Converts a watch event.
    ///
    /// # Errors
    /// The event has no key-value pair, or its key is not UTF-8.
    pub fn of_event(event: &Event) -> Result<Published, String> {
        let pair = event.kv.as_ref().ok_or("an event without a pair")?;
        let key = String::from_utf8(pair.key.to_vec()).map_err(|error| error.to_string())?;
        let after = (event.r#type == EventType::Put as i32).then(|| Pair::from(pair));
        Ok(Published { revision: pair.mod_revision, key, after })
    }
}

/// The history that all members agree on.
#[derive(Debug)]
pub struct Log {
    /// Changes in the order of their revisions.
    pub changes: Vec<Change>,
    /// When each revision after the base was first published.
    pub published_at: Vec<Duration>,
    /// Compactions that a member has published. A commit with several compactions publishes only its last one.
    pub compactions: BTreeSet<i64>,
    /// Revisions at which clients have requested a compaction, with any result.
    pub requested_compactions: BTreeSet<i64>,
    /// The newest revision.
    pub revision: i64,
    /// The last revision before the first change. Earlier writes are ignored.
    pub base: i64,
    /// Index of the first change of each revision after the base.
    begins: Vec<usize>,
    /// State at the base.
    initial: BTreeMap<String, Pair>,
    pairs: BTreeMap<String, Pair>,
}

impl Default for Log {
    fn default() -> Log {
        Log::new()
    }
}

impl Log {
    /// Creates the history of an empty store.
    pub fn new() -> Log {
        Log::after(1)
    }

    /// Creates the log of a store at this revision that has none of the keys written later.
    pub fn after(base: i64) -> Log {
        Log {
            changes: Vec::new(),
            published_at: Vec::new(),
            compactions: BTreeSet::new(),
            requested_compactions: BTreeSet::new(),
            revision: base,
            base,
            begins: Vec::new(),
            initial: BTreeMap::new(),
            pairs: BTreeMap::new(),
        }
    }

    /// Creates the log of a store that has these pairs at this revision.
    pub fn with_pairs(base: i64, pairs: BTreeMap<String, Pair>) -> Log {
        Log { initial: pairs.clone(), pairs, ..Log::after(base) }
    }

    /// The last compacted revision, or 0.
    pub fn compacted(&self) -> i64 {
        self.compactions.last().copied().unwrap_or_default()
    }

    /// Returns whether a compaction at this revision may have succeeded, even if a later one was published in its place.
    pub fn may_have_compacted_at(&self, revision: i64) -> bool {
        self.compactions.contains(&revision)
            || self.requested_compactions.contains(&revision) && revision < self.compacted()
    }

    /// The changes of a revision.
    pub fn at(&self, revision: i64) -> &[Change] {
        self.changes.get(self.places(revision)).unwrap_or_default()
    }

    /// Current state of a key.
    pub fn pair(&self, key: &str) -> Option<&Pair> {
        self.pairs.get(key)
    }

    /// Current state of all keys.
    pub fn pairs(&self) -> &BTreeMap<String, Pair> {
        &self.pairs
    }

    /// State of all keys at a revision.
    pub fn pairs_at(&self, revision: i64) -> BTreeMap<String, Pair> {
        let mut pairs = self.initial.clone();
        self.changes
            .iter()
            .take_while(|change| change.revision <= revision)
            .for_each(|change| change.apply(&mut pairs));
        pairs
    }

    /// Time at which a revision was first published.
    pub fn first_seen(&self, revision: i64) -> Option<Duration> {
        self.published_at.get(self.number(revision)?).copied()
    }

    fn places(&self, revision: i64) -> Range<usize> {
        let Some(number) = self.number(revision) else { return 0..0 };
        let Some(begin) = self.begins.get(number).copied() else { return 0..0 };
        begin..self.begins.get(number + 1).copied().unwrap_or(self.changes.len())
    }

    /// Returns the number of revisions between the base and this one.
    fn number(&self, revision: i64) -> Option<usize> {
        usize::try_from(revision.checked_sub(self.base + 1)?).ok()
    }

    /// Records that a member has published all changes of a revision.
    ///
    /// # Errors
    /// The changes differ from what others have published, the revision is not the next one, or the changes don't
    /// follow from the previous state.
    pub fn publish(&mut self, revision: i64, changes: &[Published], at: Duration) -> Result<(), String> {
        if revision <= self.revision {
            let known = self.at(revision);
            let is_same = known.len() == changes.len()
                && known.iter().zip(changes).all(|(a, b)| a.key == b.key && a.after == b.after);
            return if is_same {
                Ok(())
            } else {
                Err(format!("revision {revision} has different changes on two members: {changes:?} and {known:?}"))
            };
        }
        if revision != self.revision + 1 {
            return Err(format!("revision {revision} was published after {}", self.revision));
        }
        self.begins.push(self.changes.len());
        self.published_at.push(at);
        self.revision = revision;
        changes.iter().try_for_each(|change| self.append(change))
    }

    /// Publishes the events of complete revisions, as a watcher of all keys has received them.
    ///
    /// # Errors
    /// Returns the errors of [`Published::of_event`] and [`Log::publish`].
    pub fn publish_events(&mut self, events: &[Event]) -> Result<(), String> {
        let changes = events.iter().map(Published::of_event).collect::<Result<Vec<_>, _>>()?;
        for changes in changes.chunk_by(|a, b| a.revision == b.revision) {
            let Some(Published { revision, .. }) = changes.first() else { continue };
            if *revision <= self.revision {
                return Err(format!("revision {revision} arrived after {}", self.revision));
            }
            self.publish(*revision, changes, Duration::ZERO)?;
        }
        Ok(())
    }

    fn append(&mut self, change: &Published) -> Result<(), String> {
        let Published { revision, key, after } = change.clone();
        let before = self.pairs.get(&key).cloned();
        match &after {
            Some(pair) => {
                let created = before.as_ref().map_or(revision, |pair| pair.created);
                let version = before.as_ref().map_or(1, |pair| pair.version + 1);
                if (pair.created, pair.modified, pair.version) != (created, revision, version) {
                    return Err(format!("{change:?} does not follow from {before:?}"));
                }
                self.pairs.insert(key.clone(), pair.clone());
            }
            None if before.is_none() => return Err(format!("{change:?} deletes a missing key")),
            None => drop(self.pairs.remove(&key)),
        }
        // A transaction can put a key, and then delete it with an open-ended range.
        let before = match before {
            Some(pair) if pair.modified == revision => {
                self.at(revision).iter().find(|first| first.key == key).and_then(|first| first.before.clone())
            }
            other => other,
        };
        self.changes.push(Change { revision, key, after, before });
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn put(revision: i64, key: &str, value: &str, created: i64, version: u64) -> Published {
        let pair = Pair { value: value.to_owned().into(), created, modified: revision, version, lease: 0 };
        Published { revision, key: key.to_owned(), after: Some(pair) }
    }

    pub(crate) fn delete(revision: i64, key: &str) -> Published {
        Published { revision, key: key.to_owned(), after: None }
    }

    /// Puts `a` twice, then `a` and `b`, then deletes both.
    pub(crate) fn log() -> Log {
        let mut log = Log::new();
        let revisions = [
            vec![put(2, "a", "1.", 2, 1)],
            vec![put(3, "a", "2.", 2, 2), put(3, "b", "2.", 3, 1)],
            vec![delete(4, "a"), delete(4, "b")],
        ];
        for (revision, changes) in (2..).zip(&revisions) {
            log.publish(revision, changes, Duration::ZERO).unwrap();
        }
        log
    }

    #[test]
    fn diverging_members_are_detected() {
        let mut log = log();
        let again = [put(3, "a", "2.", 2, 2), put(3, "b", "2.", 3, 1)];
        assert_eq!(log.publish(3, &again, Duration::ZERO), Ok(()), "the same changes from another member");
        assert!(log.publish(3, &again[..1], Duration::ZERO).is_err(), "an event is missing");
        assert!(log.publish(3, &[again[1].clone(), again[0].clone()], Duration::ZERO).is_err(), "another order");
        assert!(log.publish(3, &[put(3, "a", "3.", 2, 2), again[1].clone()], Duration::ZERO).is_err());
        assert!(log.publish(4, &[delete(4, "a")], Duration::ZERO).is_err());
        assert!(log.publish(6, &[put(6, "a", "4.", 6, 1)], Duration::ZERO).is_err(), "a revision is missing");
        assert_eq!(log.publish(5, &[put(5, "a", "4.", 5, 1)], Duration::ZERO), Ok(()));
    }

    #[test]
    fn a_log_can_begin_at_a_later_revision() {
        let mut log = Log::after(40);
        assert!(log.publish(42, &[put(42, "a", "1.", 42, 1)], Duration::ZERO).is_err(), "a revision is missing");
        assert_eq!(log.publish(41, &[put(41, "a", "1.", 41, 1)], Duration::from_secs(3)), Ok(()));
        assert_eq!((log.at(40).len(), log.at(41).len(), log.at(42).len()), (0, 1, 0));
        assert_eq!(log.first_seen(41), Some(Duration::from_secs(3)));
    }

    #[test]
    fn inconsistent_changes_are_detected() {
        for wrong in [put(5, "a", "4.", 2, 1), put(5, "a", "4.", 5, 3), delete(5, "a")] {
            assert!(log().publish(5, &[wrong], Duration::ZERO).is_err());
        }
    }
}
