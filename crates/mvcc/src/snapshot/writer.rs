//! Writes snapshots of other stores.

use std::io::{self, Write};

use stentor_proto::Revision;
use stentor_proto::storagepb::SnapshotHeader;

use super::frame::FrameEncoder;
use crate::checksum::Sums;
use crate::engine::Family;
use crate::{LogPosition, Record, meta};

/// Writes a snapshot from the changes of another store, for programs that convert its data. To save a
/// [`Store`](crate::Store), use [`SnapshotReader`](super::SnapshotReader).
pub struct SnapshotWriter<W> {
    out: W,
    encoder: FrameEncoder,
    /// Size in bytes of the records that are still to come, according to the header.
    missing_bytes: u64,
}

impl<W: Write> SnapshotWriter<W> {
    /// Writes the header, and records of an [`Extension`](crate::Extension) with their keys. The restored store reclaims
    /// the space of history below the header's compacted revision, so the changes may include obsolete ones.
    ///
    /// # Errors
    /// Writing failed.
    pub fn new(
        out: W,
        header: &SnapshotHeader,
        mut records: Vec<(Vec<u8>, Vec<u8>)>,
    ) -> io::Result<SnapshotWriter<W>> {
        // The sums are computed when the snapshot is restored.
        let progress = meta::encode_progress(
            revision(header.revision)?,
            header.logical_bytes,
            LogPosition::default(),
            0,
            Sums::default(),
        );
        records.push((meta::PROGRESS.to_vec(), progress));

        if header.compacted_revision >= 0 {
            let compaction = meta::encode_compaction(
                revision(header.compacted_revision)?,
                Revision::ZERO,
                Revision::ZERO,
            );
            records.push((meta::COMPACTION.to_vec(), compaction));
        }

        let mut writer = SnapshotWriter {
            out,
            encoder: FrameEncoder::new(header, records),
            missing_bytes: header.logical_bytes,
        };
        writer.write_finished_frames()?;
        Ok(writer)
    }

    /// Adds a change. Changes must be added in the order of their ids.
    ///
    /// # Errors
    /// Writing failed, or the records are larger than the header says.
    pub fn put(&mut self, record: &Record) -> io::Result<()> {
        let missing = self.missing_bytes.checked_sub(record.logical_bytes());
        self.missing_bytes =
            missing.ok_or_else(|| invalid("the records are larger than the header says"))?;

        self.encoder
            .entry(Family::History, &record.id.to_bytes(), &record.encode());
        self.write_finished_frames()
    }

    /// Completes the snapshot, without a [trailer](super::Trailer), and returns the output.
    ///
    /// # Errors
    /// Writing failed, or the records are smaller than the header says.
    pub fn finish(mut self) -> io::Result<W> {
        if self.missing_bytes > 0 {
            return Err(invalid("the records are smaller than the header says"));
        }

        self.encoder.end();
        self.write_finished_frames()?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn write_finished_frames(&mut self) -> io::Result<()> {
        self.out.write_all(&self.encoder.take(usize::MAX))
    }
}

fn revision(number: i64) -> io::Result<Revision> {
    Revision::new(number).ok_or_else(|| invalid("the header has a negative revision"))
}

fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why)
}
