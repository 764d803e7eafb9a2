//! The part of the state that is not keys: leases, alarms, members and users.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use stentor_mvcc::engine::{Engine, Family};
use stentor_mvcc::{Error, Extension, LeaseId, Published, Skips};
use stentor_proto::storagepb::{
    ClockJumps, EpochsRecord, ForkRecord, FreezeRecord, JournalCursor, LineageRecord, Origin,
    Predecessor,
};

use crate::alarm::Alarms;
use crate::epochs::Epochs;
use crate::{
    Auth, Leases, Members, alarm, auth, clock, epochs, freeze, journal, lease, lineage, member,
    origin, predecessor, relayed, version,
};

/// Leases, alarms, members, users and roles. Each row is a record in [`Family::Meta`].
///
/// Cheap to clone.
#[derive(Clone)]
pub struct Tables {
    pub(crate) leases: Leases,
    pub(crate) alarms: Alarms,
    pub(crate) members: Arc<Members>,
    pub(crate) auth: Arc<Auth>,
    pub(crate) clock: Arc<ClockJumps>,
    pub(crate) epochs: Arc<Epochs>,
    /// The keys are copies of those of another cluster, which has their leases.
    pub(crate) is_relay: bool,
    pub(crate) lineage: LineageRecord,
    /// `None` unless the store was restored from a backup.
    pub(crate) origin: Option<Origin>,
    /// `None` unless the cluster was migrated from etcd.
    pub(crate) predecessor: Option<Predecessor>,
    /// `None` unless the cluster is frozen.
    pub(crate) freeze: Option<FreezeRecord>,
    pub(crate) fork: Option<ForkRecord>,
    pub(crate) journal: Option<JournalCursor>,
    /// Cluster version.
    pub(crate) version: u32,
}

/// Entries that are committed together.
pub(crate) type ApplyGroup<'a> = stentor_mvcc::Group<'a, Tables>;

/// The purpose of a snapshot.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum SnapshotPurpose {
    /// Restored as a new cluster, so it omits this cluster's members, lineage, predecessor, freeze and journal cursor.
    Backup,
    /// Brings a member of this cluster up to date.
    Member,
}

impl Tables {
    /// Returns all rows as records for a snapshot.
    pub(crate) fn records(&self, purpose: SnapshotPurpose) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut records = Vec::from_iter(self.leases.records());
        records.extend(self.alarms.records());
        if purpose == SnapshotPurpose::Member {
            records.extend(self.members.records());
        }
        records.extend(self.auth.records());

        for (key, value) in self.single_records(purpose) {
            records.push((key.to_vec(), value));
        }
        records
    }

    /// Returns the records with a fixed key, except for those that have their default value.
    fn single_records(&self, purpose: SnapshotPurpose) -> Vec<(&'static [u8], Vec<u8>)> {
        let mut records = Vec::new();
        if let Some(origin) = self.origin {
            records.push((origin::KEY, origin.encode_to_vec()));
        }
        if !self.clock.jumps.is_empty() {
            records.push((clock::KEY, self.clock.encode_to_vec()));
        }
        if self.epochs.record != EpochsRecord::default() {
            records.push((epochs::KEY, self.epochs.record.encode_to_vec()));
        }
        if self.is_relay {
            records.push((relayed::KEY, Vec::new()));
        }

        if purpose == SnapshotPurpose::Member {
            if self.lineage != LineageRecord::default() {
                records.push((lineage::KEY, self.lineage.encode_to_vec()));
            }
            if let Some(predecessor) = self.predecessor {
                records.push((predecessor::KEY, predecessor.encode_to_vec()));
            }
            if let Some(freeze) = self.freeze {
                records.push((freeze::KEY, freeze.encode_to_vec()));
            }
            if let Some(cursor) = self.journal {
                records.push((journal::KEY, cursor.encode_to_vec()));
            }
        }

        // Backups have the version too, since their records may need it.
        if self.version != version::FIRST {
            records.push((version::KEY, self.version.to_be_bytes().to_vec()));
        }
        records
    }
}

impl Extension for Tables {
    fn load(engine: &dyn Engine) -> Result<Tables, Error> {
        version::refuse_unknown_records(engine)?;

        Ok(Tables {
            leases: lease::load(engine)?,
            alarms: alarm::load(engine)?,
            members: Arc::new(member::members(engine)?),
            auth: Arc::new(auth::load(engine)?),
            clock: Arc::new(load_record(engine, clock::KEY)?.unwrap_or_default()),
            epochs: Epochs::new(load_record(engine, epochs::KEY)?.unwrap_or_default()),
            is_relay: relayed::load(engine)?,
            lineage: lineage::lineage(engine)?,
            origin: load_record(engine, origin::KEY)?,
            predecessor: load_record(engine, predecessor::KEY)?,
            freeze: load_record(engine, freeze::KEY)?,
            fork: load_record(engine, lineage::FORK_KEY)?,
            journal: journal::journal_cursor(engine)?,
            version: version::of(engine)?,
        })
    }

    fn has_lease(&self, lease: LeaseId) -> bool {
        self.is_relay || self.leases.get(lease).is_some()
    }

    fn skips(&self) -> &Skips {
        &self.epochs.skips
    }

    fn continues(replacement: &Published<Tables>, replaced: &Published<Tables>) -> bool {
        let revision = replaced.view.revision();
        let epoch = replaced.extension.epoch_of(revision);

        // Before its first epoch, a history can be compared only by its length.
        replacement.view.revision() >= revision
            && (epoch == 0 || replacement.extension.epoch_of(revision) == epoch)
    }
}

/// Calls `add` with the rest of the key and the value of each record that has this key prefix. If `add` returns `None`,
/// the record is reported as invalid, with `kind` as the name of its table.
pub(crate) fn load_rows(
    engine: &dyn Engine,
    prefix: &[u8],
    kind: &str,
    mut add: impl FnMut(&[u8], Bytes) -> Option<()>,
) -> Result<(), Error> {
    for row in engine.scan(Family::Meta, prefix, None)? {
        let (key, value) = row?;
        let Some(name) = key.strip_prefix(prefix) else {
            break;
        };
        add(name, value)
            .ok_or_else(|| Error::inconsistent(format!("{kind} record {}", key.escape_ascii())))?;
    }
    Ok(())
}

/// Reads the record with this key, if there is one.
pub(crate) fn load_record<M: Message + Default>(
    engine: &dyn Engine,
    key: &[u8],
) -> Result<Option<M>, Error> {
    let stored = engine.get(Family::Meta, key)?.map(M::decode).transpose();
    stored.map_err(|e| Error::inconsistent(format!("record {}: {e}", key.escape_ascii())))
}
