//! A freeze: the cluster refuses every change that an export for etcd would lack. See docs/design/moving-back.md.
//!
//! Snapshots between members contain the record. Backups don't, so a restored cluster accepts writes.

use prost::Message as _;
use stentor_proto::EtcdError;
use stentor_proto::freezepb::FreezeAction;
use stentor_proto::storagepb::auth_change::Change;
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::storagepb::{FreezeChange, FreezeRecord};

use crate::tables::ApplyGroup;
use crate::{ApplyResponse, StateView};

pub(crate) const KEY: &[u8] = b"freeze";

impl StateView {
    /// Returns whether the cluster is frozen.
    pub fn is_frozen(&self) -> bool {
        self.tables().freeze.is_some()
    }
}

/// Returns the error if a freeze blocks `op`.
pub(crate) fn refuse(group: &ApplyGroup<'_>, op: &Op) -> Option<EtcdError> {
    let is_frozen = group.extension.freeze.is_some();
    (is_frozen && !is_allowed_while_frozen(op)).then_some(EtcdError::Frozen)
}

/// Allows what keeps the cluster and its sessions running. A new kind of entry is refused until it is listed here.
fn is_allowed_while_frozen(op: &Op) -> bool {
    match op {
        Op::Auth(auth) => matches!(auth.change, Some(Change::Login(_))),
        Op::Freeze(_)
        | Op::Alarm(_)
        | Op::Member(_)
        | Op::LeaseCheckpoint(_)
        | Op::BeginLineage(_)
        | Op::BeginEpoch(_)
        | Op::ClockJump(_)
        | Op::JournalCursor(_) => true,
        _ => false,
    }
}

/// Begins, confirms or ends a freeze.
pub(crate) fn change(group: &mut ApplyGroup<'_>, change: FreezeChange) -> ApplyResponse {
    let before = group.extension.freeze;
    let after = match change.action() {
        FreezeAction::Confirm => before,
        FreezeAction::Begin => before.or(Some(FreezeRecord {
            id: change.new_id,
            is_exported: false,
        })),
        FreezeAction::MarkExported => before.map(|freeze| FreezeRecord {
            is_exported: true,
            ..freeze
        }),
        FreezeAction::End => before.filter(|freeze| freeze.is_exported),
        FreezeAction::EndDespiteExports => None,
    };

    group.extension.freeze = after;
    match after {
        Some(freeze) => group.put_record(KEY, freeze.encode_to_vec()),
        None => group.delete_record(KEY),
    }
    ApplyResponse::Freeze {
        id: after.map(|freeze| freeze.id),
        revision: group.revision(),
    }
}
