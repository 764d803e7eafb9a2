//! Creates snapshots.

use std::ops::ControlFlow;

use bytes::Bytes;
use stentor_proto::Revision;
use stentor_proto::storagepb::SnapshotHeader;

use super::frame::{FRAME_BYTES, FrameEncoder};
use crate::discarded::transfer::Sender;
use crate::engine::Family;
use crate::key_index::KeyIndex;
use crate::read::footprint::{Footprint, Moment};
use crate::read::state::HistoryEntry;
use crate::snapshot::header::FORMAT;
use crate::{ChangeId, Error, Extension, ProgressLog, Store, View, meta, work};

/// Minimum number of bytes that a step reads, since each one has to find its place in history.
const STEP_BYTES: usize = 512 << 10;

/// [Work](work) after which a step ends, even if it found nothing to include. About 10 ms.
const STEP_WORK: u64 = 10_000_000;

/// Creates a snapshot chunk by chunk, in one pass over history. Holds a [`View`], so compaction keeps the data that was
/// not sent yet. Memory use is limited to about a megabyte, a chunk and the largest entry.
pub struct SnapshotReader {
    view: View,
    header: SnapshotHeader,
    encoder: FrameEncoder,
    /// Start of the history that was not read yet; `None` after the end.
    next: Option<ChangeId>,
    /// Logical size in bytes of the records that were not read yet, including those that will be left out.
    unread_bytes: u64,
    /// Logical size in bytes of the records in the snapshot so far.
    kept_bytes: u64,
    /// Present if the snapshot includes the tombstones of compacted deletes.
    tombstones: Option<Sender>,
    progress: ProgressLog,
}

impl Store {
    /// Starts a snapshot of the current state. `server_version` is stored in the header.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn snapshot(&self, server_version: &str) -> Result<SnapshotReader, Error> {
        self.snapshot_with(server_version, &self.view(), Vec::new())
    }
}

impl<E: Extension> Store<E> {
    /// Like [`Store::snapshot`], but for the state in `view`, and with records of the extension, each with its key.
    /// Create these records from the data that was [published](Store::published) with the view, since the records in
    /// the engine may be newer. Restore the snapshot with [`restore_with`](super::restore_with).
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn snapshot_with(
        &self,
        server_version: &str,
        view: &View,
        mut records: Vec<(Vec<u8>, Vec<u8>)>,
    ) -> Result<SnapshotReader, Error> {
        let compacted = view.compacted();
        // The snapshot omits everything that reclaiming space would delete.
        if let Some(at) = compacted {
            let compaction = meta::encode_compaction(at, at, at);
            records.push((meta::COMPACTION.to_vec(), compaction));
        }

        let header = SnapshotHeader {
            format: FORMAT,
            revision: view.revision().get(),
            compacted_revision: compacted.map_or(-1, Revision::get),
            total_keys: view.keys(),
            logical_bytes: view.logical_bytes(),
            created_unix_ms: self.now(),
            server_version: server_version.to_owned(),
        };
        Ok(SnapshotReader {
            view: view.clone(),
            encoder: FrameEncoder::new(&header, records),
            header,
            next: Some(Revision::ZERO.into()),
            unread_bytes: view.logical_bytes(),
            kept_bytes: 0,
            tombstones: None,
            progress: ProgressLog::new("taking a snapshot", "bytes", view.logical_bytes()),
        })
    }

    /// Like [`Store::snapshot_with`], for a replica that continues this store's history. It includes the tombstones of
    /// compacted deletes, so that watchers [can resume](View::survey) on the replica just as on this store.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn replica_snapshot(
        &self,
        server_version: &str,
        view: &View,
        records: Vec<(Vec<u8>, Vec<u8>)>,
    ) -> Result<SnapshotReader, Error> {
        let discarded = view.state().discarded.clone();
        Ok(SnapshotReader {
            tombstones: Some(Sender::new(discarded, self.options.kept_tombstone_bytes)),
            ..self.snapshot_with(server_version, view, records)?
        })
    }
}

impl SnapshotReader {
    /// Returns an estimate of the bytes that were not returned yet, without a [trailer](super::Trailer). It is 0 only at
    /// the end. It includes compacted history whose space was not reclaimed, and omits about 15 bytes of each change.
    pub fn remaining_bytes(&self) -> u64 {
        let ready = self.encoder.ready() as u64;
        if self.next.is_none() {
            return ready;
        }

        let tombstones = self.tombstones.as_ref().map_or(0, Sender::remaining_bytes);
        ready + self.unread_bytes.max(1) + tombstones
    }

    /// Returns the header of the snapshot.
    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// Returns the state in the snapshot.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Pins the engine's content, so that compaction no longer waits for the snapshot, whose bytes stay the same.
    /// Returns the data that the snapshot still keeps alive. Call this at most once, and don't use
    /// [`SnapshotReader::view`] afterwards.
    #[doc(hidden)]
    pub fn detach(&mut self) -> Footprint {
        let mut state = self.view.state().detached(self.view.state().pin());
        let mut footprint = Footprint::default();
        footprint.pinned_at = Some(Moment::of(&self.view));

        // The index is only needed to skip compacted changes, and to find deletes that aren't in a tombstone file yet.
        // Neither exist once the compaction's space is reclaimed.
        let is_reclaimed = state.compacted <= Some(state.compaction_finished);
        if is_reclaimed {
            state.index = KeyIndex::new().view();
        } else {
            footprint.add_index(&self.view);
        }

        self.view = View::new(state);
        footprint
    }

