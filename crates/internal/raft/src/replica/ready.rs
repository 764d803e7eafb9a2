//! Handles a `Ready` of the Raft library in steps. Each step writes to the log before it has any other effect, so a
//! step that fails for lack of disk space can be retried.

use std::io;

use raft::eraftpb::{Entry, EntryType, Message};

use super::{Outputs, Replica, ReplicaError, Role, committed, send};
use crate::failpoints;
use crate::log::{self, HardState, LogError, LogPosition};
use crate::membership::Membership;
use crate::storage;

/// A step of handling a `Ready` of the library.
pub(super) enum Step {
    /// Pass committed entries to the application.
    Commit(Vec<Entry>),
    /// Replace the log by a snapshot.
    Install(LogPosition, Membership, HardState),
    /// Append entries and the hard state.
    Save(HardState, Vec<log::Entry>),
    /// Send the remaining messages, and notify the library that everything was written.
    Finish {
        ready: Box<raft::Ready>,
        /// Messages that must not be sent before the log is written.
        messages: Vec<Message>,
    },
}

impl Replica {
    /// Takes the next `Ready` from the library. Processes the parts that need no disk, and queues steps for the others.
    pub(super) fn queue_steps(&mut self, outputs: &mut impl Outputs) -> Result<(), ReplicaError> {
        let mut ready = self.node.ready();
        self.check_log()?;
        self.update_status(outputs);
        // A leader may send messages before its entries are on disk, but not before its term is. A sole voter has
        // elected itself in this `Ready`. If its term was lost, it could lead again in the same term with different
        // entries.
        let is_term_saved = self.is_term_saved();
        let messages = ready.take_messages();
        let (now, after_save) = if is_term_saved {
            (messages, Vec::new())
        } else {
            (Vec::new(), messages)
        };
        if self.status.role == Role::Leader {
            failpoints::BEFORE_LEADER_SEND.hit();
        }
        send(outputs, now);
        for state in ready.take_read_states() {
            self.finish_read_round(&state, outputs);
        }
        self.steps
            .push_back(Step::Commit(ready.take_committed_entries()));
        let hard_state = self.hard_state();
        let snapshot = ready.snapshot().get_metadata();
        if snapshot.index > 0 {
            let position = LogPosition {
                term: snapshot.term,
                index: snapshot.index,
            };
            // Later entries may be committed already, but are appended only after this step.
            let hard_state = HardState {
                commit: position.index,
                ..hard_state
            };
            self.steps.push_back(Step::Install(
                position,
                Membership::from_raft(snapshot.get_conf_state()),
                hard_state,
            ));
        }
        // A new commit index alone isn't written: Raft treats it as volatile (Raft paper, figure 2).
        if ready.must_sync() {
            self.steps.push_back(Step::Save(
                hard_state,
                ready.entries().iter().map(storage::from_raft).collect(),
            ));
        }
        self.steps.push_back(Step::Finish {
            ready: Box::new(ready),
            messages: after_save,
        });
        Ok(())
    }

    /// Runs the queued steps in order. A step that fails stays in the queue.
    pub(super) fn run_steps(&mut self, outputs: &mut impl Outputs) -> Result<(), ReplicaError> {
        while let Some(step) = self.steps.pop_front() {
            if let Err(error) = self.write(&step) {
                self.steps.push_front(step);
                return Err(error.into());
            }
            self.finish(step, outputs)?;
        }
        Ok(())
    }

    /// Writes the changes of a step to the log.
    fn write(&mut self, step: &Step) -> Result<(), LogError> {
        match step {
            Step::Commit(entries) => self.persist_commit(entries),
            Step::Install(position, _, hard_state) => {
                failpoints::BEFORE_SNAPSHOT.hit();
                self.node.mut_store().log.reset(*position, *hard_state)?;
                failpoints::AFTER_SNAPSHOT.hit();
                Ok(())
            }
            Step::Save(hard_state, entries) => {
                if let Some(why) = failpoints::BEFORE_SAVE.hit_value() {
                    return Err(LogError::Io {
                        action: "write",
                        file: "log".into(),
                        source: io::Error::other(why),
                    });
                }
                self.node
                    .mut_store()
                    .log
                    .append(Some(*hard_state), entries, self.durability)?;
                failpoints::AFTER_SAVE.hit();
                Ok(())
            }
            Step::Finish { .. } => Ok(()),
        }
    }

    /// Produces the outputs of a step after its changes were written to the log.
    fn finish(&mut self, step: Step, outputs: &mut impl Outputs) -> Result<(), ReplicaError> {
        match step {
            Step::Commit(entries) => {
                if !entries.is_empty() && !self.lacks_store() {
                    outputs.commit(
                        entries
                            .into_iter()
                            .map(committed)
                            .collect::<Result<_, _>>()?,
                    );
                }
            }
            Step::Install(position, membership, _) => {
                self.awaiting_store = None;
                let storage = self.node.mut_store();
                storage.applied = position;
                storage.membership = membership.clone();
                outputs.install(position, &membership);
            }
            Step::Save(..) => {}
            Step::Finish {
                mut ready,
                messages,
            } => {
                if self.status.role != Role::Leader {
                    failpoints::BEFORE_FOLLOWER_SEND.hit();
                }
                send(outputs, messages);
                // Votes and acknowledgements leave only after `Save`. A member that forgot them in a crash could vote
                // twice in a term, or lack an entry that was committed with its help (Raft paper, figure 2).
                send(outputs, ready.take_persisted_messages());
                failpoints::BEFORE_ADVANCE.hit();
                let installed = ready.snapshot().get_metadata().index;
                let mut light = self.node.advance_append(*ready);
                self.check_log()?;
                if installed > self.node.raft.raft_log.applied {
                    // Otherwise the library would search for the replaced entries when this member starts an election.
                    self.node.advance_apply_to(installed);
                }
                send(outputs, light.take_messages());
                self.steps
                    .push_back(Step::Commit(light.take_committed_entries()));
            }
        }
        Ok(())
    }

    /// Persists the commit index of a membership change before any other member learns of the commit. The next write
    /// would do this as well. However, a removed member may stop as soon as the others know of its removal. If this
    /// member forgot the commit in a crash, it would forever need the vote of the removed one.
    fn persist_commit(&mut self, entries: &[Entry]) -> Result<(), LogError> {
        let is_change = |entry: &&Entry| entry.entry_type != EntryType::EntryNormal;
        let Some(change) = entries.iter().rfind(is_change) else {
            return Ok(());
        };
        let log = &mut self.node.mut_store().log;
        let hard_state = log.hard_state();
        if change.index <= hard_state.commit {
            return Ok(());
        }
        log.append(
            Some(HardState {
                commit: change.index,
                ..hard_state
            }),
            &[],
            self.durability,
        )
    }
}
