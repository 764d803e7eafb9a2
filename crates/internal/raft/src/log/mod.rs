//! The log on disk.
//!
//! The log is the only thing that the server syncs, so a single write should cost no more than the disk requires: one
//! write and one sync, into blocks that are already allocated, so that the file system has no metadata to update. This
//! leads to the following design:
//!
//! - The log consists of *segments*, files that are filled with zeros in advance, and recycled once their entries were
//!   purged.
//! - Every change is a *frame* appended after the last one: entries and hard state together, a purge, or a reset.
//!   Reading the frames in order restores the log. A crash leaves a prefix of them, so a change is never applied
//!   partially. The header of a segment summarizes all earlier frames, so that older segments can be removed.
//! - The data after the last frame is arbitrary: zeros, data from an earlier use of the file, or frames discarded after
//!   a crash. Three numbers in each frame distinguish these cases. The *mark* is different for each use of a file. The
//!   *sequence number* increases by one with each frame. The *epoch* increases by one whenever the log is opened, which
//!   writes and syncs a frame of its own before anything else: discarded frames have an older epoch and never reappear.
//! - A crash leaves some sectors of unsynced frames with their previous content. The log is truncated there, with a
//!   warning: the lost data was never acknowledged. Anything else is damage, and the log is refused. An unreadable
//!   frame is damaged if the *stamps* in its sectors show that all of them were written, or if it is known to have been
//!   synced. For this, each frame records up to which sequence number and which length its file was synced, a segment
//!   is synced completely before the next one is started, and the *end marker* outside of the log's directory names the
//!   last synced frame.
//! - After a failed sync the operating system may consider unwritten data as written. Therefore, opening a log rewrites
//!   everything that may not have been synced, and then syncs it.
//!
//! The format is described in the source file `log/format.rs`. All operations block. A log has a single writer, and
//! [`SystemDisk`] ensures that only one process uses a directory.
//!
//! ```
//! use std::sync::Arc;
//! use stentor_raft::log::{Durability, Log, LogOptions, LogPosition, RaftLogEntry, memory};
//!
//! let disk = Arc::new(memory::MemoryLogDisk::new());
//! let mut log = Log::create(disk.clone(), LogPosition::default(), LogOptions::default())?;
//! let position = LogPosition { term: 1, index: 1 };
//! let entry = RaftLogEntry { position, data: "put".into(), ..RaftLogEntry::default() };
//! log.append(None, &[entry.clone()], Durability::Synced)?;
//! drop(log);
//! let log = Log::open(disk, LogOptions::default())?.expect("it was created");
//! assert_eq!(log.entries(1, 2, u64::MAX)?, [entry]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod cache;
mod direct;
mod disk;
mod end_marker;
mod entry;
mod error;
mod files;
mod format;
mod index;
pub mod memory;
#[cfg(feature = "simulation")]
pub mod parse;
mod read;
mod read_only;
mod recovery;
mod salvage;
#[cfg(windows)]
mod windows;
mod write;

#[cfg(test)]
mod tests;

use std::hash::{BuildHasher, RandomState};
use std::ops::Deref;
use std::sync::Arc;

pub use disk::{LogDisk, LogDiskFile, SystemDisk};
pub use end_marker::END_MARKER;
pub use entry::{Durability, EntryKind, HardState, LogOptions, RaftLogEntry};
pub use error::{LogError, ReadError, Unavailable};
pub(crate) use read::LimitedEntries;
pub use read::LogReader;
pub use read_only::{ReadOnlyLog, Span};
pub use recovery::check_format;
pub use salvage::SalvagedLog;
pub use stentor_proto::LogPosition;

use cache::EntryCache;
use end_marker::{EndMarker, SyncedEnd};
use error::failed_to;
use files::{Files, Segment, segment_name};
use format::{FIRST_FRAME, FrameKind, SegmentHeader};
use read::Contents;
use recovery::{RecoveryScope, Replay, UnsyncedTail};

/// Minimum size of a segment in bytes.
const SEGMENT_MIN: u64 = 4 << 10;
const _: () = assert!(SEGMENT_MIN > FIRST_FRAME as u64);

