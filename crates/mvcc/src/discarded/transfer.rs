//! Passes the tombstones on to a replica, as records of a snapshot.
//!
//! A file is a series of records with the same key, of which only the last is empty. The header and the trace follow the
//! files.

use std::{io, mem};

use stentor_proto::{KeyInterval, Revision};

use super::extend::Period;
use super::file::{self, FileId, FileWriter};
use super::{Discarded, Header, take_revision};
use crate::{View, meta};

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
    header: Header,
    /// Number of bytes that were sent of the next file of `source`.
    offset: u64,
    new_file: Option<NewFile>,
    max_bytes: usize,
}

/// A file that only the replica gets. A snapshot omits all compacted deletes, even those that are still in the index.
struct NewFile {
    period: Period,
    rest: KeyInterval,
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
    pub(crate) fn step(&mut self, view: &View, emit: &mut Emit<'_>) -> bool {
        let compacted = view.compacted().unwrap_or_default();
        let sent = if self.header.files.len() < self.source.deletes.files.len() {
            self.copy_piece(emit)
        } else if self.header.until < compacted {
            self.create_piece(view, compacted, emit)
        } else {
            let trace = self.source.deletes.trace.encoded();
            emit(meta::DISCARDED, &self.header.encode(trace));
            emit(meta::DISCARDED_DELETES, trace);
            return false;
        };

        // A replica without tombstones is better than none.
        if let Err(error) = sent {
            let unknown = Discarded::unreadable(self.source.floor, compacted, &error);
            *self = Sender::new(unknown, self.max_bytes);
        }
        true
    }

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

    fn create_piece(
        &mut self,
        view: &View,
        compacted: Revision,
        emit: &mut Emit<'_>,
    ) -> io::Result<()> {
        let new = self.new_file.get_or_insert_with(|| NewFile {
            period: Period::first(view.index(), self.header.until..compacted, self.max_bytes),
            rest: KeyInterval::all(),
            writer: FileWriter::default(),
        });
        let end = new.period.revisions.end;

        if new.period.weight > 0 {
            let mut piece = Vec::new();
            for (key, revision) in new.period.tombstones(view.index(), &new.rest) {
                if piece.len() >= PIECE_BYTES {
                    new.rest = KeyInterval::from_key(key.to_vec());
                    emit(&key_of(end), &piece);
                    return Ok(());
                }
                new.writer.push(key, revision, &mut piece)?;
            }

            let checksum = mem::take(&mut new.writer).finish(&mut piece)?;
            emit(&key_of(end), &piece);
            emit(&key_of(end), &[]);
            self.header.files.push(FileId { end, checksum });
        }

        self.header.until = end;
        self.new_file = None;
        Ok(())
    }
}
