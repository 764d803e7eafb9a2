//! Finds the *read index*: the entry that a member must have applied before it serves a linearizable read (Raft thesis,
//! section 6.4).
//!
//! That is the leader's commit index, provided that no later leader was elected before the read began. A majority rules
//! that out by being in the leader's term afterwards. The leader usually asks for one in a [round](super::read_rounds).
//! But among three voters, the leader and the follower that asks are a majority already: the follower is a [`Witness`].

use bytes::Bytes;
use raft::ReadState;
use raft::eraftpb::{Entry, Message, MessageType};

use super::read_rounds::ReadRequest;
use super::{Outputs, Replica, ReplicaMessage, send};

/// A member that was still in `term` after a read had begun, and so had helped to elect no later leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Witness {
    /// Id of the member.
    pub member: u64,
    /// The term that the member was in when it sent its request; see [`Replica::witness_term`].
    pub term: u64,
}

impl Witness {
    /// Returns the witness that a request of `member` names. A member that can't be a witness sends the term 0.
    pub fn from_request(member: u64, term: u64) -> Option<Witness> {
        (term != 0).then_some(Witness { member, term })
    }
}

impl Replica {
    /// Requests a read index: once that entry is applied, all reads that have arrived so far are linearizable. The
    /// request is lost if there is no leader or the leader changes, and must then be repeated in a new round. A new
    /// round replaces a pending one.
    pub fn read_index(&mut self, round: u64) {
        if self.is_stalled() {
            return;
        }

        let context = Bytes::from([&self.read_prefix[..], &round.to_be_bytes()].concat());
        if self.is_leader() {
            let witness = None;
            self.read_rounds
                .add(self.id, ReadRequest { context, witness });
            return;
        }

        // The library forwards the request, which must have no `term`.
        self.step_library(ReplicaMessage(Message {
            msg_type: MessageType::MsgReadIndex,
            log_term: self.witness_term().unwrap_or_default(),
            entries: vec![entry_with(context)].into(),
            ..Message::default()
        }));
    }

    /// Returns the term that this member can state as a [`Witness`], or `None` while it is being repaired.
    pub fn witness_term(&self) -> Option<u64> {
        let is_intact = self.can_campaign() && !self.lacks_store();
        is_intact.then(|| self.term())
    }

    /// Returns the read index, if this member leads and forms a majority with the witness. Returns `None` if the read
    /// needs a round of heartbeats.
    pub fn read_index_with(&self, witness: Witness) -> Option<u64> {
        let voters = &self.membership().voters;
        let is_majority = witness.member != self.id
            && voters.contains(&witness.member)
            && voters.contains(&self.id)
            && voters.len() <= 3;

        let is_confirmed = self.knows_commit_index()
            && witness.term == self.term()
            && is_majority
            && !self.node.raft.has_pending_conf()
            && !self.is_log_unavailable();
        is_confirmed.then(|| self.committed())
    }

    /// A leader knows the commit index only after it has committed an entry of its own term.
    fn knows_commit_index(&self) -> bool {
        self.is_leader() && self.has_committed_in_term()
    }

    /// Queues the request of another member. The library would start a round for each request, or forward it if
    /// another member leads. The sender repeats it if needed.
    pub(super) fn step_read_request(&mut self, mut message: ReplicaMessage) {
        let member = message.from();
        let witness = Witness::from_request(member, message.0.log_term);

        if self.is_leader()
            && let Some(entry) = message.0.take_entries().into_iter().next()
        {
            let request = ReadRequest {
                context: entry.data,
                witness,
            };
            self.read_rounds.add(member, request);
        }
    }

    /// Responds to the waiting requests that need no round, and starts a round for the others if possible.
    pub(super) fn serve_read_requests(&mut self, outputs: &mut impl Outputs) {
        let mut responses = Vec::new();
        for (member, request) in self.read_rounds.take_waiting() {
            match request.witness.and_then(|it| self.read_index_with(it)) {
                Some(index) => responses.push(self.read_response(member, request.context, index)),
                None => self.read_rounds.add(member, request),
            }
        }
        send(outputs, responses);

        if self.read_rounds.is_due() && self.knows_commit_index() {
            self.node.read_index(self.read_rounds.begin());
        }
    }

    /// Drops the heartbeats for the members that read rounds don't ask.
    pub(super) fn drop_needless_heartbeats(&self, messages: &mut Vec<Message>) {
        messages.retain(|message| {
            message.msg_type != MessageType::MsgHeartbeat || self.read_rounds.asks(message.to)
        });
    }

    pub(super) fn step_heartbeat_response(&mut self, response: ReplicaMessage) {
        if self.membership().voters.contains(&response.from()) {
            self.read_rounds
                .add_response(response.from(), &response.0.context);
        }
        self.step_library(response);
    }

    /// Makes the current read round and later ones ask all members. Call this when the fastest voters may no longer be a
    /// reachable majority.
    pub(super) fn widen_read_rounds(&mut self) {
        if self.read_rounds.ask_all() {
            self.node.ping();
        }
    }

    /// Emits the result of a read round to all members that wait for it, including this one.
    pub(super) fn finish_read_round(&mut self, state: &ReadState, outputs: &mut impl Outputs) {
        // On a follower, the state is the leader's response to this member's own request.
        if let Some(round) = self.own_read_round(&state.request_ctx) {
            outputs.may_read(round, state.index);
        }

        // On the leader, the state completes a round that several members may have joined.
        let needed = self.membership().voters.len() / 2;
        let mut responses = Vec::new();
        for (member, request) in self.read_rounds.finish(&state.request_ctx, needed) {
            if member != self.id {
                responses.push(self.read_response(member, request.context, state.index));
            } else if let Some(round) = self.own_read_round(&request.context) {
                outputs.may_read(round, state.index);
            }
        }
        send(outputs, responses);
    }

    /// Creates the response to the request with this context. It also tells its receiver that the entry is committed.
    pub(super) fn read_response(&self, to: u64, context: Bytes, index: u64) -> Message {
        Message {
            index,
            entries: vec![entry_with(context)].into(),
            ..self.message(MessageType::MsgReadIndexResp, to)
        }
    }

    /// Extracts the round number from the context of a read request. Returns `None` unless this process sent
    /// the request.
    fn own_read_round(&self, context: &[u8]) -> Option<u64> {
        let round = context.strip_prefix(&self.read_prefix[..])?;
        Some(round.first_chunk().copied().map_or(0, u64::from_be_bytes))
    }
}

/// Read requests and their responses carry their context in an entry.
fn entry_with(context: Bytes) -> Entry {
    Entry {
        data: context,
        ..Entry::default()
    }
}
