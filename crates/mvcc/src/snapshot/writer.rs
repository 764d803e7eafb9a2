//! Writes snapshots of other stores.

use std::io::{self, Write};

use prost::Message;
use stentor_proto::Revision;
use stentor_proto::snapshot::{BLOCK, encode_header};
use stentor_proto::storagepb::{SnapshotEnd, SnapshotHeader};

use super::frame::{Frame, Kind};
use crate::checksum::Sums;
use crate::engine::Family;
use crate::{LogPosition, Record, meta};

/// Writes a snapshot from the changes of another store, for programs that convert its data. To save a
/// [`Store`](crate::Store), use [`SnapshotReader`](super::SnapshotReader).
pub struct SnapshotWriter<W> {
    out: W,
    /// Number of bytes written.
    position: u64,
    frame: Frame,
    counts: SnapshotEnd,
    /// Size in bytes of the records that are still to come, according to the header.
    missing_bytes: u64,
}

impl<W: Write> SnapshotWriter<W> {
    /// Writes the header, and records of an [`Extension`](crate::Extension) with their keys. The restored store reclaims
    /// the space of history below the header's compacted revision, so the changes may include obsolete ones.
    ///
    /// # Errors
    /// Writing failed.
    pub fn new(out: W, header: &SnapshotHeader, records: Vec<(Vec<u8>, Vec<u8>)>) -> io::Result<SnapshotWriter<W>> {
        let revision = |number| Revision::new(number).ok_or_else(|| invalid("the header has a negative revision"));
        let mut meta = records;
        // The sums are computed when the snapshot is restored.
        let (applied, sums) = (LogPosition::default(), Sums::default());
        let progress = meta::encode_progress(revision(header.revision)?, header.logical_bytes, applied, 0, sums);
        meta.push((meta::PROGRESS.to_vec(), progress));
        if header.compacted_revision >= 0 {
            let compaction =
                meta::encode_compaction(revision(header.compacted_revision)?, Revision::ZERO, Revision::ZERO);
            meta.push((meta::COMPACTION.to_vec(), compaction));
        }
        meta.sort_unstable();
        let mut frame = Frame::new(Kind::Entries);
        meta.iter().for_each(|(key, value)| frame.entry(Family::Meta, key, value));
        let counts = SnapshotEnd { meta_entries: meta.len() as u64, history_entries: 0 };
        let mut writer = SnapshotWriter { out, position: 0, frame, counts, missing_bytes: header.logical_bytes };
        writer.write(&encode_header(header))?;
        Ok(writer)
    }

    /// Adds a change. Changes must be added in the order of their ids.
    ///
    /// # Errors
    /// Writing failed, or the records are larger than the header says.
    pub fn put(&mut self, record: &Record) -> io::Result<()> {
        let missing = self.missing_bytes.checked_sub(record.logical_bytes());
        self.missing_bytes = missing.ok_or_else(|| invalid("the records are larger than the header says"))?;
        if self.frame.is_full() {
            self.finish_frame()?;
        }
        self.frame.entry(Family::History, &record.id.to_bytes(), &record.encode());
        self.counts.history_entries += 1;
        Ok(())
    }

    /// Completes the snapshot, without a [trailer](super::Trailer), and returns the output.
    ///
    /// # Errors
    /// Writing failed, or the records are smaller than the header says.
    pub fn finish(mut self) -> io::Result<W> {
        if self.missing_bytes > 0 {
            return Err(invalid("the records are smaller than the header says"));
        }
        self.finish_frame()?;
        let mut end = Frame::new(Kind::End);
        end.put(&self.counts.encode_to_vec());
        self.write(&end.finish())?;
        let padding = self.position.next_multiple_of(BLOCK) - self.position;
        self.write(&[0; BLOCK as usize][..padding as usize])?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn finish_frame(&mut self) -> io::Result<()> {
        let frame = std::mem::replace(&mut self.frame, Frame::new(Kind::Entries));
        self.write(&frame.finish())
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.position += bytes.len() as u64;
        self.out.write_all(bytes)
    }
}

fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why)
}
