//! Members that have lost their data.

use super::*;

/// Returns three members, of which the third has lost its data and has not received anything since.
fn with_an_empty_member() -> (Cluster, LogPosition) {
    let mut cluster = Cluster::with_leader(3);
    cluster.remove(&3);
    let position = cluster[1].replica.propose_min_vote_position(3).unwrap();
    assert!(!cluster[1].replica.has_committed(position));
    cluster.deliver_all();
    assert!(cluster[1].replica.has_committed(position));
    cluster.insert(
        3,
        Member::with(ReplicaOptions {
            min_vote_position: position,
            ..ReplicaOptions::new(3, LogPosition::default(), Membership::default())
        }),
    );
    (cluster, position)
}

#[test]
fn a_member_votes_only_for_logs_that_reach_its_min_vote_position() {
    let (mut cluster, position) = with_an_empty_member();
    assert_eq!(cluster[3].replica.log().hard_state().term, position.term);
    let third = &mut cluster[3];
    for (index, responses) in [(position.index - 1, 0), (position.index, 1)] {
        let mut request = message(MessageType::MsgRequestVote, 2, 3, position.term + 1, index);
        request.0.log_term = position.term;
        third.step(request);
        third.advance();
        assert_eq!(third.outputs.sent.len(), responses);
    }
}

#[test]
fn logs_from_two_leaders_of_one_term_contradict_each_other() {
    let log_with = |data: &[&'static str]| {
        let mut cluster = Cluster::with_leader(3);
        for data in data {
            cluster[1]
                .replica
                .propose(Bytes::new(), Bytes::from(*data))
                .unwrap();
        }
        cluster.deliver_all();
        cluster.remove(&2).unwrap().replica
    };
    let longer = log_with(&["a", "b"]);
    assert!(!longer.contradicts(&log_with(&["a"]).summary()));
    assert!(longer.contradicts(&log_with(&["x"]).summary()));
}

/// After a rollback, the other members can reuse a term at a higher index.
#[test]
fn the_start_of_a_log_contradicts_an_earlier_entry_of_a_later_term() {
    fn starting_at(term: u64, index: u64) -> Member {
        Member::new(1, LogPosition { term, index }, Membership::of_voters([1]))
    }

    let mut leader = starting_at(3, 28);
    leader.replica.campaign().unwrap();
    leader.advance();
    let leader = leader.replica;
    assert_eq!(leader.committed_position().term, 4);

    assert!(!leader.contradicts(&starting_at(3, 16).replica.summary()));
    assert!(leader.contradicts(&starting_at(4, 16).replica.summary()));
}

#[test]
fn a_member_without_the_required_log_does_not_campaign() {
    let mut cluster = Cluster::with_leader(3);
    let second = &mut cluster[2];
    second
        .replica
        .set_required_log(LogPosition { term: 9, index: 9 });
    second.step(message(
        MessageType::MsgTimeoutNow,
        1,
        2,
        second.replica.term(),
        0,
    ));
    (0..100).for_each(|_| second.replica.tick());
    second.advance();
    assert!(second.outputs.sent.is_empty());
    second.replica.set_required_log(LogPosition::default());
    second.replica.tick();
    second.advance();
    assert_eq!(second.role(), Role::Candidate);
}

#[test]
fn a_late_acknowledgement_does_not_prevent_the_repair() {
    let (mut cluster, position) = with_an_empty_member();
    let late = message(
        MessageType::MsgAppendResponse,
        3,
        1,
        position.term,
        position.index - 1,
    );
    cluster[1].step(late);
    (0..4).for_each(|_| cluster.deliver_heartbeat(1));
    assert!(cluster[3].replica.can_campaign());
}

#[test]
fn no_min_vote_position_is_committed_without_a_majority_of_the_others() {
    let mut cluster = Cluster::with_leader(3);
    cluster.retain(|id, _| *id == 1);
    let position = cluster[1].replica.propose_min_vote_position(3).unwrap();
    cluster.deliver_all();
    assert!(!cluster[1].replica.has_committed(position));
}
