//! Handles the Raft library's `Ready` without waiting for the disk.
//!
//! A `Ready` is a batch of changes to save, messages to send and entries to apply. One write is in progress
//! at a time, and the changes of all `Ready`s that arrive meanwhile share the next one. An output that
//! depends on a change is *held* until that change is written. Other outputs are emitted at once.

use std::mem;

use raft::Ready;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use stentor_conventions::invariant;
use stentor_conventions::invariants::Violation;

use super::write::{FinishedWrite, LogChanges, LogWrite};
use super::{Outputs, Replica, ReplicaError, decode_committed, send};
use crate::log::{HardState, Log, LogError, LogPosition, Unavailable};
use crate::membership::Membership;
use crate::{failpoints, storage};

/// The changes that aren't on disk yet, and the outputs that wait for them.
pub(super) struct WriteQueue {
    /// `None` while a [`LogWrite`] has it.
    pub log: Option<Box<Log>>,
    /// The hard state of the last write that was finished.
    pub saved: HardState,
    /// The outputs that wait for the write that is under way or has stalled. `None` if there is no
    /// such write, or if it only purges or prepares.
    current: Option<HeldOutputs>,
    /// The changes that remain of a write that failed on a full disk.
    retry: Option<LogChanges>,
    /// True from a failed write until a retry succeeds.
    is_stalled: bool,
    /// True if the last write was a preparation. The next preparation waits for a tick or another
    /// write, since on a full disk preparations would otherwise repeat without end.
    has_prepared: bool,
    /// Number of ticks for which the write has been under way.
    pub ticks: usize,
    /// The changes for the next write.
    changes: LogChanges,
    /// The outputs that wait for `changes`.
    next: HeldOutputs,
}

/// Outputs that wait for a write.
#[derive(Default)]
struct HeldOutputs {
    /// Number of the last `Ready` that is on disk after the write.
    ready: Option<u64>,
    messages: Vec<Message>,
    committed: Vec<Entry>,
    snapshot: Option<(LogPosition, Membership)>,
}

impl WriteQueue {
    pub(super) fn new(log: Log) -> WriteQueue {
        WriteQueue {
            saved: log.hard_state(),
            log: Some(Box::new(log)),
            current: None,
            retry: None,
            is_stalled: false,
            has_prepared: false,
            ticks: 0,
            changes: LogChanges::default(),
            next: HeldOutputs::default(),
        }
    }

    pub(super) fn tick(&mut self) {
        self.has_prepared = false;
        if self.log.is_none() {
            self.ticks += 1;
        }
    }

    /// Returns the outputs that wait for the newest change, or `None` if all changes are on disk.
    fn last_held(&mut self) -> Option<&mut HeldOutputs> {
        // Every queued change but a purge comes with a hard state.
        match self.changes.hard_state {
            Some(_) => Some(&mut self.next),
            None => self.current.as_mut(),
        }
    }

    /// Records that the next write replaces entries, so that those of the current one are never
    /// reported as durable. The library compares only index and term, and a later leader may send
    /// the same entry again, which would then be applied while it is being rewritten.
    fn supersede_current(&mut self) {
        if let Some(current) = &mut self.current {
            current.ready = None;
        }
    }
}

impl HeldOutputs {
    /// Holds a message, replacing the previous one if that becomes redundant. The leader keeps sending
    /// appends while this member's disk hangs, so the responses would otherwise pile up.
    fn push(&mut self, message: Message) {
        match self.messages.last_mut() {
            Some(last) if *last == message || acknowledges_all_of(&message, last) => {
                *last = message
            }
            _ => self.messages.push(message),
        }
    }
}

impl Replica {
    /// Processes the library's next `Ready`: queues its changes for the disk, and emits its messages, read
    /// indexes and committed entries, or holds them until the changes are written.
    pub(super) fn handle_ready(&mut self, outputs: &mut impl Outputs) -> Result<(), ReplicaError> {
        let mut ready = self.node.ready();
        self.check_log()?;
        self.update_status(outputs);

        self.queue_changes(&ready)?;
        for entry in ready.entries() {
            outputs.will_write(&entry.data);
        }
        if self.is_leader() {
            report_appended(ready.entries(), outputs);
        }

        // The library would make all messages of a follower wait for the disk. Merge its two lists, and
        // decide for each message instead.
        let mut messages = ready.take_messages();
        messages.append(&mut ready.take_persisted_messages());
        self.send_or_hold(messages, outputs)?;
        for state in ready.take_read_states() {
            self.finish_read_round(&state, outputs);
        }
        self.commit_or_hold(ready.take_committed_entries(), outputs)?;

        failpoints::BEFORE_ADVANCE.hit();
        let number = ready.number();
        self.node.advance_append_async(ready);
        // The `Ready` counts as persisted once all changes queued so far are written.
        match self.writes.last_held() {
            Some(held) => held.ready = Some(number),
            None => self.node.on_persist_ready(number),
        }
        Ok(())
    }

