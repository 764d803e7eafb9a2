//! Records when this member's proposals reach its disk, so that the report of a slow call can tell the sync
//! from replication.

use bytes::Bytes;
use stentor_proto::log_entry::ProposalId;

use crate::propose::{Pending, ProposalStage};

/// This member's proposals that are in its log, but not on its disk.
#[derive(Default)]
pub(super) struct Unsynced {
    next_write: Vec<ProposalId>,
    current_write: Vec<ProposalId>,
}

impl Unsynced {
    pub(super) fn append(&mut self, entry: &Bytes, pending: &Pending) {
        if let Some(id) = pending.own_id(entry) {
            pending.stamp(ProposalStage::Appended, [id]);
            self.next_write.push(id);
        }
    }

    pub(super) fn start_write(&mut self) {
        self.current_write.append(&mut self.next_write);
    }

    pub(super) fn finish_write(&mut self, pending: &Pending) {
        if !self.current_write.is_empty() {
            pending.stamp(ProposalStage::Synced, self.current_write.drain(..));
        }
    }
}
