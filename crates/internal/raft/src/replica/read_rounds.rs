//! Read rounds of a leader, shared by all members. In a round, the leader confirms with heartbeats that it still leads,
//! which makes its commit index a valid read index (Raft thesis, section 6.4).
//!
//! A request joins only a round that starts after its arrival. There is one round at a time. Requests that arrive
//! meanwhile wait for the next one, whose heartbeats then serve all members at once.
//!
//! A round is never lost while this member leads: the library repeats it with each heartbeat until a majority has
//! responded, and a leader without responses from a majority steps down.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Pending requests by member, each with the context that identifies it to the member. A member has at most one: a
/// later request replaces an earlier one, which it has abandoned.
pub(super) type ReadRequests = BTreeMap<u64, Bytes>;

/// State of the read rounds.
#[derive(Debug, Default)]
pub(super) struct ReadRounds {
    /// Requests for the next round.
    waiting: ReadRequests,
    /// Requests of the current round.
    current: Option<ReadRequests>,
    /// Number of the last round that was started.
    last: u64,
}

impl ReadRounds {
    /// Adds a request of a member.
    pub(super) fn add(&mut self, member: u64, context: Bytes) {
        self.waiting.insert(member, context);
    }

    /// Returns whether a round should start.
    pub(super) fn is_due(&self) -> bool {
        self.current.is_none() && !self.waiting.is_empty()
    }

    /// Starts a round with all waiting requests. Returns its identifier for the library.
    pub(super) fn begin(&mut self) -> Vec<u8> {
        self.last += 1;
        self.current = Some(std::mem::take(&mut self.waiting));
        self.last.to_be_bytes().into()
    }

    /// Finishes a round and returns its requests; none if the round was cancelled.
    pub(super) fn finish(&mut self, round: &[u8]) -> ReadRequests {
        if round != self.last.to_be_bytes() {
            return ReadRequests::new();
        }
        self.current.take().unwrap_or_default()
    }

    /// Cancels all requests, because leadership or term have changed and the library has dropped the round. The members
    /// repeat their requests.
    pub(super) fn cancel(&mut self) {
        self.waiting.clear();
        self.current = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_requests(of: &[(u64, &'static str)]) -> ReadRequests {
        of.iter()
            .map(|(member, context)| (*member, Bytes::from_static(context.as_bytes())))
            .collect()
    }

    #[test]
    fn read_requests_join_only_later_rounds() {
        let mut rounds = ReadRounds::default();
        assert!(!rounds.is_due());
        rounds.add(2, "a".into());
        let first = rounds.begin();
        rounds.add(3, "b".into());
        rounds.add(2, "c".into());
        rounds.add(2, "d".into());
        assert!(!rounds.is_due(), "one at a time");
        assert_eq!(rounds.finish(&first), read_requests(&[(2, "a")]));
        assert!(rounds.is_due());
        let second = rounds.begin();
        assert_eq!(rounds.finish(&first), read_requests(&[]));
        assert_eq!(rounds.finish(&second), read_requests(&[(2, "d"), (3, "b")]));
        assert!(!rounds.is_due());
    }

    #[test]
    fn cancelled_read_rounds_serve_no_request() {
        let mut rounds = ReadRounds::default();
        rounds.add(2, "a".into());
        let first = rounds.begin();
        rounds.add(3, "b".into());
        rounds.cancel();
        assert!(!rounds.is_due());
        rounds.add(2, "c".into());
        let second = rounds.begin();
        assert_eq!(rounds.finish(&first), read_requests(&[]));
        assert_eq!(rounds.finish(&second), read_requests(&[(2, "c")]));
    }
}
