//! Evaluates a group of writes, one after the other, on a private copy of the state. The changes are then written as
//! one batch.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use stentor_conventions::invariant;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::response_op::Response;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::mvccpb::{Event, KeyValue};
use stentor_proto::{EtcdError, KeyInterval, Revision};

use super::deferred::{CommittedView, OperationRead};
use super::large_delete::{DeletedKeys, LargeDelete};
use crate::checksum::Sums;
use crate::engine::{Batch, BatchOp, Family};
use crate::key_index::{Generation, IndexView, KeyIndex};
use crate::read::cursor::{Field, KeyLookup, PairCursor};
use crate::read::range::{PointInWrite, RangeSelection};
use crate::read::source::ReadSource;
use crate::read::state::PublishedState;
use crate::write::txn::{self, ChosenBranch, revision_header};
use crate::{
    Attachments, ChangeId, ChangeKind, Deferred, Error, Extension, LeaseId, LogPosition, Record,
    Skips, View, check, meta, record, work,
};

/// Maximum size of a user's name in a record.
const MAX_USER_BYTES: usize = 128;

/// Approximate memory of a tombstone's record beside its key, in bytes.
const TOMBSTONE_BYTES: usize = 144;

/// A delete whose records take at most [`Options::tombstone_bytes`](crate::Options) divided by this number never
/// becomes a [`LargeDelete`], because the old index nodes that a large delete keeps would take more memory.
const NEVER_LARGE_SHARE: usize = 2048;

/// Whether anyone needs the responses to writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Responses {
    /// A caller waits for them.
    Awaited,
    /// They are dropped, so reads for them are left out.
    Dropped,
}

/// Writes that are committed together, by [`Store::write`](crate::Store::write).
///
/// Each write sees the effects of the previous writes, and creates at most one revision. A write that can't be served
/// in the current state fails with [`Error::Refused`] and has no effect; the group can continue. After any other error,
/// the group can't be committed.
///
/// Requests must have been checked with [`crate::check`]; they are evaluated without further validation.
pub struct Group<'a, E = ()> {
    /// Data of the extension. Its changes are published together with the changes of the keys.
    pub extension: E,
    /// Position of the last log entry in the group. It is stored in the same batch; see [`View::applied`].
    pub applied: LogPosition,
    /// Time of the newest change, in milliseconds since the Unix epoch. Each change sets it, and it is stored in the
    /// same batch; see [`View::latest_unix_ms`].
    pub latest_unix_ms: u64,
    base: &'a Arc<PublishedState>,
    pub(crate) index: KeyIndex,
    pub(crate) attachments: Attachments,
    /// The newest complete revision.
    pub(crate) revision: Revision,
    pub(crate) compacted: Option<Revision>,
    /// See [`Group::break_history`].
    pub(crate) oldest_known_revision: Revision,
    pub(crate) logical_bytes: u64,
    /// The changes of the group in order, except for those of `large_deletes`. Not written to the engine yet.
    pub(crate) records: Vec<Record>,
    pub(crate) large_deletes: Vec<LargeDelete>,
    /// Memory of the tombstones in `records`, and its limit, in bytes.
    tombstone_bytes: usize,
    max_tombstone_bytes: usize,
    /// Changes outside of history.
    pub(crate) batch: Batch,
    /// Sums of the running checksum, and how many of `records` and of the changes in `batch` they include.
    pub(crate) sums: Sums,
    summed_records: usize,
    summed_ops: usize,
    /// Size of the extension's records in `batch`.
    extension_bytes: u64,
    /// Wall-clock time of the current write, in milliseconds since the Unix epoch.
    time_unix_ms: u64,
    /// The user who makes the current write, if that is recorded.
    user: Option<Arc<str>>,
    /// True if the response to the current write is needed. Otherwise, no reads are recorded for it.
    is_awaited: bool,
    /// True if a write has failed after some of its changes were made.
    pub(crate) is_incomplete: bool,
    /// Number of changes made by the current write.
    changes: u32,
    /// Reads that complete the response to the current write.
    deferred: Vec<OperationRead>,
    /// Position of the current operation, as in [`OperationRead`].
    operation: usize,
    /// The view from which all deferred reads of the group are served, if there are any.
    committed: Option<CommittedView>,
    /// Number of bytes that may still be read to evaluate the write.
    read_budget: u64,
}

