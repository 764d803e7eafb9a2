//! The times at which a proposal passed the stages of the log.
//!
//! The driver only notes them. The proposer turns them into steps of its call when it stops waiting, so
//! a call that times out still shows where its entry was stuck.

use stentor_transport::timeline::{self, Step};
use tokio::time::Instant;

/// A point on the way of a proposal. A journal and a member without others note only the commit.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stage {
    /// Raft has taken the proposal. A follower now sends it to the leader.
    Proposed,
    /// The entry is in this member's log, but not on its disk.
    Appended,
    Synced,
    Committed,
}

/// The time of each [`Stage`] that a proposal has reached.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stamps([Option<Instant>; 4]);

impl Stamps {
    pub(super) fn set(&mut self, stage: Stage, at: Instant) {
        // Nobody waits for a sync that ends after the commit.
        if self.0[Stage::Committed as usize].is_none() {
            self.0[stage as usize] = Some(at);
        }
    }

    /// Adds the step that follows each stage to the current call. Replication runs during the sync too,
    /// but only the time beyond it is the other members' fault.
    pub(super) fn record(self) {
        let steps = [
            Step::Replication,
            Step::Sync,
            Step::Replication,
            Step::Apply,
        ];
        for (step, at) in steps.into_iter().zip(self.0) {
            if let Some(at) = at {
                timeline::switch(step, at);
            }
        }
    }
}
