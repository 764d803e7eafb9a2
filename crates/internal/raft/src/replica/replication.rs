//! Sends a leader's entries to followers that lag, within a window that is counted in bytes.
//!
//! The library limits only the number of messages, and would read hundreds from the disk at once. So it is
//! allowed to send only new entries by itself, to followers that are up to date. When it asks the storage for
//! older entries, it gets only those that this module has put into `Storage::outgoing`. Without any, it sends
//! an empty append, which carries the commit index and detects lost messages.
//!
//! Probes, the appends that search for the end of a follower's log, are empty too. The library repeats them
//! after each heartbeat, and heartbeats overtake entries, so copies of the same entries would pile up on a
//! slow link.
//!
//! A follower learns of a commit with its next append. If there is none at hand, it gets a *commit notice*, which it
//! doesn't acknowledge. That is the response to a read that nobody has requested.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raft::{Progress, ProgressState};

use super::{Outputs, Replica, ReplicaError, ReplicaOptions, send};
use crate::log::{LogReader, RaftLogEntry, ReadError};

/// A leader's unacknowledged appends to each follower, and their limits.
pub(super) struct Windows {
    by_follower: BTreeMap<u64, Window>,
    max_bytes: u64,
    max_messages: usize,
    max_message_bytes: u64,
}

/// The entries that one follower has been sent, and hasn't acknowledged.
#[derive(Default)]
struct Window {
    /// The last index and the size of each append.
    appends: VecDeque<(u64, u64)>,
    bytes: u64,
    /// The commit index that the follower has once all that it was sent has arrived.
    announced: u64,
    /// True while a [`LogRead`] for the follower is under way.
    is_reading: bool,
}

/// A read of entries for a follower, from [`Replica::next_read`].
#[must_use = "the follower gets no entries until the replica has the result"]
pub struct LogRead {
    log: LogReader,
    follower: u64,
    term: u64,
    indexes: Range<u64>,
    max_bytes: u64,
}

/// The result of a [`LogRead`], for [`Replica::finish_read`].
#[must_use = "the follower gets no entries until the replica has the result"]
pub struct FinishedRead {
    read: LogRead,
    result: Result<Vec<RaftLogEntry>, ReadError>,
}

impl LogRead {
    /// Reads the entries. Blocks.
    pub fn run(self) -> FinishedRead {
        let Range { start, end } = self.indexes;
        let result = self.log.entries(start, end, self.max_bytes);
        FinishedRead { read: self, result }
    }
}

impl Windows {
    pub(super) fn new(options: &ReplicaOptions) -> Windows {
        Windows {
            by_follower: BTreeMap::new(),
            max_bytes: options.max_inflight_bytes,
            max_messages: options.max_inflight_messages,
            max_message_bytes: options.max_message_bytes,
        }
    }

    /// Forgets all followers, because the term or the role has changed.
    pub(super) fn clear(&mut self) {
        self.by_follower.clear();
    }
}

impl Window {
    /// Removes the appends that were acknowledged, or that the library considers lost.
    fn update(&mut self, progress: &Progress) {
        let is_rewound = self
            .appends
            .back()
            .is_some_and(|(last, _)| *last >= progress.next_idx);
        if is_rewound || progress.state != ProgressState::Replicate {
            self.appends.clear();
            self.bytes = 0;
            self.announced = 0;
        }

        while let Some(&(last, bytes)) = self.appends.front()
            && last <= progress.matched
        {
            self.appends.pop_front();
            self.bytes -= bytes;
        }
    }

    /// Returns whether the follower may be sent the next entries that it lacks.
    fn is_open(&self, progress: &Progress) -> bool {
        progress.state == ProgressState::Replicate && !progress.is_paused() && !self.is_reading
    }
}

impl Replica {
    /// Sends one append to each lagging follower whose window isn't full. Queues a read instead if the
    /// entries aren't in memory.
    pub(super) fn replicate(&mut self) {
        if !self.is_leader() {
            return;
        }

        for (follower, from) in self.update_windows() {
            let storage = self.node.store();
            let max_bytes = self.windows.max_message_bytes;
            if let Some(entries) = storage.entries_in_memory(from, max_bytes) {
                self.send_entries(follower, entries);
                continue;
            }

            self.reads.push_back(LogRead {
                log: storage.log.clone(),
                follower,
                term: self.term(),
                indexes: from..storage.tail_start(),
                max_bytes,
            });
            self.window(follower).is_reading = true;
        }
    }

    /// Pauses the followers whose window of unacknowledged appends is full, and resumes the others. Returns
    /// the id and the next index of each follower that can be sent stored entries now.
    fn update_windows(&mut self) -> Vec<(u64, u64)> {
        let storage = self.node.store();
        let stored = storage.start().index + 1..=storage.last().index;
        let windows = &mut self.windows;

        let mut lagging = Vec::new();
        for (&id, progress) in self.node.raft.mut_prs().iter_mut() {
            if id == self.id {
                continue;
            }

            let window = windows.by_follower.entry(id).or_default();
            window.update(progress);
            let is_full = window.bytes >= windows.max_bytes;
            // The library pauses a follower whose queue of in-flight messages (`ins`) has no capacity.
            let capacity = if is_full { 0 } else { windows.max_messages };
            progress.ins.set_cap(capacity);

            if window.is_open(progress) && stored.contains(&progress.next_idx) {
                lagging.push((id, progress.next_idx));
            }
        }
        lagging
    }

    /// Sends entries that start at the follower's next index.
    fn send_entries(&mut self, follower: u64, entries: Vec<RaftLogEntry>) {
        // `send_append` asks the storage for entries, which returns `outgoing`.
        self.node.store().outgoing.replace(entries);
        self.node.raft.send_append(follower);
        // Discard the entries if the library didn't take them, because the follower is paused.
        self.node.store().outgoing.take();
    }

