//! Turns a member into a cluster of its own, after `--force-new-cluster` or a salvage.

use stentor_mvcc::LogPosition;
use stentor_proto::storagepb::{ForkRecord, Identity, MemberRecord};
use stentor_raft::log::Log;
use stentor_raft::{MembershipChange, Payload};
use stentor_state::StateStore;
use tracing::warn;

use crate::bootstrap::{new_lineage_id, own_record};
use crate::environment::Environment;
use crate::error::StartError;
use crate::settings::NodeSettings;

/// Number of bytes of log entries to read at a time.
const READ_BYTES: u64 = 4 << 20;

/// Makes this member a voter and the only member of its cluster, if the settings or the store demand that. The store
/// keeps demanding it until the new lineage has begun, so a crash can't leave it with the old one.
///
/// # Errors
/// Returns an error if the member has not received its data yet, or if the store can't be written.
pub(super) fn fork_if_needed(
    store: &StateStore,
    log: &Log,
    identity: &mut Identity,
    settings: &NodeSettings,
    environment: &Environment,
) -> Result<(), StartError> {
    let view = store.view();
    let id = identity.member_id;
    if !settings.force_new_cluster && view.fork().is_none() {
        return Ok(());
    }
    if view.applied() == LogPosition::default() {
        return Err(StartError::NothingToForce);
    }

    // Bump the revision only if other voters may have acknowledged writes that this member lacks. A bump
    // compacts all history, which a forgotten `--force-new-cluster` must not do at each start.
    let needs_bump = view.fork().is_some_and(|fork| fork.needs_bump)
        || view.members().voters().any(|voter| voter != id)
        || may_add_voter(log, view.applied().index, id);

    let stored_member = view.members().get(id).cloned();
    let own_member = MemberRecord {
        is_learner: false,
        durable_index: 0,
        ..stored_member.unwrap_or_else(|| own_record(settings, id))
    };
    let fork = ForkRecord {
        id: new_lineage_id(environment),
        needs_bump,
    };
    store.fork(own_member, fork)?;

    // The operator wants this data, whatever other clusters there are.
    identity.founders = 0;
    identity.rivals = None;
    store.set_identity(identity)?;

    if settings.force_new_cluster {
        warn!(
            member = format!("{id:x}"),
            "created a new cluster with only this member: remove --force-new-cluster before the next start"
        );
    }
    Ok(())
}

/// Returns whether an entry after `applied` adds a voter other than `id`, or can't be read.
fn may_add_voter(log: &Log, applied: u64, id: u64) -> bool {
    let mut next = applied + 1;
    while next <= log.last().index {
        let Ok(entries) = log.entries(next, log.last().index + 1, READ_BYTES) else {
            return true;
        };
        next += entries.len() as u64;

        for entry in entries {
            match Payload::of(entry) {
                Ok(Payload::Change(MembershipChange::AddVoter(voter), _)) if voter != id => {
                    return true;
                }
                Ok(_) => {}
                Err(_) => return true,
            }
        }
    }
    false
}
