//! Checks messages from other members before the Raft library processes them.
//!
//! The library trusts its peers. An invalid message can make it panic, or persist a state from which it can't start
//! again. [`validate`] therefore checks every field against the state of this replica. It accepts everything that
//! correct members send, even if messages arrive late, repeatedly or out of order. The only exception is a snapshot for
//! a member that was removed meanwhile.
//!
//! A message can cause the following panics in raft 0.7.0:
//!
//! | panic in the library | message that causes it | rejected as |
//! |---|---|---|
//! | `send`: "term should be set" | a vote request without a term, or with a priority | `Term`, `Fields` |
//! | `send`: "term should not be set" | a transfer request with a term, forwarded to the leader | `Kind` |
//! | `become_candidate`, `campaign`, `restore`: overflow of the term | a term close to 2^64 | `Term` |
//! | `become_follower`: decreasing term | a message of a leader without a term | `Term` |
//! | `commit_to`: out of range | a heartbeat with a commit index beyond the end of the log | `Commit` |
//! | `commit_to`: out of range | an append, a snapshot or a read response of term 0 at an index beyond the log | `Position`, `Term`, `Snapshot` |
//! | `maybe_append`: conflict with a committed entry, subtraction overflow, slice out of range | entries that are not consecutive | `Entries` |
//! | `truncate_and_append`: out of bound | entries that start after the end of the log | `Position`, `Entries` |
//! | `maybe_update`, `maybe_decr_to`, `Unstable::restore`: overflow of an index | an index close to 2^64 | `Position` |
//! | `prepare_send_snapshot`: "need non-empty snapshot" | a request for a snapshot, which members never send | `Fields` |
//! | `restore`: "unable to restore config", "invalid restore" | a snapshot without voters, or with a member that is both voter and learner | `Snapshot` |
//! | `become_leader`: the log is not persisted | a vote that was not requested yet | `NotAsked` |
//! | `become_leader`: the log is not persisted | a transfer of the leadership to the only voter | ignored by `Replica::step` |
//! | `step_leader`: "stepped empty MsgProp", `entries[0]` | a proposal or a read without an entry | `Entries` |
//!
//! Two other states cause failures later. A leader that accepts an acknowledgement of entries it doesn't have sends
//! appends beyond its own log (`Acknowledgement`). A follower whose committed entries differ from the leader's would
//! apply a different history (`Conflict`).

use std::cmp::Ordering;

use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType};

use crate::log::LogPosition;
use crate::membership::Membership;

/// Maximum term and index of a valid message. The log accepts indexes below 2^62, so further entries can follow one
/// with this index.
pub(crate) const MAX_NUMBER: u64 = 1 << 61;

/// Terms up to this limit are accepted even if the clock of this member is wrong.
const ALWAYS_PLAUSIBLE_TERM: u64 = 1 << 32;
const _: () = assert!(ALWAYS_PLAUSIBLE_TERM <= MAX_NUMBER);

/// Maximum size in bytes of a context, which identifies a read request to its sender.
const MAX_CONTEXT_BYTES: usize = 64;

// A context consists of an id, a random number and a round.
const _: () = assert!(3 * size_of::<u64>() <= MAX_CONTEXT_BYTES);

/// Reason for rejecting a message. Correct members never send such messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum InvalidMessage {
    /// Members never send messages of this kind to each other.
    #[error("members never send this kind of message")]
    Kind,
    /// The sender is missing or this member, or the receiver is another member.
    #[error("its sender or its receiver is wrong")]
    Address,
    /// A field is set that this kind of message doesn't have.
    #[error("it has fields that this kind of message doesn't have")]
    Fields,
    /// The term is missing, unexpected, or higher than any cluster can have reached by now.
    #[error(
        "its term is missing or impossible: if this repeats, compare the clocks of the members"
    )]
    Term,
    /// An index is out of range, or doesn't match the term next to it.
    #[error("an index is out of range or doesn't match its term")]
    Position,
    /// The entries are missing, not consecutive, or have decreasing terms.
    #[error("its entries are missing, not consecutive, or have impossible terms")]
    Entries,
    /// The message commits entries that this member doesn't have, although the sender should know that.
    #[error("it commits entries that this member has never acknowledged")]
    Commit,
    /// The message contradicts a committed entry. Either this member or the sender has lost or changed data.
    #[error("it contradicts an entry that is committed here")]
    Conflict,
    /// The message acknowledges entries that this leader doesn't have.
    #[error("it acknowledges entries that this leader doesn't have")]
    Acknowledgement,
    /// The sender claims to lead in a term in which this member leads.
    #[error("its sender does not lead in its term")]
    NotLeader,
    /// The message is a vote that this member has not requested.
    #[error("it is a vote that this member has not requested")]
    NotAsked,
    /// The snapshot has no position, or a membership that is impossible or lacks this member.
    #[error("its snapshot has an impossible position or membership")]
    Snapshot,
}

