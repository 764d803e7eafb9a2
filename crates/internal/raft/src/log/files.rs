//! The files of a log: segments, and spare files for reuse.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::LogError;
use super::disk::{LogDisk, LogDiskFile};
use super::error::{failed_to, is_exhausted};
use super::format::{SegmentHeader, SegmentMark};

/// Maximum number of spare files.
const MAX_SPARES: usize = 2;
/// Number of zero bytes written at a time.
const ZERO_FILL_BYTES: usize = 256 << 10;
static ZEROS: [u8; ZERO_FILL_BYTES] = [0; ZERO_FILL_BYTES];

/// A segment file.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub number: u64,
    pub file: Arc<dyn LogDiskFile>,
    /// Length of the file. All blocks up to here are allocated.
    pub bytes: u64,
    pub mark: SegmentMark,
}

impl Segment {
    pub(super) fn name(&self) -> String {
        segment_name(self.number)
    }

    /// Extends the file with zeros to the given length. If the disk is full, extends it as far as possible.
    pub(super) fn extend(&mut self, bytes: u64) -> io::Result<()> {
        let result = fill_with_zeros(&*self.file, self.bytes, bytes);
        self.bytes = match &result {
            Ok(()) => self.bytes.max(bytes),
            Err(_) => self.file.bytes()?.max(self.bytes),
        };
        result
    }
}

/// A preallocated or recycled file that will become a segment.
#[derive(Debug)]
struct Spare {
    name: String,
    file: Arc<dyn LogDiskFile>,
    bytes: u64,
}

/// Files of a log, except for the segment being written.
#[derive(Debug)]
pub(super) struct Files {
    pub disk: Arc<dyn LogDisk>,
    /// Earlier segments, oldest first.
    pub older: VecDeque<Segment>,
    spares: Vec<Spare>,
}

/// Type of a file, determined by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Name {
    Segment(u64),
    Spare,
}

impl Name {
    /// Returns `None` if the file doesn't belong to the log.
    pub(super) fn of(name: &str) -> Option<Name> {
        let (number, kind) = name.split_once('.')?;
        let value = u64::from_str_radix(number, 16).ok()?;
        match kind {
            "log" if segment_name(value) == name => Some(Name::Segment(value)),
            "spare" if spare_name(value) == name => Some(Name::Spare),
            _ => None,
        }
    }
}

/// Lists the files that belong to the log.
pub(super) fn list(disk: &dyn LogDisk) -> Result<Vec<(String, Name)>, LogError> {
    let mut files = Vec::new();
    for name in disk.list().map_err(failed_to("list", ""))? {
        if let Some(kind) = Name::of(&name) {
            files.push((name, kind));
        }
    }
    Ok(files)
}

pub(super) fn segment_name(number: u64) -> String {
    format!("{number:016x}.log")
}

fn spare_name(number: u64) -> String {
    format!("{number:016x}.spare")
}

fn fill_with_zeros(file: &dyn LogDiskFile, from: u64, to: u64) -> io::Result<()> {
    for at in (from..to).step_by(ZERO_FILL_BYTES) {
        file.write(&ZEROS[..(to - at).min(ZERO_FILL_BYTES as u64) as usize], at)?;
    }
    Ok(())
}

impl Files {
    pub(super) fn new(disk: Arc<dyn LogDisk>, older: VecDeque<Segment>) -> Files {
        Files {
            disk,
            older,
            spares: Vec::new(),
        }
    }

    /// Removes the files that recovery didn't need, registers the spare files, and syncs the directory.
    pub(super) fn clean_up(&mut self, leftovers: &[String]) -> Result<(), LogError> {
        for name in leftovers {
            self.disk.remove(name).map_err(failed_to("remove", name))?;
        }
        self.find_spares()?;
        self.disk.sync().map_err(failed_to("sync", ""))
    }

    /// Registers the spare files that already exist, and removes any beyond the limit.
    fn find_spares(&mut self) -> Result<(), LogError> {
        for (name, kind) in list(&*self.disk)? {
            if kind != Name::Spare {
                continue;
            }
            if self.spares.len() == MAX_SPARES {
                self.disk
                    .remove(&name)
                    .map_err(failed_to("remove", &name))?;
                continue;
            }

            let file = self.disk.open(&name).map_err(failed_to("open", &name))?;
            let bytes = file.bytes().map_err(failed_to("open", &name))?;
            self.spares.push(Spare { name, file, bytes });
        }
        Ok(())
    }

