//! Detects a manifest that has lost its end, or was replaced.
//!
//! The manifest lists the tables. RocksDB takes one that is cut short for the result of a crash: it opens an older
//! state, and deletes the newer tables. So the engine records in an *end marker* how much of the manifest is durable,
//! and checks that before RocksDB touches anything. The marker covers every flush that the engine has reported as
//! durable. It may lag behind RocksDB's background work, but is never ahead of the disk.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::errors::{contains_any, io_error};
use crate::engine::EngineError;
use crate::engine::parse::log::complete_len;

/// The file with the marker. Once it exists, the database has been created.
pub(super) const END_MARKER_FILE: &str = "STENTOR-MANIFEST";

/// Messages that RocksDB logs when it can't write or sync its manifest.
const FAILED_WRITE: [&str; 2] = ["MANIFEST write ", "Error in committing version edit"];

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

    /// Finds an unfinished write after the marked part of the current manifest. Returns `None` if there is none, or if
    /// the marker is for another manifest, and so doesn't say which part is durable.
    pub(super) fn find_torn_end(self, directory: &Path) -> Result<Option<TornEnd>, EngineError> {
        if current_manifest_number(directory)? != Some(self.number) {
            return Ok(None);
        }

        let name = manifest_name(self.number);
        let mut intact = read(&directory.join(&name))?.unwrap_or_default();
        let unmarked = usize::try_from(self.len)
            .ok()
            .and_then(|len| intact.get(len..))
            .unwrap_or_default();
        let torn_bytes = unmarked.len() - complete_len(unmarked, self.len);
        if torn_bytes == 0 {
            return Ok(None);
        }

        intact.truncate(intact.len() - torn_bytes);
        Ok(Some(TornEnd { name, intact }))
    }
}

/// A manifest that ends with an unfinished write.
pub(super) struct TornEnd {
    /// Name of its file.
    pub(super) name: String,
    /// Its content before that write.
    pub(super) intact: Vec<u8>,
}

/// Remembers the newest manifest that couldn't be written or synced.
///
/// After a failed sync, Linux marks the unwritten pages as clean. They can still be read, and later syncs succeed, but
/// the disk doesn't have them. So the marker must not advance in such a manifest. RocksDB abandons it too, and begins a
/// new one if it goes on.
pub(super) struct ManifestFailures {
    directory: PathBuf,
    /// Number of that manifest, or 0.
    newest: AtomicU64,
}

impl ManifestFailures {
    pub(super) fn new(directory: &Path) -> Arc<ManifestFailures> {
        Arc::new(ManifestFailures {
            directory: directory.to_owned(),
            newest: AtomicU64::new(0),
        })
    }

    /// Notes the failure that a message of RocksDB's log reports, if any. Call it from the logger itself, before RocksDB
    /// can begin the next manifest.
    pub(super) fn follow(&self, message: &str) {
        if contains_any(message, &FAILED_WRITE) {
            let number = current_manifest_number(&self.directory).ok().flatten();
            self.note(number.unwrap_or(u64::MAX));
        }
    }

    fn note(&self, number: u64) {
        self.newest.fetch_max(number, Ordering::SeqCst);
    }

    fn affect(&self, number: u64) -> bool {
        number <= self.newest.load(Ordering::SeqCst)
    }
}

/// Keeps the end marker of an open database up to date.
pub(super) struct MarkerWriter {
    marker: EndMarker,
    /// The current manifest with its number. It stays open, because Linux reports a failed write to each descriptor
    /// that was open at the time, but not to later ones.
    manifest: Option<(u64, File)>,
    failures: Arc<ManifestFailures>,
}

impl MarkerWriter {
    pub(super) fn new(failures: Arc<ManifestFailures>) -> MarkerWriter {
        MarkerWriter {
            marker: EndMarker::default(),
            manifest: None,
            failures,
        }
    }

    pub(super) fn marker(&self) -> EndMarker {
        self.marker
    }

    /// Records what was added to the manifest. Never lowers the marker, so that damage can still be found.
    pub(super) fn advance(&mut self, directory: &Path) -> Result<(), EngineError> {
        let Some(number) =
            current_manifest_number(directory)?.filter(|number| *number >= self.marker.number)
        else {
            return Ok(());
        };

        let manifest = directory.join(manifest_name(number));
        let synced = self.sync_manifest(number, &manifest);
        let Some(next) = synced.map_err(io_error("sync", &manifest))? else {
            return Ok(());
        };

        let path = directory.join(END_MARKER_FILE);
        self.save(next, directory, &path)
            .map_err(io_error("write", &path))
    }

    /// Makes the complete writes in the manifest `number` durable, and returns the marker for them. Returns `None` if
    /// there are no new ones, or if they may never reach the disk.
    fn sync_manifest(&mut self, number: u64, path: &Path) -> io::Result<Option<EndMarker>> {
        let known = if number == self.marker.number {
            self.marker
        } else {
            EndMarker {
                number,
                ..EndMarker::default()
            }
        };
        let (_, manifest) = match &mut self.manifest {
            Some(open) if open.0 == number => open,
            other => other.insert((number, File::open(path)?)),
        };

        let mut added = Vec::new();
        manifest.seek(SeekFrom::Start(known.len))?;
        manifest.read_to_end(&mut added)?;
        // Ignore an incomplete write at the end: RocksDB may roll it back, as it does when the disk is full.
        added.truncate(complete_len(&added, known.len));
        if added.is_empty() {
            return Ok(None);
        }

        // RocksDB may not have synced these writes yet. Look for its failures only afterwards, since it may fail meanwhile.
        manifest
            .sync_data()
            .inspect_err(|_| self.failures.note(number))?;
        if self.failures.affect(number) {
            return Ok(None);
        }

        Ok(Some(EndMarker {
            number,
            len: known.len + added.len() as u64,
            crc: crc32c::crc32c_append(known.crc, &added),
        }))
    }

    /// Saves a marker durably in the file `path`.
    fn save(&mut self, next: EndMarker, directory: &Path, path: &Path) -> io::Result<()> {
        if next.number != self.marker.number {
            stentor_conventions::durable::sync(directory)?;
        }

        // The file is overwritten in place, which needs no free space.
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        file.write_all(&next.encode())?;
        // Without this sync, damage to a flush that callers rely on could pass for a torn end after a power failure.
        file.sync_data()?;

        self.marker = next;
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
