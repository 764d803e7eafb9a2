//! Entries and other data in the log.

use bytes::Bytes;
use stentor_proto::LogPosition;

/// Type of an entry for the Raft library. The log only stores its number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// Application data, or the empty entry with which a leader starts its term.
    #[default]
    Normal = 0,
    /// A change of a single member, in the older encoding.
    Change = 1,
    /// A change of any number of members.
    ChangeV2 = 2,
}

/// An entry. Its content is opaque to the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftLogEntry {
    /// Position in the log.
    pub position: LogPosition,
    /// Type of the entry.
    pub kind: EntryKind,
    /// Data that identifies the proposal to its proposer.
    pub context: Bytes,
    /// Data to apply.
    pub data: Bytes,
}

impl RaftLogEntry {
    /// Returns the size of its context and data.
    pub(crate) fn bytes(&self) -> u64 {
        (self.context.len() + self.data.len()) as u64
    }
}

/// Raft state that must be persisted along with the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The newest known term.
    pub term: u64,
    /// The candidate this member voted for in that term; 0 for none.
    pub vote: u64,
    /// Index of the last entry known to be committed.
    pub commit: u64,
}

/// Whether an append waits for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Returns after the data is on disk. This append and all earlier ones survive a power failure.
    Synced,
    /// Returns after the operating system has the data. The append survives a crash of the process. After a power
    /// failure, some of the last such appends may be missing, but never one in between.
    Buffered,
}

/// Settings for the use of memory and disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogOptions {
    /// Size of a segment in bytes, the unit in which disk space is freed. A larger append gets a segment of its own
    /// size. At least 4 KiB. Default: 64 MiB.
    pub segment_bytes: u64,
    /// Size in bytes of the cache for recent entries; 0 disables it. Default: 16 MiB.
    pub cached_bytes: u64,
    /// Number of bytes that are preallocated with zeros at a time. Appends wait meanwhile, so this should take about as
    /// long as a sync. Default: 256 KiB.
    pub preallocation_bytes: u64,
    /// Keep the files of purged entries, so that [`ReadOnlyLog`](super::ReadOnlyLog) still finds them: the log grows
    /// without bound. Default false.
    pub keeps_purged: bool,
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        LogOptions {
            segment_bytes: 64 << 20,
            cached_bytes: 16 << 20,
            preallocation_bytes: 256 << 10,
            keeps_purged: false,
        }
    }
}
