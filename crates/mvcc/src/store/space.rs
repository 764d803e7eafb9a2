//! Parts of reclaiming space that are serialized with writes.

use bytes::Bytes;
use stentor_proto::Revision;
use tracing::warn;

use crate::engine::{Batch, Durability, EngineError, Family};
use crate::read::state::PublishedState;
use crate::{ChangeId, Error, Extension, Store, meta};

impl<E: Extension> Store<E> {
    /// Returns whether there are readers from before the last compaction.
    pub(crate) fn has_old_readers(&self) -> bool {
        let mut writer = self.writer();
        writer.retired.retain(|epoch| epoch.strong_count() > 0);
        !writer.retired.is_empty()
    }

    /// Keeps the [tombstones](crate::discarded) of the deletes below `compacted`. The caller holds the compactor's lock.
    pub(crate) fn keep_tombstones(&self, compacted: Revision) -> Result<(), Error> {
        while self.view().state().discarded.until < compacted {
            self.keep_some_tombstones(compacted)?;
            if let Err(error) = self.remove_unused_tombstones() {
                warn!(%error, "can't remove unused files of tombstones; the next compaction tries again");
            }
        }
        Ok(())
    }

    fn remove_unused_tombstones(&self) -> Result<(), EngineError> {
        let engine = self.engine();
        let unused = self.view().state().discarded.unused_files(&*engine)?;

        // A crash must not bring back a record that names these files.
        if !unused.is_empty() && self.options.durability == Durability::Buffered {
            engine.flush()?;
        }

        for name in &unused {
            engine.remove_blob(name)?;
        }
        Ok(())
    }

    /// Saves the tombstones of the next period below `compacted`. The slow part runs without the writer's lock.
    fn keep_some_tombstones(&self, compacted: Revision) -> Result<(), Error> {
        let view = self.view();
        let extended = view.state().discarded.extended(
            &*view.state().engine,
            view.index(),
            compacted,
            self.options.kept_tombstone_bytes,
        );

        let mut writer = self.writer();
        let published = self.published();
        let base = published.view.state();
        // A group may have recorded a break in history meanwhile.
        let discarded = extended.with_oldest_known(base.discarded.oldest_known_revision);

        let mut batch = Batch::default();
        discarded.save_after(&base.discarded, &mut batch);
        // Sync this record if groups are synced. Otherwise a crash could lose it, but keep an index checkpoint that
        // already lacks these deletes.
        let durability = self.options.durability;
        base.engine
            .write(batch, durability)
            .map_err(|error| writer.fail(error, durability))?;

        let state = PublishedState {
            discarded,
            ..PublishedState::clone(base)
        };
        self.publish(state, published.extension.clone());
        Ok(())
    }

    /// Removes the compacted versions of these distinct keys from the index. Their records will be deleted, and all of them were
    /// replaced before the revision `begun`.
    pub(crate) fn trim_index(
        &self,
        keys: &[Bytes],
        compacted: Revision,
        begun: Revision,
    ) -> Result<(), Error> {
        let mut writer = self.writer();
        if let Some(failed) = &writer.failed {
            return Err(failed.clone());
        }
        // Read the state under the writer's lock. Publishing a copy of an older one would undo a group.
        let published = self.published();
        let base = published.view.state();

        // This record precedes the first deletion, and batches survive in their order. So no crash leaves a history with
        // holes that passes for complete. The archive and index checkpoints rely on `View::complete_from`.
        let compaction_begun = begun.max(base.compaction_begun);
        if compaction_begun != base.compaction_begun
            && let Some(accepted) = base.compacted
        {
            let compaction =
                meta::encode_compaction(accepted, base.compaction_finished, compaction_begun);
            let mut batch = Batch::default();
            batch.put(Family::Meta, meta::COMPACTION, compaction);
            base.engine
                .write(batch, Durability::Buffered)
                .map_err(|error| writer.fail(error, Durability::Buffered))?;
        }

        // Work on a copy, so that a panic leaves the index unchanged.
        let mut index = writer.index.clone();
        index.compact_keys(keys, compacted);
        writer.index = index;

        let state = PublishedState {
            index: writer.index.view(),
            compaction_begun,
            ..PublishedState::clone(base)
        };
        self.publish(state, published.extension.clone());
        Ok(())
    }

    /// Deletes records that [the index no longer names](Store::trim_index), each given with its size.
    pub(crate) fn delete_records(&self, obsolete: &[(ChangeId, u64)]) -> Result<(), Error> {
        let freed_bytes: u64 = obsolete.iter().map(|(_, bytes)| bytes).sum();
        let mut batch = Batch::default();
        for (id, _) in obsolete {
            batch.delete(Family::History, id.to_bytes());
        }

        let mut writer = self.writer();
        if let Some(failed) = &writer.failed {
            return Err(failed.clone());
        }
        let published = self.published();
        let base = published.view.state();

        let logical_bytes = base.logical_bytes.saturating_sub(freed_bytes);
        let progress = meta::encode_progress(
            base.revision,
            logical_bytes,
            base.applied,
            base.latest_unix_ms,
            base.sums,
        );
        batch.put(Family::Meta, meta::PROGRESS, progress);
        base.engine
            .write(batch, Durability::Buffered)
            .map_err(|error| writer.fail(error, Durability::Buffered))?;

        // This pass also frees what was retained for watches from the previous compacted revision. Those bytes are
        // subtracted first, since they don't count towards the quota and must not be credited twice.
        let retained_bytes = base.retained_bytes.saturating_sub(freed_bytes);
        let state = PublishedState {
            logical_bytes,
            retained_bytes,
            reclaimed_bytes: base.reclaimed_bytes + freed_bytes,
            ..PublishedState::clone(base)
        };
        self.publish(state, published.extension.clone());
        Ok(())
    }

    /// Records that all space up to a revision was reclaimed, and how many bytes are retained for watches from there.
    pub(crate) fn set_compaction_finished(
        &self,
        finished: Revision,
        retained_bytes: u64,
    ) -> Result<(), Error> {
        let mut writer = self.writer();
        let published = self.published();
        let base = published.view.state();
        let compacted = base
            .compacted
            .ok_or_else(|| Error::bug("space was reclaimed without a compaction"))?;

        let compaction = meta::encode_compaction(compacted, finished, base.compaction_begun);
        let mut batch = Batch::default();
        batch.put(Family::Meta, meta::COMPACTION, compaction);
        base.engine
            .write(batch, Durability::Buffered)
            .map_err(|error| writer.fail(error, Durability::Buffered))?;

        let state = PublishedState {
            compaction_finished: finished,
            retained_bytes,
            ..PublishedState::clone(base)
        };
        self.publish(state, published.extension.clone());
        Ok(())
    }
}