    /// Adds the changes of a `Ready` to the next write, and to the library's view of the log.
    fn queue_changes(&mut self, ready: &Ready) -> Result<(), Violation> {
        // A new commit index alone isn't written: Raft treats it as volatile (Raft paper, figure 2).
        if !ready.must_sync() {
            return Ok(());
        }
        self.writes.changes.hard_state = Some(self.hard_state());
        let storage = self.node.mut_store();

        let snapshot = ready.snapshot().get_metadata();
        // A `Ready` without a snapshot has an empty one, with index 0.
        if snapshot.index > 0 {
            let position = LogPosition {
                term: snapshot.term,
                index: snapshot.index,
            };
            let membership = Membership::from_raft(snapshot.get_conf_state());

            storage.reset(position);
            self.writes.supersede_current();
            self.writes.changes.reset = Some(position);
            self.writes.changes.entries.clear();
            self.writes.next.snapshot = Some((position, membership));
        }

        for entry in ready.entries().iter().map(storage::from_raft) {
            let index = entry.position.index;
            let is_replacement = index <= storage.last().index;
            let committed = self.writes.saved.commit.max(storage.applied.index);
            invariant!(
                !is_replacement || index > committed,
                "entry {index} is to be replaced, although entry {committed} is committed"
            )?;

            if is_replacement {
                self.writes.supersede_current();
            }
            storage.append(entry.clone());
            self.writes.changes.append(entry);
        }
        Ok(())
    }

    /// Sends messages, except those that must wait until the queued changes are on disk.
    fn send_or_hold(
        &mut self,
        mut messages: Vec<Message>,
        outputs: &mut impl Outputs,
    ) -> Result<(), Violation> {
        self.track_appends(&mut messages);
        self.drop_needless_heartbeats(&mut messages);

        // A leader sends entries while it writes them (Raft thesis, section 10.2.1), but no term
        // is announced before it is on disk. A sole voter elects itself without any message. If it
        // lost its term, it could lead again in the same one, with different entries.
        let is_term_saved = self.is_term_saved();
        if let Some(held) = self.writes.last_held() {
            let waiting = messages.extract_if(.., |message| {
                (message.term != 0 && !is_term_saved) || vouches_for_saved_state(message)
            });
            for message in waiting {
                held.push(message);
            }
        }

        // A held acknowledgement can't be checked in this way, since another leader may replace its entries meanwhile.
        for message in messages
            .iter()
            .filter(|message| is_acknowledgement(message))
        {
            let written = self.log().last().index;
            invariant!(
                message.index <= written,
                "entry {} is acknowledged, but the log on disk ends at {written}",
                message.index
            )?;
        }
        self.send_now(messages, outputs)
    }

    fn send_now(
        &self,
        messages: Vec<Message>,
        outputs: &mut impl Outputs,
    ) -> Result<(), Violation> {
        let saved = self.writes.saved;
        for message in &messages {
            if let Some(candidate) = candidate_voted_for(message) {
                invariant!(
                    saved.term > message.term
                        || (saved.term, saved.vote) == (message.term, candidate),
                    "the vote for {candidate:x} in term {} is to be sent, but the disk has {saved:?}",
                    message.term
                )?;
            }
        }

        if self.is_leader() {
            failpoints::BEFORE_LEADER_SEND.hit();
        } else {
            failpoints::BEFORE_FOLLOWER_SEND.hit();
        }
        send(outputs, messages);
        Ok(())
    }