impl<E: Extension> Group<'_, E> {
    pub(crate) fn new(
        base: &Arc<PublishedState>,
        extension: E,
        index: KeyIndex,
        max_tombstone_bytes: usize,
    ) -> Group<'_, E> {
        Group {
            extension,
            applied: base.applied,
            latest_unix_ms: base.latest_unix_ms,
            base,
            index,
            attachments: base.attachments.clone(),
            revision: base.revision,
            compacted: base.compacted,
            oldest_known_revision: base.discarded.oldest_known_revision,
            logical_bytes: base.logical_bytes,
            records: Vec::new(),
            large_deletes: Vec::new(),
            tombstone_bytes: 0,
            max_tombstone_bytes,
            batch: Batch::default(),
            sums: base.sums,
            summed_records: 0,
            extension_bytes: 0,
            summed_ops: 0,
            time_unix_ms: 0,
            user: None,
            is_awaited: true,
            is_incomplete: false,
            changes: 0,
            deferred: Vec::new(),
            operation: 0,
            committed: None,
            read_budget: 0,
        }
    }

    /// Sets the time stored with the changes of the following writes, in milliseconds since the Unix epoch (default:
    /// 0), and whether their responses are awaited (the default).
    pub fn begin(&mut self, time_unix_ms: u64, responses: Responses) {
        self.time_unix_ms = time_unix_ms;
        self.is_awaited = responses == Responses::Awaited;
        self.user = None;
    }

    /// Stores the name of a user with the changes of the following writes, until the next [`Group::begin`]. Only its
    /// first 128 bytes are stored, since names don't count towards [`View::logical_bytes`].
    pub fn set_user(&mut self, name: &str) {
        // Truncate at a character boundary.
        let kept = (0..=MAX_USER_BYTES).rev().find_map(|len| name.get(..len));
        self.user = kept.map(Arc::from);
    }

    /// Returns whether a key exists.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.index.get(key, Revision::MAX).is_some()
    }

    /// Returns the newest revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the compacted revision, or `None` if the store was never compacted.
    pub fn compacted(&self) -> Option<Revision> {
        self.compacted
    }

    /// Returns the keys attached to leases.
    pub fn attachments(&self) -> &Attachments {
        &self.attachments
    }

    /// Returns the [running checksum](View::checksum) after the writes so far.
    pub fn checksum(&mut self) -> u64 {
        self.sum_up();
        self.sums.checksum(self.revision, self.compacted)
    }

    /// Adds the changes since the last call to the sums. Called between writes, since a write may be rolled back.
    pub(crate) fn sum_up(&mut self) {
        for record in self.records.iter().skip(self.summed_records) {
            self.sums.add_change(record);
        }
        self.summed_records = self.records.len();

        for op in self.batch.ops_from(self.summed_ops) {
            self.sums.add_op(op);
        }
        self.summed_ops = self.batch.ops().len();
    }

    /// Puts a key.
    ///
    /// # Errors
    /// Returns `LeaseNotFound` if the extension doesn't know the lease, `KeyNotFound` for a put of a missing key with
    /// `ignore_value` or `ignore_lease`, or an error of the storage engine.
    pub fn put(&mut self, request: &PutRequest) -> Result<Deferred<PutResponse>, Error> {
        self.write(|group| {
            txn::check_lease(request.lease, |lease| group.extension.has_lease(lease))?;
            group.put_pair(request)
        })
    }

    /// Deletes a key or a range.
    ///
    /// # Errors
    /// Returns [`Error::Bug`] if an internal invariant is violated.
    pub fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<Deferred<DeleteRangeResponse>, Error> {
        self.write(|group| group.delete_pairs(request))
    }

    /// Runs a transaction.
    ///
    /// # Errors
    /// Returns the error of the first operation that can't be served, `TooManyOps` if evaluating the transaction would
    /// read too much, or an error of the storage engine. The transaction then has no effect.
    pub fn txn(&mut self, request: &TxnRequest) -> Result<Deferred<TxnResponse>, Error> {
        self.write(|group| group.run_txn(request))
    }

    /// Deletes all keys attached to a lease, in key order and in one revision. Returns that revision, or the newest one
    /// if there are no such keys, and the number of deleted keys.
    ///
    /// # Errors
    /// Returns [`Error::Bug`] if an internal invariant is violated.
    pub fn delete_attached(&mut self, lease: LeaseId) -> Result<(Revision, u64), Error> {
        let deleted = self.attachments.count_of(lease) as u64;
        let done = self.write(|group| {
            let attached = group.attachments.keys_of(lease).map(|key| &key[..]);
            match group.copy_if_few(attached) {
                Some(keys) => group.delete_few(keys)?,
                None => {
                    let keys = group.attachments.detach_all(lease);
                    group.delete_many(DeletedKeys::Lease(keys))?;
                }
            }
            Ok(group.current())
        })?;
        Ok((done.into_known(), deleted))
    }

    /// Copies changes from another store, as its watchers receive them: revisions, versions and leases stay the same.
    ///
    /// The changes must be in order, and each revision must be complete. Revisions that this store already has are
    /// skipped, so repeating a call has no effect. Afterwards the store's revision is at least `newest`.
    ///
    /// # Errors
    /// Returns [`Error::Inconsistent`] if the changes are out of order, or if one is
    /// [impossible](check::is_possible_change).
    pub fn copy_changes(&mut self, changes: &[Event], newest: Revision) -> Result<(), Error> {
        let known_revision = self.revision;
        let mut last = ChangeId::from(known_revision);
        for change in changes {
            let pair = match &change.kv {
                Some(pair) if check::is_possible_change(change) => pair,
                _ => {
                    return Err(Error::inconsistent(
                        "a copied change lacks its key, or has an impossible version or create revision",
                    ));
                }
            };

            let revision = copied_revision(pair.mod_revision)?;
            if revision <= known_revision {
                continue;
            }
            if revision < last.revision || revision > newest {
                let detail = format!(
                    "a copied change of revision {revision} comes after {last}, up to {newest}"
                );
                return Err(Error::inconsistent(detail));
            }

            last = if revision == last.revision {
                last.next()
            } else {
                revision.into()
            };
            self.copy_change(pair, change.r#type(), last)?;
        }

        // `add` counted the changes as part of an unfinished revision, but their revisions are complete.
        self.changes = 0;
        self.revision = known_revision.max(newest);
        Ok(())
    }

    fn copy_change(&mut self, pair: &KeyValue, kind: EventType, id: ChangeId) -> Result<(), Error> {
        let create = copied_revision(pair.create_revision)?;

        let record = match kind {
            EventType::Put => {
                let generation = Generation {
                    create,
                    version: pair.version,
                };
                let previous = self.index.replay(&pair.key, id, Some(generation));
                self.attachments
                    .attach(&pair.key, LeaseId::new(pair.lease))?;
                Record::put(id, self.time_unix_ms, previous, pair)
            }
            EventType::Delete => {
                let previous = self.index.replay(&pair.key, id, None);
                self.attachments.attach(&pair.key, None)?;
                Record::delete(id, self.time_unix_ms, previous, pair.key.clone())
            }
        };
        self.add(record);
        Ok(())
    }

    /// Makes history below `revision` unreadable. Returns the newest revision.
    ///
    /// A [skipped](Skips) revision stands for the end of its skip, since the compacted revision must be readable.
    ///
    /// # Errors
    /// Returns `Compacted` if this or a later revision was compacted already, and `FutureRev` if the store has not
    /// reached the revision.
    pub fn compact(&mut self, revision: Revision) -> Result<Revision, Error> {
        if self
            .compacted
            .is_some_and(|compacted| revision <= compacted)
        {
            return Err(EtcdError::Compacted.into());
        }
        if revision > self.revision {
            return Err(EtcdError::FutureRev.into());
        }

        // A copy may know of a skip whose end it hasn't reached.
        let readable = self.extension.skips().round_up(revision);
        self.compacted = Some(readable.min(self.revision));
        Ok(self.revision)
    }

    /// Records that the revisions below `oldest_known_revision` may have had changes that this store doesn't know,
    /// because it was restored or copied. These revisions are then beyond the store's [reach](View::reach) for every
    /// range, so once they are compacted, no watcher can resume from them.
    pub fn break_history(&mut self, oldest_known_revision: Revision) {
        self.oldest_known_revision = self.oldest_known_revision.max(oldest_known_revision);
    }

    /// Stores a record of the extension, in [`Family::Meta`]. Its key must not be one of the
    /// [store's own](crate::is_own_record).
    pub fn put_record(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let key = key.into();
        debug_assert!(
            !meta::is_own(&key),
            "the record {key:?} belongs to the store"
        );
        let value = value.into();
        work::add(work::of_bytes(value.len()));
        self.extension_bytes += value.len() as u64;
        self.batch.put(Family::Meta, key, value);
    }

    /// Like [`put_record`](Self::put_record), but the [running checksum](View::checksum) counts `summed` as the value.
    /// Copies of a store then agree although only some of them store an optional part of the record.
    pub fn put_record_summed_as(&mut self, key: &[u8], value: impl Into<Bytes>, summed: &[u8]) {
        self.sum_up();
        self.put_record(key.to_vec(), value);
        self.sums.add_op(BatchOp::Put(Family::Meta, key, summed));
        self.summed_ops = self.batch.ops().len();
    }

    /// Deletes a record of the extension, if it exists.
    pub fn delete_record(&mut self, key: impl Into<Bytes>) {
        let key = key.into();
        debug_assert!(
            !meta::is_own(&key),
            "the record {key:?} belongs to the store"
        );
        self.batch.delete(Family::Meta, key);
    }

    /// Evaluates one write. Pairs of the response are not read here. They can be read once the group is committed.
    fn write<R>(
        &mut self,
        evaluate: impl FnOnce(&mut Self) -> Result<R, Error>,
    ) -> Result<Deferred<R>, Error> {
        self.operation = 0;
        self.read_budget = txn::MAX_READ_BYTES;

        let response = evaluate(self);
        let deferred = mem::take(&mut self.deferred);

        if self.changes > 0 {
            let checked = invariant!(
                !matches!(response, Err(Error::Refused(_))),
                "a write is refused with {:?} after it has changed the key {:?}",
                response.as_ref().err(),
                self.records.last().map(Record::key_bytes)
            );
            self.is_incomplete |= response.is_err() || checked.is_err();
            checked.map_err(Error::bug_in_request)?;

            self.revision = self.revision.next();
            self.changes = 0;
        }
        let committed =
            (!deferred.is_empty()).then(|| self.committed.get_or_insert_default().clone());
        Ok(Deferred::new(response?, deferred).reading_from(committed))
    }

    fn run_txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, Error> {
        // Choose all branches, then check them, then run them. Nested compares must see the state before the
        // transaction, as in etcd, and a refused transaction must have changed nothing.
        let mut read_budget = self.read_budget;
        let chosen = txn::choose(self, request, &mut read_budget)?;
        self.read_budget = read_budget;
        txn::check(self, request, &chosen, &|lease| {
            self.extension.has_lease(lease)
        })?;

        // Puts that keep the old value or lease can still fail after the checks: if the transaction itself has deleted
        // the key (etcd overlooks this case), or if the old values are too large together. Then the transaction is
        // rolled back.
        let keeps_old = txn::any_put(request, &|put| put.ignore_value || put.ignore_lease);
        let savepoint = keeps_old.then(|| self.save());
        let responses = self.run_branch(request, &chosen);
        if responses.is_err()
            && let Some(savepoint) = savepoint
        {
            self.restore(savepoint);
        }

        let header = Some(revision_header(self.current()));
        Ok(TxnResponse {
            header,
            succeeded: chosen.succeeded,
            responses: responses?,
        })
    }

    fn run_branch(
        &mut self,
        request: &TxnRequest,
        chosen: &ChosenBranch,
    ) -> Result<Vec<ResponseOp>, Error> {
        let mut nested = chosen.nested.iter();
        let mut responses = Vec::new();
        for op in txn::branch(request, chosen.succeeded) {
            // Skips an operation that this version doesn't know.
            let Some(op) = &op.request else { continue };
            self.operation += 1;
            work::add(work::LOOKUP);

            let response = match op {
                Request::RequestRange(range) => Response::ResponseRange(self.range(range)?),
                Request::RequestPut(put) => Response::ResponsePut(self.put_pair(put)?),
                Request::RequestDeleteRange(delete) => {
                    Response::ResponseDeleteRange(self.delete_pairs(delete)?)
                }
                Request::RequestTxn(inner) => {
                    let chosen = nested.next().ok_or_else(txn::no_branch)?;
                    let responses = self.run_branch(inner, chosen)?;
                    let header = Some(ResponseHeader::default());
                    Response::ResponseTxn(TxnResponse {
                        header,
                        succeeded: chosen.succeeded,
                        responses,
                    })
                }
            };
            responses.push(ResponseOp {
                response: Some(response),
            });
        }
        Ok(responses)
    }

    /// Records the read of a range, which was checked before, and returns what is known of its response.
    fn range(&mut self, range: &RangeRequest) -> Result<RangeResponse, Error> {
        match self.defer_range(Field::Kvs, range) {
            // Only the member that awaits the response would refuse the transaction.
            Err(Error::Refused(error)) => {
                return Err(Error::bug(format!(
                    "a checked range is refused with {error:?}"
                )));
            }
            deferred => deferred?,
        }

        Ok(RangeResponse {
            header: Some(revision_header(self.current())),
            ..RangeResponse::default()
        })
    }

    /// Records the read of a range in the present state, for the response to the current operation.
    fn defer_range(&mut self, field: Field, range: &RangeRequest) -> Result<(), Error> {
        if !self.is_awaited {
            return Ok(());
        }

        match KeyLookup::of(self, range)? {
            KeyLookup::Found(change) => self.defer_change(field, change),
            KeyLookup::Missing => {}
            KeyLookup::NeedsScan => self.defer_scan(field, range)?,
        }
        Ok(())
    }

    /// Records the read of a range, and the point in the group at which it happens. Keeping a view of the index instead
    /// would force the next change to copy nodes.
    fn defer_scan(&mut self, field: Field, range: &RangeRequest) -> Result<(), Error> {
        let mut selection = RangeSelection::new(range, self.readable(range.revision)?);
        if range.revision <= 0 {
            let keys = KeyInterval::from_wire(range.key.clone(), range.range_end.clone());
            selection.in_write = Some(PointInWrite {
                next_change: self.next_change(),
                keys: self.index.count(&keys, Revision::MAX),
            });
        }

        let cursor = PairCursor::new(View::new(self.base.clone()), field, selection);
        self.deferred.push((self.operation, cursor));
        Ok(())
    }

    /// Lets the responses of the group be read. Call it once the group is written.
    pub(crate) fn serve_deferred_reads(&self) {
        if let Some(committed) = &self.committed {
            // The rest is from before the group, so that a compaction in the group doesn't affect its earlier reads.
            committed.get_or_init(|| {
                View::new(PublishedState {
                    index: self.index.view(),
                    revision: self.revision,
                    skips: self.extension.skips().clone(),
                    ..PublishedState::clone(self.base)
                })
            });
        }
    }

    /// Returns the number of bytes that the group has written so far, with the records of the extension.
    pub fn written_bytes(&self) -> u64 {
        self.history_bytes() + self.extension_bytes
    }

    /// Returns the number of bytes that the group has added to the history.
    pub(crate) fn history_bytes(&self) -> u64 {
        self.logical_bytes - self.base.logical_bytes
    }

    /// Records the read of the pair that a change wrote, for the response to the current operation.
    fn defer_change(&mut self, field: Field, change: ChangeId) {
        if self.is_awaited {
            let cursor = PairCursor::change(View::new(self.base.clone()), field, change);
            self.deferred.push((self.operation, cursor));
        }
    }

    fn put_pair(&mut self, put: &PutRequest) -> Result<PutResponse, Error> {
        let found = self.index.get(&put.key, Revision::MAX);
        if found.is_none() && (put.ignore_value || put.ignore_lease) {
            return Err(EtcdError::KeyNotFound.into());
        }

        let value = match found {
            Some(found) if put.ignore_value => {
                let value = self.pair_of(&self.record(found.change)?)?.value;
                txn::charge(&mut self.read_budget, value.len())?;
                value
            }
            _ => put.value.clone(),
        };
        if put.prev_kv
            && let Some(found) = found
        {
            self.defer_change(Field::PrevKv, found.change);
        }
        let lease = if put.ignore_lease {
            self.attachments.lease_of(&put.key)
        } else {
            LeaseId::new(put.lease)
        };

        let id = self.next_change();
        let placed = self.index.put(&put.key, id);
        self.attachments.attach(&put.key, lease)?;

        let pair = KeyValue {
            key: put.key.clone(),
            create_revision: placed.create.get(),
            mod_revision: id.revision.get(),
            version: placed.version,
            value,
            lease: lease.map_or(0, LeaseId::get),
        };
        self.add(Record::put(id, self.time_unix_ms, placed.previous, &pair));
        Ok(PutResponse {
            header: Some(revision_header(id.revision)),
            prev_kv: None,
        })
    }

    fn delete_pairs(&mut self, delete: &DeleteRangeRequest) -> Result<DeleteRangeResponse, Error> {
        let range = KeyInterval::from_wire(delete.key.clone(), delete.range_end.clone());
        if delete.prev_kv {
            let DeleteRangeRequest { key, range_end, .. } = delete.clone();
            let previous_pairs = RangeRequest {
                key,
                range_end,
                ..RangeRequest::default()
            };
            self.defer_range(Field::PrevKvs, &previous_pairs)?;
        }

        let changes_before = self.changes;
        let existing = self.index.range(&range, Revision::MAX).map(|(key, _)| key);
        match self.copy_if_few(existing) {
            Some(keys) => self.delete_few(keys)?,
            None => self.delete_many(DeletedKeys::Range(self.index.view(), range))?,
        }

        let deleted = i64::from(self.changes - changes_before);
        Ok(DeleteRangeResponse {
            header: Some(revision_header(self.current())),
            deleted,
            prev_kvs: Vec::new(),
        })
    }

    /// Deletes existing keys, and keeps their records in memory.
    fn delete_few(&mut self, keys: Vec<Bytes>) -> Result<(), Error> {
        for key in keys {
            self.delete(key)?;
        }
        Ok(())
    }

    /// Deletes an existing key.
    fn delete(&mut self, key: Bytes) -> Result<(), Error> {
        let id = self.next_change();
        let deleted = self.index.delete(&key, id);
        let deleted = deleted.ok_or_else(|| {
            Error::bug(format!("key {} to delete is missing", key.escape_ascii()))
        })?;

        self.attachments.attach(&key, None)?;
        self.tombstone_bytes += TOMBSTONE_BYTES + key.len();
        let record = Record::delete(id, self.time_unix_ms, Some(deleted.change), key);
        self.add(record);
        Ok(())
    }

    /// Returns copies of the keys, or `None` if they are too many to keep their tombstones in memory.
    fn copy_if_few<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> Option<Vec<Bytes>> {
        let unused_bytes = self
            .max_tombstone_bytes
            .saturating_sub(self.tombstone_bytes);
        let mut byte_budget = unused_bytes.max(self.max_tombstone_bytes / NEVER_LARGE_SHARE);

        let mut copies = Vec::new();
        for key in keys {
            byte_budget = byte_budget.checked_sub(TOMBSTONE_BYTES + key.len())?;
            copies.push(Bytes::copy_from_slice(key));
        }
        Some(copies)
    }

    /// Deletes existing keys as a [`LargeDelete`]. Updates the index, checksum and size now, but creates the records
    /// only when the group is committed.
    fn delete_many(&mut self, keys: DeletedKeys) -> Result<(), Error> {
        let first = self.next_change();
        // The keys of a lease were detached when they were collected.
        let may_be_attached = matches!(keys, DeletedKeys::Range(..));

        let mut pair = Vec::new();
        for key in keys.iter() {
            pair.clear();
            record::encode_deleted_pair(key, first.revision, &mut pair);
            self.sums.add_pair(self.changes, ChangeKind::Delete, &pair);
            self.logical_bytes += record::logical_bytes(&pair);
            work::add(work::CHANGE + record::logical_bytes(&pair));
            self.changes += 1;
            if may_be_attached {
                self.attachments.attach(key, None)?;
            }
        }

        if !self.index.delete_sorted(keys.iter(), first) {
            return Err(Error::bug("one of many keys to delete is missing"));
        }

        self.latest_unix_ms = self.time_unix_ms;
        self.large_deletes.push(LargeDelete {
            keys,
            len: self.changes - first.sub,
            first,
            time_unix_ms: self.time_unix_ms,
            user: self.user.clone(),
        });
        Ok(())
    }

    fn next_change(&self) -> ChangeId {
        ChangeId {
            revision: self.revision.next(),
            sub: self.changes,
        }
    }

    fn add(&mut self, mut record: Record) {
        record.user.clone_from(&self.user);
        self.logical_bytes += record.logical_bytes();
        work::add(work::CHANGE + record.logical_bytes());
        self.latest_unix_ms = record.time_unix_ms;

        self.records.push(record);
        self.changes += 1;
    }

    fn save(&self) -> Savepoint {
        Savepoint {
            index: self.index.clone(),
            attachments: self.attachments.clone(),
            logical_bytes: self.logical_bytes,
            tombstone_bytes: self.tombstone_bytes,
            latest_unix_ms: self.latest_unix_ms,
            sums: self.sums,
            records: self.records.len(),
            large_deletes: self.large_deletes.len(),
        }
    }

    fn restore(&mut self, saved: Savepoint) {
        self.index = saved.index;
        self.attachments = saved.attachments;
        self.logical_bytes = saved.logical_bytes;
        self.tombstone_bytes = saved.tombstone_bytes;
        self.latest_unix_ms = saved.latest_unix_ms;
        self.sums = saved.sums;
        self.records.truncate(saved.records);
        self.large_deletes.truncate(saved.large_deletes);
        self.changes = 0;
    }
}