impl InvalidMessage {
    /// Returns a short name for metrics.
    pub fn name(self) -> &'static str {
        match self {
            InvalidMessage::Kind => "kind",
            InvalidMessage::Address => "address",
            InvalidMessage::Fields => "fields",
            InvalidMessage::Term => "term",
            InvalidMessage::Position => "position",
            InvalidMessage::Entries => "entries",
            InvalidMessage::Commit => "commit",
            InvalidMessage::Conflict => "conflict",
            InvalidMessage::Acknowledgement => "acknowledgement",
            InvalidMessage::NotLeader => "not_leader",
            InvalidMessage::NotAsked => "not_asked",
            InvalidMessage::Snapshot => "snapshot",
        }
    }
}

/// Returns the highest plausible term at a time in milliseconds since 1970, assuming less than a thousand elections per
/// second.
///
/// A replica must adopt any higher term it receives, because it may have missed elections. With a fixed limit, a single
/// forged message could raise the term to it and prevent all further elections. This limit grows faster than elections
/// can use it up, so the cluster recovers even then.
pub(crate) fn max_term(unix_ms: u64) -> u64 {
    unix_ms.clamp(ALWAYS_PLAUSIBLE_TERM, MAX_NUMBER)
}

/// State of the replica when a message arrives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Receiver {
    /// This member.
    pub id: u64,
    pub term: u64,
    /// Result of [`max_term`].
    pub max_term: u64,
    /// True if the current term is on disk. Vote requests are sent only after that.
    pub is_term_saved: bool,
    pub role: StateRole,
    /// Leader of the current term, or 0 if it is unknown.
    pub leader: u64,
    /// Index of the last entry of the log.
    pub last: u64,
    /// Index up to which this member may have acknowledged entries that it has lost.
    pub min_vote_index: u64,
    /// The last entry known to be committed.
    pub committed: LogPosition,
}

/// Checks a message against what this replica knows.
pub(crate) fn validate(message: &Message, state: &Receiver) -> Result<(), InvalidMessage> {
    let is_misaddressed =
        message.from == raft::INVALID_ID || message.from == state.id || message.to != state.id;
    reject_if(is_misaddressed, InvalidMessage::Address)?;
    validate_fields(message)?;
    validate_term(message, state)?;

    match message.msg_type {
        MessageType::MsgAppend => validate_append(message, state),
        MessageType::MsgHeartbeat => validate_heartbeat(message, state),
        MessageType::MsgSnapshot => validate_snapshot(message, state),
        MessageType::MsgReadIndexResp => {
            validate_leader(message, state)?;
            // The read index from a leader is an entry of its own term.
            validate_conflict(message.index, message.term, message, state)
        }
        MessageType::MsgTimeoutNow => validate_leader(message, state),
        MessageType::MsgAppendResponse => validate_acknowledgement(message, state),
        // A heartbeat response acknowledges no entries. A sender that has committed more than this leader has must be
        // sent entries, so that it notices the conflict.
        MessageType::MsgHeartbeatResponse => Ok(()),
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
            validate_vote_request(message)
        }
        MessageType::MsgRequestVoteResponse => validate_vote(message, state),
        MessageType::MsgRequestPreVoteResponse => validate_pre_vote(message, state),
        MessageType::MsgPropose | MessageType::MsgReadIndex => Ok(()),
        _ => Err(InvalidMessage::Kind),
    }
}

