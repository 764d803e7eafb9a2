//! Advances a position, and checks it against a store. The server's `/watch` uses this too. Free of I/O.

use bytes::Bytes;

#[cfg(feature = "raw")]
use crate::KeyValue;
use crate::follow::history::{Past, QuietRevisions, find_last_change};
#[cfg(feature = "raw")]
use crate::follow::position::digest_of_pair;
use crate::follow::position::{Coverage, KeyEffect, LastEvent, Quiet, digest_of_range};
use crate::keyspace::{ClusterIdentity, KnownCluster, Migration};
use crate::kv::ReadPoint;
use crate::{Error, ErrorKind, KeyRange, Position, Result, Revision};

/// Maximum length of a key in a position, which has to fit into an HTTP header.
const MAX_KEY_BYTES: usize = 1024;

/// The position of a subscriber while it receives updates. Its keys and ranges include the namespace.
#[derive(Clone, Debug)]
pub struct Tracker(Position);

impl Tracker {
    /// Creates a tracker for the start of a reset. Until it has [reached](Self::reached) a revision, its position
    /// matches no store, so resuming there repeats the reset.
    pub fn new(range: &KeyRange, cluster: ClusterIdentity) -> Tracker {
        Tracker(Position {
            revision: Revision::ZERO,
            epoch: 0,
            cluster,
            range: digest_of_range(range),
            last: None,
            coverage: Coverage::Nothing,
        })
    }

    /// Continues after a saved position.
    ///
    /// # Errors
    /// Returns [`InvalidArgument`](ErrorKind::InvalidArgument) if the position was saved for another range: the
    /// subscriber would never learn of the keys that already exist in `range`.
    pub fn resume(position: Position, range: &KeyRange) -> Result<Tracker> {
        let digest = digest_of_range(range);
        let digest_fits = position.range == 0 || position.range == digest;
        let tracker = Tracker(Position {
            range: digest,
            ..position
        });

        // These keys are read later, so a forged position could probe keys outside of the range.
        let last_key = tracker.0.last.as_ref().map(|last| &last.key);
        let mut keys = last_key.into_iter().chain(tracker.listed_up_to());
        if !digest_fits || !keys.all(|key| range.contains(key)) {
            return Err(Error::with(
                ErrorKind::InvalidArgument,
                "the position is of another range: check the range, or start without the position",
            ));
        }
        Ok(tracker)
    }

    /// Returns the cluster, whose id is 0 if the subscriber began at a bare revision.
    pub fn cluster(&self) -> ClusterIdentity {
        self.0.cluster
    }

    /// Completes what the position knows about its cluster: the id if the subscriber began at a bare revision, and the
    /// origin if the cluster hadn't told it. Any other cluster is ignored.
    pub fn complete_cluster(&mut self, cluster: ClusterIdentity) {
        let known = self.0.cluster;
        if known.id == 0 || known == ClusterIdentity::without_ancestors(cluster.id) {
            self.0.cluster = cluster;
        }
    }

    /// Moves the position to the new cluster of a migration, if that covers it. Returns whether it has moved. The caller
    /// must still [check the history](Self::is_part_of), since many etcds have the same id.
    pub fn migrate(&mut self, migration: Migration) -> bool {
        // During a gap, the last change is newer than the position.
        let last_change = self.0.last.as_ref().map(|last| last.revision);
        let seen = self.revision().max(last_change.unwrap_or_default());

        let is_covered = migration.covers(self.0.cluster.id, seen);
        if is_covered {
            self.0.cluster = migration.to;
        }
        is_covered
    }

    /// Returns the revision up to which no change is missing.
    pub fn revision(&self) -> Revision {
        self.0.revision()
    }

    pub(super) fn point(&self) -> ReadPoint {
        ReadPoint {
            revision: self.0.revision,
            cluster: KnownCluster::new(self.0.cluster.id),
            epoch: self.0.epoch,
        }
    }

    /// Returns an epoch whose history includes the [revision](Self::revision), or 0 if it is unknown.
    #[cfg(feature = "raw")]
    pub fn epoch(&self) -> u64 {
        self.0.epoch
    }

    /// Records the epoch of the response from which the next changes come, or 0 if it has named none.
    pub fn set_epoch(&mut self, epoch: u64) {
        self.0.epoch = epoch;
    }

