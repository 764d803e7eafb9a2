//! Caches with which a member has tried to start, although the journal lacks some of their rows.
//!
//! Either the database has lost those rows, or they were written to a copy of it. Only an operator can know, so the
//! [head](crate::Head::disagreements) keeps the question until it is decided.

use std::fmt;

use bytes::Bytes;
use prost::Message;

use crate::{Cursor, Fault, Label};

/// Number of foreign caches that the head remembers, since each append rewrites it. A cache that was forgotten before
/// its member has replaced it must be declared foreign again.
const MAX_FOREIGN: usize = 16;

/// A cache that the journal doesn't continue.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Disagreement {
    /// Identifies what clients could observe of the cache. So a decision also covers copies of it, but not its later
    /// changes.
    #[prost(fixed64, tag = "1")]
    pub cache: u64,
    /// Name of the first member that has reported it.
    #[prost(string, tag = "2")]
    pub member: String,
    /// The cache's [generation](Label::generation).
    #[prost(uint64, tag = "3")]
    pub generation: u64,
    /// True once other members were seen to run. Until then, keeping the cluster stopped may still prevent revisions
    /// from being used twice.
    #[prost(bool, tag = "4")]
    pub has_cluster_continued: bool,
}

impl Disagreement {
    /// Describes the cache of `member`, which has applied the journal `label` up to `cursor`.
    pub fn new(member: &str, label: Label, cursor: Cursor) -> Disagreement {
        Disagreement {
            cache: cursor.observable.checksum ^ label.generation,
            member: member.to_owned(),
            generation: label.generation,
            has_cluster_continued: false,
        }
    }
}

impl fmt::Display for Disagreement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "cache {:x} of member {} has changes that the journal lacks",
            self.cache,
            self.member.escape_debug()
        )
    }
}

/// The disagreements since a loss was last accepted.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Disagreements {
    /// The disagreements that an operator has yet to decide.
    #[prost(message, repeated, tag = "1")]
    pub open: Vec<Disagreement>,
    /// The caches that an operator has declared foreign, oldest first.
    #[prost(fixed64, repeated, tag = "2")]
    foreign: Vec<u64>,
}

impl Disagreements {
    /// Encodes the disagreements.
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Decodes disagreements.
    ///
    /// # Errors
    /// Returns [`Fault::DamagedHead`] if the bytes are something else.
    pub fn from_bytes(bytes: &[u8]) -> Result<Disagreements, Fault> {
        Disagreements::decode(bytes).map_err(|_| Fault::DamagedHead)
    }

    /// Returns whether a cache waits for a decision.
    pub fn is_open(&self, cache: u64) -> bool {
        self.open.iter().any(|open| open.cache == cache)
    }

    /// Returns whether a cache was declared foreign.
    pub fn is_foreign(&self, cache: u64) -> bool {
        self.foreign.contains(&cache)
    }

    /// Returns a disagreement that keeps a stopped cluster from starting.
    pub fn blocker(&self) -> Option<&Disagreement> {
        self.open.iter().find(|open| !open.has_cluster_continued)
    }

    /// Adds a disagreement, unless it is open or decided already.
    pub fn add(&mut self, disagreement: &Disagreement) {
        if !self.is_open(disagreement.cache) && !self.is_foreign(disagreement.cache) {
            self.open.push(disagreement.clone());
        }
    }

    /// Records that members run in spite of the open disagreements.
    pub fn set_cluster_continued(&mut self) {
        for open in &mut self.open {
            open.has_cluster_continued = true;
        }
    }

    /// Settles the disagreement of a cache, if it is open: its changes were never made in this journal.
    pub fn declare_foreign(&mut self, cache: u64) {
        if !self.is_open(cache) {
            return;
        }

        self.open.retain(|open| open.cache != cache);
        self.foreign.push(cache);
        if self.foreign.len() > MAX_FOREIGN {
            self.foreign.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_cache(cache: u64) -> Disagreement {
        Disagreement {
            cache,
            ..Disagreement::default()
        }
    }

    #[test]
    fn a_decision_settles_only_its_cache_and_a_late_report_does_not_undo_it() {
        let mut all = Disagreements::default();
        all.declare_foreign(2);
        all.add(&of_cache(1));
        all.add(&of_cache(2));

        all.declare_foreign(1);
        all.add(&of_cache(1));
        all.add(&of_cache(2));

        assert_eq!(all.open, [of_cache(2)]);
        assert_eq!(all.foreign, [1]);
    }

    #[test]
    fn old_decisions_are_forgotten_but_open_disagreements_are_not() {
        let mut all = Disagreements::default();
        all.add(&of_cache(0));
        for cache in 1..=100 {
            all.add(&of_cache(cache));
            all.declare_foreign(cache);
        }

        assert_eq!(all.foreign.len(), MAX_FOREIGN);
        assert!(all.is_open(0) && all.is_foreign(100));
    }
}