    /// Emits committed entries, or holds them until a write finishes. The entries themselves are on disk
    /// already.
    ///
    /// A membership change waits until its commit index is on disk too. A removed member may stop
    /// as soon as the others have applied its removal. If this member forgot the commit in a crash,
    /// it would forever need the vote of the removed one.
    fn commit_or_hold(
        &mut self,
        entries: Vec<Entry>,
        outputs: &mut impl Outputs,
    ) -> Result<(), ReplicaError> {
        let Some(last) = entries.last() else {
            return Ok(());
        };
        self.node.mut_store().release(last.index);

        let has_unsaved_change = entries.iter().any(|entry| {
            entry.entry_type != EntryType::EntryNormal && entry.index > self.writes.saved.commit
        });
        if has_unsaved_change {
            self.writes.changes.hard_state = Some(self.hard_state());
        }

        // Later entries must not overtake those that are held.
        let WriteQueue { current, next, .. } = &mut self.writes;
        if has_unsaved_change || !next.committed.is_empty() {
            next.committed.extend(entries);
        } else if let Some(current) = current
            && !current.committed.is_empty()
        {
            current.committed.extend(entries);
        } else {
            self.commit_now(entries, outputs)?;
        }
        Ok(())
    }

    fn commit_now(
        &self,
        entries: Vec<Entry>,
        outputs: &mut impl Outputs,
    ) -> Result<(), ReplicaError> {
        if let Some(last) = entries.last()
            && !self.lacks_store()
        {
            // After a crash, the store must not be ahead of the log. The entries are purged already if they were held
            // by the write that has reset the log to a snapshot.
            let written = self.log().term(last.index);
            invariant!(
                written == Ok(last.term) || written == Err(Unavailable::Purged),
                "entry {} of term {} is to be applied, but its term on disk is {written:?}",
                last.index,
                last.term
            )?;

            let entries = entries.into_iter().map(decode_committed);
            outputs.commit(entries.collect::<Result<_, _>>()?);
        }
        Ok(())
    }

    /// Makes the next write remove the log entries up to index `through`. They must be durable in the store,
    /// and no other member should need them. The purge is skipped if the disk is completely full.
    pub fn purge(&mut self, through: u64) {
        self.node.mut_store().purge(through);
        self.writes.changes.purge = self.writes.changes.purge.max(Some(through));
    }

    /// Returns a write of all changes that [`Replica::advance`] has queued, unless there are none or
    /// another write is under way.
    pub fn next_write(&mut self) -> Option<LogWrite> {
        let writes = &mut self.writes;
        if writes.retry.is_none() && writes.changes.is_empty() {
            return None;
        }
        let log = writes.log.take()?;
        writes.has_prepared = false;

        let changes = match writes.retry.take() {
            // A retry takes no new changes except a purge, which may free the space that it needs.
            Some(rest) => LogChanges {
                purge: writes.changes.purge.take(),
                ..rest
            },
            None => {
                // Outputs wait for this write unless it only purges.
                if writes.changes.hard_state.is_some() {
                    writes.current = Some(mem::take(&mut writes.next));
                }
                mem::take(&mut writes.changes)
            }
        };
        Some(LogWrite {
            log,
            changes,
            durability: self.durability,
        })
    }

    /// Returns whether the log is idle, and [`Replica::next_preparation`] has work for it.
    pub fn needs_preparation(&self) -> bool {
        let Some(log) = &self.writes.log else {
            return false;
        };
        !self.is_saving() && !self.writes.has_prepared && !log.is_prepared()
    }

    /// Returns a write that prepares the log's files for later entries. It delays other writes by a
    /// sync, so run it while there is nothing else to do.
    pub fn next_preparation(&mut self) -> Option<LogWrite> {
        if !self.needs_preparation() {
            return None;
        }

        self.writes.has_prepared = true;
        Some(LogWrite {
            log: self.writes.log.take()?,
            changes: LogChanges::default(),
            durability: self.durability,
        })
    }

