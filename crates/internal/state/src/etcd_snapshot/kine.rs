//! Builds a snapshot from the keys of kine, which has no snapshots of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use stentor_mvcc::Record;
use stentor_mvcc::internal::SnapshotWriter;
use stentor_mvcc::internal::snapshot_header::FORMAT;
use stentor_proto::Revision;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::storagepb::{LeaseRecord, SnapshotHeader, TableRows};

use crate::table_rows;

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
    /// Adds pairs that kine listed. Repeated pairs count once.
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
        for pair in self.pairs.into_values() {
            if pair.key == COMPACTION_KEY {
                continue;
            }
            // kine has no leases. In place of a lease id, it reports the key's TTL in seconds.
            if pair.lease > 0 {
                ttls.insert(pair.lease);
            }
            records.push(to_record(pair, revision)?);
        }

        let mut rows = TableRows::default();
        for ttl in ttls {
            rows.leases.push(LeaseRecord {
                id: ttl,
                ttl_seconds: ttl,
                ..LeaseRecord::default()
            });
        }

        let header = SnapshotHeader {
            format: FORMAT,
            revision: revision.saturating_add(1),
            compacted_revision: revision.saturating_add(1),
            total_keys: records.len() as u64,
            logical_bytes: records.iter().map(Record::logical_bytes).sum(),
            server_version: "kine".to_owned(),
            ..SnapshotHeader::default()
        };

        let mut writer = SnapshotWriter::new(out, &header, table_rows::to_records(&rows))?;
        for record in records {
            writer.put(&record)?;
        }
        writer.finish()
    }
}

/// Converts a pair that kine listed at revision `listed_at`.
fn to_record(pair: KeyValue, listed_at: i64) -> io::Result<Record> {
    let modified = pair.mod_revision;
    let is_valid = (1..=listed_at).contains(&modified) && !pair.key.is_empty() && pair.lease >= 0;
    let revision = match Revision::new(modified) {
        Some(revision) if is_valid => revision,
        _ => {
            let text = format!("kine has listed an invalid pair at revision {modified}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
    };

    // kine doesn't count versions, and version 0 would mean that the key doesn't exist.
    let pair = KeyValue {
        version: 1,
        create_revision: pair.create_revision.clamp(1, modified),
        ..pair
    };
    Ok(Record::put(revision.into(), 0, None, &pair))
}
