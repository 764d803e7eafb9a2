//! What a replica does without reading its disk, where it could have to wait for a stalled write.

use super::*;

/// Restarts a follower whose store has applied nothing, and then makes its disk unreadable.
fn restarted(mut cluster: Cluster) -> Member {
    // The second append stores the commit index of the first.
    for _ in 0..2 {
        cluster[1].propose(1);
        cluster.deliver_all();
    }

    let disk = cluster[2].outputs.disk.copy();
    let options = ReplicaOptions::new(2, START, Membership::of_voters(1..=3));
    let mut member = Member::of(open(&disk), disk.clone(), options);
    member.advance();

    disk.set_unreadable(true);
    assert!(member.replica.log().entries(2, 3, 0).is_err());
    member
}

fn campaigns(member: &mut Member) -> bool {
    member.replica.campaign().unwrap();
    member.advance();
    member.role() == Role::Candidate
}

#[test]
fn logs_are_compared() {
    let replica = restarted(Cluster::with_leader(3)).replica;
    let mut summary = replica.summary();
    assert!(!replica.contradicts(&summary));

    let checksum = &mut summary.last.as_mut().unwrap().checksum;
    assert_eq!(checksum.replace(1), Some(crc32c::crc32c(b"data")));
    assert!(replica.contradicts(&summary));
}

#[test]
fn a_member_with_unapplied_entries_campaigns() {
    assert!(campaigns(&mut restarted(Cluster::with_leader(3))));
}

#[test]
fn an_unapplied_change_in_the_log_prevents_a_campaign() {
    let mut cluster = Cluster::with_leader(3);
    cluster[1].propose_change(MembershipChange::AddLearner(4));
    let mut member = restarted(cluster);
    assert!(!campaigns(&mut member));

    member.apply();
    assert!(campaigns(&mut member));
}

#[test]
fn a_committed_change_that_has_only_just_arrived_prevents_a_campaign() {
    let mut member = restarted(Cluster::with_leader(3));
    member.outputs.disk.set_unreadable(false);
    let LogPosition { term, index } = member.replica.last();

    let mut append = message(MessageType::MsgAppend, 1, 2, term, index);
    append.0.log_term = term;
    append.0.commit = index + 1;
    append.0.entries.push(Entry {
        entry_type: raft::eraftpb::EntryType::EntryConfChange,
        term,
        index: index + 1,
        data: MembershipChange::AddLearner(4)
            .encode(Bytes::new())
            .unwrap(),
        ..Entry::default()
    });
    member.step(append);
    assert!(!campaigns(&mut member));
}
