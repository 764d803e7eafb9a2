//! Members that have lost their store, but not their log.
//!
//! The log has the member's votes and acknowledged entries, so it goes on voting and acknowledging. It applies no
//! entries and doesn't campaign, since it doesn't know the membership. A store contains only committed entries, so any
//! member's store can replace the lost one, provided that no entries are missing between that store and this log.

use raft::{Config, RawNode};

use super::{Replica, ReplicaError, internals, library};
use crate::log::{HardState, LogPosition};
use crate::logger::logger;
use crate::membership::Membership;
use crate::storage::Storage;
use crate::validation::MAX_NUMBER;

impl Replica {
    /// Returns true if this member was created with a non-empty log and an empty store, and has not received another
    /// yet.
    pub fn lacks_store(&self) -> bool {
        self.awaiting_store.is_some()
    }

    /// Continues with a store that has this position and membership, if this member [lacks one](Replica::lacks_store).
    /// Returns false if that store doesn't fit the log. Otherwise the next committed entry is the one after it. Call
    /// this right after [`Replica::advance`], when all writes are finished. May block on the disk.
    ///
    /// # Errors
    /// The log can't be written. After [`ReplicaError::Stalled`], nothing has changed.
    pub fn adopt_store(
        &mut self,
        applied: LogPosition,
        membership: Membership,
    ) -> Result<bool, ReplicaError> {
        let Some(config) = self.awaiting_store.clone() else {
            return Ok(false);
        };
        let state = self.hard_state();
        let is_saving = self.is_saving();
        let (Some(log), false) = (&mut self.writes.log, is_saving) else {
            panic!("a store was adopted during a write");
        };

        if log.term(applied.index) != Ok(applied.term) {
            if applied.index <= state.commit
                || applied.index > MAX_NUMBER
                || applied.term > state.term
            {
                return Ok(false);
            }
            // As for a snapshot: the store has all committed entries of this log, since it has one that the log lacks.
            log.reset(
                applied,
                HardState {
                    commit: applied.index,
                    ..state
                },
            )?;
        }
        self.writes.saved = log.hard_state();

        // Restart the library, since it never emits a committed entry twice.
        let storage = Storage::new(log.reader(), applied, membership);
        let leader = self.node.raft.leader_id;
        self.node = RawNode::new(
            &Config {
                applied: applied.index,
                ..config
            },
            storage,
            &logger(),
        )
        .map_err(library)?;
        internals::set_leader(&mut self.node.raft, leader);
        self.node.raft.raft_log.commit_to(state.commit);
        self.awaiting_store = None;
        Ok(true)
    }
}
