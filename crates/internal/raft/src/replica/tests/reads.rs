//! Read requests of several members.

use super::*;

/// Takes the messages of one type that a member has sent.
fn take(members: &mut Members, id: u64, kind: MessageType) -> Vec<Message> {
    get(members, id).sent.extract_if(.., |message| message.0.get_msg_type() == kind).collect()
}

/// Advances members and delivers their messages in a single step.
fn deliver_once(members: &mut Members, from: impl IntoIterator<Item = u64>) {
    for id in from {
        get(members, id).advance();
        for message in std::mem::take(&mut get(members, id).sent) {
            get(members, message.to()).replica.step(message, NOW).unwrap();
        }
    }
}

/// Advances a leader. Returns the receivers of its read heartbeats, which are lost.
fn read_heartbeat_receivers(members: &mut Members, id: u64) -> Vec<u64> {
    get(members, id).advance();
    let heartbeats = take(members, id, MessageType::MsgHeartbeat);
    let mut receivers: Vec<u64> = heartbeats.iter().filter(|m| !m.0.context.is_empty()).map(Message::to).collect();
    receivers.sort_unstable();
    receivers
}

#[test]
fn reads_join_only_later_rounds() {
    let mut members = voters(3);
    elect(&mut members, 1);
    let before = get(&mut members, 1).replica.committed();
    get(&mut members, 2).replica.read_index(7);
    deliver_once(&mut members, [2]);
    get(&mut members, 1).advance();
    let heartbeats = take(&mut members, 1, MessageType::MsgHeartbeat);
    assert_eq!(heartbeats.len(), 2);
    // An entry is committed while these are on their way, and then others request a read.
    get(&mut members, 1).propose(1);
    deliver_once(&mut members, [1, 2, 3]);
    assert_eq!(get(&mut members, 1).replica.committed(), before + 1);
    get(&mut members, 1).replica.read_index(8);
    get(&mut members, 3).replica.read_index(9);
    deliver_once(&mut members, [3]);
    assert_eq!(read_heartbeat_receivers(&mut members, 1), [0_u64; 0]);
    heartbeats.into_iter().for_each(|message| get(&mut members, message.to()).replica.step(message, NOW).unwrap());
    deliver_all(&mut members);
    assert_eq!(get(&mut members, 2).answers, [(7, before)]);
    assert_eq!(get(&mut members, 1).answers, [(8, before + 1)]);
    assert_eq!(get(&mut members, 3).answers, [(9, before + 1)]);
}

#[test]
fn read_requests_of_all_members_share_a_round() {
    let mut members = voters(5);
    elect(&mut members, 1);
    let committed = get(&mut members, 1).replica.committed();
    (1..=5).for_each(|id| get(&mut members, id).replica.read_index(id));
    deliver_once(&mut members, 2..=5);
    get(&mut members, 1).advance();
    assert_eq!(get(&mut members, 1).sent.len(), 4);
    deliver_all(&mut members);
    (1..=5).for_each(|id| assert_eq!(get(&mut members, id).answers, [(id, committed)]));
    assert_eq!(read_heartbeat_receivers(&mut members, 1), [0_u64; 0]);
}

#[test]
fn lost_read_rounds_are_repeated() {
    let mut members = voters(3);
    elect(&mut members, 1);
    let committed = get(&mut members, 1).replica.committed();
    get(&mut members, 2).replica.read_index(7);
    deliver_once(&mut members, [2]);
    for _ in 0..3 {
        assert_eq!(read_heartbeat_receivers(&mut members, 1), [2, 3]);
        get(&mut members, 1).replica.tick();
    }
    deliver_all(&mut members);
    assert_eq!(get(&mut members, 2).answers, [(7, committed)]);
}

#[test]
fn deposed_leaders_drop_read_requests() {
    let mut members = voters(3);
    elect(&mut members, 1);
    get(&mut members, 2).replica.read_index(7);
    deliver_once(&mut members, [2]);
    assert_eq!(read_heartbeat_receivers(&mut members, 1), [2, 3]);
    get(&mut members, 3).replica.read_index(8);
    deliver_once(&mut members, [3]);
    // No messages are delivered any more.
    while get(&mut members, 1).replica.status().role == Role::Leader {
        for member in members.values_mut() {
            member.replica.tick();
            member.advance();
            member.sent.clear();
        }
    }
    elect(&mut members, 1);
    assert_eq!(read_heartbeat_receivers(&mut members, 1), [0_u64; 0]);
    assert!(members.values().all(|member| member.answers.is_empty()));
    get(&mut members, 2).replica.read_index(9);
    deliver_all(&mut members);
    let committed = get(&mut members, 1).replica.committed();
    assert_eq!(get(&mut members, 2).answers, [(9, committed)]);
}

#[test]
fn new_leaders_answer_reads_after_their_first_commit() {
    let mut members = voters(3);
    get(&mut members, 1).replica.campaign().unwrap();
    while get(&mut members, 1).replica.node.raft.state != StateRole::Leader {
        deliver_once(&mut members, 1..=2);
    }
    get(&mut members, 1).advance();
    get(&mut members, 1).replica.read_index(7);
    assert_eq!(read_heartbeat_receivers(&mut members, 1), [0_u64; 0]);
    deliver_all(&mut members);
    assert_eq!(get(&mut members, 1).answers, [(7, START.index + 1)]);
}
