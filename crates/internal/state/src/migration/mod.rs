//! The store of a member during a migration from etcd. See docs/design/migration.md.
//!
//! An [`Import`] has etcd's history, and one record that describes the state of etcd which it equals. Leases, users,
//! roles and the compacted revision are part of that record until the import is [complete](Import::complete). So
//! history can be appended in many batches, and an interrupted import never claims more than it has.

#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::sync::Arc;

use prost::Message as _;
use stentor_mvcc::engine::{Batch, Durability, Engine, Family};
use stentor_mvcc::internal::import::{self, CommonStart, Extent, PairSum};
use stentor_mvcc::{ChangeId, Error, LogPosition, Options, Record, Store};
use stentor_proto::Revision;
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::mvccpb::{Event, KeyValue};
use stentor_proto::storagepb::{
    EtcdState, Identity, ImportRecord, LineageRecord, MemberRecord, Predecessor, TableRows,
};

use crate::tables::load_record;
use crate::{identity, lineage, member, predecessor, table_rows};

/// Key of the record. It is deliberately unknown to [`StateStore`](crate::StateStore), which thus refuses an import.
const KEY: &[u8] = b"import";

/// Size in bytes from which appended changes are written, once their last revision is complete. A guess.
const BATCH_BYTES: u64 = 4 << 20;

/// A store that equals a state of etcd, and belongs to no cluster yet.
pub struct Import {
    engine: Arc<dyn Engine>,
    state: EtcdState,
    rows: TableRows,
}

/// A state of etcd that an [`Import`] is to reach.
#[derive(Clone)]
pub struct ImportTarget {
    /// Tells the state from others with the same applied index. Not 0.
    pub id: u64,
    /// Index of the last entry of etcd's log that the state contains.
    pub applied_index: u64,
    /// The revisions of the state.
    pub extent: Extent,
    /// Its leases, users and roles.
    pub rows: TableRows,
    /// The sum over its pairs, if another import has computed that already.
    pub pair_sum: Option<u64>,
}

/// Reason why an [`Import`] can't reach its target.
#[derive(Debug, thiserror::Error)]
pub enum UpdateError<E> {
    /// The changes of the target can't be read.
    #[error(transparent)]
    Source(E),
    /// The import can't be read or written.
    #[error(transparent)]
    Store(#[from] Error),
    /// The target has another history than the import.
    #[error("the histories differ")]
    Diverged,
    /// Some keys have outlived their leases, which takes a bug in etcd. [`Import::load`] is needed, since their records
    /// must be imported without those leases.
    #[error("some keys refer to leases that no longer exist")]
    KeysWithoutLease,
}

/// The cluster whose member an [`Import`] becomes.
pub struct MigratedCluster {
    /// The ids of the cluster and of this member.
    pub identity: Identity,
    /// All members.
    pub members: Vec<MemberRecord>,
    /// The position before the first entry of the cluster's log.
    pub log_start: LogPosition,
    /// The id of etcd's cluster, if the import certainly has all of its writes. Otherwise, the cluster begins as after
    /// a restore.
    pub predecessor_id: Option<u64>,
}

impl Import {
    /// Fills an empty engine with all `records` of the target's history.
    ///
    /// # Errors
    /// Returns an [`UpdateError`]. The engine must not be used then.
    pub fn load<E>(
        engine: Arc<dyn Engine>,
        target: &ImportTarget,
        records: impl Iterator<Item = Result<Record, E>>,
    ) -> Result<Import, UpdateError<E>> {
        let records = records.map(|record| record.map_err(UpdateError::Source));
        import::load(&*engine, target.extent, records)?;

        let mut import = Import {
            engine,
            state: EtcdState::default(),
            rows: TableRows::default(),
        };
        let pair_sum = import.check_keys(&import.open_store()?, target)?;
        import.record(target, pair_sum)?;
        Ok(import)
    }

    /// Opens the import in an engine. Returns `None` if there is none, as after [`Import::complete`].
    ///
    /// # Errors
    /// Fails if the engine fails, or if the record can't be read.
    pub fn open(engine: Arc<dyn Engine>) -> Result<Option<Import>, Error> {
        match load_record(&*engine, KEY)? {
            None => Ok(None),
            Some(ImportRecord {
                state: Some(state),
                rows: Some(rows),
            }) => Ok(Some(Import {
                engine,
                state,
                rows,
            })),
            Some(_) => Err(Error::inconsistent("the record of an import is incomplete")),
        }
    }

