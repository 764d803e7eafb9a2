use std::sync::Arc;

use bytes::Bytes;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, KeyInterval, Revision};

use super::range;
use super::source::{ReadSource, decode, keys_of};
use super::state::PublishedState;
use crate::checksum::Sums;
use crate::engine::{Family, WANT_ALL_KEYS, WANT_NO_MORE_KEYS};
use crate::key_index::IndexView;
use crate::record::RecordParts;
use crate::{Attachments, ChangeId, Error, LogPosition, RangeResult, Record, Skips, work};

/// An immutable view of the store. Needs no locks. While it exists, compaction keeps everything it can read, so hold it
/// for a request, not for the life of a connection.
#[derive(Clone)]
pub struct View {
    state: Arc<PublishedState>,
}

impl View {
    pub(crate) fn new(state: impl Into<Arc<PublishedState>>) -> View {
        View {
            state: state.into(),
        }
    }

    pub(crate) fn state(&self) -> &Arc<PublishedState> {
        &self.state
    }

    /// Returns the key index. Only for Stentor's own crates.
    #[doc(hidden)]
    pub fn index(&self) -> &IndexView {
        &self.state.index
    }

    /// Returns the newest revision.
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// Returns the compacted revision: history below it is gone. `None` if nothing was compacted, which etcd reports as
    /// -1.
    pub fn compacted(&self) -> Option<Revision> {
        self.state.compacted
    }

    /// Returns the revisions that the store has jumped over.
    pub fn skips(&self) -> &Skips {
        &self.state.skips
    }

    /// Returns the revision from which all changes, and the pairs that they replaced, are still in the engine, even if
    /// they are compacted.
    pub fn complete_from(&self) -> Revision {
        self.state
            .compaction_finished
            .max(self.state.compaction_begun)
    }

    /// Returns the position of the last applied log entry.
    pub fn applied(&self) -> LogPosition {
        self.state.applied
    }

    /// Returns the time of the newest change in milliseconds since the Unix epoch, unless a group has
    /// [set another one](crate::Group::latest_unix_ms) since. It is 0 if there is neither.
    pub fn latest_unix_ms(&self) -> u64 {
        self.state.latest_unix_ms
    }

    /// Returns the running checksum. Stores that have committed the same changes of keys and of an extension's
    /// [records](crate::Group::put_record), and have the same newest and compacted revisions, have the same checksum.
    /// Snapshots carry it.
    pub fn checksum(&self) -> u64 {
        self.state
            .sums
            .checksum(self.state.revision, self.state.compacted)
    }

    /// Returns the checksum of all changes of keys up to a revision, which tells histories with the same revisions
    /// apart. Reads and subtracts the later changes, so `revision` must not precede [`View::complete_from`].
    pub(crate) fn history_sum(&self, revision: Revision) -> Result<u64, Error> {
        let mut later = Sums::default();
        if revision < self.revision() {
            let end = self.revision().next();
            for record in self.records_between(revision.next().into(), end.into())? {
                later.add_change(&record?);
            }
        }

        Ok(self.state.sums.history.wrapping_sub(later.history))
    }

    /// Returns the size in bytes of all keys and values in history, including older revisions.
    pub fn logical_bytes(&self) -> u64 {
        self.state.logical_bytes
    }

    /// Returns the number of bytes that should count towards a space quota: [`View::logical_bytes`] without the values
    /// replaced at the compacted revision. These values are kept until the next compaction, as previous pairs for
    /// watches from that revision. If they counted, a store that is full could not accept writes again even after all
    /// of its keys were deleted.
    pub fn counted_bytes(&self) -> u64 {
        self.state
            .logical_bytes
            .saturating_sub(self.state.retained_bytes)
    }

    /// Returns the number of keys.
    pub fn keys(&self) -> u64 {
        self.state.index.live_keys()
    }

    /// Returns the number of keys in a range at the newest revision. O(log n).
    pub fn count(&self, range: &KeyInterval) -> u64 {
        self.state.index.count(range, self.state.revision)
    }

    /// Returns the keys attached to leases.
    pub fn attachments(&self) -> &Attachments {
        &self.state.attachments
    }