/// A log of consecutive entries, and the hard state.
///
/// After a failed write, existing entries can still be read, but the log can't be changed any more.
/// [`LogError::Exhausted`] is an exception: changes can be retried.
#[derive(Debug)]
pub struct Log {
    files: Files,
    current: Segment,
    /// End of the last frame in the current segment, in bytes.
    end: u64,
    options: LogOptions,
    /// A random number that identifies the log.
    salt: u64,
    /// Increases whenever the log is opened; see the [module documentation](self).
    epoch: u64,
    /// Sequence number of the next frame.
    next_sequence: u64,
    /// Sequence number up to which all frames were synced.
    synced_sequence: u64,
    /// Length of the current segment that was synced.
    synced_bytes: u64,
    /// Number of writes that have failed, modulo 2^16.
    failed_writes: u16,
    /// `None` while the log is being created or opened.
    end_marker: Option<EndMarker>,
    /// The value for the end marker once the last frame is synced. `None` if the marker needs no update.
    pending_marker: Option<SyncedEnd>,
    contents: LogReader,
    /// Buffer of the last frame, for reuse.
    frame_buffer: Vec<u8>,
    /// The failure that prevents further changes.
    failure: Option<String>,
}

impl Log {
    /// Creates an empty log whose first entry follows `start`. The log is durable when this returns.
    ///
    /// # Errors
    /// [`LogError::Exists`] if there is a log. Files left by an interrupted creation are removed instead.
    /// [`LogError::Corrupt`] and [`LogError::Version`] if the existing log can't be opened. [`LogError::Misplaced`] for
    /// an index of 2^62 or more. Errors of the file system.
    pub fn create(
        disk: Arc<dyn LogDisk>,
        start: LogPosition,
        options: LogOptions,
    ) -> Result<Log, LogError> {
        let options = clamp_options(options);
        if !format::has_valid_index(&start) {
            return Err(LogError::Misplaced {
                index: start.index,
                first: 0,
                last: 0,
            });
        }

        // Without a valid log, any existing files are left over from an interrupted creation.
        if recovery::find(&*disk, RecoveryScope::Log)?.is_some() {
            return Err(LogError::Exists);
        }
        for (name, _) in files::list(&*disk)? {
            disk.remove(&name).map_err(failed_to("remove", &name))?;
        }

        // The standard library's hashers have random keys, so they can serve as a source of randomness.
        let salt = RandomState::new().hash_one(0_u8) ^ RandomState::new().hash_one(1_u8);
        let header = SegmentHeader {
            salt,
            number: 1,
            first_sequence: 1,
            epoch: 0,
            start,
            last: start,
            hard_state: HardState::default(),
        };

        let mut files = Files::new(disk, Default::default());
        let current = files
            .create_segment(&header, options.preallocation_bytes)
            .map_err(|e| files::exhausted_or_io("create", &segment_name(1), e))?;
        let state = Replay::new(&header, RecoveryScope::Log, None);
        let mut log = Log::from_replay(files, current, state, options);

        // Sync the header, the first frame and the end marker in this order. Recovery treats a later one without the
        // earlier ones as damage, and would refuse to start after an interrupted creation.
        log.sync_file()?;
        log.begin_epoch(1)?;
        log.open_end_marker()?;
        Ok(log)
    }

    /// Opens an existing log. Returns `None` if there has never been one.
    ///
    /// An end marker that is missing, unreadable or of another log is replaced, with a warning. The caller must check
    /// the [id](Log::id) of the log before changing it.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] if the log is damaged or incomplete, and [`LogError::Version`] if it was written by a
    /// newer version; in both cases no file is changed. [`LogError::Exhausted`] if there is no space for a few bytes.
    /// Errors of the file system.
    pub fn open(disk: Arc<dyn LogDisk>, options: LogOptions) -> Result<Option<Log>, LogError> {
        let options = clamp_options(options);
        let Some(recovered) = recovery::find(&*disk, RecoveryScope::Log)? else {
            return Ok(None);
        };

        if let Some((name, offset)) = &recovered.state.torn {
            tracing::warn!(%name, offset, "truncated an incomplete append at the end of the log");
        }
        recovered.marker.warn_if_unusable(recovered.state.salt);

        let mut leftovers = Vec::from_iter(recovered.unfinished);
        if !options.keeps_purged {
            leftovers.extend(recovered.purged);
        }
        let mut files = Files::new(disk, recovered.older);
        files.clean_up(&leftovers)?;

        // The new epoch must also exceed the epochs of discarded frames. Those frames are still in the file,
        // and one with a matching sequence number could otherwise pass as the successor of a new frame.
        let epoch = recovered.state.newest_epoch.saturating_add(1);
        let mut log = Log::from_replay(files, recovered.current, recovered.state, options);
        log.make_tail_durable(recovered.possibly_unsynced)?;
        log.begin_epoch(epoch)?;

        if recovered.marker.is_of_another_log(log.salt) {
            // The wrong log may have been put here, and the marker may still be needed for the right one.
            // Don't overwrite the marker until the caller changes the log.
            log.pending_marker = None;
        }
        log.open_end_marker()?;

        // Purged segments can be freed only now that the last purge is known to be durable.
        log.free_purged_segments()?;
        Ok(Some(log))
    }