    /// Returns the state of etcd that the import has reached.
    pub fn state(&self) -> EtcdState {
        self.state
    }

    /// Returns the leases, users and roles of that state.
    pub fn rows(&self) -> &TableRows {
        &self.rows
    }

    /// Returns the extent of the stored history. It may go further back than that of the [state](Import::state).
    ///
    /// # Errors
    /// Returns an error if the engine fails.
    pub fn history(&self) -> Result<Extent, Error> {
        Extent::of(&*self.engine)
    }

    /// Returns whether history goes beyond the [state](Import::state), because [`Import::append`] didn't succeed.
    ///
    /// # Errors
    /// Returns an error if the engine fails.
    pub fn is_interrupted(&self) -> Result<bool, Error> {
        Ok(self.history()?.revision.get() != self.state.revision)
    }

    fn extent(&self) -> Result<Extent, Error> {
        Extent::new(self.state.revision, self.state.compacted)
            .ok_or_else(|| Error::inconsistent("the revisions of an import are invalid"))
    }

    /// Iterates over the records of the state's history, from a change on.
    ///
    /// # Errors
    /// Returns an error if the engine fails, also from the iterator.
    pub fn records(
        &self,
        from: ChangeId,
    ) -> Result<impl Iterator<Item = Result<Record, Error>>, Error> {
        import::records(&*self.engine, from, self.extent()?.revision)
    }

    /// Opens the keys for reading, which takes time in proportion to their number.
    ///
    /// # Errors
    /// Returns the errors of [`Store::open`].
    pub fn open_store(&self) -> Result<Store, Error> {
        let mut options = Options::default();
        options.durability = Durability::Buffered;
        Store::open_with(self.engine.clone(), options)
    }

    /// Brings the import up to `target`, whose history must [continue](Extent::continues) it. `records` are the target's
    /// changes from the newest revision of [`Import::history`] on. That revision is only compared.
    ///
    /// # Errors
    /// Returns an [`UpdateError`]. The import keeps its state, and the call can be repeated.
    pub fn append<E>(
        &mut self,
        target: &ImportTarget,
        records: impl Iterator<Item = Result<Record, E>>,
    ) -> Result<(), UpdateError<E>> {
        let newest = self.history()?.revision;
        let mut records = records
            .map(|record| record.map_err(UpdateError::Source))
            .peekable();

        let mut overlap = Vec::new();
        while let Some(record) =
            records.next_if(|next| !matches!(next, Ok(next) if next.id.revision > newest))
        {
            overlap.push(record?);
        }
        // A compaction may have removed changes of that revision on either side.
        if target.extent.compacted < Some(newest) && !self.has_changes(newest, &overlap)? {
            return Err(UpdateError::Diverged);
        }

        // Usually most members have stopped in the same state, and they needn't spend the pause on opening their keys.
        if target.extent.revision.get() == self.state.revision
            && target.rows.leases == self.rows.leases
        {
            return self.record(target, self.state.pair_sum);
        }

        let store = self.open_store()?;
        copy_changes(&store, records, target.extent.revision)?;
        let pair_sum = self.check_keys(&store, target)?;
        self.record(target, pair_sum)
    }

    /// Returns whether a revision consists of these changes. Leases don't count, since an import drops missing ones.
    fn has_changes(&self, revision: Revision, changes: &[Record]) -> Result<bool, Error> {
        let without_lease =
            |record: &Record| record.pair().map(|pair| KeyValue { lease: 0, ..pair });

        let mut expected = changes.iter();
        for own in import::records(&*self.engine, revision.into(), revision)? {
            let other = expected.next().map(without_lease).transpose()?;
            if other != Some(without_lease(&own?)?) {
                return Ok(false);
            }
        }
        Ok(expected.next().is_none())
    }

