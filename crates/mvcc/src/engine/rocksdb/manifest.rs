//! Detects a manifest that has lost its end, or was replaced.
//!
//! The manifest lists the tables. RocksDB takes one that is cut short for the result of a crash: it opens an older
//! state, and deletes the newer tables. So the engine records in an *end marker* how much of the manifest is durable,
//! and checks that before RocksDB touches anything. The marker may lag, but is never ahead.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use super::errors::io_error;
use crate::engine::EngineError;
use crate::engine::parse::log::complete_len;

/// The file with the marker. Once it exists, the database has been created.
pub(super) const END_MARKER_FILE: &str = "STENTOR-MANIFEST";

/// The durable beginning of a manifest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EndMarker {
    /// Number in the name of the manifest. Each new one has a higher number.
    number: u64,
    len: u64,
    /// CRC-32C of the first `len` bytes.
    crc: u32,
}

impl EndMarker {
    /// Reads the marker of a directory. Returns `None` if it is missing or invalid. That is harmless, because the
    /// marker is written again once the database is open.
    pub(super) fn read(directory: &Path) -> Result<Option<EndMarker>, EngineError> {
        match read(&directory.join(END_MARKER_FILE)) {
            Err(EngineError::Corrupt(_)) => Ok(None),
            bytes => Ok(bytes?.and_then(|bytes| EndMarker::decode(&bytes))),
        }
    }

    fn decode(bytes: &[u8]) -> Option<EndMarker> {
        let (number, rest) = bytes.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let number = u64::from_be_bytes(*number);
        let len = u64::from_be_bytes(*len);
        let marker = EndMarker {
            number,
            len,
            crc: u32::from_be_bytes(*rest.first_chunk()?),
        };

        // Encoding the marker again verifies its own checksum.
        bytes.starts_with(&marker.encode()).then_some(marker)
    }

    fn encode(self) -> Vec<u8> {
        let mut bytes = [
            &self.number.to_be_bytes()[..],
            &self.len.to_be_bytes(),
            &self.crc.to_be_bytes(),
        ]
        .concat();
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes
    }

    /// Checks that the current manifest begins as recorded, or is a later one.
    pub(super) fn check(self, directory: &Path) -> Result<(), EngineError> {
        match self.find_damage(directory)? {
            Some(damage) => Err(EngineError::Corrupt(format!(
                "{}: {damage}",
                directory.display()
            ))),
            None => Ok(()),
        }
    }

    /// Describes how the current manifest contradicts the marker, if it does.
    fn find_damage(self, directory: &Path) -> Result<Option<String>, EngineError> {
        let Some(number) = current_manifest_number(directory)? else {
            return Ok(Some("the file CURRENT is missing or invalid".to_owned()));
        };
        let file = manifest_name(number);
        if number < self.number {
            let expected = manifest_name(self.number);
            return Ok(Some(format!(
                "the file CURRENT names {file} instead of {expected}"
            )));
        }

        let Some(manifest) = read(&directory.join(&file))? else {
            // If the database is open, RocksDB may just have switched to a new manifest and deleted the old one.
            return Ok(match current_manifest_number(directory)? {
                Some(latest) if latest > number => None,
                _ => Some(format!("the file {file} is missing")),
            });
        };

        let len = self.len;
        let recorded = usize::try_from(len)
            .ok()
            .and_then(|len| manifest.get(..len));
        if number == self.number && recorded.map(crc32c::crc32c) != Some(self.crc) {
            return Ok(Some(format!(
                "the file {file} lacks some of the {len} bytes written to it"
            )));
        }
        Ok(None)
    }

    /// Records what was added to the manifest. Never lowers the marker, so that damage can still be found.
    pub(super) fn advance(&mut self, directory: &Path) -> Result<(), EngineError> {
        let Some(number) =
            current_manifest_number(directory)?.filter(|number| *number >= self.number)
        else {
            return Ok(());
        };

        let path = directory.join(END_MARKER_FILE);
        self.advance_to(number, directory, &path)
            .map_err(io_error("write", &path))
    }

    /// Moves the marker to the last complete write in the manifest `number`, and saves it in the file `path`.
    fn advance_to(&mut self, number: u64, directory: &Path, path: &Path) -> io::Result<()> {
        let known = if number == self.number {
            *self
        } else {
            EndMarker {
                number,
                ..EndMarker::default()
            }
        };

        let mut manifest = File::open(directory.join(manifest_name(number)))?;
        let mut added = Vec::new();
        manifest.seek(SeekFrom::Start(known.len))?;
        manifest.read_to_end(&mut added)?;
        // Ignore an incomplete write at the end: RocksDB may roll it back, as it does when the disk is full.
        added.truncate(complete_len(&added, known.len));
        if added.is_empty() {
            return Ok(());
        }

        // The marker must never be ahead of the disk, and RocksDB may not have synced these writes yet.
        manifest.sync_data()?;
        if number != self.number {
            stentor_conventions::durable::sync(directory)?;
        }

        let len = known.len + added.len() as u64;
        let next = EndMarker {
            number,
            len,
            crc: crc32c::crc32c_append(known.crc, &added),
        };
        // The file is overwritten in place, which needs no free space.
        File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?
            .write_all(&next.encode())?;
        *self = next;
        Ok(())
    }
}

/// Returns the number of the manifest that the file CURRENT names; `None` if that file is missing or invalid.
fn current_manifest_number(directory: &Path) -> Result<Option<u64>, EngineError> {
    let content = read(&directory.join("CURRENT"))?;
    Ok(content.as_deref().and_then(parse_current))
}

fn parse_current(content: &[u8]) -> Option<u64> {
    let line = str::from_utf8(content).ok()?.strip_suffix('\n')?;
    line.strip_prefix("MANIFEST-")?.parse().ok()
}

fn manifest_name(number: u64) -> String {
    format!("MANIFEST-{number:06}")
}

/// Reads a file; `None` if it is missing.
fn read(path: &Path) -> Result<Option<Vec<u8>>, EngineError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", path)(error)),
    }
}
