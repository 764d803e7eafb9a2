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
fn a_member_below_its_floor_does_not_vote() {
    let (mut members, floor) = with_an_empty_member();
    assert_eq!(get(&mut members, 3).replica.log().hard_state().term, floor.term);
    members.remove(&1);
    get(&mut members, 2).replica.campaign().unwrap();
    deliver_all(&mut members);
    assert_eq!(get(&mut members, 2).replica.status().role, Role::Candidate);
}

#[test]
fn a_member_that_abstains_does_not_stand_for_election() {
    let mut members = voters(3);
    elect(&mut members, 1);
    let second = get(&mut members, 2);
    second.replica.abstain(true);
    second.replica.step(message(MessageType::MsgTimeoutNow, 1, 2, second.replica.term(), 0), NOW).unwrap();
    (0..100).for_each(|_| second.replica.tick());
    second.advance();
    assert!(second.sent.is_empty());
    second.replica.abstain(false);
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
    assert!(get(&mut members, 3).replica.may_vote());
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
