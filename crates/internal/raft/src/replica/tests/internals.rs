//! What the assignments to the library's fields are for.

use super::*;

/// Returns whether `voter` grants a request of member 3, whose log is as long as any.
fn grants(voter: &mut Member, kind: MessageType, term: u64) -> bool {
    let mut request = message(kind, 3, voter.replica.id(), term, 100);
    request.0.log_term = term - 1;
    voter.step(request);
    voter.take_sent().iter().any(|response| !response.0.reject)
}

#[test]
fn a_member_that_may_not_campaign_votes_once_its_leader_is_silent() {
    let mut cluster = Cluster::with_leader(3);
    let second = &mut cluster[2];
    let term = second.replica.term();
    second
        .replica
        .set_required_log(LogPosition { term, index: 50 });
    assert!(!grants(second, MessageType::MsgRequestPreVote, term + 1));

    for _ in 0..10 {
        second.replica.tick();
    }
    assert!(grants(second, MessageType::MsgRequestPreVote, term + 1));
}

#[test]
fn a_follower_forgets_a_leader_that_was_removed() {
    let mut cluster = Cluster::with_leader(3);
    cluster[2]
        .replica
        .apply_change(MembershipChange::Remove(1))
        .unwrap();
    cluster[2].advance();
    assert_eq!(cluster[2].replica.status().leader, None);
}

#[test]
fn a_member_keeps_its_leader_when_it_adopts_a_store() {
    let mut cluster = Cluster::with_leader(3);
    let disk = cluster[2].outputs.disk.copy();
    let without_store = ReplicaOptions::new(2, LogPosition::default(), Membership::default());
    cluster.insert(2, Member::of(open(&disk), disk, without_store));
    cluster.deliver_heartbeat(1);

    let second = &mut cluster[2];
    assert!(
        second
            .replica
            .adopt_store(START, Membership::of_voters(1..=3))
            .unwrap()
    );
    second.advance();
    assert_eq!(second.replica.status().leader, Some(1));
}

#[test]
fn a_forfeited_vote_is_not_cast_even_after_a_restart() {
    let options = ReplicaOptions::new(2, START, Membership::of_voters(1..=3));
    let mut member = Member::with(options.clone());
    member.replica.forfeit_vote(5);
    member.advance();

    let disk = member.outputs.disk.copy();
    let mut member = Member::of(open(&disk), disk, options);
    assert!(!grants(&mut member, MessageType::MsgRequestVote, 5));
    assert!(grants(&mut member, MessageType::MsgRequestVote, 6));
}
