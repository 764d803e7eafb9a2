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
    /// Reads the marker of a directory. Returns `None` if it is missing or invalid: it holds no data, and is written
    /// again once the database is open.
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
        let damaged = |what: &str| {
            Err(EngineError::Corrupt(format!(
                "{}: {what}",
                directory.display()
            )))
        };
        let Some(number) = current(directory)? else {
            return damaged("the file CURRENT is missing or invalid");
        };
        if number < self.number {
            return damaged(&format!(
                "the file CURRENT names {} instead of {}",
                name(number),
                name(self.number)
            ));
        }
        let Some(manifest) = read(&directory.join(name(number)))? else {
            // An open database may have begun another manifest just now.
            let is_replaced = current(directory)?.is_some_and(|now| now > number);
            return if is_replaced {
                Ok(())
            } else {
                damaged(&format!("the file {} is missing", name(number)))
            };
        };
        let recorded = usize::try_from(self.len)
            .ok()
            .and_then(|len| manifest.get(..len));
        if number == self.number && recorded.map(crc32c::crc32c) != Some(self.crc) {
            return damaged(&format!(
                "the file {} lacks some of the {} bytes written to it",
                name(number),
                self.len
            ));
        }
        Ok(())
    }

    /// Records what was added to the manifest. Never lowers the marker, so that damage can still be found.
    pub(super) fn advance(&mut self, directory: &Path) -> Result<(), EngineError> {
        let Some(number) = current(directory)?.filter(|number| *number >= self.number) else {
            return Ok(());
        };
        let known = if number == self.number {
            *self
        } else {
            EndMarker {
                number,
                ..EndMarker::default()
            }
        };
        let path = directory.join(END_MARKER_FILE);
        let mut run = || -> io::Result<()> {
            let mut manifest = File::open(directory.join(name(number)))?;
            let mut added = Vec::new();
            manifest.seek(SeekFrom::Start(known.len))?;
            manifest.read_to_end(&mut added)?;
            // RocksDB takes back a write that a full disk has cut short.
            added.truncate(complete_len(&added, known.len));
            if added.is_empty() {
                return Ok(());
            }
            // RocksDB may not have synced these yet.
            manifest.sync_data()?;
            if number != self.number {
                stentor_proto::durable::sync(directory)?;
            }
            let len = known.len + added.len() as u64;
            let next = EndMarker {
                number,
                len,
                crc: crc32c::crc32c_append(known.crc, &added),
            };
            // Overwritten in place, which needs no free space.
            File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(&path)?
                .write_all(&next.encode())?;
            *self = next;
            Ok(())
        };
        run().map_err(io_error("write", &path))
    }
}

/// Returns the number of the manifest that the file CURRENT names; `None` if that file is missing or invalid.
fn current(directory: &Path) -> Result<Option<u64>, EngineError> {
    let parse = |bytes: Vec<u8>| {
        let text = String::from_utf8(bytes).ok()?;
        text.strip_prefix("MANIFEST-")?
            .strip_suffix('\n')?
            .parse()
            .ok()
    };
    Ok(read(&directory.join("CURRENT"))?.and_then(parse))
}

fn name(number: u64) -> String {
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