    /// Records a put or a listed pair. Lists and net changes may come in any order.
    #[cfg(feature = "raw")]
    pub fn put(&mut self, pair: &KeyValue) {
        // A continuation leaves out a last change whose key is too long. The rest of the list may be older than that.
        let has_lost_last = self.0.last.is_none() && self.listed_up_to().is_some();
        if has_lost_last && pair.mod_revision() <= self.revision() {
            return;
        }

        let change = KeyEffect::Put(digest_of_pair(pair));
        self.record(pair.key(), pair.mod_revision(), change);
    }

    /// Records a delete.
    #[cfg(feature = "raw")]
    pub fn delete(&mut self, pair: &KeyValue) {
        self.record(pair.key(), pair.mod_revision(), KeyEffect::Deleted);
    }

    /// Remembers the newest change, which [`is_part_of`](Self::is_part_of) later looks for in the store.
    pub(super) fn record(&mut self, key: &[u8], revision: Revision, change: KeyEffect) {
        match &mut self.0.last {
            Some(last) if last.revision > revision => {}
            // Only a delete that is the first change of its revision proves that the key existed before. A later delete
            // may follow a put in the same transaction, so keep the earlier change, unless the delete undoes it.
            Some(last) if last.revision == revision && change == KeyEffect::Deleted => {
                if last.key == key {
                    last.change = KeyEffect::Absent;
                }
            }
            last => {
                *last = Some(LastEvent {
                    key: Bytes::copy_from_slice(key),
                    revision,
                    change,
                    quiet: Quiet::NoChange,
                });
            }
        }
    }

    /// Records that no change up to `revision` is missing, in the whole range.
    pub fn reached(&mut self, revision: Revision) {
        self.0.revision = self.revision().max(revision);
        self.0.coverage = Coverage::All;
    }

    /// Records that the pairs so far are all that `range` has at `revision`. Call [`reached`](Self::reached) next.
    pub fn finish_list(&mut self, range: &KeyRange, revision: Revision) {
        match &mut self.0.last {
            // A list doesn't show whether keys were deleted after its newest pair was written.
            Some(last) if matches!(last.change, KeyEffect::Put(_)) => {
                last.revision = revision;
                last.quiet = Quiet::NoChange;
            }
            // The range is empty, so any pair that it has at the position belongs to another history.
            None if self.0.coverage == Coverage::Nothing => {
                let first_key = range.covering().start().clone();
                self.0.last = range.contains(&first_key).then_some(LastEvent {
                    key: first_key,
                    revision: Revision::ZERO,
                    change: KeyEffect::Absent,
                    quiet: Quiet::NoNewerPair,
                });
            }
            Some(_) | None => {}
        }
    }

    /// Records that a reset has delivered the keys up to and including `key`, as they were at `revision`.
    #[cfg(feature = "raw")]
    pub fn listed(&mut self, key: Bytes, revision: Revision) {
        let has_advanced = revision > self.revision() || self.listed_up_to() != Some(&key);
        if has_advanced {
            self.0.revision = self.revision().max(revision);
            self.0.coverage = Coverage::UpTo { key, stalls: 0 };
        }
    }

    /// Records that an unfinished reset is in the middle of changes, in case its connection ends there.
    #[cfg(feature = "raw")]
    pub fn count_stall(&mut self) {
        if let Coverage::UpTo { stalls, .. } = &mut self.0.coverage {
            *stalls = stalls.saturating_add(1);
        }
    }

    /// Returns how often [`count_stall`](Self::count_stall) was called since the reset last advanced.
    #[cfg(feature = "raw")]
    pub fn stalls(&self) -> u8 {
        match self.0.coverage {
            Coverage::UpTo { stalls, .. } => stalls,
            Coverage::Nothing | Coverage::All => 0,
        }
    }

    /// Returns the last key that an unfinished reset has delivered.
    pub fn listed_up_to(&self) -> Option<&Bytes> {
        match &self.0.coverage {
            Coverage::UpTo { key, .. } => Some(key),
            Coverage::Nothing | Coverage::All => None,
        }
    }

    /// Returns the position to report in a `Synced` or a `Reset`.
    pub fn position(&self) -> Position {
        let mut position = self.0.clone();
        position.last.take_if(|last| last.key.len() > MAX_KEY_BYTES);
        position
    }

    /// Returns the position from which an unfinished reset can be continued, unless its last key is too long for one.
    #[cfg(feature = "raw")]
    pub fn continuation(&self) -> Option<Position> {
        let key = self.listed_up_to()?;
        (key.len() <= MAX_KEY_BYTES).then(|| self.position())
    }

