//! Changes made by another cluster, which this store copies.
//!
//! A relay contains the keys of the other cluster with their revisions and leases. It doesn't have the leases
//! themselves: the other cluster decides when they end. Therefore nothing else may change its keys.

use stentor_mvcc::Error;
use stentor_mvcc::engine::{Engine, Family};
use stentor_proto::storagepb::{Relayed, log_entry::Op};
use stentor_proto::{EtcdError, Revision};

use crate::tables::ApplyGroup;
use crate::{ApplyResponse, epochs};

/// Key of the record that marks a relay. It has no value.
pub(crate) const KEY: &[u8] = b"relay";

/// Returns whether the store is a relay.
pub(crate) fn load(engine: &dyn Engine) -> Result<bool, Error> {
    Ok(engine.get(Family::Meta, KEY)?.is_some())
}

/// Returns the error with which a relay refuses to change keys and leases by itself. It also refuses to compact an
/// incomplete copy, since the first compaction marks the copy as complete.
pub(crate) fn refuse(group: &ApplyGroup<'_>, op: &Op) -> Option<EtcdError> {
    let is_refused = match op {
        Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::LeaseGrant(_) | Op::LeaseRevoke(_) => {
            true
        }
        Op::Compact(_) => group.compacted().is_none(),
        _ => false,
    };
    (group.extension.is_relay && is_refused).then_some(EtcdError::NotLeader)
}

/// Applies changes of the source.
pub(crate) fn apply(group: &mut ApplyGroup<'_>, relayed: &Relayed) -> Result<ApplyResponse, Error> {
    if !group.extension.is_relay {
        become_relay(group)?;
    }

    if let Some(of_source) = &relayed.epochs {
        epochs::store(group, of_source.clone());
    }

    let newest = Revision::new(relayed.revision)
        .ok_or_else(|| Error::inconsistent("a relayed revision is negative"))?;
    group.copy_changes(&relayed.events, newest)?;

    if let Some(listed_at) = Revision::new(relayed.compacted)
        && listed_at > Revision::ZERO
    {
        // The keys came from a list of the source, which doesn't show the deletes up to its revision.
        group.break_history(listed_at.next());
        match group.compact(listed_at) {
            Ok(_) => {}
            // The entry was proposed twice.
            Err(Error::Refused(EtcdError::Compacted)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(ApplyResponse::Relayed(group.revision()))
}

/// Marks an empty store as a relay. Returns an error, and changes nothing, if the store has keys or leases.
fn become_relay(group: &mut ApplyGroup<'_>) -> Result<(), EtcdError> {
    if group.revision() > Revision::FIRST || !group.extension.leases.is_empty() {
        return Err(EtcdError::Corrupt);
    }

    group.extension.is_relay = true;
    group.put_record(KEY, "");
    Ok(())
}