fn validate_append(message: &Message, state: &Receiver) -> Result<(), InvalidMessage> {
    validate_leader(message, state)?;
    validate_position(message.index, message.log_term, message.term)?;
    validate_entries(message)?;

    validate_conflict(message.index, message.log_term, message, state)?;
    for entry in message.get_entries() {
        validate_conflict(entry.index, entry.term, message, state)?;
    }
    Ok(())
}

fn validate_heartbeat(message: &Message, state: &Receiver) -> Result<(), InvalidMessage> {
    validate_leader(message, state)?;

    // A leader commits at most the entries that this member has acknowledged.
    let commits_beyond_log = message.commit > state.last.max(state.min_vote_index);
    reject_if(
        message.term >= state.term && commits_beyond_log,
        InvalidMessage::Commit,
    )
}

fn validate_vote_request(message: &Message) -> Result<(), InvalidMessage> {
    // A candidate has no entry of the term that it campaigns for.
    validate_position(message.index, message.log_term, message.term - 1)?;
    validate_position(message.commit, message.commit_term, message.log_term)?;
    reject_if(message.commit > message.index, InvalidMessage::Position)
}

fn validate_vote(message: &Message, state: &Receiver) -> Result<(), InvalidMessage> {
    validate_position(message.commit, message.commit_term, message.term)?;

    // Votes are requested only after the term is saved, so a vote that arrives earlier is bogus.
    let is_counted = state.role == StateRole::Candidate && message.term == state.term;
    reject_if(is_counted && !state.is_term_saved, InvalidMessage::NotAsked)
}

fn validate_pre_vote(message: &Message, state: &Receiver) -> Result<(), InvalidMessage> {
    validate_position(message.commit, message.commit_term, message.term)?;

    // This member requests pre-votes only for the next term.
    let grants_later_term = !message.reject && message.term > state.term + 1;
    reject_if(grants_later_term, InvalidMessage::NotAsked)
}

/// Checks that the message has only the fields of its kind, and that no number is close to an overflow.
fn validate_fields(message: &Message) -> Result<(), InvalidMessage> {
    let kind = message.msg_type;
    // `request_snapshot` belongs to snapshots requested by followers, and `priority` to preferred leaders. Neither
    // feature is used.
    let has_unexpected_field = message.has_snapshot() != (kind == MessageType::MsgSnapshot)
        || message.request_snapshot != raft::INVALID_INDEX
        || message.priority != 0
        || message.context.len() > MAX_CONTEXT_BYTES;
    reject_if(has_unexpected_field, InvalidMessage::Fields)?;

    let entries = message.get_entries();
    let has_valid_entries = match kind {
        MessageType::MsgAppend => true,
        // Proposed entries have no position in the log yet.
        MessageType::MsgPropose => !entries.is_empty() && entries.iter().all(has_no_position),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => match entries {
            [entry] => has_no_position(entry) && entry.data.len() <= MAX_CONTEXT_BYTES,
            _ => false,
        },
        _ => entries.is_empty(),
    };
    reject_if(!has_valid_entries, InvalidMessage::Entries)?;

    let numbers = [
        message.index,
        message.log_term,
        message.commit,
        message.commit_term,
        message.reject_hint,
    ];
    reject_if(
        numbers.iter().any(|number| *number > MAX_NUMBER),
        InvalidMessage::Position,
    )
}

fn reject_if(is_invalid: bool, reason: InvalidMessage) -> Result<(), InvalidMessage> {
    if is_invalid { Err(reason) } else { Ok(()) }
}

fn has_no_position(entry: &Entry) -> bool {
    entry.term == 0 && entry.index == 0
}

fn validate_term(message: &Message, state: &Receiver) -> Result<(), InvalidMessage> {
    let needs_term = !matches!(
        message.msg_type,
        MessageType::MsgPropose | MessageType::MsgReadIndex
    );
    reject_if(
        (message.term != 0) != needs_term || message.term > state.max_term,
        InvalidMessage::Term,
    )
}

/// Rejects another leader for a term in which this replica is the leader.
///
/// A follower accepts any leader: after a forged message has named a wrong one, the next message of the real leader
/// must correct that.
fn validate_leader(message: &Message, state: &Receiver) -> Result<(), InvalidMessage> {
    let leads = state.leader == state.id;
    reject_if(
        message.term == state.term && leads,
        InvalidMessage::NotLeader,
    )
}

