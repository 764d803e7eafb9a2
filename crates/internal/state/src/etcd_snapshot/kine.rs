//! Makes a snapshot of the keys of kine, which can't save one.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use stentor_mvcc::Record;
use stentor_mvcc::internal::SnapshotWriter;
use stentor_proto::Revision;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::snapshot::FORMAT;
use stentor_proto::storagepb::{LeaseRecord, SnapshotHeader};

use crate::snapshot::TableRows;

/// kine lists two keys under this name: its own record of compactions, and that of Kubernetes. Both describe history
/// that the snapshot doesn't have, and Kubernetes creates its key again.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// The keys of kine at one revision, in memory.
#[derive(Debug, Default)]
pub struct KineKeys {
    /// Pairs by their revision. kine changes only one key in a revision.
    pairs: BTreeMap<i64, KeyValue>,
}

impl KineKeys {
    /// Adds pairs as kine has listed them. Repeated pairs count once.
    pub fn add(&mut self, pairs: Vec<KeyValue>) {
        self.pairs
            .extend(pairs.into_iter().map(|pair| (pair.mod_revision, pair)));
    }

    /// Returns the number of different pairs that were added.
    pub fn count(&self) -> usize {
        self.pairs.len()
    }

    /// Writes a snapshot of the keys that were listed at `revision`, without a hash at its end.
    ///
    /// Keys keep their revisions. The snapshot has no history, so it is at the next revision and compacted there:
    /// a watcher that has missed a change gets an error.
    ///
    /// # Errors
    /// Writing failed, or a pair can't be from this revision.
    pub fn write<W: Write>(self, revision: i64, out: W) -> io::Result<W> {
        let mut records = Vec::new();
        let mut ttls = BTreeSet::new();
        for pair in self
            .pairs
            .into_values()
            .filter(|pair| pair.key != COMPACTION_KEY)
        {
            let is_valid = (1..=revision).contains(&pair.mod_revision)
                && !pair.key.is_empty()
                && pair.lease >= 0;
            let at = Revision::new(pair.mod_revision)
                .filter(|_| is_valid)
                .ok_or_else(|| {
                    let text = format!(
                        "kine has listed an invalid pair at revision {}",
                        pair.mod_revision
                    );
                    io::Error::new(io::ErrorKind::InvalidData, text)
                })?;
            // kine has no leases: what it reports as the id of one is the key's TTL in seconds.
            ttls.extend((pair.lease > 0).then_some(pair.lease));
            // It doesn't count versions either, and version 0 would mean that the key doesn't exist.
            let pair = KeyValue {
                version: 1,
                create_revision: pair.create_revision.clamp(1, at.get()),
                ..pair
            };
            records.push(Record::put(at.into(), 0, None, &pair));
        }
        let lease = |ttl| LeaseRecord {
            id: ttl,
            ttl_seconds: ttl,
            ..LeaseRecord::default()
        };
        let rows = TableRows {
            leases: ttls.into_iter().map(lease).collect(),
            ..TableRows::default()
        };
        let header = SnapshotHeader {
            format: FORMAT,
            revision: revision.saturating_add(1),
            compacted_revision: revision.saturating_add(1),
            total_keys: records.len() as u64,
            logical_bytes: records.iter().map(Record::logical_bytes).sum(),
            server_version: "kine".to_owned(),
            ..SnapshotHeader::default()
        };
        let mut writer = SnapshotWriter::new(out, &header, rows.to_records())?;
        records
            .into_iter()
            .try_for_each(|record| writer.put(&record))?;
        writer.finish()
    }
}