    /// Returns the memory in bytes that holds what was read ahead.
    pub fn buffered_bytes(&self) -> usize {
        self.encoder.capacity()
    }

    /// Returns between one and `max` bytes, or `None` at the end. The first chunk needs no read from disk, and the others
    /// take a short time even if most of history is left out.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn next_chunk(&mut self, max: usize) -> Result<Option<Bytes>, Error> {
        let max = max.max(1);
        let is_first_chunk = self.encoder.taken() == 0;
        if let Some(from) = self.next
            && !is_first_chunk
            && self.encoder.ready() < max
        {
            let stepped = self.step(from, max.max(STEP_BYTES));
            self.view.state().signal_damage(stepped)?;
        }

        let chunk = self.encoder.take(max);
        Ok((!chunk.is_empty()).then_some(chunk))
    }

    /// Continues the snapshot until `wanted_bytes` bytes are ready, or the work of a step is done.
    fn step(&mut self, from: ChangeId, wanted_bytes: usize) -> Result<(), Error> {
        let has_more = self.add_history(from, wanted_bytes)? || self.add_tombstones(wanted_bytes);

        if !has_more {
            self.end();
        } else if self.encoder.ready() == 0 {
            // Even an empty frame shows the receiver that the sender is still there.
            self.encoder.finish_frame();
        }
        Ok(())
    }

    /// Returns the compacted revision, unless all space of that compaction was reclaimed.
    fn unreclaimed_compaction(&self) -> Result<Option<Revision>, Error> {
        let state = self.view.state();
        // Ask the engine, since reclaiming continues while the view is held.
        let finished =
            meta::compaction(state.history())?.map_or(0, |compaction| compaction.finished);
        // `detach` drops the index based on `compaction_finished`, so never use a lower value.
        let finished = finished.max(state.compaction_finished.get());

        Ok(state
            .compacted
            .filter(|compacted| compacted.get() > finished))
    }

    /// Adds the changes from `from` on, within the limits of a step. Returns whether there may be more.
    fn add_history(&mut self, from: ChangeId, wanted_bytes: usize) -> Result<bool, Error> {
        let state = self.view.state().clone();
        let unreclaimed = self.unreclaimed_compaction()?;
        let end = ChangeId::from(self.view.revision().next());
        self.encoder
            .reserve(self.unread_bytes.min(wanted_bytes as u64) as usize + 2 * FRAME_BYTES);

        let unread_before = self.unread_bytes;
        let work_deadline = work::done() + STEP_WORK;
        let mut has_more = false;
        state.visit_history(from, end, &mut |entry| {
            self.add(&entry, unreclaimed);

            has_more = work::done() >= work_deadline || self.encoder.ready() >= wanted_bytes;
            if has_more {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;

        self.progress.add(unread_before - self.unread_bytes);
        Ok(has_more)
    }

    /// Adds tombstones until `wanted_bytes` bytes are ready. Returns whether there are more.
    fn add_tombstones(&mut self, wanted_bytes: usize) -> bool {
        let Some(sender) = &mut self.tombstones else {
            return false;
        };
        let compacted = self.view.compacted().unwrap_or_default();

        let encoder = &mut self.encoder;
        while sender.step(self.view.index(), compacted, &mut |key, value| {
            encoder.entry(Family::Meta, key, value)
        }) {
            if encoder.ready() >= wanted_bytes {
                return true;
            }
        }
        false
    }

    /// Adds an entry of history, unless reclaiming the space of the compaction at `unreclaimed` would delete it.
    fn add(&mut self, entry: &HistoryEntry<'_>, unreclaimed: Option<Revision>) {
        let HistoryEntry { id, value, record } = entry;

        let is_kept = match unreclaimed {
            // Below the compacted revision, only a key's last change survives, and only if it is a put.
            Some(compacted) if id.revision < compacted => {
                let last = self
                    .view
                    .index()
                    .change_at(record.key(), compacted.previous());
                last.is_some_and(|last| last.id == *id && !last.tombstone)
            }
            _ => true,
        };
        if is_kept {
            self.encoder.entry(Family::History, &id.to_bytes(), value);
            self.kept_bytes += record.logical_bytes();
        }

        self.unread_bytes = self.unread_bytes.saturating_sub(record.logical_bytes());
        self.next = Some(id.next());
    }

    /// Ends the snapshot. The record of the store's progress comes last, since it has the size of all included changes.
    fn end(&mut self) {
        let view = &self.view;
        let sums = view.state().sums;
        let progress = meta::encode_progress(
            view.revision(),
            self.kept_bytes,
            view.applied(),
            view.latest_unix_ms(),
            sums,
        );
        self.encoder.entry(Family::Meta, meta::PROGRESS, &progress);

        self.encoder.end();
        self.next = None;
    }
}