/// Checks the position of an entry in a log whose last entry has a term of at most `last_term`. Index and term must
/// both be 0, or neither.
fn validate_position(index: u64, term: u64, last_term: u64) -> Result<(), InvalidMessage> {
    reject_if(
        (index == 0) != (term == 0) || term > last_term,
        InvalidMessage::Position,
    )
}

fn validate_entries(message: &Message) -> Result<(), InvalidMessage> {
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in message.get_entries() {
        index += 1;
        let is_next = entry.index == index && index <= MAX_NUMBER;
        let has_possible_term = (term.max(1)..=message.term).contains(&entry.term);
        reject_if(!is_next || !has_possible_term, InvalidMessage::Entries)?;
        term = entry.term;
    }
    Ok(())
}

/// Returns whether no log can contain both entries. Terms never decrease in a log.
pub(crate) fn are_incompatible(a: LogPosition, b: LogPosition) -> bool {
    match a.index.cmp(&b.index) {
        Ordering::Less => a.term > b.term,
        Ordering::Equal => a.term != b.term,
        Ordering::Greater => a.term < b.term,
    }
}

/// Checks that a log with this entry can contain the last entry that is committed here.
fn validate_conflict(
    index: u64,
    term: u64,
    message: &Message,
    state: &Receiver,
) -> Result<(), InvalidMessage> {
    let differs = are_incompatible(LogPosition { term, index }, state.committed);
    reject_if(
        message.term >= state.term && differs,
        InvalidMessage::Conflict,
    )
}

fn validate_snapshot(message: &Message, state: &Receiver) -> Result<(), InvalidMessage> {
    validate_leader(message, state)?;

    let metadata = message.get_snapshot().get_metadata();
    let conf_state = metadata.get_conf_state();
    let membership = Membership::from_raft(conf_state);
    let is_valid = (1..=MAX_NUMBER).contains(&metadata.index)
        && (1..=message.term).contains(&metadata.term)
        && membership.is_valid()
        // The snapshot lacks a member that was removed after the leader had decided to send it. The library would
        // ignore the snapshot, but only after the whole store was transferred.
        && membership.contains(state.id)
        // The library supports memberships in transition (joint consensus), which are not used here.
        && membership.to_raft() == *conf_state;
    reject_if(!is_valid, InvalidMessage::Snapshot)?;

    validate_conflict(metadata.index, metadata.term, message, state)
}

