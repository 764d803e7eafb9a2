//! Members that have lost their store, but not their log.
//!
//! The log has the member's votes and acknowledged entries, so it goes on voting and acknowledging. It applies no
//! entries and doesn't campaign, since it doesn't know the membership. A store contains only committed entries, so any
//! member's store can replace the lost one, provided that no entries are missing between that store and this log.

use raft::{Config, RawNode};

use super::{Replica, ReplicaError, internals, library_error};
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

    /// Replaces the [lost store](Replica::lacks_store) by one with this position and membership. Committed
    /// entries are then emitted starting after `applied`. Returns false if no store is needed, or if
    /// this store doesn't fit the log.
    ///
    /// Call this right after [`Replica::advance`], when all writes are finished. May block on the disk.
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
        let hard_state = self.hard_state();
        let is_saving = self.is_saving();
        let log = match &mut self.writes.log {
            Some(log) if !is_saving => log,
            _ => panic!("a store was adopted during a write"),
        };

        if log.term(applied.index) != Ok(applied.term) {
            // The log lacks the store's last entry. Reject the store if the entries after it were purged or
            // conflict with it, or if its index is impossible or its term is still unknown here.
            if applied.index <= hard_state.commit
                || applied.index > MAX_NUMBER
                || applied.term > hard_state.term
            {
                return Ok(false);
            }

            // The store is ahead of all committed entries of this log, so install it like a snapshot.
            let commit = applied.index;
            log.reset(
                applied,
                HardState {
                    commit,
                    ..hard_state
                },
            )?;
        }
        self.writes.saved = log.hard_state();

        // Restart the library, since it never emits a committed entry twice.
        let storage = Storage::new(log.reader(), applied, membership);
        let leader = self.node.raft.leader_id;
        let config = Config {
            applied: applied.index,
            ..config
        };
        self.node = RawNode::new(&config, storage, &logger()).map_err(library_error)?;
        internals::set_leader(&mut self.node.raft, leader);
        self.node.raft.raft_log.commit_to(hard_state.commit);

        self.awaiting_store = None;
        Ok(true)
    }
}
