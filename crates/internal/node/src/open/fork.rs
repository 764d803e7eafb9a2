//! Turns a member into a cluster of its own, after `--force-new-cluster` or a salvage.

use stentor_mvcc::LogPosition;
use stentor_proto::storagepb::{ForkRecord, Identity, MemberRecord};
use stentor_raft::log::Log;
use stentor_raft::{Change, Payload};
use stentor_state::Store;
use tracing::warn;

use super::StartError;
use crate::cluster::{new_lineage_id, own};
use crate::environment::Environment;
use crate::settings::Settings;

/// Number of bytes of log entries to read at a time.
const READ_BYTES: u64 = 4 << 20;

/// Makes this member a voter and the only member of its cluster, if the settings or the store demand that. The store
/// keeps demanding it until the new lineage has begun, so a crash can't leave it with the old one.
///
/// # Errors
/// Returns an error if the member has not received its data yet, or if the store can't be written.
pub(super) fn fork_if_needed(
    store: &Store,
    log: &Log,
    identity: &Identity,
    settings: &Settings,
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
    // Bump only if other voters may have acknowledged writes that this member lacks. Otherwise a forgotten flag would
    // compact the history at each start.
    let needs_bump = view.fork().is_some_and(|fork| fork.needs_bump)
        || view.members().voters().any(|voter| voter != id)
        || may_add_voter(log, view.applied().index, id);
    let known = view.members().get(id).cloned();
    let own = MemberRecord {
        is_learner: false,
        durable_index: 0,
        ..known.unwrap_or_else(|| own(settings, id))
    };
    store.fork(
        own,
        ForkRecord {
            id: new_lineage_id(environment),
            needs_bump,
        },
    )?;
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
        let adds = |entry| match Payload::of(entry) {
            Ok(Payload::Change(Change::AddVoter(voter), _)) => voter != id,
            other => other.is_err(),
        };
        if entries.into_iter().any(adds) {
            return true;
        }
    }
    false
}
