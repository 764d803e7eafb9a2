//! The lineage of a store: one unbroken sequence of writes. See docs/design/integrity.md.
//!
//! | event that begins a lineage | how |
//! |---|---|
//! | a new cluster of one member | [`StateStore::begin_alone`] |
//! | a new cluster of several | the first member that publishes itself |
//! | a restore | [`StateStore::mark_restored`], and then the first `BeginLineage` |
//! | `--force-new-cluster`, salvage | [`StateStore::fork`], and then the `BeginLineage` of that fork |
//! | older copies on most voters | the first `BeginLineage` that names the present lineage as its parent |

use prost::Message;
use stentor_mvcc::Error;
use stentor_mvcc::engine::{Batch, Durability, Engine, Family};
use stentor_proto::storagepb::{BeginLineage, ForkRecord, LineageRecord, MemberRecord};

use crate::tables::{ApplyGroup, load_record};
use crate::{ApplyResponse, StateStore, StateView, Tables, ceiling, epochs, member};

/// Key of the lineage's record. Snapshots between members contain it, but backups don't.
pub(crate) const KEY: &[u8] = b"lineage";

/// Key of the record that exists until a fork is complete. No snapshot contains it.
pub(crate) const FORK_KEY: &[u8] = b"fork";

/// Returns the lineage of the store in an engine. Its id is 0 if it has not begun.
///
/// # Errors
/// Fails if the storage engine fails, or if a record can't be read.
pub fn lineage(engine: &dyn Engine) -> Result<LineageRecord, Error> {
    Ok(load_record(engine, KEY)?.unwrap_or_default())
}

/// Like [`StateStore::mark_restored`], for a store that isn't open.
///
/// # Errors
/// Returns an error if the storage engine fails.
pub fn mark_restored(engine: &dyn Engine, restore_id: u64, needs_bump: bool) -> Result<(), Error> {
    let lineage = LineageRecord {
        restore_id,
        needs_bump,
        ..LineageRecord::default()
    };

    let mut batch = Batch::default();
    batch.put(Family::Meta, KEY, lineage.encode_to_vec());
    engine.write(batch, Durability::Synced)?;
    Ok(engine.flush()?)
}

impl Tables {
    /// Returns whether the store awaits a lineage that will begin with a [bump].
    pub(crate) fn awaits_bump(&self) -> bool {
        self.lineage.needs_bump || self.fork.is_some_and(|fork| fork.needs_bump)
    }
}

impl StateView {
    /// Returns the lineage. Its id is 0 if it has not begun.
    pub fn lineage(&self) -> LineageRecord {
        self.tables().lineage
    }

    /// Returns the fork that this member must complete, if any.
    pub fn fork(&self) -> Option<ForkRecord> {
        self.tables().fork
    }

    /// Returns whether the store's lineage has ended, and the next lineage has not begun. Clients must not read the
    /// store meanwhile, since they may have seen other changes under the same revisions.
    pub fn awaits_lineage(&self) -> bool {
        let lineage = self.lineage();
        self.fork().is_some() || (lineage.id == 0 && lineage.restore_id != 0)
    }
}

impl StateStore {
    /// Makes a store without a log the only member of a new cluster. No other member has to agree, so the lineage `id`
    /// begins at once, unless the store was restored.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn begin_alone(&self, own_member: MemberRecord, id: u64) -> Result<(), Error> {
        self.change_extension(|tables, batch| {
            member::replace(tables, batch, &[own_member]);
            if tables.lineage.restore_id == 0 {
                tables.lineage.id = id;
                batch.put(Family::Meta, KEY, tables.lineage.encode_to_vec());
            }
        })
    }

    /// Records that the store was restored from a backup, and [awaits](StateView::awaits_lineage) a lineage.
    /// `restore_id` is not 0, and is the same on all members of the new cluster.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn mark_restored(&self, restore_id: u64, needs_bump: bool) -> Result<(), Error> {
        self.change_extension(|tables, batch| {
            tables.lineage = LineageRecord {
                restore_id,
                needs_bump,
                ..LineageRecord::default()
            };
            batch.put(Family::Meta, KEY, tables.lineage.encode_to_vec());
        })
    }

    /// Records durably that this member lost writes. At its next start, it becomes a cluster of its own as with
    /// `--force-new-cluster`. Before it serves, it begins a new lineage and skips the revisions that may have been
    /// used.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn require_new_lineage(&self) -> Result<(), Error> {
        let fork = ForkRecord {
            id: 0,
            needs_bump: true,
        };
        self.change_extension(|tables, batch| set_fork(tables, batch, fork))
    }

    /// Makes `own_member` the only member, and records that the store [awaits](StateView::awaits_lineage) the lineage of
    /// `fork`.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn fork(&self, own_member: MemberRecord, fork: ForkRecord) -> Result<(), Error> {
        self.change_extension(|tables, batch| {
            member::replace(tables, batch, &[own_member]);
            set_fork(tables, batch, fork);
        })
    }
}

fn set_fork(tables: &mut Tables, batch: &mut Batch, fork: ForkRecord) {
    tables.fork = Some(fork);
    batch.put(Family::Meta, FORK_KEY, fork.encode_to_vec());
}

/// Applies an entry that begins a lineage, and was proposed at a time.
pub(crate) fn apply(
    group: &mut ApplyGroup<'_>,
    entry: &BeginLineage,
    unix_ms: u64,
) -> Result<ApplyResponse, Error> {
    let follows_current = entry.is_fork || group.extension.lineage.id == entry.parent;
    if entry.id != 0 && follows_current {
        epochs::begin_lineage(group, unix_ms);
        begin(group, entry)?;
    }
    Ok(ApplyResponse::Lineage(group.extension.lineage))
}

fn begin(group: &mut ApplyGroup<'_>, entry: &BeginLineage) -> Result<(), Error> {
    // A fork has no parent, so that members of the old lineage refuse it: they don't share its log.
    set_lineage(group, entry.id, entry.parent);

    if let Some(unix_ms) = entry.bump_unix_ms {
        bump(group, unix_ms)?;
    }
    group.break_history(group.compacted().unwrap_or_default());

    // Only the pending fork's own entry completes it. The log may also contain the entry of an earlier fork.
    if group.extension.fork.is_some_and(|fork| fork.id == entry.id) {
        group.extension.fork = None;
        group.delete_record(FORK_KEY);
    }
    Ok(())
}

/// Begins the lineage of a new cluster, unless it has one or was restored.
pub(crate) fn begin_first(group: &mut ApplyGroup<'_>, id: u64) {
    if id != 0 && group.extension.lineage == LineageRecord::default() {
        set_lineage(group, id, 0);
    }
}

fn set_lineage(group: &mut ApplyGroup<'_>, id: u64, parent: u64) {
    let lineage = LineageRecord {
        id,
        parent,
        needs_bump: false,
        ..group.extension.lineage
    };
    group.extension.lineage = lineage;
    group.put_record(KEY, lineage.encode_to_vec());
}

/// Jumps over all revisions that earlier lineages may have used, and compacts there, so that their watchers must list
/// again.
fn bump(group: &mut ApplyGroup<'_>, unix_ms: u64) -> Result<(), Error> {
    let anchor = group.extension.epochs.record.anchor;
    let revision = ceiling::jump_target(anchor, group.revision(), unix_ms);
    if revision > group.revision() {
        group.copy_changes(&[], revision)?;
        group.compact(revision)?;
    }
    Ok(())
}
