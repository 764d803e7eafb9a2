//! Remembers the changes that compaction discarded, so that a watcher can find out what it missed.
//!
//! The store knows each key's *last* change before the compacted revision. If that is a put, the key index keeps it. A
//! delete is written to a [file](mod@file) of tombstones before it leaves the index. The oldest files age out, and leave only a
//! coarse [trace]. docs/design/watch.md has the design.

mod extend;
mod file;
mod trace;
pub(crate) mod transfer;

use std::io;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use stentor_proto::{KeyInterval, Revision};
use tracing::warn;

pub(crate) use self::file::Tombstones;
use self::file::{FileId, TombstoneFile};
use self::trace::Trace;
use crate::engine::{Batch, Engine, EngineError, Family};
use crate::{Error, meta};

/// The store's knowledge of its discarded deletes.
#[derive(Clone)]
pub(crate) struct Discarded {
    /// Nothing is known about the revisions below this one.
    pub(crate) oldest_known_revision: Revision,
    /// The files and the trace cover the deletes below this revision. The index has all later ones, even if they are
    /// compacted.
    pub(crate) until: Revision,
    /// Shared, since every group of writes copies the published state.
    pub(crate) deletes: Arc<Deletes>,
}

/// The discarded deletes: recent ones in files, and older ones in the trace.
#[derive(Clone, Default)]
pub(crate) struct Deletes {
    /// The deletes below this revision have aged out, and are only in the trace.
    pub(crate) horizon: Revision,
    trace: Arc<Trace>,
    /// Oldest first. Their periods don't overlap.
    files: Vec<Arc<TombstoneFile>>,
}

/// The record that ties the files and the trace together.
struct DiscardedHeader {
    oldest_known_revision: Revision,
    until: Revision,
    horizon: Revision,
    files: Vec<FileId>,
}

impl DiscardedHeader {
    /// Encodes the fields, and a CRC-32C of them and the trace.
    fn encode(&self, trace: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for revision in [self.oldest_known_revision, self.until, self.horizon] {
            bytes.put_i64(revision.get());
        }
        for file in &self.files {
            bytes.put_i64(file.end.get());
            bytes.put_u32(file.checksum);
        }
        bytes.put_u32(crc32c::crc32c_append(crc32c::crc32c(&bytes), trace));
        bytes
    }

    fn decode(bytes: &[u8], trace: &[u8]) -> Option<DiscardedHeader> {
        let (mut rest, _checksum) = bytes.split_last_chunk::<4>()?;
        let mut header = DiscardedHeader {
            oldest_known_revision: take_revision(&mut rest)?,
            until: take_revision(&mut rest)?,
            horizon: take_revision(&mut rest)?,
            files: Vec::new(),
        };
        while !rest.is_empty() {
            header.files.push(FileId {
                end: take_revision(&mut rest)?,
                checksum: rest.try_get_u32().ok()?,
            });
        }
        (header.encode(trace) == bytes).then_some(header)
    }
}

fn take_revision(rest: &mut &[u8]) -> Option<Revision> {
    Revision::new(rest.try_get_i64().ok()?)
}

impl Discarded {
    /// Creates an empty state, which knows nothing below `oldest_known_revision` or below `compacted`.
    pub(crate) fn unknown_below(oldest_known_revision: Revision, compacted: Revision) -> Discarded {
        // Some clients watch from the first revision only to learn the compacted revision from the error, so such a
        // watch must always be refused.
        let oldest_known_revision = oldest_known_revision
            .max(compacted)
            .max(Revision::FIRST.next());
        Discarded {
            oldest_known_revision,
            until: compacted,
            deletes: Arc::default(),
        }
    }

    /// Like [`Discarded::unknown_below`], for a store that can't read its files.
    fn unreadable(
        oldest_known_revision: Revision,
        until: Revision,
        error: &io::Error,
    ) -> Discarded {
        warn!(%error, revision = %until, "can't read the tombstones: watchers can't resume below this revision");
        Discarded::unknown_below(oldest_known_revision, until)
    }

    /// Returns a copy that knows nothing below `oldest_known_revision` either.
    pub(crate) fn with_oldest_known(&self, oldest_known_revision: Revision) -> Discarded {
        Discarded {
            oldest_known_revision: self.oldest_known_revision.max(oldest_known_revision),
            ..self.clone()
        }
    }

