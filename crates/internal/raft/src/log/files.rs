//! The files of a log: segments, and spare files for reuse.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::LogError;
use super::disk::{Disk, File};
use super::error::{failed_to, is_exhausted};
use super::format::{Mark, SegmentHeader};

/// Maximum number of spare files.
const SPARES: usize = 2;
/// Number of zero bytes written at a time.
const PIECE: usize = 256 << 10;
static ZEROS: [u8; PIECE] = [0; PIECE];

/// A segment file.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub number: u64,
    pub file: Arc<dyn File>,
    /// Length of the file. All blocks up to here are allocated.
    pub bytes: u64,
    pub mark: Mark,
}

impl Segment {
    pub(super) fn name(&self) -> String {
        segment_name(self.number)
    }

    /// Extends the file with zeros to the given length. If the disk is full, extends it as far as possible.
    pub(super) fn extend(&mut self, bytes: u64) -> io::Result<()> {
        let result = extend(&*self.file, self.bytes, bytes);
        self.bytes = match &result {
            Ok(()) => self.bytes.max(bytes),
            Err(_) => self.file.bytes()?.max(self.bytes),
        };
        result
    }
}

/// A file for reuse.
#[derive(Debug)]
struct Spare {
    name: String,
    file: Arc<dyn File>,
    bytes: u64,
}

/// Files of a log, except for the segment being written.
#[derive(Debug)]
pub(super) struct Files {
    pub disk: Arc<dyn Disk>,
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
pub(super) fn list(disk: &dyn Disk) -> Result<Vec<(String, Name)>, LogError> {
    let names = disk.list().map_err(failed_to("list", ""))?;
    Ok(names
        .into_iter()
        .filter_map(|name| Name::of(&name).map(|kind| (name, kind)))
        .collect())
}

pub(super) fn segment_name(number: u64) -> String {
    format!("{number:016x}.log")
}

fn spare_name(number: u64) -> String {
    format!("{number:016x}.spare")
}

fn extend(file: &dyn File, from: u64, to: u64) -> io::Result<()> {
    for at in (from..to).step_by(PIECE) {
        file.write(&ZEROS[..(to - at).min(PIECE as u64) as usize], at)?;
    }
    Ok(())
}

impl Files {
    pub(super) fn new(disk: Arc<dyn Disk>, older: VecDeque<Segment>) -> Files {
        Files {
            disk,
            older,
            spares: Vec::new(),
        }
    }

    /// Registers the spare files that already exist.
    pub(super) fn find_spares(&mut self) -> Result<(), LogError> {
        for (name, _) in list(&*self.disk)?
            .into_iter()
            .filter(|(_, kind)| *kind == Name::Spare)
        {
            if self.spares.len() == SPARES {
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
        self.older.iter().map(|segment| segment.bytes).sum::<u64>()
            + self.spares.iter().map(|s| s.bytes).sum::<u64>()
    }

    /// Creates a segment of at least `bytes` bytes from a spare or a new file, and writes its header. Its name is
    /// durable, but its content isn't.
    ///
    /// A header ends the previous segment, so a header that reappeared after a crash would hide later appends to that
    /// segment. The rename is therefore synced before the header is written. Otherwise a crash could leave the header
    /// in a spare file, where recovery doesn't look.
    pub(super) fn take(&mut self, header: &SegmentHeader, bytes: u64) -> io::Result<Segment> {
        let number = header.number;
        let name = segment_name(number);
        self.spares.sort_by_key(|spare| spare.bytes);
        if let Some(spare) = self.spares.last() {
            self.disk.rename(&spare.name, &name)?;
        }
        let (file, length) = match self.spares.pop() {
            Some(spare) => (spare.file, spare.bytes),
            None => (self.disk.create(&name)?, 0),
        };
        let mut segment = Segment {
            number,
            file,
            bytes: length,
            mark: header.mark(),
        };
        let discard = || self.disk.remove(&name).and_then(|()| self.disk.sync());
        if let Err(error) = segment.extend(bytes).and_then(|()| self.disk.sync()) {
            if let Err(error) = discard() {
                tracing::warn!(%name, %error, "can't remove an unused log file");
            }
            return Err(error);
        }
        if let Err(error) = segment.file.write(&header.encode(), 0) {
            // The header may have been written nevertheless, so the log must stop if the file can't be removed.
            // Wrapping the error keeps the caller from treating it as a full disk, which it would retry.
            discard().map_err(io::Error::other)?;
            return Err(error);
        }
        Ok(segment)
    }

    /// Recycles or removes the segments before `number`.
    pub(super) fn retire_before(&mut self, number: u64, segment_bytes: u64) {
        let retired = self
            .older
            .partition_point(|segment| segment.number < number);
        for segment in self.older.drain(..retired) {
            let from = segment.name();
            let to = spare_name(segment.number);
            let keep = self.spares.len() < SPARES
                && segment.bytes / 2 <= segment_bytes
                && self.spares.iter().all(|spare| spare.name != to);
            let result = if keep {
                self.disk.rename(&from, &to)
            } else {
                self.disk.remove(&from)
            };
            match result {
                Ok(()) if keep => self.spares.push(Spare {
                    name: to,
                    file: segment.file,
                    bytes: segment.bytes,
                }),
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(name = %from, %error, "can't remove or reuse an old log file")
                }
            }
        }
    }

    /// Returns whether there is a spare file of full size.
    pub(super) fn has_spare(&self, segment_bytes: u64) -> bool {
        self.spares.iter().any(|spare| spare.bytes >= segment_bytes)
    }

    /// Extends the next spare file by a piece, or creates one. Returns false if there is nothing to do.
    pub(super) fn prepare_spare(
        &mut self,
        number: u64,
        piece: u64,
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
        let Some(spare) = self.spares.iter_mut().max_by_key(|spare| spare.bytes) else {
            return Ok(false);
        };
        if spare.bytes >= segment_bytes {
            return Ok(false);
        }
        let bytes = (spare.bytes + piece).min(segment_bytes);
        extend(&*spare.file, spare.bytes, bytes)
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
