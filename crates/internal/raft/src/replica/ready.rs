//! Handles the Raft library's `Ready` without waiting for the disk.
//!
//! One write is under way at a time, and the changes of all `Ready`s meanwhile share the next one.
//! An output that depends on a change is held until its write is done. All others leave at once.

use std::mem;

use raft::Ready;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::write::{Changes, LogWrite, Written};
use super::{Outputs, Replica, ReplicaError, committed, send};
use crate::log::{HardState, Log, LogError, LogPosition};
use crate::membership::Membership;
use crate::{failpoints, storage};

/// The changes that aren't on disk yet, and the outputs that wait for them.
pub(super) struct WriteQueue {
    /// `None` while a [`LogWrite`] has it.
    pub log: Option<Box<Log>>,
    /// The hard state of the last write that was finished.
    pub saved: HardState,
    /// Waits for the write that is under way or has stalled, unless that one only purges or prepares.
    current: Option<Held>,
    /// The rest of a write that has found the disk full.
    retry: Option<Changes>,
    /// True from such a write until a retry has succeeded.
    is_stalled: bool,
    /// True if the last write was a preparation. The next one waits for a tick or another write,
    /// since on a full disk they would never end.
    has_prepared: bool,
    /// Number of ticks for which the write has been under way.
    pub ticks: usize,
    /// The changes for the next write.
    changes: Changes,
    /// Waits for `changes`.
    next: Held,
}

/// Outputs that wait for a write.
#[derive(Default)]
struct Held {
    /// Number of the last `Ready` that is on disk after it.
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
            changes: Changes::default(),
            next: Held::default(),
        }
    }

    pub(super) fn tick(&mut self) {
        self.has_prepared = false;
        if self.log.is_none() {
            self.ticks += 1;
        }
    }

    /// Returns what waits for all changes so far, or `None` if they are on disk.
    fn last_held(&mut self) -> Option<&mut Held> {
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

impl Held {
    /// Adds a message. The leader keeps asking while a disk hangs, so repetitions are merged.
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
    /// Takes the next `Ready` from the library.
    pub(super) fn handle_ready(&mut self, outputs: &mut impl Outputs) -> Result<(), ReplicaError> {
        let mut ready = self.node.ready();
        self.check_log()?;
        self.update_status(outputs);
        self.queue_changes(&ready);
        for entry in ready.entries() {
            outputs.will_write(&entry.data);
        }
        if self.is_leader() {
            report_appended(ready.entries(), outputs);
        }

        // The library sorts messages by this member's role, and would hold all of a follower's.
        let mut messages = ready.take_messages();
        messages.append(&mut ready.take_persisted_messages());
        self.send_or_hold(messages, outputs);
        for state in ready.take_read_states() {
            self.finish_read_round(&state, outputs);
        }
        self.commit_or_hold(ready.take_committed_entries(), outputs)?;

        failpoints::BEFORE_ADVANCE.hit();
        let number = ready.number();
        self.node.advance_append_async(ready);
        match self.writes.last_held() {
            Some(held) => held.ready = Some(number),
            None => self.node.on_persist_ready(number),
        }
        Ok(())
    }

    /// Adds the changes of a `Ready` to the next write, and to the library's view of the log.
    fn queue_changes(&mut self, ready: &Ready) {
        // A new commit index alone isn't written: Raft treats it as volatile (Raft paper, figure 2).
        if !ready.must_sync() {
            return;
        }
        self.writes.changes.hard_state = Some(self.hard_state());
        let storage = self.node.mut_store();

        let snapshot = ready.snapshot().get_metadata();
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
            if entry.position.index <= storage.last().index {
                self.writes.supersede_current();
            }
            storage.append(entry.clone());
            self.writes.changes.append(entry);
        }
    }

    fn send_or_hold(&mut self, mut messages: Vec<Message>, outputs: &mut impl Outputs) {
        self.track_appends(&mut messages);

        // A leader sends entries while it writes them (Raft thesis, section 10.2.1), but no term
        // is announced before it is on disk. A sole voter elects itself without any message. If it
        // lost its term, it could lead again in the same one, with different entries.
        let is_term_saved = self.is_term_saved();
        if let Some(held) = self.writes.last_held() {
            for message in messages.extract_if(.., |message| {
                (message.term != 0 && !is_term_saved) || is_promise(message)
            }) {
                held.push(message);
            }
        }
        self.send_now(messages, outputs);
    }

    fn send_now(&self, messages: Vec<Message>, outputs: &mut impl Outputs) {
        if self.is_leader() {
            failpoints::BEFORE_LEADER_SEND.hit();
        } else {
            failpoints::BEFORE_FOLLOWER_SEND.hit();
        }
        send(outputs, messages);
    }

    /// Passes committed entries on, which the library emits only once they are on disk.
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
        if !entries.is_empty() && !self.lacks_store() {
            let entries = entries.into_iter().map(committed);
            outputs.commit(entries.collect::<Result<_, _>>()?);
        }
        Ok(())
    }

    /// Removes log entries up to this one with the next write. They must be durable in the store, and no other member
    /// should need them. The files stay as they are if the disk is completely full.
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
            Some(rest) => Changes {
                purge: writes.changes.purge.take(),
                ..rest
            },
            None => {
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
        !self.is_saving()
            && !self.writes.has_prepared
            && self
                .writes
                .log
                .as_ref()
                .is_some_and(|log| !log.is_prepared())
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
            changes: Changes::default(),
            durability: self.durability,
        })
    }

    /// Produces the outputs that have waited for a write. Call [`Replica::advance`] afterwards.
    ///
    /// # Errors
    /// [`ReplicaError::Stalled`] without disk space or file descriptors: the next write is a retry. Until one succeeds, the
    /// member is inactive, and a leader has told another voter to take over. After any other error the member must
    /// stop.
    pub fn finish_write(
        &mut self,
        written: Written,
        outputs: &mut impl Outputs,
    ) -> Result<(), ReplicaError> {
        let Written { write, result } = written;
        self.writes.log = Some(write.log);
        self.writes.ticks = 0;
        self.writes.is_stalled = result.is_err();
        if let Err(error) = result {
            self.writes.retry = Some(write.changes);
            if matches!(error, LogError::Exhausted(_)) {
                self.hand_over();
                self.advance(outputs)?;
            }
            return Err(error.into());
        }

        let Some(held) = self.writes.current.take() else {
            return Ok(());
        };
        self.writes.saved = self.log().hard_state();
        if let Some(number) = held.ready {
            self.node.on_persist_ready(number);
        }

        self.commit_now(held.committed, outputs)?;
        if let Some((position, membership)) = held.snapshot {
            outputs.install(position, &membership);
            self.finish_install(position, membership);
        }
        self.send_now(held.messages, outputs);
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
fn is_promise(message: &Message) -> bool {
    matches!(
        message.msg_type,
        MessageType::MsgAppendResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
    )
}

/// Returns whether both messages are acknowledgements, and `later` makes `earlier` superfluous.
fn acknowledges_all_of(later: &Message, earlier: &Message) -> bool {
    let both_acknowledge = [later, earlier]
        .iter()
        .all(|message| message.msg_type == MessageType::MsgAppendResponse && !message.reject);
    both_acknowledge
        && (later.to, later.term) == (earlier.to, earlier.term)
        && later.index >= earlier.index
}