    /// Takes the log back from a finished write, and emits the outputs that waited for it. Call
    /// [`Replica::advance`] afterwards.
    ///
    /// # Errors
    /// [`ReplicaError::Stalled`] without disk space or file descriptors: the next write is a retry. Until one succeeds,
    /// the member is inactive, and a leader has told another voter to take over. After any other error the member must
    /// stop.
    pub fn finish_write(
        &mut self,
        written: FinishedWrite,
        outputs: &mut impl Outputs,
    ) -> Result<(), ReplicaError> {
        let FinishedWrite { write, result } = written;
        self.writes.log = Some(write.log);
        self.writes.ticks = 0;
        self.writes.is_stalled = result.is_err();

        if let Err(error) = result {
            self.writes.retry = Some(write.changes);
            if matches!(error, LogError::Exhausted(_)) {
                self.resign_if_possible();
                self.advance(outputs)?;
            }
            return Err(error.into());
        }

        // No outputs wait for a write that only purged or prepared files.
        let Some(held) = self.writes.current.take() else {
            return Ok(());
        };
        let saved = self.log().hard_state();
        let previous = mem::replace(&mut self.writes.saved, saved);
        invariant!(
            may_follow(saved, previous),
            "the log has gone back from {previous:?} to {saved:?}"
        )?;
        if !self.is_saving() {
            let written = self.log().last();
            invariant!(
                written == self.last(),
                "all writes are finished, but the log on disk ends at {written:?} instead of {:?}",
                self.last()
            )?;
        }

        if let Some(number) = held.ready {
            self.node.on_persist_ready(number);
        }

        self.commit_now(held.committed, outputs)?;
        if let Some((position, membership)) = held.snapshot {
            outputs.install(position, &membership);
            self.finish_install(position, membership);
        }
        self.send_now(held.messages, outputs)?;
        Ok(())
    }

    fn finish_install(&mut self, position: LogPosition, membership: Membership) {
        self.awaiting_store = None;
        let storage = self.node.mut_store();
        storage.applied = position;
        storage.membership = membership;

        // Otherwise the library would search for the replaced entries when this member starts an election.
        if position.index > self.node.raft.raft_log.applied {
            self.node.advance_apply_to(position.index);
        }
    }

    /// Returns whether [`Replica::advance`] has queued entries, a snapshot, a term or a vote whose
    /// write isn't finished.
    pub fn is_saving(&self) -> bool {
        self.writes.current.is_some() || self.writes.changes.hard_state.is_some()
    }

    /// Returns true while the log waits for disk space or a file descriptor. Until a write succeeds again,
    /// this member responds to nothing and refuses its own proposals.
    pub fn is_stalled(&self) -> bool {
        self.writes.is_stalled
    }

    /// Returns whether the log is being reset to a snapshot.
    pub(super) fn is_installing(&self) -> bool {
        let mut held = self.writes.current.iter().chain([&self.writes.next]);
        held.any(|held| held.snapshot.is_some())
    }
}

fn report_appended(entries: &[Entry], outputs: &mut impl Outputs) {
    for entry in entries {
        if entry.entry_type == EntryType::EntryNormal {
            outputs.appended(entry.index, &entry.data);
        }
    }
}

/// Returns whether a message vouches for this member's vote or log. A member that forgot those in a
/// crash could vote twice in a term, or lack an entry that was committed with its help (Raft paper,
/// figure 2). Pre-votes count too, so that a member whose disk hangs encourages no election.
fn vouches_for_saved_state(message: &Message) -> bool {
    matches!(
        message.msg_type,
        MessageType::MsgAppendResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
    )
}

/// Returns the member for which the sender of this message has voted, if the message relies on that vote.
fn candidate_voted_for(message: &Message) -> Option<u64> {
    match message.msg_type {
        MessageType::MsgRequestVote => Some(message.from),
        MessageType::MsgRequestVoteResponse if !message.reject => Some(message.to),
        _ => None,
    }
}

/// Returns whether `later` takes back neither the term, nor the vote, nor the commit index of `earlier`.
fn may_follow(later: HardState, earlier: HardState) -> bool {
    let keeps_vote = earlier.vote == raft::INVALID_ID || later.vote == earlier.vote;
    let keeps_term = later.term > earlier.term || (later.term == earlier.term && keeps_vote);
    keeps_term && later.commit >= earlier.commit
}

/// Returns whether both messages are acknowledgements, and `later` makes `earlier` superfluous.
fn acknowledges_all_of(later: &Message, earlier: &Message) -> bool {
    is_acknowledgement(later)
        && is_acknowledgement(earlier)
        && later.to == earlier.to
        && later.term == earlier.term
        && later.index >= earlier.index
}

fn is_acknowledgement(message: &Message) -> bool {
    message.msg_type == MessageType::MsgAppendResponse && !message.reject
}