    /// Checks that the store's history has the last delivered change, and no other change of `range` between that and
    /// the position. Returns false only if it evidently differs.
    ///
    /// # Errors
    /// Returns the failure of a call.
    pub async fn is_part_of<P: Past>(
        &self,
        range: &KeyRange,
        past: &P,
    ) -> std::result::Result<bool, P::Error> {
        if self.0.coverage == Coverage::Nothing {
            return Ok(false);
        }
        let Some(last) = &self.0.last else {
            return Ok(true);
        };

        // Read at the newer of the two revisions, which is less likely to be compacted. The event is newer than the
        // position only during a gap.
        let known_until = self.revision().max(last.revision);
        let Some(newest_pair) = find_last_change(last, known_until, past).await? else {
            return Ok(false);
        };

        // An unfinished reset says nothing about the whole range. kine, which has no id, can't filter by revisions.
        if self.0.coverage != Coverage::All || self.0.cluster.id == 0 {
            return Ok(true);
        }
        let quiet = QuietRevisions {
            range,
            last,
            newest_pair,
            position: self.revision(),
        };
        Ok(!quiet.have_change(past).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::revision;

    const CLUSTER: ClusterIdentity = ClusterIdentity { id: 1, origin: 1 };

    fn last_of(changes: &[(&str, i64, KeyEffect)]) -> Option<(Bytes, KeyEffect)> {
        let mut tracker = Tracker::new(&KeyRange::all(), CLUSTER);
        for &(key, at, change) in changes {
            tracker.record(key.as_bytes(), revision(at), change);
        }
        tracker.position().last.map(|last| (last.key, last.change))
    }

    #[test]
    fn a_position_has_the_newest_change_that_can_be_checked() {
        use KeyEffect::{Absent, Deleted, Put};

        let unordered = [("a", 3, Put(1)), ("b", 5, Deleted), ("c", 4, Put(2))];
        assert_eq!(last_of(&unordered), Some(("b".into(), Deleted)));

        let came_and_went = [
            ("a", 3, Put(1)),
            ("b", 3, Put(2)),
            ("b", 3, Deleted),
            ("a", 3, Deleted),
        ];
        assert_eq!(last_of(&came_and_went), Some(("b".into(), Absent)));

        let long = "k".repeat(MAX_KEY_BYTES + 1);
        assert_eq!(last_of(&[(&long, 3, Put(1))]), None);
    }

    #[test]
    fn the_position_of_an_empty_list_can_be_resumed() {
        for range in [KeyRange::all(), KeyRange::key("a"), KeyRange::segment("a")] {
            let mut tracker = Tracker::new(&range, CLUSTER);
            tracker.finish_list(&range, revision(7));
            tracker.reached(revision(7));

            let saved: Position = tracker.position().to_string().parse().unwrap();
            assert!(saved.last.is_some(), "{range:?}");
            assert_eq!(Tracker::resume(saved.clone(), &range).unwrap().0, saved);
        }
    }

    /// The pair with the long key would later look like one of another history.
    #[cfg(feature = "raw")]
    #[test]
    fn a_continued_list_names_no_newest_pair_if_it_has_left_one_out() {
        let range = KeyRange::all();
        let mut tracker = Tracker::new(&range, CLUSTER);
        tracker.record(&[b'a'; MAX_KEY_BYTES + 1], revision(5), KeyEffect::Put(1));
        tracker.listed("b".into(), revision(7));

        let mut continued = Tracker::resume(tracker.continuation().unwrap(), &range).unwrap();
        continued.put(&KeyValue::new("c", ""));
        continued.finish_list(&range, revision(7));
        assert!(continued.position().last.is_none());
    }

    #[test]
    fn a_position_is_only_valid_for_its_range() {
        let segment = KeyRange::segment("a");
        let ranges = [
            KeyRange::key("ab"),
            KeyRange::interval("a", "b"),
            KeyRange::from_interval(segment.covering().clone()),
            segment,
        ];
        for saved in &ranges {
            for range in &ranges {
                let position = Tracker::new(saved, CLUSTER).position();
                assert_eq!(Tracker::resume(position, range).is_ok(), saved == range);
            }
        }
    }

    #[test]
    fn a_forged_position_cannot_probe_a_key_outside_of_its_range() {
        let range = KeyRange::prefix("a");
        let mut forged = Tracker::new(&range, CLUSTER);
        forged.record(b"secret", revision(2), KeyEffect::Deleted);
        assert!(Tracker::resume(forged.position(), &range).is_err());

        let mut forged = Tracker::new(&range, CLUSTER).position();
        forged.coverage = Coverage::UpTo {
            key: "secret".into(),
            stalls: 0,
        };
        assert!(Tracker::resume(forged, &range).is_err());
    }
}
