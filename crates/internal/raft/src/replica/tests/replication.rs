//! A follower that catches up.

use super::*;
use crate::Lane;

const ENTRY_BYTES: usize = 100;
const WINDOW_BYTES: usize = 5 * ENTRY_BYTES;

/// Returns a cluster whose third member is away, and that member.
fn with_a_backlog() -> (Cluster, Member) {
    let mut cluster = Cluster::of_voters(3);
    let options = ReplicaOptions {
        max_message_bytes: ENTRY_BYTES as u64,
        max_inflight_bytes: WINDOW_BYTES as u64,
        ..ReplicaOptions::new(1, START, Membership::of_voters(1..=3))
    };
    cluster.insert(1, Member::with(options));
    cluster.elect(1);

    let third = cluster.remove(&3).unwrap();
    for _ in 0..30 {
        cluster[1]
            .replica
            .propose(Bytes::new(), vec![0; ENTRY_BYTES].into())
            .unwrap();
        cluster.deliver_all();
    }
    (cluster, third)
}

#[test]
fn a_follower_that_has_lost_a_full_window_catches_up_one_window_at_a_time() {
    for evicted in [0, u64::MAX] {
        let (mut cluster, third) = with_a_backlog();
        cluster.insert(3, third);
        cluster[1].replica.log().evict(evicted);
        cluster[1].replica.tick();

        let mut largest = 0;
        for _ in 0..20 {
            let sent = cluster[1].take_sent();
            largest = largest.max(sent.iter().map(ReplicaMessage::entry_bytes).sum());
            cluster.deliver(sent);
            cluster[3].advance();
            cluster.deliver_sent();
        }
        assert_eq!(largest, WINDOW_BYTES);
        assert_eq!(cluster[3].replica.last(), cluster[1].replica.last());
    }
}

#[test]
fn a_leader_commits_while_it_reads_entries_for_a_follower() {
    let (mut cluster, mut third) = with_a_backlog();
    cluster[1].replica.log().evict(u64::MAX);
    cluster[1].replica.unreachable(3);
    cluster[1].propose(1);
    for probe in cluster[1]
        .take_sent()
        .into_iter()
        .filter(|sent| sent.to() == 3)
    {
        third.replica.step(probe, 0).unwrap();
    }

    let Member { replica, outputs } = &mut cluster[1];
    for response in third.take_sent() {
        replica.step(response, 0).unwrap();
    }
    replica.advance(outputs).unwrap();
    let read = replica.next_read().unwrap();

    cluster[1].propose(1);
    cluster.deliver_all();
    let leader = &mut cluster[1];
    assert_eq!(leader.replica.committed(), leader.replica.last().index);

    leader.replica.finish_read(read.run()).unwrap();
    assert!(leader.take_sent().iter().any(ReplicaMessage::has_entries));
}

#[test]
fn a_late_rejection_does_not_stop_replication() {
    for missing_entries in 1..=6 {
        // The entries stay uncommitted, or the follower would respond to a probe with its commit index.
        let mut cluster = Cluster::with_leader(5);
        cluster.retain(|id, _| [1, 3].contains(id));
        cluster[1].propose(5);
        cluster.deliver_all();

        let last = cluster[1].replica.last();
        let mut late = message(MessageType::MsgAppendResponse, 3, 1, last.term, last.index);
        late.0.reject = true;
        late.0.reject_hint = last.index - missing_entries;
        cluster[1].replica.unreachable(3);
        cluster[1].step(late);

        cluster[1].propose(1);
        (0..4).for_each(|_| cluster.deliver_heartbeat(1));
        assert_eq!(cluster[3].replica.last(), cluster[1].replica.last());
    }
}

#[test]
fn heartbeats_that_overtake_a_probe_do_not_multiply_entries() {
    let (mut cluster, third) = with_a_backlog();
    cluster.insert(3, third);
    cluster[1].replica.unreachable(3);

    let mut delayed = Vec::new();
    for _ in 0..20 {
        cluster[1].replica.tick();
        let mut sent = cluster[1].take_sent();
        delayed.extend(sent.extract_if(.., |message| message.lane() == Lane::Entries));
        cluster.deliver(sent);
        let responses = cluster[3].take_sent();
        cluster.deliver(responses);
    }
    assert!(delayed.len() > 1);
    assert!(!delayed.iter().any(ReplicaMessage::has_entries));

    cluster.deliver(delayed);
    cluster.deliver_all();
    assert_eq!(cluster[3].replica.last(), cluster[1].replica.last());
}

#[test]
fn a_follower_learns_of_a_commit_at_once_and_does_not_acknowledge_it() {
    let mut cluster = Cluster::with_leader(3);

    cluster[1].propose(1);
    // An append, its acknowledgement and a notice for each follower.
    assert_eq!(cluster.deliver_all(), 6);

    let last = cluster[1].replica.last().index;
    assert!(cluster.values().all(|it| it.replica.committed() == last));
}

#[test]
fn an_append_replaces_the_notice_of_a_commit() {
    let mut cluster = Cluster::with_leader(3);
    cluster[1].propose(1);
    for id in [1, 2, 3] {
        let sent = cluster[id].take_sent();
        cluster.deliver(sent);
    }

    cluster[1].propose(1);
    let sent = cluster[1].take_sent();
    assert!(sent.iter().all(ReplicaMessage::has_entries), "{sent:?}");

    cluster.deliver(sent);
    assert_eq!(
        cluster[3].replica.committed(),
        cluster[1].replica.committed()
    );
}
