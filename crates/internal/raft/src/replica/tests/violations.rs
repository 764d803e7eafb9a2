//! A replica whose state is wrong.

use stentor_conventions::invariants::planned;

use super::writes::append;
use super::*;

#[test]
fn a_vote_that_is_not_on_disk_is_not_sent() {
    // The second vote for the same candidate is lost too, and the disk has only the one of the earlier term.
    for has_voted_before in [false, true] {
        let mut voter = Member::follower();
        let request = |term| {
            let mut request = message(MessageType::MsgRequestVote, 1, 2, term, START.index);
            request.0.log_term = START.term;
            // As after a transfer of the leadership, so that the voter doesn't wait for its old leader.
            request.0.context = raft::CAMPAIGN_TRANSFER.into();
            request
        };
        if has_voted_before {
            voter.step(request(2));
            assert_eq!(voter.take_sent().len(), 1);
        }

        voter.step(request(3));
        let Member { replica, outputs } = &mut voter;
        replica.advance(outputs).unwrap();
        let mut write = replica.next_write().unwrap();
        write.changes.hard_state = Some(replica.writes.saved);

        let finished = planned::expect("the vote for 1 in term 3", || {
            replica.finish_write(write.run(), outputs)
        });
        assert!(outputs.sent.is_empty());
        assert!(matches!(finished, Err(ReplicaError::Internal(_))));
    }
}

#[test]
fn a_committed_entry_is_not_replaced() {
    let mut follower = Member::follower();
    follower.step(append(1, 2, &[(2, 1)], 0));
    follower.take_sent();

    // The library doesn't know that the entry is committed, and accepts another one in its place.
    follower.replica.writes.saved.commit = 2;
    follower.step(append(3, 3, &[(3, 1)], 2));
    let Member { replica, outputs } = &mut follower;
    let advanced = planned::expect("entry 2 is to be replaced", || {
        replica.advance_blocking(outputs)
    });

    let on_disk = open(&outputs.disk.copy()).last();
    assert_eq!(on_disk, LogPosition { term: 2, index: 2 });
    assert!(outputs.sent.is_empty() && outputs.committed.is_empty());
    assert!(matches!(advanced, Err(ReplicaError::Internal(_))));
}
