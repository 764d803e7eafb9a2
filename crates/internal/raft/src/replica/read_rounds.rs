//! Read rounds of a leader, shared by all members. In a round, the leader confirms with heartbeats that it still leads,
//! which makes its commit index a valid read index (Raft thesis, section 6.4).
//!
//! A request joins only a round that starts after its arrival. There is one round at a time. Requests that arrive
//! meanwhile wait for the next one, whose heartbeats then serve all members at once.
//!
//! The first round after each tick asks all members. Further ones ask only the voters that responded to it first, as many
//! as make a majority, which halves the messages of back-to-back reads.
//!
//! A round is never lost while this member leads: the library repeats it with each heartbeat to all members until a
//! majority has responded, and a leader without responses from a majority steps down.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Witness;

/// A member's request for a read index.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ReadRequest {
    /// Identifies the request to its member.
    pub context: Bytes,
    pub witness: Option<Witness>,
}

/// Pending requests by member. A member has at most one: a later request replaces an earlier one, which it has
/// abandoned.
pub(super) type ReadRequests = BTreeMap<u64, ReadRequest>;

/// State of the read rounds.
#[derive(Debug, Default)]
pub(super) struct ReadRounds {
    /// Requests for the next round.
    waiting: ReadRequests,
    /// Requests of the current round.
    current: Option<ReadRequests>,
    /// Number of the last round that was started.
    last: u64,
    /// The voters that have responded to the current round, in that order.
    responders: Vec<u64>,
    /// The voters that rounds ask, or `None` if they ask all members.
    fastest: Option<Vec<u64>>,
}

impl ReadRounds {
    /// Adds a request of a member.
    pub(super) fn add(&mut self, member: u64, request: ReadRequest) {
        self.waiting.insert(member, request);
    }

    /// Removes the requests that are in no round yet.
    pub(super) fn take_waiting(&mut self) -> ReadRequests {
        std::mem::take(&mut self.waiting)
    }

    /// Returns whether a round should start.
    pub(super) fn is_due(&self) -> bool {
        self.current.is_none() && !self.waiting.is_empty()
    }

    /// Starts a round with all waiting requests. Returns its identifier for the library.
    pub(super) fn begin(&mut self) -> Vec<u8> {
        self.last += 1;
        self.responders.clear();
        self.current = Some(self.take_waiting());
        self.last.to_be_bytes().into()
    }

    /// Returns whether a member gets the heartbeats of rounds.
    pub(super) fn asks(&self, member: u64) -> bool {
        let fastest = self.fastest.as_ref();
        fastest.is_none_or(|fastest| fastest.contains(&member))
    }

    /// Makes rounds ask all members again. Returns whether the current round has left any out.
    pub(super) fn ask_all(&mut self) -> bool {
        self.fastest.take().is_some() && self.current.is_some()
    }

    /// Records the response of a voter to a heartbeat of this round.
    pub(super) fn add_response(&mut self, voter: u64, round: &[u8]) {
        if round == self.last.to_be_bytes() && !self.responders.contains(&voter) {
            self.responders.push(voter);
        }
    }

    /// Finishes a round and returns its requests; none if the round was cancelled. The leader needs `needed` other voters
    /// for a majority.
    pub(super) fn finish(&mut self, round: &[u8], needed: usize) -> ReadRequests {
        if round != self.last.to_be_bytes() {
            return ReadRequests::new();
        }

        if self.fastest.is_none() {
            self.fastest = self.responders.get(..needed).map(Vec::from);
        }
        self.current.take().unwrap_or_default()
    }

    /// Cancels all requests, because leadership or term have changed and the library has dropped the round. The members
    /// repeat their requests.
    pub(super) fn cancel(&mut self) {
        self.waiting.clear();
        self.current = None;
        self.fastest = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(context: &'static str) -> ReadRequest {
        ReadRequest {
            context: context.into(),
            witness: None,
        }
    }

    fn read_requests(of: &[(u64, &'static str)]) -> ReadRequests {
        of.iter()
            .map(|(member, context)| (*member, request(context)))
            .collect()
    }

    #[test]
    fn read_requests_join_only_later_rounds() {
        let mut rounds = ReadRounds::default();
        assert!(!rounds.is_due());
        rounds.add(2, request("a"));
        let first = rounds.begin();
        rounds.add(3, request("b"));
        rounds.add(2, request("c"));
        rounds.add(2, request("d"));
        assert!(!rounds.is_due(), "one at a time");
        assert_eq!(rounds.finish(&first, 1), read_requests(&[(2, "a")]));
        assert!(rounds.is_due());
        let second = rounds.begin();
        assert_eq!(rounds.finish(&first, 1), read_requests(&[]));
        assert_eq!(
            rounds.finish(&second, 1),
            read_requests(&[(2, "d"), (3, "b")])
        );
        assert!(!rounds.is_due());
    }

    #[test]
    fn cancelled_read_rounds_serve_no_request() {
        let mut rounds = ReadRounds::default();
        rounds.add(2, request("a"));
        let first = rounds.begin();
        rounds.add(3, request("b"));
        rounds.cancel();
        assert!(!rounds.is_due());
        rounds.add(2, request("c"));
        let second = rounds.begin();
        assert_eq!(rounds.finish(&first, 1), read_requests(&[]));
        assert_eq!(rounds.finish(&second, 1), read_requests(&[(2, "c")]));
    }
}
