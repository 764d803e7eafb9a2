//! Passes the tombstones on to a replica, as records of a snapshot.
//!
//! A file is a series of records with the same key, of which only the last is empty. The header and the trace follow the
//! files.

use std::{io, mem};

use stentor_proto::{KeyInterval, Revision};

use super::extend::Period;
use super::file::{self, FileId, FileWriter};
use super::{Discarded, DiscardedHeader, take_revision};
use crate::key_index::IndexView;
use crate::meta;

/// Approximate size in bytes of a record.
const PIECE_BYTES: usize = 256 << 10;

/// Receives the key and the value of a record.
type Emit<'a> = dyn FnMut(&[u8], &[u8]) + 'a;

/// Returns the name of the blob that a record is a piece of, if any.
pub(crate) fn file_name(key: &[u8]) -> Option<String> {
    let mut rest = key.strip_prefix(meta::DISCARDED_FILE_PREFIX)?;
    take_revision(&mut rest).map(file::name)
}

fn key_of(end: Revision) -> Vec<u8> {
    [meta::DISCARDED_FILE_PREFIX, &end.get().to_be_bytes()].concat()
}

/// Produces the records piece by piece.
pub(crate) struct Sender {
    source: Discarded,
    /// Names the files that were sent completely.
    header: DiscardedHeader,
    /// Number of bytes that were sent of the next file of `source`.
    offset: u64,
    new_file: Option<NewFile>,
    max_bytes: usize,
}

/// A file that is generated for the replica only. It holds the compacted deletes that are still in the sender's index,
/// because the history in a snapshot omits them.
struct NewFile {
    period: Period,
    /// The keys that remain to be written.
    unsent_keys: KeyInterval,
    writer: FileWriter,
}

impl Sender {
    pub(crate) fn new(source: Discarded, max_bytes: usize) -> Sender {
        let mut header = source.header();
        header.files.clear();
        Sender {
            source,
            header,
            offset: 0,
            new_file: None,
            max_bytes,
        }
    }

    /// Returns an estimate of the bytes in files that were not sent yet.
    pub(crate) fn remaining_bytes(&self) -> u64 {
        let unsent = self
            .source
            .deletes
            .files
            .iter()
            .skip(self.header.files.len());
        let bytes: u64 = unsent.map(|file| file.weight as u64).sum();
        bytes.saturating_sub(self.offset)
    }

    /// Emits the next records, if any are ready. Returns false after the last one.
    pub(crate) fn step(
        &mut self,
        index: &IndexView,
        compacted: Revision,
        emit: &mut Emit<'_>,
    ) -> bool {
        let sent = if self.header.files.len() < self.source.deletes.files.len() {
            self.copy_piece(emit)
        } else if self.header.until < compacted {
            self.create_piece(index, compacted, emit)
        } else {
            let trace = self.source.deletes.trace.encoded();
            emit(meta::DISCARDED, &self.header.encode(trace));
            emit(meta::DISCARDED_DELETES, trace);
            return false;
        };

        // The snapshot continues without tombstones, since a replica that lacks them is better than no replica.
        if let Err(error) = sent {
            let unknown =
                Discarded::unreadable(self.source.oldest_known_revision, compacted, &error);
            *self = Sender::new(unknown, self.max_bytes);
        }
        true
    }

    /// Emits the next piece of an existing file.
    fn copy_piece(&mut self, emit: &mut Emit<'_>) -> io::Result<()> {
        let file = &self.source.deletes.files[self.header.files.len()];
        let piece = file.blob.size().and_then(|size| {
            let len = size.saturating_sub(self.offset).min(PIECE_BYTES as u64);
            let mut piece = vec![0; len as usize];
            file.blob.read_exact_at(&mut piece, self.offset)?;
            Ok(piece)
        });
        // After an error, an empty record ends the file.
        emit(&key_of(file.id.end), piece.as_deref().unwrap_or_default());

        match piece?.len() {
            0 => {
                self.header.files.push(file.id);
                self.offset = 0;
            }
            len => self.offset += len as u64,
        }
        Ok(())
    }

    /// Emits the next piece of a tombstone file that is generated from the index; see [`NewFile`].
    fn create_piece(
        &mut self,
        index: &IndexView,
        compacted: Revision,
        emit: &mut Emit<'_>,
    ) -> io::Result<()> {
        let file = self.new_file.get_or_insert_with(|| NewFile {
            period: Period::first(index, self.header.until..compacted, self.max_bytes),
            unsent_keys: KeyInterval::all(),
            writer: FileWriter::default(),
        });
        let end = file.period.revisions.end;

        if file.period.weight > 0 {
            let mut piece = Vec::new();
            for (key, revision) in file.period.tombstones(index, &file.unsent_keys) {
                if piece.len() >= PIECE_BYTES {
                    file.unsent_keys = KeyInterval::from_key(key.to_vec());
                    emit(&key_of(end), &piece);
                    return Ok(());
                }
                file.writer.push(key, revision, &mut piece)?;
            }

            let checksum = mem::take(&mut file.writer).finish(&mut piece)?;
            emit(&key_of(end), &piece);
            // An empty record ends the file.
            emit(&key_of(end), &[]);
            self.header.files.push(FileId { end, checksum });
        }

        self.header.until = end;
        self.new_file = None;
        Ok(())
    }
}
