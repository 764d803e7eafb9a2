//! The epochs of a store, and the revisions that it has skipped. See docs/design/rollbacks.md.
//!
//! An *epoch* begins wherever the history of a store could have forked: with each election, and with each start of a
//! member on a journal. Its id is random, so two histories that have a revision in the same epoch are equal up to there.

use std::sync::Arc;

use prost::Message as _;
use stentor_mvcc::{Error, Skips};
use stentor_proto::Revision;
use stentor_proto::introspectionpb::{Epoch, EpochsResponse, Skip};
use stentor_proto::storagepb::{Anchor, BeginEpoch, EpochsRecord};

use crate::tables::ApplyGroup;
use crate::{ApplyResponse, StateView, Tables, ceiling};

/// Key of the record. It is missing until the first epoch begins.
pub(crate) const KEY: &[u8] = b"epochs";

/// The cluster version from which a store has epochs.
pub const EPOCHS_VERSION: u32 = 2;

/// Number of epochs and of skips that a store remembers, since each election rewrites the record. Only epochs with writes
/// count. A client that is older than all of them has to list its keys again.
const MAX_REMEMBERED: usize = 1_000;

/// The record, with its skips in the form that reads need.
#[derive(Default)]
pub(crate) struct Epochs {
    pub(crate) record: EpochsRecord,
    pub(crate) skips: Skips,
}

impl Epochs {
    pub(crate) fn new(record: EpochsRecord) -> Arc<Epochs> {
        let skips = Skips::new(&record.skips);
        Arc::new(Epochs { record, skips })
    }

    /// Returns the position in the list of the epoch that a revision belongs to.
    fn position_of(&self, revision: Revision) -> usize {
        let epochs = &self.record.epochs;
        epochs
            .partition_point(|epoch| epoch.after < revision.get())
            .saturating_sub(1)
    }
}

impl Tables {
    /// Returns the id of the epoch in which a revision was created, or 0 if no epoch has begun. The store must have
    /// reached that revision.
    pub(crate) fn epoch_of(&self, revision: Revision) -> u64 {
        let position = self.epochs.position_of(revision);
        let epoch = self.epochs.record.epochs.get(position);
        epoch.map_or(0, |epoch| epoch.id)
    }
}

impl StateView {
    /// Returns the id of the epoch in which the newest revision was created, or 0 if no epoch has begun.
    pub fn epoch(&self) -> u64 {
        self.tables().epoch_of(self.revision())
    }

    /// Returns whether the store remembers an epoch.
    pub fn has_epoch(&self, id: u64) -> bool {
        let epochs = &self.tables().epochs.record.epochs;
        epochs.iter().rev().any(|epoch| epoch.id == id)
    }

    /// Returns the database on which the last epoch of this lineage has begun, if any.
    pub fn database_of_epoch(&self) -> Option<u64> {
        Some(self.tables().epochs.record.database).filter(|database| *database != 0)
    }

    /// Returns the epochs and skips that haven't ended before a revision, without a header. An epoch without revisions
    /// is left out, since another may yet take its place.
    pub fn epochs_from(&self, revision: Revision) -> EpochsResponse {
        let all = &self.tables().epochs;
        let positions = all.position_of(revision)..=all.position_of(self.revision());
        let skips = all.record.skips.iter();

        EpochsResponse {
            header: None,
            epochs: all
                .record
                .epochs
                .get(positions)
                .unwrap_or_default()
                .to_vec(),
            skips: skips
                .filter(|skip| skip.to >= revision.get())
                .copied()
                .collect(),
        }
    }
}

/// Applies an entry that begins an epoch, and was proposed at a time.
pub(crate) fn begin(
    group: &mut ApplyGroup<'_>,
    entry: BeginEpoch,
    unix_ms: u64,
) -> Result<ApplyResponse, Error> {
    // A relay has the epochs of its source.
    if entry.id == 0 || group.extension.version < EPOCHS_VERSION || group.extension.is_relay {
        return Ok(ApplyResponse::NoOp);
    }

    let revision = group.revision();
    let mut record = group.extension.epochs.record.clone();
    record.database = entry.database;
    let anchor = *record
        .anchor
        .get_or_insert_with(|| first_anchor(group, entry, unix_ms));

    // No client has heard of an epoch without revisions, except for the first, which stands for the earlier ones.
    if record.epochs.len() > 1 {
        record.epochs.pop_if(|last| last.after == revision.get());
    }
    record.epochs.push(Epoch {
        id: entry.id,
        after: revision.get(),
    });

    // A store that awaits a lineage gets its revision from that.
    if entry.skips && !group.extension.awaits_bump() {
        let to = ceiling::jump_target(Some(anchor), revision, unix_ms);
        group.copy_changes(&[], to)?;
        record.skips.push(Skip {
            after: revision.get(),
            to: to.get(),
        });
    }

    forget_oldest(group, &mut record);
    store(group, record);
    Ok(ApplyResponse::NoOp)
}

/// Returns the anchor for a store that has none.
fn first_anchor(group: &ApplyGroup<'_>, entry: BeginEpoch, unix_ms: u64) -> Anchor {
    if group.extension.awaits_bump() {
        return ceiling::UNIVERSAL;
    }

    // A store from before epochs may be a copy, which was taken no earlier than its last write.
    let is_dated = entry.skips && group.latest_unix_ms != 0;
    let current_at = if is_dated {
        group.latest_unix_ms.min(unix_ms)
    } else {
        unix_ms
    };
    ceiling::anchor_at(group.revision(), current_at)
}

/// Keeps the record small. A skip is forgotten only once it is compacted, and all watchers from before it are cancelled.
fn forget_oldest(group: &mut ApplyGroup<'_>, record: &mut EpochsRecord) {
    if record.epochs.len() > MAX_REMEMBERED {
        record.epochs.remove(0);
    }

    while record.skips.len() > MAX_REMEMBERED
        && let Some(end) = Revision::new(record.skips[0].to)
        && Some(end) <= group.compacted()
    {
        group.break_history(end);
        record.skips.remove(0);
    }
}

/// Records that a lineage begins at a time. It has no epoch on a database yet, and after a restore it has another anchor.
pub(crate) fn begin_lineage(group: &mut ApplyGroup<'_>, unix_ms: u64) {
    if group.extension.version < EPOCHS_VERSION {
        return;
    }

    let lineage = group.extension.lineage;
    let mut record = group.extension.epochs.record.clone();
    record.database = 0;
    if lineage.needs_bump {
        // The backup may be of any cluster, whichever one the clients have seen.
        record.anchor = Some(ceiling::UNIVERSAL);
    } else if lineage.id == 0 && lineage.restore_id != 0 {
        // The operator has chosen the revision, which may be above the ceiling of the backup.
        record.anchor = Some(ceiling::anchor_at(group.revision(), unix_ms));
    }
    store(group, record);
}

/// Replaces the record.
pub(crate) fn store(group: &mut ApplyGroup<'_>, record: EpochsRecord) {
    group.put_record(KEY, record.encode_to_vec());
    group.extension.epochs = Epochs::new(record);
}
