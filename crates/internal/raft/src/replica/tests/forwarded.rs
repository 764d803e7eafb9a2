//! Proposals forwarded by followers while the leader changes.

use super::*;

/// Advances a member and takes its messages.
fn sent_by(members: &mut Members, id: u64) -> Vec<Message> {
    let member = get(members, id);
    member.advance();
    std::mem::take(&mut member.sent)
}

fn hand_over(members: &mut Members, messages: Vec<Message>) {
    for message in messages {
        get(members, message.to()).replica.step(message, NOW).unwrap();
    }
}

/// Returns the proposed data in each member's log.
fn proposed(members: &Members) -> Vec<Vec<Bytes>> {
    let of = |member: &Member| {
        let first = member.replica.log().start().index + 1;
        let last = member.replica.log().last().index;
        let entries = member.replica.log().entries(first, last + 1, u64::MAX).unwrap();
        entries.into_iter().map(|entry| entry.data.clone()).filter(|data| data == "data").collect()
    };
    members.values().map(of).collect()
}

#[test]
fn the_next_leader_gets_proposals_made_during_a_transfer() {
    let mut members = voters(3);
    elect(&mut members, 1);
    get(&mut members, 1).replica.transfer_leader(2);
    assert!(get(&mut members, 1).replica.is_transferring_leadership());
    let orders = sent_by(&mut members, 1);
    get(&mut members, 3).propose(2);
    let forwarded = sent_by(&mut members, 3);
    let [both] = &forwarded[..] else { panic!("{forwarded:?}") };
    assert!(both.is_proposal() && both.to() == 1 && both.0.get_entries().len() == 2, "they go together");
    hand_over(&mut members, forwarded);
    assert!(sent_by(&mut members, 1).is_empty());
    hand_over(&mut members, orders);
    // During the transfer the old leader knows of no leader.
    let requests = sent_by(&mut members, 2);
    get(&mut members, 3).propose(1);
    let late = sent_by(&mut members, 3);
    hand_over(&mut members, requests);
    hand_over(&mut members, late);
    assert_eq!(get(&mut members, 1).replica.node.raft.leader_id, raft::INVALID_ID);
    deliver_all(&mut members);
    assert_eq!(get(&mut members, 2).replica.status().role, Role::Leader);
    assert_eq!(proposed(&members), vec![vec![Bytes::from("data"); 3]; 3]);
}

#[test]
fn leaders_accept_held_proposals_after_a_failed_transfer() {
    let mut members = voters(3);
    elect(&mut members, 1);
    get(&mut members, 1).replica.transfer_leader(2);
    // The request to start an election is lost.
    drop(sent_by(&mut members, 1));
    get(&mut members, 3).propose(1);
    deliver_all(&mut members);
    assert_eq!(proposed(&members), vec![Vec::<Bytes>::new(); 3]);
    assert_eq!(get(&mut members, 1).replica.propose(Bytes::new(), "own".into()), Err(Refused::NoLeader));
    for _ in 0..10 {
        deliver_heartbeat(&mut members, 1);
    }
    assert_eq!(get(&mut members, 1).replica.status().role, Role::Leader);
    assert_eq!(proposed(&members), vec![vec![Bytes::from("data")]; 3]);
}

/// A removed member is not told about the new leader.
#[test]
fn removed_leaders_forward_proposals() {
    let mut members = voters(3);
    elect(&mut members, 1);
    get(&mut members, 1).replica.propose_change(Bytes::new(), Change::Remove(1), Bytes::new()).unwrap();
    get(&mut members, 3).propose(1);
    let early = sent_by(&mut members, 3);
    hand_over(&mut members, early);
    // The third member receives nothing yet.
    let mut withheld = Vec::new();
    while get(&mut members, 1).replica.status().role == Role::Leader {
        for id in [1, 2] {
            let sent = sent_by(&mut members, id);
            let (later, now) = sent.into_iter().partition(|message| message.to() == 3);
            withheld.extend::<Vec<_>>(later);
            hand_over(&mut members, now);
            get(&mut members, id).apply();
        }
    }
    get(&mut members, 3).propose(1);
    let late = sent_by(&mut members, 3);
    assert!(late.iter().any(|message| message.is_proposal() && message.to() == 1));
    hand_over(&mut members, late);
    hand_over(&mut members, withheld);
    deliver_all(&mut members);
    assert_eq!(proposed(&members)[1..], vec![vec![Bytes::from("data"); 2]; 2]);
}

/// The proposer has given up, and must not see the entry applied minutes later.
#[test]
fn proposals_held_for_too_long_are_dropped() {
    let mut members = voters(3);
    elect(&mut members, 1);
    get(&mut members, 3).propose(1);
    let forwarded = sent_by(&mut members, 3);
    // The leader receives no responses and steps down.
    for _ in 0..20 {
        get(&mut members, 1).replica.tick();
        drop(sent_by(&mut members, 1));
    }
    assert_eq!(get(&mut members, 1).replica.status().leader, None);
    hand_over(&mut members, forwarded);
    for _ in 0..=HELD_PROPOSAL_TIMEOUTS * 10 {
        get(&mut members, 1).replica.tick();
        drop(sent_by(&mut members, 1));
    }
    for _ in 0..60 {
        members.values_mut().for_each(|member| member.replica.tick());
        deliver_all(&mut members);
    }
    assert!(get(&mut members, 1).replica.status().leader.is_some());
    assert_eq!(proposed(&members), vec![Vec::<Bytes>::new(); 3]);
}