/// Checks that a follower acknowledges only entries that its leader has, if both are in the same term.
fn validate_acknowledgement(message: &Message, state: &Receiver) -> Result<(), InvalidMessage> {
    let has_more = [message.index, message.reject_hint, message.commit]
        .iter()
        .any(|index| *index > state.last);
    let is_leader = state.role == StateRole::Leader && message.term == state.term;
    reject_if(is_leader && has_more, InvalidMessage::Acknowledgement)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Some time in 2026, in milliseconds since 1970.
    const NOW: u64 = 1_790_000_000_000;

    /// Member 1 in term 5, with entries up to 9.
    fn state(role: StateRole, leader: u64) -> Receiver {
        let committed = LogPosition { term: 4, index: 7 };
        Receiver {
            id: 1,
            term: 5,
            max_term: max_term(NOW),
            is_term_saved: true,
            role,
            leader,
            last: 9,
            min_vote_index: 0,
            committed,
        }
    }

    fn from_2(kind: MessageType, term: u64) -> Message {
        let mut message = Message::default();
        message.set_msg_type(kind);
        message.from = 2;
        message.to = 1;
        message.term = term;
        message
    }

    #[test]
    fn a_heartbeat_commits_what_its_follower_has() {
        let follower = state(StateRole::Follower, 2);
        let heartbeat = |commit, term| Message {
            commit,
            ..from_2(MessageType::MsgHeartbeat, term)
        };
        assert_eq!(validate(&heartbeat(9, 5), &follower), Ok(()));
        assert_eq!(
            validate(&heartbeat(10, 5), &follower),
            Err(InvalidMessage::Commit)
        );
        assert_eq!(
            validate(&heartbeat(10, 4), &follower),
            Ok(()),
            "late messages of former leaders are usual"
        );
        assert_eq!(
            validate(&heartbeat(9, 5), &state(StateRole::Leader, 1)),
            Err(InvalidMessage::NotLeader)
        );
        // A forged message may have named the wrong leader: the real one must be accepted.
        assert_eq!(
            validate(&heartbeat(9, 5), &state(StateRole::Follower, 3)),
            Ok(())
        );
    }

    #[test]
    fn a_term_may_be_far_ahead_but_not_impossible() {
        let follower = state(StateRole::Follower, 2);
        let heartbeat = |term| validate(&from_2(MessageType::MsgHeartbeat, term), &follower);
        assert_eq!([1 << 30, NOW].map(heartbeat), [Ok(()); 2]);
        assert_eq!(
            [0, NOW + 1, u64::MAX].map(heartbeat),
            [Err(InvalidMessage::Term); 3]
        );
        // Elections are possible again after an attacker has raised the term to the limit.
        let later = Receiver {
            max_term: max_term(NOW + 1),
            ..follower
        };
        assert_eq!(
            validate(&from_2(MessageType::MsgRequestVote, NOW + 1), &later),
            Ok(())
        );
    }

    #[test]
    fn entries_follow_each_other() {
        let follower = state(StateRole::Follower, 2);
        let append = |log_term, entries: &[(u64, u64)]| {
            let mut message = Message {
                index: 7,
                log_term,
                ..from_2(MessageType::MsgAppend, 5)
            };
            for &(term, index) in entries {
                message.entries.push(Entry {
                    term,
                    index,
                    ..Entry::default()
                });
            }
            validate(&message, &follower)
        };

        assert_eq!(append(4, &[(4, 8), (5, 9), (5, 10)]), Ok(()));
        for wrong in [
            &[(4, 9)][..],
            &[(4, 8), (4, 10)],
            &[(5, 8), (4, 9)],
            &[(6, 8)],
            &[(3, 8)],
        ] {
            assert_eq!(append(4, wrong), Err(InvalidMessage::Entries), "{wrong:?}");
        }

        assert_eq!(
            append(3, &[]),
            Err(InvalidMessage::Conflict),
            "entry 7 is committed in term 4"
        );
        assert_eq!(append(0, &[]), Err(InvalidMessage::Position));
    }

    #[test]
    fn a_leader_that_has_replaced_committed_entries_is_noticed_at_once() {
        let mut message = Message {
            index: 4,
            log_term: 4,
            ..from_2(MessageType::MsgAppend, 5)
        };
        message.set_entries(
            vec![Entry {
                term: 5,
                index: 5,
                ..Entry::default()
            }]
            .into(),
        );
        assert_eq!(
            validate(&message, &state(StateRole::Follower, 2)),
            Err(InvalidMessage::Conflict)
        );
        let mut read = Message {
            index: 5,
            ..from_2(MessageType::MsgReadIndexResp, 5)
        };
        read.set_entries(vec![Entry::default()].into());
        assert_eq!(
            validate(&read, &state(StateRole::Follower, 2)),
            Err(InvalidMessage::Conflict)
        );
    }

    #[test]
    fn followers_acknowledge_what_their_leader_has() {
        let acknowledge = |index, role| {
            let message = Message {
                index,
                ..from_2(MessageType::MsgAppendResponse, 5)
            };
            validate(&message, &state(role, 1))
        };
        assert_eq!(acknowledge(9, StateRole::Leader), Ok(()));
        assert_eq!(
            acknowledge(10, StateRole::Leader),
            Err(InvalidMessage::Acknowledgement)
        );
        assert_eq!(
            acknowledge(10, StateRole::Follower),
            Ok(()),
            "it was meant for an earlier leader"
        );
    }

    #[test]
    fn a_vote_counts_only_after_it_was_asked_for() {
        let vote = from_2(MessageType::MsgRequestVoteResponse, 5);
        let candidate = state(StateRole::Candidate, 0);
        assert_eq!(validate(&vote, &candidate), Ok(()));
        let unsaved = Receiver {
            is_term_saved: false,
            ..candidate
        };
        assert_eq!(validate(&vote, &unsaved), Err(InvalidMessage::NotAsked));
    }
}
