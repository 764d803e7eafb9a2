//! The lineage of a store: one unbroken sequence of writes. See docs/design/integrity.md.
//!
//! | what begins one | how |
//! |---|---|
//! | a new cluster of one member | [`Store::begin_alone`] |
//! | a new cluster of several | the first member that publishes itself |
//! | a restore | [`Store::mark_restored`], and then the first `BeginLineage` |
//! | `--force-new-cluster`, salvage | [`Store::fork`], and then the `BeginLineage` of that fork |
//! | older copies on most voters | the first `BeginLineage` that names the present lineage as its parent |

use prost::Message;
use stentor_mvcc::Error;
use stentor_mvcc::engine::{Batch, Durability, Engine, Family};
use stentor_proto::Revision;
use stentor_proto::storagepb::{BeginLineage, ForkRecord, LineageRecord, MemberRecord};

use crate::tables::{Group, load_record};
use crate::{ApplyResponse, Store, Tables, View, member};

/// Key of the lineage's record. Snapshots between members contain it, but backups don't.
pub(crate) const KEY: &[u8] = b"lineage";

/// Key of the record that exists until a fork is complete. No snapshot contains it.
pub(crate) const FORK_KEY: &[u8] = b"fork";

/// Number of revisions that a bump skips if the clock is too far behind.
const FALLBACK_BUMP: i64 = 1_000_000_000;

/// Start of 2020 in milliseconds since 1970. A clock that shows an earlier time was never set.
const ORIGIN_UNIX_MS: u64 = 1_577_836_800_000;

/// Revisions that each millisecond since the origin stands for. Revisions stay within 14 digits until 2051: Lua's JSON
/// library rounds longer numbers, so APISIX would resume its watches at wrong revisions.
const REVISIONS_PER_MS: u64 = 100;

/// Highest revision that a time stands for, so that no clock can use up the revisions.
const HIGHEST_BY_TIME: u64 = 1 << 62;

/// Returns the lineage of the store in an engine. Its id is 0 if it has not begun.
///
/// # Errors
/// Fails if the storage engine fails, or if a record can't be read.
pub fn lineage(engine: &dyn Engine) -> Result<LineageRecord, Error> {
    Ok(load_record(engine, KEY)?.unwrap_or_default())
}

/// Like [`Store::mark_restored`], for a store that isn't open.
///
/// # Errors
/// Returns an error if the storage engine fails.
pub fn mark_restored(engine: &dyn Engine, restore_id: u64, needs_bump: bool) -> Result<(), Error> {
    let mut batch = Batch::default();
    batch.put(
        Family::Meta,
        KEY,
        LineageRecord {
            restore_id,
            needs_bump,
            ..LineageRecord::default()
        }
        .encode_to_vec(),
    );
    engine.write(batch, Durability::Synced)?;
    Ok(engine.flush()?)
}

impl View {
    /// Returns the lineage. Its id is 0 if it has not begun.
    pub fn lineage(&self) -> LineageRecord {
        self.tables().lineage
    }

    /// Returns the fork that this member must complete, if any.
    pub fn fork(&self) -> Option<ForkRecord> {
        self.tables().fork
    }

    /// Returns whether the store has the data of a lineage that has ended, and the next one has not begun. Clients must
    /// not see it then, since its revisions may have had other meanings.
    pub fn awaits_lineage(&self) -> bool {
        let lineage = self.lineage();
        self.fork().is_some() || (lineage.id == 0 && lineage.restore_id != 0)
    }
}

impl Store {
    /// Makes a store without a log the only member of a new cluster. No other member has to agree, so the lineage `id`
    /// begins at once, unless the store was restored.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn begin_alone(&self, own: MemberRecord, id: u64) -> Result<(), Error> {
        self.change_extension(|tables, batch| {
            member::replace(tables, batch, &[own]);
            if tables.lineage.restore_id == 0 {
                tables.lineage.id = id;
                batch.put(Family::Meta, KEY, tables.lineage.encode_to_vec());
            }
        })
    }

    /// Records that the store was restored from a backup, and [awaits](View::awaits_lineage) a lineage. `restore_id` is
    /// not 0, and is the same on all members of the new cluster.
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

    /// Records durably that this member has lost writes. At its next start, it becomes a cluster of its own as with
    /// `--force-new-cluster`, and begins a new lineage with a bump before it serves.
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

    /// Makes `own` the only member, and records that the store [awaits](View::awaits_lineage) the lineage of `fork`.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn fork(&self, own: MemberRecord, fork: ForkRecord) -> Result<(), Error> {
        self.change_extension(|tables, batch| {
            member::replace(tables, batch, &[own]);
            set_fork(tables, batch, fork);
        })
    }
}