    /// Loads the state of a store that has reclaimed space below `reclaimed`.
    ///
    /// If the records are missing or inconsistent, nothing is known up to and including `compacted`. That revision is
    /// included because a store that was copied from another may lack its deletes.
    pub(crate) fn load(
        engine: &dyn Engine,
        reclaimed: Revision,
        compacted: Revision,
    ) -> Result<Discarded, Error> {
        let unknown = Discarded::unknown_below(compacted.next(), compacted);
        let Some(header) = engine.get(Family::Meta, meta::DISCARDED)? else {
            return Ok(unknown);
        };
        let trace = engine
            .get(Family::Meta, meta::DISCARDED_DELETES)?
            .unwrap_or_default();

        let header = DiscardedHeader::decode(&header, &trace)
            .filter(|header| (reclaimed..=compacted).contains(&header.until));
        let Some((header, trace)) = header.zip(Trace::decode(&trace)) else {
            warn!(%compacted, "can't use the record of compacted deletes: watchers can't resume below this revision");
            return Ok(unknown);
        };

        let files = header
            .files
            .iter()
            .map(|id| TombstoneFile::open(engine, *id).map(Arc::new));
        Ok(match files.collect() {
            Ok(files) => Discarded {
                oldest_known_revision: header.oldest_known_revision,
                until: header.until,
                deletes: Arc::new(Deletes {
                    horizon: header.horizon,
                    trace: Arc::new(trace),
                    files,
                }),
            },
            // Don't advance `until`. The files may be readable again at the next start, and the index must then still
            // have all deletes that follow them.
            Err(error) => Discarded::unreadable(header.oldest_known_revision, header.until, &error),
        })
    }

    fn header(&self) -> DiscardedHeader {
        DiscardedHeader {
            oldest_known_revision: self.oldest_known_revision,
            until: self.until,
            horizon: self.deletes.horizon,
            files: self.deletes.files.iter().map(|file| file.id).collect(),
        }
    }

    /// Adds the records to a batch.
    pub(crate) fn save(&self, batch: &mut Batch) {
        let trace = self.deletes.trace.encoded();
        batch.put(Family::Meta, meta::DISCARDED, self.header().encode(trace));
        batch.put(Family::Meta, meta::DISCARDED_DELETES, trace);
    }

    /// Like [`Discarded::save`], but doesn't write the trace again if `earlier` has it already.
    pub(crate) fn save_after(&self, earlier: &Discarded, batch: &mut Batch) {
        let trace = self.deletes.trace.encoded();
        // Always write an empty trace: it may have replaced a damaged record, which is still on disk.
        if Arc::ptr_eq(&self.deletes.trace, &earlier.deletes.trace) && !trace.is_empty() {
            batch.put(Family::Meta, meta::DISCARDED, self.header().encode(trace));
        } else {
            self.save(batch);
        }
    }

    /// Returns the names of the tombstone files that are no longer needed: files that were merged, aged out,
    /// invalidated, or left behind by a crash.
    pub(crate) fn unused_files(&self, engine: &dyn Engine) -> Result<Vec<String>, EngineError> {
        let files = self.deletes.files.iter();
        let used: Vec<_> = files.map(|used| file::name(used.id.end)).collect();

        let mut names = engine.blob_names()?;
        names.retain(|name| name.starts_with(file::NAME_PREFIX) && !used.contains(name));
        Ok(names)
    }
}

impl Deletes {
    /// Returns the [weight](file::weight) of the tombstones in all files.
    pub(crate) fn weight(&self) -> usize {
        let weights = self.files.iter().map(|file| file.weight);
        weights.fold(0, usize::saturating_add)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let directories: usize = self.files.iter().map(|file| file.memory_bytes()).sum();
        directories + self.trace.memory_bytes()
    }

    /// Yields one flag for each entry of the trace that overlaps `range`: true if the entry may stand for a delete at
    /// or after revision `from`.
    pub(crate) fn trace_matches<'a>(
        &'a self,
        range: &'a KeyInterval,
        from: Revision,
    ) -> impl Iterator<Item = bool> {
        let entries = (from < self.horizon).then(|| self.trace.overlapping(range));
        let revisions = entries.into_iter().flatten();
        revisions.map(move |deleted| deleted >= from)
    }

    /// Returns whether a key of `range` may have a delete at or after revision `from` whose tombstone has aged out.
    pub(crate) fn may_have_forgotten_delete(&self, range: &KeyInterval, from: Revision) -> bool {
        self.trace_matches(range, from).any(|is_match| is_match)
    }

    /// Iterates over the files that may have tombstones from revision `from` on.
    pub(crate) fn files_since(&self, from: Revision) -> impl Iterator<Item = &TombstoneFile> {
        let files = self.files.iter().map(|file| &**file);
        files.filter(move |file| file.id.end > from)
    }
}
