//! Snapshots of the whole state, in the format of [`stentor_mvcc::snapshot`].

use std::io::Read;

use stentor_mvcc::engine::{Engine, Family};
use stentor_mvcc::snapshot::{self, RecordAction, RestoreError, Restored, SnapshotReader};
use stentor_mvcc::{Error, LogPosition};
use stentor_proto::storagepb::Origin;

use crate::tables::SnapshotPurpose;
use crate::{StateStore, StateView, alarm, identity, lineage, version};

impl StateStore {
    /// Starts a snapshot of the current state for a backup, without the members of the cluster. `server_version` is
    /// stored in the header.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn snapshot(&self, server_version: &str) -> Result<SnapshotReader, Error> {
        let view = self.view();
        let mut tables = view.tables().clone();
        if let Some(identity) = self.identity()? {
            let cluster_id = view.origin(identity.cluster_id);
            tables.origin = Some(Origin { cluster_id });
        }

        self.snapshot_with(
            server_version,
            &view,
            tables.records(SnapshotPurpose::Backup),
        )
    }

    /// Like [`StateStore::snapshot`], but includes the members of the cluster, for sending the snapshot to a member.
    /// Also returns a view of the state in the snapshot. The restored store continues with the cluster's log from its
    /// position.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn member_snapshot(
        &self,
        server_version: &str,
    ) -> Result<(StateView, SnapshotReader), Error> {
        let view = self.view();
        let records = view.tables().records(SnapshotPurpose::Member);
        let snapshot = self.replica_snapshot(server_version, &view, records)?;
        Ok((view, snapshot))
    }
}

/// Options for restoring a snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    /// Verify the SHA-256 at the end of the stream ([`Trailer`](snapshot::Trailer)).
    pub trailer: bool,
    /// Number of revisions to skip, so that revisions which clients have seen after the snapshot don't occur again.
    pub bump_revision: u64,
    /// Mark all history before the new revision as compacted, so that watchers of the old store notice the change.
    pub mark_compacted: bool,
    /// Omit alarms.
    pub drop_alarms: bool,
    /// Log position to continue from, instead of the snapshot's own.
    pub applied: Option<LogPosition>,
}

impl RestoreOptions {
    /// Decides what becomes of a record of the tables.
    fn action_for(&self, key: &[u8]) -> RecordAction {
        let belongs_to_one_member = matches!(key, identity::KEY | lineage::FORK_KEY);
        if self.drop_alarms && key.starts_with(alarm::PREFIX) {
            RecordAction::Skip
        } else if belongs_to_one_member || version::introduced_in(key).is_none() {
            RecordAction::Refuse
        } else {
            RecordAction::Restore
        }
    }
}

/// Fills an empty engine from a snapshot; see [`stentor_mvcc::snapshot::restore`]. The engine may have an
/// [identity](crate::set_identity) already, which it keeps.
///
/// # Errors
/// Returns a [`RestoreError`] if the snapshot is invalid or the engine fails. The engine's content must not be used
/// then.
pub fn restore(
    mut reader: &mut dyn Read,
    engine: &dyn Engine,
    options: &RestoreOptions,
) -> Result<Restored, RestoreError> {
    for record in engine.scan(Family::Meta, &[], None)? {
        let (key, _) = record?;
        if key != identity::KEY {
            return Err(RestoreError::NotEmpty);
        }
    }

    let mut mvcc_options = snapshot::RestoreOptions::default();
    mvcc_options.trailer = options.trailer;
    mvcc_options.bump_revision = options.bump_revision;
    mvcc_options.mark_compacted = options.mark_compacted;
    mvcc_options.applied = options.applied;
    snapshot::restore_with(&mut reader, engine, &mvcc_options, |key| {
        options.action_for(key)
    })
}
