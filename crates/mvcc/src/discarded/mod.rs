//! What is known about the changes that compaction has discarded, so that a watcher can tell what it has missed.
//!
//! The store knows each key's *last* change before the compacted revision. If that is a put, the key index keeps it. A
//! delete is written to a [file](mod@file) of tombstones before it leaves the index. The oldest files age out, and leave only a
//! coarse [trace]. docs/design/watch.md has the design.

mod extend;
mod file;
mod gap;
mod trace;
pub(crate) mod transfer;

use std::io;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use stentor_proto::Revision;
use tracing::warn;

use self::file::{FileId, TombstoneFile};
pub use self::gap::{Gap, Missed, Reach};
use self::trace::Trace;
use crate::engine::{Batch, Engine, EngineError, Family};
use crate::{Error, View, meta};

/// The store's knowledge of its discarded deletes.
#[derive(Clone)]
pub(crate) struct Discarded {
    /// Nothing is known about the revisions below this one.
    pub(crate) floor: Revision,
    /// The files and the trace cover the deletes below this revision. The index has all later ones, even if they are
    /// compacted.
    pub(crate) until: Revision,
    /// Shared, since every group of writes copies the published state.
    deletes: Arc<Deletes>,
}

#[derive(Clone, Default)]
struct Deletes {
    /// The deletes below this revision have aged out, and are only in the trace.
    horizon: Revision,
    trace: Arc<Trace>,
    /// Oldest first. Their periods don't overlap.
    files: Vec<Arc<TombstoneFile>>,
}

/// The record that ties the files and the trace together.
struct Header {
    floor: Revision,
    until: Revision,
    horizon: Revision,
    files: Vec<FileId>,
}

impl Header {
    /// Encodes the fields, and a CRC-32C of them and the trace.
    fn encode(&self, trace: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for revision in [self.floor, self.until, self.horizon] {
            bytes.put_i64(revision.get());
        }
        for file in &self.files {
            bytes.put_i64(file.end.get());
            bytes.put_u32(file.checksum);
        }
        bytes.put_u32(crc32c::crc32c_append(crc32c::crc32c(&bytes), trace));
        bytes
    }

    fn decode(bytes: &[u8], trace: &[u8]) -> Option<Header> {
        let (mut rest, _checksum) = bytes.split_last_chunk::<4>()?;
        let mut header = Header {
            floor: take_revision(&mut rest)?,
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
    /// Returns the knowledge of a store that has none below `floor`, nor below its compacted revision.
    pub(crate) fn unknown_below(floor: Revision, compacted: Revision) -> Discarded {
        // Clients watch from the first revision in order to learn the compacted one from the refusal.
        let floor = floor.max(compacted).max(Revision::FIRST.next());
        Discarded {
            floor,
            until: compacted,
            deletes: Arc::default(),
        }
    }

    /// Like [`Discarded::unknown_below`], for a store that can't read its files.
    fn unreadable(floor: Revision, until: Revision, error: &io::Error) -> Discarded {
        warn!(%error, revision = %until, "can't read the tombstones: watchers can't resume below this revision");
        Discarded::unknown_below(floor, until)
    }

    /// Returns a copy whose floor is at least `floor`.
    pub(crate) fn with_floor(&self, floor: Revision) -> Discarded {
        Discarded {
            floor: self.floor.max(floor),
            ..self.clone()
        }
    }

    /// Reads the records of a store that has reclaimed space below `reclaimed`. If they are missing or don't fit, nothing is
    /// known up to and including the compacted revision: a copy of another store may lack the deletes of that one.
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

        let header = Header::decode(&header, &trace)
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
                floor: header.floor,
                until: header.until,
                deletes: Arc::new(Deletes {
                    horizon: header.horizon,
                    trace: Arc::new(trace),
                    files,
                }),
            },
            // `until` stays as it is. If the files are readable at the next start, the index must have all later deletes.
            Err(error) => Discarded::unreadable(header.floor, header.until, &error),
        })
    }

    fn header(&self) -> Header {
        Header {
            floor: self.floor,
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
        // An empty trace may stand in for a damaged record.
        if Arc::ptr_eq(&self.deletes.trace, &earlier.deletes.trace) && !trace.is_empty() {
            batch.put(Family::Meta, meta::DISCARDED, self.header().encode(trace));
        } else {
            self.save(batch);
        }
    }

    /// Returns the names of the engine's files of tombstones that aren't used: they were merged, have aged out or were
    /// voided, or a crash has left them behind.
    pub(crate) fn unused_files(&self, engine: &dyn Engine) -> Result<Vec<String>, EngineError> {
        let files = self.deletes.files.iter();
        let used: Vec<_> = files.map(|used| file::name(used.id.end)).collect();

        let mut names = engine.blob_names()?;
        names.retain(|name| name.starts_with(file::NAME_PREFIX) && !used.contains(name));
        Ok(names)
    }
}

impl Deletes {
    fn weight(&self) -> usize {
        let weights = self.files.iter().map(|file| file.weight);
        weights.fold(0, usize::saturating_add)
    }
}

impl View {
    /// Returns the size of the tombstones that compaction has kept, as their [bound](crate::Options::kept_tombstone_bytes)
    /// counts it.
    pub fn kept_tombstone_bytes(&self) -> usize {
        self.state().discarded.deletes.weight()
    }

    /// Returns the memory in bytes for finding these tombstones, and for the trace of older ones.
    pub fn tombstone_memory_bytes(&self) -> usize {
        let deletes = &self.state().discarded.deletes;
        let directories: usize = deletes.files.iter().map(|file| file.memory_bytes()).sum();
        directories + deletes.trace.memory_bytes()
    }
}