    /// Adds outgoing appends to their windows, and drops redundant ones.
    pub(super) fn track_appends(&mut self, messages: &mut Vec<Message>) {
        for append in messages.iter().filter(|message| is_append(message)) {
            self.pause_probing(append.to);

            let window = self.window(append.to);
            let last_sent = append.index + append.entries.len() as u64;
            window.announced = append.commit.min(last_sent);
            let Some(last) = append.entries.last() else {
                continue;
            };

            let bytes = append
                .entries
                .iter()
                .map(|entry| entry.data.len() as u64)
                .sum();
            window.appends.push_back((last.index, bytes));
            window.bytes += bytes;
        }

        drop_redundant_appends(messages);
    }

    /// Sends a commit notice to each follower that has been sent committed entries, but doesn't know that they are. If
    /// the notice is lost, the next heartbeat replaces it.
    pub(super) fn announce_commit(&mut self, outputs: &mut impl Outputs) {
        if !self.is_leader() {
            return;
        }

        let mut notices = Vec::new();
        for (follower, index) in self.unannounced_commits() {
            self.window(follower).announced = index;
            notices.push(self.read_response(follower, Bytes::new(), index));
        }
        send(outputs, notices);
    }

    /// Returns each follower that needs a commit notice, with the index for it.
    fn unannounced_commits(&self) -> Vec<(u64, u64)> {
        let raft = &self.node.raft;
        let mut unannounced = Vec::new();

        for (&follower, window) in &self.windows.by_follower {
            let Some(progress) = raft.prs().get(follower) else {
                continue;
            };
            // A notice can only name an entry of its own term. The appends that follow an older entry commit it.
            let index = self.committed().min(progress.next_idx.saturating_sub(1));
            if progress.state == ProgressState::Replicate
                && index > window.announced
                && raft.raft_log.match_term(index, raft.term)
            {
                unannounced.push((follower, index));
            }
        }
        unannounced
    }

    /// Sends no further probe until the follower has responded. The library pauses only after entries.
    fn pause_probing(&mut self, follower: u64) {
        if let Some(progress) = self.node.raft.mut_prs().get_mut(follower)
            && progress.state == ProgressState::Probe
        {
            progress.pause();
        }
    }

    /// Switches a follower from probing to replicating if it has accepted the probe. The library does so only
    /// when the acknowledged index advances, which may never happen with empty probes. After a late rejection, the
    /// library even probes below that index.
    pub(super) fn finish_probing(&mut self, response: &Message) {
        let is_acknowledgement = response.msg_type == MessageType::MsgAppendResponse
            && !response.reject
            && response.term == self.term();
        if !is_acknowledgement || !self.is_leader() {
            return;
        }

        if let Some(progress) = self.node.raft.mut_prs().get_mut(response.from)
            && progress.state == ProgressState::Probe
            && response.index <= progress.matched
            && response.index + 1 >= progress.next_idx
        {
            progress.become_replicate();
        }
    }

    /// Sends an empty append to each follower whose window is full. If the window's appends or their
    /// acknowledgements were lost, nothing else would open it again.
    pub(super) fn tick_windows(&mut self) {
        let mut full = Vec::new();
        for (&follower, window) in &self.windows.by_follower {
            if window.bytes >= self.windows.max_bytes {
                full.push(follower);
            }
        }

        // The library sends nothing to a paused follower, so make room for a moment.
        for follower in full {
            let raft = &mut self.node.raft;
            if raft.prs().get(follower).is_some() {
                raft.adjust_max_inflight_msgs(follower, self.windows.max_messages);
                raft.send_append(follower);
                raft.adjust_max_inflight_msgs(follower, 0);
            }
        }
    }

    /// Returns a read that [`Replica::advance`] has asked for. There is one at a time for each follower.
    pub fn next_read(&mut self) -> Option<LogRead> {
        self.reads.pop_front()
    }

    /// Sends the entries of a read, if its follower still needs them. Call [`Replica::advance`] afterwards.
    ///
    /// # Errors
    /// [`ReplicaError::Read`] if the entries were unreadable. The member must stop then.
    pub fn finish_read(&mut self, finished: FinishedRead) -> Result<(), ReplicaError> {
        let FinishedRead { read, result } = finished;
        // A member replaces no entries while it leads, so within the term only a purge can have
        // changed the files under the read.
        if !self.is_leader() || self.term() != read.term {
            return Ok(());
        }

        self.window(read.follower).is_reading = false;
        // If the entries were purged meanwhile, their file may have been reused: ignore even an error.
        if read.indexes.start <= self.node.store().start().index {
            return Ok(());
        }

        let entries = result.map_err(ReplicaError::Read)?;
        let progress = self.node.raft.prs().get(read.follower);
        if progress.is_some_and(|progress| progress.next_idx == read.indexes.start) {
            self.send_entries(read.follower, entries);
        }
        Ok(())
    }

    fn window(&mut self, follower: u64) -> &mut Window {
        self.windows.by_follower.entry(follower).or_default()
    }
}

/// Drops each empty append that precedes another append for the same follower. The library sends
/// one for every proposal.
fn drop_redundant_appends(messages: &mut Vec<Message>) {
    let mut receivers = Vec::new();

    // In reverse order, the last append for each follower is seen first.
    messages.reverse();
    messages.retain(|message| {
        if !is_append(message) {
            return true;
        }
        let is_last = !receivers.contains(&message.to);
        if is_last {
            receivers.push(message.to);
        }
        is_last || !message.entries.is_empty()
    });
    messages.reverse();
}

fn is_append(message: &Message) -> bool {
    message.msg_type == MessageType::MsgAppend
}