fn set_fork(tables: &mut Tables, batch: &mut Batch, fork: ForkRecord) {
    tables.fork = Some(fork);
    batch.put(Family::Meta, FORK_KEY, fork.encode_to_vec());
}

/// Applies an entry that begins a lineage.
pub(crate) fn apply(group: &mut Group<'_>, entry: &BeginLineage) -> Result<ApplyResponse, Error> {
    if entry.id != 0 && (entry.is_fork || group.extension.lineage.id == entry.parent) {
        // A fork has no parent, so that members of the old lineage refuse it: they don't share its log.
        set(group, entry.id, entry.parent);
        if let Some(unix_ms) = entry.bump_unix_ms {
            bump(group, unix_ms)?;
        }
        group.break_history(group.compacted().unwrap_or_default());
        // The log may also have the entry of an earlier fork.
        if group
            .extension
            .fork
            .take_if(|fork| fork.id == entry.id)
            .is_some()
        {
            group.delete_record(FORK_KEY);
        }
    }
    Ok(ApplyResponse::Lineage(group.extension.lineage))
}

/// Begins the lineage of a new cluster, unless it has one or was restored.
pub(crate) fn begin_first(group: &mut Group<'_>, id: u64) {
    if id != 0 && group.extension.lineage == LineageRecord::default() {
        set(group, id, 0);
    }
}

fn set(group: &mut Group<'_>, id: u64, parent: u64) {
    let lineage = LineageRecord {
        id,
        parent,
        needs_bump: false,
        ..group.extension.lineage
    };
    group.extension.lineage = lineage;
    group.put_record(KEY, lineage.encode_to_vec());
}

fn bump(group: &mut Group<'_>, unix_ms: u64) -> Result<(), Error> {
    let revision = bumped(group.revision(), unix_ms);
    if revision > group.revision() {
        group.copy_changes(&[], revision)?;
        group.compact(revision)?;
    }
    Ok(())
}

/// Returns the revision at which a lineage continues, derived from the time. No cluster averages 100,000 revisions per
/// second over its life, so every earlier lineage is below that, whichever backup this one comes from.
///
/// If the clock is usable, the result must not run ahead of it, or the next lineage could begin below this one.
fn bumped(revision: Revision, unix_ms: u64) -> Revision {
    let now = unix_ms
        .saturating_sub(ORIGIN_UNIX_MS)
        .saturating_mul(REVISIONS_PER_MS)
        .min(HIGHEST_BY_TIME) as i64;
    let bumped = if now > revision.get() {
        now
    } else {
        revision.get().saturating_add(FALLBACK_BUMP)
    };
    Revision::new(bumped).unwrap_or(revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const NOW: i64 = 22_216_320_000_000;

    fn after(revision: i64, unix_ms: u64) -> i64 {
        bumped(Revision::new(revision).unwrap(), unix_ms).get()
    }

    #[test]
    fn a_later_lineage_begins_higher_whichever_backup_it_has() {
        let first = after(7, NOW_MS);
        let of_first = after(first + 500, NOW_MS + 1_000);
        let of_first_again = after(first + 500, NOW_MS + 2_000);
        let of_oldest = after(7, NOW_MS + 3_000);
        assert_eq!(
            [first, of_first, of_first_again, of_oldest],
            [0, 1, 2, 3].map(|s| NOW + s * 100_000)
        );
    }

    #[test]
    fn revisions_rise_with_any_clock() {
        assert_eq!(after(7, 0), 7 + FALLBACK_BUMP);
        assert_eq!(after(7, 5), 7 + FALLBACK_BUMP);
        assert_eq!(after(NOW, NOW_MS - 1), NOW + FALLBACK_BUMP);
        assert_eq!(after(7, u64::MAX), 1 << 62);
        assert_eq!(after(i64::MAX, u64::MAX), i64::MAX);
    }
}