    /// Rewrites and syncs the recovered frames that may not be on disk. Call this before starting the new
    /// epoch, whose opening frame must not survive a crash that loses an earlier frame.
    fn make_tail_durable(&mut self, tail: UnsyncedTail) -> Result<(), LogError> {
        if !tail.bytes.is_empty() {
            let file = &self.current.file;
            let name = self.current.name();
            file.write(&tail.bytes, tail.offset)
                .map_err(failed_to("write", &name))?;
            file.sync().map_err(failed_to("sync", &name))?;
            self.synced_bytes = self.current.bytes;
        }

        self.synced_sequence = self.next_sequence.saturating_sub(1);
        Ok(())
    }

    /// Creates the log from the recovered state, without changing any file.
    fn from_replay(files: Files, current: Segment, state: Replay, options: LogOptions) -> Log {
        let log = Log {
            files,
            current,
            end: state.end as u64,
            salt: state.salt,
            epoch: state.epoch,
            next_sequence: state.next_sequence,
            synced_sequence: state.synced_sequence,
            contents: LogReader::new(Contents {
                index: state.index,
                cache: EntryCache::new(options.cached_bytes),
                hard_state: state.hard_state,
                segments: Vec::new(),
            }),
            frame_buffer: Vec::new(),
            synced_bytes: 0,
            failed_writes: 0,
            end_marker: None,
            pending_marker: None,
            failure: None,
            options,
        };

        log.publish_segments();
        log
    }

    /// Returns a random number that identifies this log. It never changes, even after a reset.
    pub fn id(&self) -> u64 {
        self.salt
    }

    /// Returns read access that other threads can use while this one writes.
    pub fn reader(&self) -> LogReader {
        self.contents.clone()
    }

    /// Size of all files in bytes, including those for reuse.
    pub fn bytes(&self) -> u64 {
        self.current.bytes + self.files.bytes()
    }

    /// Tells readers which segments there are.
    fn publish_segments(&self) {
        let segments = self.files.older.iter().chain([&self.current]);
        let old = std::mem::replace(
            &mut self.contents.lock().segments,
            segments.cloned().collect(),
        );
        // Closing a deleted file may wait for the disk, so the lock must be released by now.
        drop(old);
    }

    /// Creates the header for a segment that continues here.
    fn header(&self, number: u64) -> SegmentHeader {
        SegmentHeader {
            salt: self.salt,
            number,
            first_sequence: self.next_sequence,
            epoch: self.epoch,
            start: self.start(),
            last: self.last(),
            hard_state: self.hard_state(),
        }
    }

    /// Starts a new epoch, so that frames discarded by an earlier one never reappear.
    fn begin_epoch(&mut self, epoch: u64) -> Result<(), LogError> {
        self.epoch = epoch;
        self.write(FrameKind::Opening, Durability::Synced, |_| {})?;
        Ok(())
    }
}

impl Deref for Log {
    type Target = LogReader;

    fn deref(&self) -> &LogReader {
        &self.contents
    }
}

/// Returns whether a file in the directory of a log has the name of one of the log's files.
pub fn is_log_file(name: &str) -> bool {
    files::Name::of(name).is_some()
}

/// Ensures that a segment has room for its header.
fn clamp_options(options: LogOptions) -> LogOptions {
    let segment_bytes = options.segment_bytes.max(SEGMENT_MIN);
    let preallocation_bytes = options
        .preallocation_bytes
        .clamp(FIRST_FRAME as u64, segment_bytes);
    LogOptions {
        segment_bytes,
        preallocation_bytes,
        ..options
    }
}