    /// Reads a range like etcd's Range. The request must have been validated ([`crate::check::range`]).
    ///
    /// # Errors
    /// Returns [`EtcdError::FutureRev`] or [`EtcdError::Compacted`] if the revision can't be read, or an error of the
    /// storage engine.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResult, Error> {
        range::range(&self.state, request)
    }

    /// Returns the pair of a key at a revision, or `None` if it didn't exist. Pairs below the compacted revision are
    /// available if they were replaced at the compacted revision, because a watch from there delivers them as previous
    /// values.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn pair_at(&self, key: &[u8], at: Revision) -> Result<Option<KeyValue>, Error> {
        let Some(found) = self.state.index.get(key, at) else {
            return Ok(None);
        };

        let record = if self.is_compacted(at) {
            self.state.replaced_record(found.change)?
        } else {
            self.state.record(found.change)?
        };
        self.state.pair_of(&record).map(Some)
    }

    fn is_compacted(&self, revision: Revision) -> bool {
        self.compacted()
            .is_some_and(|compacted| revision < compacted)
    }

    /// Returns the state of a changed key at the end of the previous revision. Like [`View::pair_at`], but equally fast
    /// for all changes of a key, even if there are millions.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn pair_before(&self, change: &Record) -> Result<Option<KeyValue>, Error> {
        let Some(before) = change.previous_in_earlier_revision() else {
            return self.pair_at(change.key(), change.id.revision.previous());
        };

        let record = self.state.replaced_record(before).inspect_err(|error| {
            // Compaction may remove a replaced tombstone, but never the put that a readable change replaced. So only a
            // failure to read such a put is damage.
            let replaces_put =
                change.is_delete() || change.pair().is_ok_and(|pair| pair.version > 1);
            if replaces_put && !self.is_compacted(change.id.revision) {
                self.state.engine.damage().raise(error);
            }
        })?;

        if record.is_delete() {
            return Ok(None);
        }
        self.state.pair_of(&record).map(Some)
    }

    /// Reads the [previous pairs](View::pair_before) of many changes together, in parallel if they are on disk.
    /// Returns them encoded, in the order of `changes`.
    ///
    /// `None` means "not read": call [`View::pair_before`] for that change. This happens once the pairs exceed
    /// `max_bytes`, and for each change that didn't replace a put of an earlier revision.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn pairs_before(
        &self,
        changes: &[&Record],
        max_bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        let mut pairs = vec![None; changes.len()];
        let mut positions = Vec::new();
        let mut keys = Vec::new();
        for (at, change) in changes.iter().enumerate() {
            let Some(before) = change.previous_in_earlier_revision() else {
                continue;
            };
            match self.state.cache.record(before) {
                Some(record) if record.is_delete() => {}
                Some(record) => pairs[at] = Some(record.encoded_pair().clone()),
                None => {
                    positions.push(at);
                    keys.push(before.to_bytes());
                }
            }
        }

        let mut records = 0;
        let mut bytes = 0;
        self.state
            .engine
            .visit_many(Family::History, &keys, &mut |n, value| {
                pairs[positions[n]] = RecordParts::parse(value)
                    .ok()
                    .and_then(|parts| parts.put())
                    .map(Bytes::copy_from_slice);
                records += 1;
                bytes += value.len();
                if bytes > max_bytes {
                    WANT_NO_MORE_KEYS
                } else {
                    WANT_ALL_KEYS
                }
            })?;

        work::add(records * work::RECORD + work::of_bytes(bytes));
        Ok(pairs)
    }

    /// Iterates over the changes from `from` (a revision or a change) to revision `to`, both inclusive, in order. Reads
    /// from disk without locks.
    ///
    /// # Errors
    /// Returns [`EtcdError::Compacted`] if `from` is below the compacted revision. Errors of the storage engine can
    /// also come from the iterator.
    pub fn history(
        &self,
        from: impl Into<ChangeId>,
        to: Revision,
    ) -> Result<impl Iterator<Item = Result<Record, Error>> + Send + '_, Error> {
        let from = from.into();
        if self.is_compacted(from.revision) {
            return Err(EtcdError::Compacted.into());
        }
        self.scan(from, to.next().into())
    }

    /// Returns the record of a change that this view can read: a change in its [history](View::history), the change
    /// that it replaced, or a change that the key index finds. Only large records enter the cache.
    ///
    /// # Errors
    /// Returns [`Error::Record`] if there is no such change, or an error of the storage engine.
    pub fn record(&self, id: ChangeId) -> Result<Record, Error> {
        self.state.replaced_record(id)
    }

    /// Reads the records of `ids`, which must come from the key index and be in ascending order. If the records take
    /// more than `max_bytes` of memory, returns only a prefix of them, but at least one.
    ///
    /// # Errors
    /// Returns [`Error::Record`] if a record is missing or invalid, or an error of the storage engine.
    pub fn records(&self, ids: &[ChangeId], max_bytes: usize) -> Result<Vec<Record>, Error> {
        let mut values = vec![None; ids.len()];
        let mut wanted = ids.len();
        let mut bytes = 0;
        self.state
            .engine
            .visit_many(Family::History, &keys_of(ids), &mut |position, value| {
                values[position] = Some(Bytes::copy_from_slice(value));
                bytes += size_of::<Record>() + value.len();
                if bytes > max_bytes {
                    // Values may arrive out of order, and the result must have no gaps.
                    wanted = wanted.min(position + 1);
                }
                wanted
            })?;

        let records = ids.iter().zip(values).take(wanted).map(|(id, value)| {
            let value = self
                .state
                .signal_damage(value.ok_or_else(|| Error::missing(*id)))?;
            decode(&*self.state.engine, *id, value)
        });
        records.collect()
    }

    /// Iterates over the stored records from `from` (inclusive) to `before` (exclusive). Unlike [`View::history`], it
    /// also reads below the compacted revision, where records are missing unless they are
    /// [held](crate::Store::hold_history). It is meant for background work, and regularly gives way to requests.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails, also from the iterator.
    pub fn records_between(
        &self,
        from: ChangeId,
        before: ChangeId,
    ) -> Result<impl Iterator<Item = Result<Record, Error>> + Send + '_, Error> {
        Ok(self.scan(from, before)?.inspect(|_| work::give_way()))
    }

    /// Like [`View::records_between`], but keeps the CPU.
    pub(crate) fn scan(
        &self,
        from: ChangeId,
        before: ChangeId,
    ) -> Result<impl Iterator<Item = Result<Record, Error>> + Send + '_, Error> {
        let scan =
            self.state
                .engine
                .scan(Family::History, &from.to_bytes(), Some(&before.to_bytes()))?;

        Ok(scan.map(move |entry| {
            let entry = entry?;
            work::add_record(entry.1.len());
            self.state.signal_damage(Record::from_entry(entry))
        }))
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

    use crate::engine::memory::MemoryEngine;
    use crate::{Options, Store};

    #[test]
    fn pairs_that_are_read_together_equal_single_ones() {
        let options = Options::default();
        let store = Store::open(MemoryEngine::default(), options).unwrap();
        let put = PutRequest {
            key: "k".into(),
            value: vec![1; 100].into(),
            ..Default::default()
        };
        let delete = DeleteRangeRequest {
            key: "k".into(),
            ..Default::default()
        };
        (0..2).for_each(|_| drop(store.put(put.clone()).unwrap()));
        store.delete_range(delete.clone()).unwrap();
        store.put(put.clone()).unwrap();
        store.delete_range(delete).unwrap();

        let view = store.view();
        let records: Vec<_> = view
            .history(view.complete_from(), view.revision())
            .unwrap()
            .flatten()
            .collect();
        let changes: Vec<_> = records.iter().collect();
        let single = |change| {
            view.pair_before(change)
                .unwrap()
                .map(|pair| pair.encode_to_vec().into())
        };
        let pairs = view.pairs_before(&changes, usize::MAX).unwrap();
        assert_eq!(pairs, records.iter().map(single).collect::<Vec<_>>());
        assert_eq!(pairs.iter().flatten().count(), 3);

        let within_limit = view
            .pairs_before(&changes, 50)
            .unwrap()
            .into_iter()
            .flatten()
            .count();
        assert_eq!(within_limit, 1);
    }
}
