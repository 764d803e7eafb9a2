//! Proposals forwarded by followers while the leader changes.

use super::*;

/// Returns the proposed data in each member's log.
fn proposed(cluster: &Cluster) -> Vec<Vec<Bytes>> {
    let of = |member: &Member| {
        let first = member.replica.log().start().index + 1;
        let last = member.replica.log().last().index;
        let entries = member
            .replica
            .log()
            .entries(first, last + 1, u64::MAX)
            .unwrap();
        entries
            .into_iter()
            .map(|entry| entry.data.clone())
            .filter(|data| data == "data")
            .collect()
    };
    cluster.values().map(of).collect()
}

#[test]
fn the_next_leader_gets_proposals_made_during_a_transfer() {
    let mut cluster = Cluster::with_leader(3);
    cluster[1].replica.transfer_leader(2);
    assert!(cluster[1].replica.is_transferring_leadership());
    let orders = cluster[1].take_sent();
    cluster[3].propose(2);
    let forwarded = cluster[3].take_sent();
    let [both] = &forwarded[..] else {
        panic!("{forwarded:?}")
    };
    assert!(
        both.is_proposal() && both.to() == 1 && both.0.get_entries().len() == 2,
        "they go together"
    );
    cluster.deliver(forwarded);
    assert!(cluster[1].take_sent().is_empty());
    cluster.deliver(orders);
    // During the transfer the old leader knows of no leader.
    let requests = cluster[2].take_sent();
    cluster[3].propose(1);
    let late = cluster[3].take_sent();
    cluster.deliver(requests);
    cluster.deliver(late);
    assert_eq!(cluster[1].replica.node.raft.leader_id, raft::INVALID_ID);
    cluster.deliver_all();
    assert_eq!(cluster[2].role(), Role::Leader);
    assert_eq!(proposed(&cluster), vec![vec![Bytes::from("data"); 3]; 3]);
}

#[test]
fn leaders_accept_deferred_proposals_after_a_failed_transfer() {
    let mut cluster = Cluster::with_leader(3);
    cluster[1].replica.transfer_leader(2);
    // The request to start an election is lost.
    drop(cluster[1].take_sent());
    cluster[3].propose(1);
    cluster.deliver_all();
    assert_eq!(proposed(&cluster), vec![Vec::<Bytes>::new(); 3]);
    assert_eq!(
        cluster[1].replica.propose(Bytes::new(), "own".into()),
        Err(ProposalRefusal::NoLeader)
    );
    for _ in 0..10 {
        cluster.deliver_heartbeat(1);
    }
    assert_eq!(cluster[1].role(), Role::Leader);
    assert_eq!(proposed(&cluster), vec![vec![Bytes::from("data")]; 3]);
}

/// A removed member is not told about the new leader.
#[test]
fn removed_leaders_forward_proposals() {
    let mut cluster = Cluster::with_leader(3);
    cluster[1].propose_change(MembershipChange::Remove(1));
    cluster[3].propose(1);
    let early = cluster[3].take_sent();
    cluster.deliver(early);

    // The third member receives nothing yet.
    let mut withheld = Vec::new();
    while cluster[1].role() == Role::Leader {
        for id in [1, 2] {
            let sent = cluster[id].take_sent();
            let (later, now) = sent.into_iter().partition(|message| message.to() == 3);
            withheld.extend::<Vec<_>>(later);
            cluster.deliver(now);
            cluster[id].apply();
        }
    }

    cluster[3].propose(1);
    let late = cluster[3].take_sent();
    assert!(
        late.iter()
            .any(|message| message.is_proposal() && message.to() == 1)
    );

    cluster.deliver(late);
    cluster.deliver(withheld);
    cluster.deliver_all();
    assert_eq!(
        proposed(&cluster)[1..],
        vec![vec![Bytes::from("data"); 2]; 2]
    );
}

/// The proposer has given up, and must not see the entry applied minutes later.
#[test]
fn proposals_deferred_for_too_long_are_dropped() {
    let mut cluster = Cluster::with_leader(3);
    cluster[3].propose(1);
    let forwarded = cluster[3].take_sent();
    // The leader receives no responses and steps down.
    for _ in 0..20 {
        cluster[1].replica.tick();
        drop(cluster[1].take_sent());
    }
    assert_eq!(cluster[1].replica.status().leader, None);
    cluster.deliver(forwarded);
    for _ in 0..=DEFERRED_PROPOSAL_TIMEOUTS * 10 {
        cluster[1].replica.tick();
        drop(cluster[1].take_sent());
    }
    for _ in 0..60 {
        cluster.tick();
    }
    assert!(cluster[1].replica.status().leader.is_some());
    assert_eq!(proposed(&cluster), vec![Vec::<Bytes>::new(); 3]);
}