fn copied_revision(number: i64) -> Result<Revision, Error> {
    Revision::new(number)
        .ok_or_else(|| Error::inconsistent(format!("a copied change has the revision {number}")))
}

/// State before a transaction that may have to be rolled back.
struct Savepoint {
    index: KeyIndex,
    attachments: Attachments,
    logical_bytes: u64,
    tombstone_bytes: usize,
    latest_unix_ms: u64,
    sums: Sums,
    records: usize,
    large_deletes: usize,
}

impl<E: Extension> ReadSource for Group<'_, E> {
    fn base(&self) -> &PublishedState {
        self.base
    }

    fn index(&self) -> &IndexView {
        &self.index
    }

    fn skips(&self) -> &Skips {
        self.extension.skips()
    }

    /// Returns the revision seen by reads of the current write: its own revision once it has made changes.
    fn current(&self) -> Revision {
        if self.changes > 0 {
            self.revision.next()
        } else {
            self.revision
        }
    }

    fn compacted(&self) -> Option<Revision> {
        self.compacted
    }

    fn attachments(&self) -> &Attachments {
        &self.attachments
    }

    fn record(&self, id: ChangeId) -> Result<Record, Error> {
        match self.records.binary_search_by_key(&id, |record| record.id) {
            Ok(position) => Ok(self.records[position].clone()),
            Err(_) => self.base.record(id),
        }
    }
}