    /// Total size of these files in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let segments: u64 = self.older.iter().map(|segment| segment.bytes).sum();
        let spares: u64 = self.spares.iter().map(|spare| spare.bytes).sum();
        segments + spares
    }

    /// Creates a segment of at least `bytes` bytes from a spare or a new file, and writes its header. Its name is
    /// durable, but its content isn't.
    ///
    /// A header ends the previous segment, so a header that reappeared after a crash would hide later appends to that
    /// segment. The rename is therefore synced before the header is written. Otherwise a crash could leave the header
    /// in a spare file, where recovery doesn't look.
    pub(super) fn create_segment(
        &mut self,
        header: &SegmentHeader,
        bytes: u64,
    ) -> io::Result<Segment> {
        let name = segment_name(header.number);
        let (file, length) = self.reuse_or_create(&name)?;
        let mut segment = Segment {
            number: header.number,
            file,
            bytes: length,
            mark: header.mark(),
        };

        if let Err(error) = segment.extend(bytes).and_then(|()| self.disk.sync()) {
            if let Err(error) = self.remove_durably(&name) {
                tracing::warn!(%name, %error, "can't remove an unused log file");
            }
            return Err(error);
        }

        if let Err(error) = segment.file.write(&header.encode(), 0) {
            // The header may have been written nevertheless, so the log must stop if the file can't be removed.
            // Wrapping the error keeps the caller from treating it as a full disk, which it would retry.
            self.remove_durably(&name).map_err(io::Error::other)?;
            return Err(error);
        }
        Ok(segment)
    }

    /// Renames the largest spare file, or else creates an empty file. Returns the file and its length.
    fn reuse_or_create(&mut self, name: &str) -> io::Result<(Arc<dyn LogDiskFile>, u64)> {
        // The spare file stays registered if it can't be renamed.
        self.spares.sort_by_key(|spare| spare.bytes);
        if let Some(spare) = self.spares.last() {
            self.disk.rename(&spare.name, name)?;
        }

        match self.spares.pop() {
            Some(spare) => Ok((spare.file, spare.bytes)),
            None => Ok((self.disk.create(name)?, 0)),
        }
    }

    fn remove_durably(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)?;
        self.disk.sync()
    }

    /// Recycles or removes the segments before `number`.
    pub(super) fn retire_before(&mut self, number: u64, segment_bytes: u64) {
        let retired_count = self
            .older
            .partition_point(|segment| segment.number < number);

        for segment in self.older.drain(..retired_count) {
            let old_name = segment.name();
            let new_name = spare_name(segment.number);
            let is_oversized = segment.bytes / 2 > segment_bytes;
            let is_name_taken = self.spares.iter().any(|spare| spare.name == new_name);
            let is_recycled = self.spares.len() < MAX_SPARES && !is_oversized && !is_name_taken;

            let result = if is_recycled {
                self.disk.rename(&old_name, &new_name)
            } else {
                self.disk.remove(&old_name)
            };

            match result {
                Ok(()) if is_recycled => self.spares.push(Spare {
                    name: new_name,
                    file: segment.file,
                    bytes: segment.bytes,
                }),
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(name = %old_name, %error, "can't remove or reuse an old log file")
                }
            }
        }
    }

    /// Returns whether there is a spare file of full size.
    pub(super) fn has_spare(&self, segment_bytes: u64) -> bool {
        self.spares.iter().any(|spare| spare.bytes >= segment_bytes)
    }

    /// Extends the largest spare file by `step_bytes`, up to `segment_bytes`. If there is no spare file,
    /// creates one that is named after `number`. Returns false if there is nothing to do.
    pub(super) fn prepare_spare(
        &mut self,
        number: u64,
        step_bytes: u64,
        segment_bytes: u64,
    ) -> Result<bool, LogError> {
        if self.spares.is_empty() {
            let name = spare_name(number);
            let file = self
                .disk
                .create(&name)
                .map_err(|e| exhausted_or_io("create", &name, e))?;
            self.spares.push(Spare {
                name,
                file,
                bytes: 0,
            });
        }

        let largest = self.spares.iter_mut().max_by_key(|spare| spare.bytes);
        let Some(spare) = largest.filter(|spare| spare.bytes < segment_bytes) else {
            return Ok(false);
        };

        let bytes = (spare.bytes + step_bytes).min(segment_bytes);
        fill_with_zeros(&*spare.file, spare.bytes, bytes)
            .map_err(|e| exhausted_or_io("write", &spare.name, e))?;
        spare.bytes = bytes;
        spare.file.sync().map_err(failed_to("sync", &spare.name))?;
        Ok(true)
    }
}

/// Converts an error that left the log unchanged: to [`LogError::Exhausted`] if a retry may succeed.
pub(super) fn exhausted_or_io(action: &'static str, file: &str, error: io::Error) -> LogError {
    if is_exhausted(&error) {
        LogError::Exhausted(error)
    } else {
        LogError::io(action, file, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_survive_parsing() {
        assert_eq!(Name::of(&segment_name(0x1f)), Some(Name::Segment(0x1f)));
        assert_eq!(Name::of(&spare_name(7)), Some(Name::Spare));
        for other in [
            "1.log",
            "000000000000000G.log",
            "lost+found",
            "+000000000000001.log",
            "0000000000000001.tmp",
            "",
        ] {
            assert_eq!(Name::of(other), None, "{other}");
        }
    }
}