    /// Checks that the target has the leases of all keys in `store`, and returns the sum over their pairs.
    fn check_keys<E>(&self, store: &Store, target: &ImportTarget) -> Result<u64, UpdateError<E>> {
        let view = store.view();
        let earlier = PairSum {
            revision: self.extent()?.revision,
            sum: self.state.pair_sum,
        };

        let leases: HashSet<_> = target.rows.leases.iter().map(|lease| lease.id).collect();
        let mut attached = view.attachments().iter();
        if attached.any(|(_, lease)| !leases.contains(&lease.get())) {
            return Err(UpdateError::KeysWithoutLease);
        }
        Ok(earlier.advance(&view)?.sum)
    }

    /// Records durably that the import has reached `target`, unless its pairs differ from the target's.
    fn record<E>(&mut self, target: &ImportTarget, pair_sum: u64) -> Result<(), UpdateError<E>> {
        if target.pair_sum.is_some_and(|expected| expected != pair_sum) {
            return Err(UpdateError::Diverged);
        }

        let state = EtcdState {
            id: target.id,
            applied_index: target.applied_index,
            revision: target.extent.revision.get(),
            compacted: target.extent.compacted.map(Revision::get),
            pair_sum,
        };
        let record = ImportRecord {
            state: Some(state),
            rows: Some(target.rows.clone()),
        };

        // Batches survive a crash in their order, so the record never survives without the history that it describes.
        let mut batch = Batch::default();
        batch.put(Family::Meta, KEY, record.encode_to_vec());
        let written = self.engine.write(batch, Durability::Synced);
        written
            .and_then(|()| self.engine.flush())
            .map_err(Error::from)?;

        self.state = state;
        self.rows.clone_from(&target.rows);
        Ok(())
    }

    /// Turns the import into the store of a member, atomically. All members must have reached the same state. Drop the
    /// import afterwards.
    ///
    /// # Errors
    /// Returns an error if the engine fails, or if the import [is interrupted](Import::is_interrupted).
    pub fn complete(&self, cluster: &MigratedCluster) -> Result<(), Error> {
        if self.is_interrupted()? {
            return Err(Error::bug("an interrupted import was to be completed"));
        }

        let mut batch = Batch::default();
        batch.delete(Family::Meta, KEY);
        for (key, value) in table_rows::to_records(&self.rows) {
            batch.put(Family::Meta, key, value);
        }
        for member in &cluster.members {
            batch.put(Family::Meta, member::key(member.id), member.encode_to_vec());
        }
        batch.put(
            Family::Meta,
            identity::KEY,
            cluster.identity.encode_to_vec(),
        );

        let mut lineage = LineageRecord::default();
        if let Some(cluster_id) = cluster.predecessor_id {
            let predecessor = Predecessor {
                cluster_id,
                revision: self.state.revision,
            };
            batch.put(Family::Meta, predecessor::KEY, predecessor.encode_to_vec());
            lineage.id = self.state.id;
        } else {
            lineage.restore_id = self.state.id;
            lineage.needs_bump = true;
        }
        batch.put(Family::Meta, lineage::KEY, lineage.encode_to_vec());

        let start = CommonStart {
            compacted: self.extent()?.compacted,
            applied: cluster.log_start,
            history_sum: self.state.id,
        };
        import::complete(&*self.engine, start, batch)
    }
}

/// Appends changes to a store in batches of whole revisions, and raises its revision to `newest`.
fn copy_changes<E>(
    store: &Store,
    records: impl Iterator<Item = Result<Record, UpdateError<E>>>,
    newest: Revision,
) -> Result<(), UpdateError<E>> {
    let mut events = Vec::new();
    let mut bytes = 0;
    let mut last = Revision::ZERO;

    for record in records {
        let record = record?;
        if bytes >= BATCH_BYTES && record.id.revision > last {
            store.write(|group| group.copy_changes(&events, last))?;
            events.clear();
            bytes = 0;
        }

        events.push(event_of(&record)?);
        bytes += record.logical_bytes();
        last = record.id.revision;
    }

    Ok(store.write(|group| group.copy_changes(&events, newest))?)
}

fn event_of(record: &Record) -> Result<Event, Error> {
    let kind = if record.is_delete() {
        EventType::Delete
    } else {
        EventType::Put
    };
    Ok(Event {
        r#type: kind.into(),
        kv: Some(record.pair()?),
        prev_kv: None,
    })
}
