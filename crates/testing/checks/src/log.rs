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
        Ok(Published {
            revision: pair.mod_revision,
            key,
            after,
        })
    }
}

/// The history that all members agree on.
#[derive(Debug)]
pub struct Log {
    /// Changes in the order of their revisions.
    pub changes: Vec<Change>,
    /// The jumps of the revision, in order. Each leads from its start to its end, which is a revision without changes.
    pub skips: Vec<Range<i64>>,
    /// When each revision after the base was first published.
    pub published_at: Vec<Duration>,
    /// Compactions that a member has published. A commit with several compactions publishes only its last one.
    pub compactions: BTreeSet<i64>,
    /// Revisions at which clients have requested a compaction, with any result.
    pub requested_compactions: BTreeSet<i64>,
    /// Whether a compaction loses the deletes of its own revision, as on old etcds.
    pub loses_compacted_deletes: bool,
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
            skips: Vec::new(),
            published_at: Vec::new(),
            compactions: BTreeSet::new(),
            requested_compactions: BTreeSet::new(),
            loses_compacted_deletes: false,
            revision: base,
            base,
            begins: Vec::new(),
            initial: BTreeMap::new(),
            pairs: BTreeMap::new(),
        }
    }

    /// Creates the log of a store that has these pairs at this revision.
    pub fn with_pairs(base: i64, pairs: BTreeMap<String, Pair>) -> Log {
        Log {
            initial: pairs.clone(),
            pairs,
            ..Log::after(base)
        }
    }

    /// Returns the part of the log after a revision.
    pub fn since(&self, base: i64) -> Log {
        let mut log = Log::with_pairs(base, self.pairs_at(base));
        log.skips = self.skips.clone();
        log.skips.retain(|skip| skip.start >= base);
        for revision in self.revisions().filter(|revision| *revision > base) {
            log.begins.push(log.changes.len());
            log.changes.extend_from_slice(self.at(revision));
            log.published_at.extend(self.first_seen(revision));
        }
        Log {
            revision: self.revision,
            pairs: self.pairs.clone(),
            ..log
        }
    }

    /// Iterates over the revisions that can be read, from the base on.
    pub fn revisions(&self) -> impl Iterator<Item = i64> {
        std::iter::successors(Some(self.base), |revision| {
            Some(self.round_up(revision + 1))
        })
        .take_while(|revision| *revision <= self.revision)
    }

    /// Returns the first revision from this one on that wasn't skipped.
    pub fn round_up(&self, revision: i64) -> i64 {
        self.skips
            .iter()
            .find(|skip| skip.start < revision && revision < skip.end)
            .map_or(revision, |skip| skip.end)
    }

    /// If a skip must cancel a watcher that needs the revision `next`, returns the revision to report as compacted.
    pub fn skip_over_watcher(&self, next: i64) -> Option<i64> {
        self.skips
            .iter()
            .find(|skip| skip.start + 1 < next && next < skip.end)
            .map(|skip| skip.end)
    }

    /// Records that a member has skipped revisions.
    ///
    /// # Errors
    /// Another member has continued differently.
    pub fn skip(&mut self, skip: Range<i64>, at: Duration) -> Result<(), String> {
        if self.skips.contains(&skip) {
            return Ok(());
        }
        if skip.start != self.revision {
            return Err(format!(
                "the revisions {skip:?} are skipped, but the log is at {}",
                self.revision
            ));
        }

        self.begins.push(self.changes.len());
        self.published_at.push(at);
        self.revision = skip.end;
        self.skips.push(skip);
        Ok(())
    }

    /// The last compacted revision, or 0.
    pub fn compacted(&self) -> i64 {
        self.compactions.last().copied().unwrap_or_default()
    }

    /// Returns whether a compaction at this revision may have succeeded, even if a later one was published in its place.
    pub fn may_have_compacted_at(&self, revision: i64) -> bool {
        let mut requested = self.requested_compactions.iter();
        self.compactions.contains(&revision)
            || revision < self.compacted() && requested.any(|at| self.round_up(*at) == revision)
    }

    /// Returns whether a compaction may have made this the first revision whose changes are all kept.
    pub fn may_begin_at(&self, revision: i64) -> bool {
        self.may_have_compacted_at(revision)
            || self.loses_compacted_deletes && self.may_have_compacted_at(revision - 1)
    }

    /// The changes of a revision.
    pub fn at(&self, revision: i64) -> &[Change] {
        self.changes.get(self.places(revision)).unwrap_or_default()
    }

    /// The changes of a revision and of all later ones.
    pub fn changes_from(&self, revision: i64) -> &[Change] {
        self.changes
            .split_at(
                self.changes
                    .partition_point(|change| change.revision < revision),
            )
            .1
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

    /// Checks the pairs that a server has at a revision.
    ///
    /// # Errors
    /// Description of the first key that differs.
    pub fn check_pairs(&self, revision: i64, found: &BTreeMap<String, Pair>) -> Result<(), String> {
        let expected = self.pairs_at(revision);
        let Some(key) = found
            .keys()
            .chain(expected.keys())
            .find(|key| found.get(*key) != expected.get(*key))
        else {
            return Ok(());
        };
        Err(format!(
            "{key} is {:?} at {revision}, but the history says {:?}",
            found.get(key),
            expected.get(key)
        ))
    }

    /// Time at which a revision was first published.
    pub fn first_seen(&self, revision: i64) -> Option<Duration> {
        self.published_at.get(self.number(revision)?).copied()
    }

    fn places(&self, revision: i64) -> Range<usize> {
        let Some(number) = self.number(revision) else {
            return 0..0;
        };
        let Some(begin) = self.begins.get(number).copied() else {
            return 0..0;
        };
        begin
            ..self
                .begins
                .get(number + 1)
                .copied()
                .unwrap_or(self.changes.len())
    }

    /// Returns the number of revisions between the base and this one, unless it was skipped.
    fn number(&self, revision: i64) -> Option<usize> {
        if self.round_up(revision) != revision {
            return None;
        }

        let earlier_skips = self.skips.iter().filter(|skip| skip.end <= revision);
        let skipped: i64 = earlier_skips.map(|skip| skip.end - skip.start - 1).sum();
        usize::try_from(revision.checked_sub(self.base + 1 + skipped)?).ok()
    }

    /// Records that a member has published all changes of a revision.
    ///
    /// # Errors
    /// The changes differ from what others have published, the revision is not the next one, or the changes don't
    /// follow from the previous state.
    pub fn publish(
        &mut self,
        revision: i64,
        changes: &[Published],
        at: Duration,
    ) -> Result<(), String> {
        if revision <= self.revision {
            let known = self.at(revision);
            let is_same = known.len() == changes.len()
                && known
                    .iter()
                    .zip(changes)
                    .all(|(a, b)| a.key == b.key && a.after == b.after);
            return if is_same {
                Ok(())
            } else {
                Err(format!(
                    "revision {revision} has different changes on two members: {changes:?} and {known:?}"
                ))
            };
        }
        if revision != self.revision + 1 {
            return Err(format!(
                "revision {revision} was published after {}",
                self.revision
            ));
        }
        self.begins.push(self.changes.len());
        self.published_at.push(at);
        self.revision = revision;
        changes.iter().try_for_each(|change| self.append(change))
    }

    /// Publishes the events of complete revisions that a watcher of all keys has received. The first must be `next`,
    /// and there must be no gaps. Returns the revision that the watcher needs then.
    ///
    /// # Errors
    /// A revision is missing or repeated. Also returns the errors of [`Published::of_event`] and [`Log::publish`].
    pub fn publish_from(
        &mut self,
        mut next: i64,
        events: &[Event],
        at: Duration,
    ) -> Result<i64, String> {
        let changes = events
            .iter()
            .map(Published::of_event)
            .collect::<Result<Vec<_>, _>>()?;
        for changes in changes.chunk_by(|a, b| a.revision == b.revision) {
            if let Some(change) = changes.first().filter(|change| change.revision != next) {
                return Err(format!(
                    "received {} at {} instead of revision {next}",
                    change.key, change.revision
                ));
            }
            self.publish(next, changes, at)?;
            next += 1;
        }
        Ok(next)
    }

    /// Like [`Log::publish_from`], for events that continue the log.
    ///
    /// # Errors
    /// Returns the errors of that method.
    pub fn publish_events(&mut self, events: &[Event]) -> Result<(), String> {
        self.publish_from(self.revision + 1, events, Duration::ZERO)
            .map(drop)
    }

    fn append(&mut self, change: &Published) -> Result<(), String> {
        let Published {
            revision,
            key,
            after,
        } = change.clone();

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
            Some(pair) if pair.modified == revision => self
                .at(revision)
                .iter()
                .find(|first| first.key == key)
                .and_then(|first| first.before.clone()),
            other => other,
        };

        self.changes.push(Change {
            revision,
            key,
            after,
            before,
        });
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn put(
        revision: i64,
        key: &str,
        value: &str,
        created: i64,
        version: u64,
    ) -> Published {
        let pair = Pair {
            value: value.to_owned().into(),
            created,
            modified: revision,
            version,
            lease: 0,
        };
        Published {
            revision,
            key: key.to_owned(),
            after: Some(pair),
        }
    }

    pub(crate) fn delete(revision: i64, key: &str) -> Published {
        Published {
            revision,
            key: key.to_owned(),
            after: None,
        }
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
        assert_eq!(
            log.publish(3, &again, Duration::ZERO),
            Ok(()),
            "the same changes from another member"
        );

        assert!(
            log.publish(3, &again[..1], Duration::ZERO).is_err(),
            "an event is missing"
        );
        assert!(
            log.publish(3, &[again[1].clone(), again[0].clone()], Duration::ZERO)
                .is_err(),
            "another order"
        );
        assert!(
            log.publish(
                3,
                &[put(3, "a", "3.", 2, 2), again[1].clone()],
                Duration::ZERO
            )
            .is_err()
        );

        assert!(log.publish(4, &[delete(4, "a")], Duration::ZERO).is_err());
        assert!(
            log.publish(6, &[put(6, "a", "4.", 6, 1)], Duration::ZERO)
                .is_err(),
            "a revision is missing"
        );

        assert_eq!(
            log.publish(5, &[put(5, "a", "4.", 5, 1)], Duration::ZERO),
            Ok(())
        );
    }

    /// Publishes the events of a second member, whose watcher expects revision `next`. The first member has already
    /// published revisions 2 to 4.
    fn publish_second(next: i64, events: &[(i64, &'static str)]) -> Result<i64, String> {
        let creation = |&(at, key): &(i64, &'static str)| {
            let kv = KeyValue {
                key: key.into(),
                create_revision: at,
                mod_revision: at,
                version: 1,
                ..Default::default()
            };
            Event {
                kv: Some(kv),
                ..Event::default()
            }
        };
        let mut log = Log::new();
        log.publish_events(
            &[(2, "a"), (3, "b"), (3, "c"), (4, "d")]
                .each_ref()
                .map(creation),
        )
        .unwrap();
        log.publish_from(
            next,
            &events.iter().map(creation).collect::<Vec<_>>(),
            Duration::ZERO,
        )
    }

    #[test]
    fn members_must_publish_the_same_events_in_order() {
        assert_eq!(publish_second(2, &[(2, "a"), (3, "b"), (3, "c")]), Ok(4));
        assert_eq!(publish_second(4, &[(4, "d"), (5, "e")]), Ok(6));
        for (what, next, events) in [
            ("missing", 2, &[(3, "b"), (3, "c")][..]),
            ("missing in between", 2, &[(2, "a"), (4, "d")]),
            ("missing of a revision", 3, &[(3, "b"), (4, "d")]),
            ("repeated", 3, &[(2, "a"), (3, "b"), (3, "c")]),
            ("repeated in a response", 2, &[(2, "a"), (2, "a")]),
            ("the rest of a revision", 4, &[(3, "c"), (4, "d")]),
            ("reordered", 3, &[(4, "d"), (3, "b"), (3, "c")]),
            ("reordered within a revision", 3, &[(3, "c"), (3, "b")]),
            ("another", 4, &[(4, "x")]),
        ] {
            assert!(publish_second(next, events).is_err(), "{what}");
        }
    }

    #[test]
    fn a_log_can_begin_at_a_later_revision() {
        let mut log = Log::after(40);
        assert!(
            log.publish(42, &[put(42, "a", "1.", 42, 1)], Duration::ZERO)
                .is_err(),
            "a revision is missing"
        );
        assert_eq!(
            log.publish(41, &[put(41, "a", "1.", 41, 1)], Duration::from_secs(3)),
            Ok(())
        );
        assert_eq!(
            (log.at(40).len(), log.at(41).len(), log.at(42).len()),
            (0, 1, 0)
        );
        assert_eq!(log.first_seen(41), Some(Duration::from_secs(3)));
    }

    #[test]
    fn a_part_of_a_log_has_its_later_changes() {
        let part = log().since(2);
        assert_eq!((part.base, part.revision, part.at(2).len()), (2, 4, 0));
        assert_eq!(
            (part.at(3), part.pairs_at(3)),
            (log().at(3), log().pairs_at(3))
        );
    }

    #[test]
    fn servers_with_different_pairs_are_detected() {
        let log = log();
        assert_eq!(log.check_pairs(2, &log.pairs_at(2)), Ok(()));
        assert!(log.check_pairs(2, &BTreeMap::new()).is_err(), "a lost key");
        assert!(
            log.check_pairs(4, &log.pairs_at(2)).is_err(),
            "an additional key"
        );
        let mut changed = log.pairs_at(2);
        changed
            .values_mut()
            .for_each(|pair| pair.value = "other".into());
        assert!(log.check_pairs(2, &changed).is_err(), "another value");
    }

    #[test]
    fn inconsistent_changes_are_detected() {
        for wrong in [
            put(5, "a", "4.", 2, 1),
            put(5, "a", "4.", 5, 3),
            delete(5, "a"),
        ] {
            assert!(log().publish(5, &[wrong], Duration::ZERO).is_err());
        }
    }
}
