//! Read-only access to a log, for tools that must not change it.

use std::sync::Arc;

use super::disk::LogDisk;
use super::files::Files;
use super::index::Index;
use super::recovery::{EntriesInFiles, RecoveryScope};
use super::{Log, LogError, LogOptions, RaftLogEntry, ReadError, recovery};

/// A read-only view of a log. It never writes, repairs or removes files, and needs only read permission.
///
/// It contains every entry that is still in the files, including purged ones and those from before a snapshot was
/// installed. [`LogOptions::keeps_purged`] preserves all of them.
///
/// The caller must ensure that no process has the log open.
#[derive(Debug)]
pub struct ReadOnlyLog {
    log: Log,
    spans: Vec<Span>,
    torn: Option<(String, u64)>,
}

/// A run of consecutive entries in a [`ReadOnlyLog`].
#[derive(Debug)]
pub struct Span {
    index: Index,
    first: u64,
    last: u64,
    commit: u64,
}

impl Span {
    fn new(index: Index, last: u64, commit: u64) -> Option<Span> {
        let first = index.first_present();
        (first <= last).then_some(Span {
            index,
            first,
            last,
            commit,
        })
    }

    /// The index of the first entry.
    pub fn first(&self) -> u64 {
        self.first
    }

    /// The index of the last entry.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Returns the index up to which these entries are known to be committed. More may be committed, because the commit
    /// index is written together with later entries.
    pub fn commit(&self) -> u64 {
        self.commit
    }
}

impl ReadOnlyLog {
    /// Finds and verifies the log. Returns `None` if there is none.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] if synced data is corrupt, [`LogError::Version`] if a newer version wrote it; errors
    /// of the file system.
    pub fn open(disk: Arc<dyn LogDisk>) -> Result<Option<ReadOnlyLog>, LogError> {
        let Some(mut found) = recovery::find(&*disk, RecoveryScope::Files)? else {
            return Ok(None);
        };
        let torn = found.state.torn.take();
        let history = found.state.history.take();

        let files = Files::new(disk, found.older);
        let log = Log::from_replay(files, found.current, found.state, LogOptions::default());

        let spans = match history {
            Some(history) => spans(history, log.hard_state().commit),
            None => Vec::new(),
        };
        Ok(Some(ReadOnlyLog { log, spans, torn }))
    }

    /// Returns the log, as a member would find it. Its commit index may be too low, since that is written together with
    /// the next entries.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the runs of consecutive entries. Between two of them, a snapshot was installed that replaced the
    /// missing entries.
    pub fn spans(&self) -> &[Span] {
        &self.spans
    }

    /// Returns the file name and offset in bytes of an append that was interrupted by a crash or a disk failure. It was
    /// never acknowledged, and is not part of the log.
    pub fn torn(&self) -> Option<(&str, u64)> {
        self.torn
            .as_ref()
            .map(|(file, offset)| (file.as_str(), *offset))
    }

    /// Returns entries of a span starting with index `from`, up to `max_bytes` bytes, but at least one. Returns none
    /// after the end of the span.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn entries(
        &self,
        span: &Span,
        from: u64,
        max_bytes: u64,
    ) -> Result<Vec<RaftLogEntry>, ReadError> {
        self.log.entries_of(
            Some(&span.index),
            from,
            span.last.saturating_add(1),
            max_bytes,
        )
    }
}

fn spans(history: EntriesInFiles, commit: u64) -> Vec<Span> {
    let mut spans = Vec::new();
    for before in history.before_resets {
        // The last entries before a reset may have been uncommitted, and replaced by the snapshot.
        let last = before.index.last().index.min(before.reset_to);
        spans.extend(Span::new(before.index, last, before.commit));
    }

    let last = history.since.last().index;
    spans.extend(Span::new(history.since, last, commit));
    spans
}
