//! Members that have lost their data.

use super::*;

/// Returns three members, of which the third has lost its data and has not received anything since.
fn with_an_empty_member() -> (Members, LogPosition) {
    let mut members = voters(3);
    elect(&mut members, 1);
    members.remove(&3);
    let floor = get(&mut members, 1).replica.forget(3).unwrap();
    assert!(!get(&mut members, 1).replica.has_committed(floor));
    deliver_all(&mut members);
    assert!(get(&mut members, 1).replica.has_committed(floor));
    members
        .insert(3, Member::with(Options { floor, ..Options::new(3, LogPosition::default(), Membership::default()) }));
    (members, floor)
}

fn message(kind: MessageType, from: u64, to: u64, term: u64, index: u64) -> Message {
    let mut message = raft::eraftpb::Message { from, to, term, index, ..Default::default() };
    message.set_msg_type(kind);
    Message(message)
}

#[test]
fn a_member_votes_only_for_logs_that_reach_its_floor() {
    let (mut members, floor) = with_an_empty_member();
    assert_eq!(get(&mut members, 3).replica.log().hard_state().term, floor.term);
    let third = get(&mut members, 3);
    for (index, answers) in [(floor.index - 1, 0), (floor.index, 1)] {
        let mut request = message(MessageType::MsgRequestVote, 2, 3, floor.term + 1, index);
        request.0.log_term = floor.term;
        third.replica.step(request, NOW).unwrap();
        third.advance();
        assert_eq!(third.sent.len(), answers);
    }
}

#[test]
fn logs_from_two_leaders_of_one_term_contradict_each_other() {
    let log_with = |data: &[&'static str]| {
        let mut members = voters(3);
        elect(&mut members, 1);
        for data in data {
            get(&mut members, 1).replica.propose(Bytes::new(), Bytes::from(*data)).unwrap();
        }
        deliver_all(&mut members);
        members.remove(&2).unwrap().replica
    };
    let longer = log_with(&["a", "b"]);
    assert!(!longer.contradicts(&log_with(&["a"]).summary()));
    assert!(longer.contradicts(&log_with(&["x"]).summary()));
}

#[test]
fn a_member_without_the_required_log_does_not_stand_for_election() {
    let mut members = voters(3);
    elect(&mut members, 1);
    let second = get(&mut members, 2);
    second.replica.require(LogPosition { term: 9, index: 9 });
    second.replica.step(message(MessageType::MsgTimeoutNow, 1, 2, second.replica.term(), 0), NOW).unwrap();
    (0..100).for_each(|_| second.replica.tick());
    second.advance();
    assert!(second.sent.is_empty());
    second.replica.require(LogPosition::default());
    second.replica.tick();
    second.advance();
    assert_eq!(second.replica.status().role, Role::Candidate);
}

#[test]
fn a_late_acknowledgement_does_not_prevent_the_repair() {
    let (mut members, floor) = with_an_empty_member();
    let late = message(MessageType::MsgAppendResponse, 3, 1, floor.term, floor.index - 1);
    get(&mut members, 1).replica.step(late, NOW).unwrap();
    (0..4).for_each(|_| deliver_heartbeat(&mut members, 1));
    assert!(get(&mut members, 3).replica.may_stand());
}

#[test]
fn no_floor_is_committed_without_a_majority_of_the_others() {
    let mut members = voters(3);
    elect(&mut members, 1);
    members.retain(|id, _| *id == 1);
    let floor = get(&mut members, 1).replica.forget(3).unwrap();
    deliver_all(&mut members);
    assert!(!get(&mut members, 1).replica.has_committed(floor));
}
