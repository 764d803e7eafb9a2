//! Read requests of several members.

use super::*;

/// Takes the messages of one type that a member has sent.
fn take(cluster: &mut Cluster, id: u64, kind: MessageType) -> Vec<ReplicaMessage> {
    cluster[id]
        .outputs
        .sent
        .extract_if(.., |message| message.0.get_msg_type() == kind)
        .collect()
}

/// Advances members and delivers their messages in a single step.
fn deliver_once(cluster: &mut Cluster, from: impl IntoIterator<Item = u64>) {
    for id in from {
        let sent = cluster[id].take_sent();
        cluster.deliver(sent);
    }
}

/// Advances a leader. Returns the receivers of its read heartbeats, which are lost.
fn read_heartbeat_receivers(cluster: &mut Cluster, id: u64) -> Vec<u64> {
    cluster[id].advance();
    let heartbeats = take(cluster, id, MessageType::MsgHeartbeat);
    let mut receivers: Vec<u64> = heartbeats
        .iter()
        .filter(|m| !m.0.context.is_empty())
        .map(ReplicaMessage::to)
        .collect();
    receivers.sort_unstable();
    receivers
}

#[test]
fn reads_join_only_later_rounds() {
    let mut cluster = Cluster::with_leader(4);
    let before = cluster[1].replica.committed();
    cluster[2].replica.read_index(7);
    deliver_once(&mut cluster, [2]);
    cluster[1].advance();
    let heartbeats = take(&mut cluster, 1, MessageType::MsgHeartbeat);
    assert_eq!(heartbeats.len(), 3);
    // An entry is committed while these are on their way, and then others request a read.
    cluster[1].propose(1);
    deliver_once(&mut cluster, [1, 2, 3]);
    assert_eq!(cluster[1].replica.committed(), before + 1);
    cluster[1].replica.read_index(8);
    cluster[3].replica.read_index(9);
    deliver_once(&mut cluster, [3]);
    assert_eq!(read_heartbeat_receivers(&mut cluster, 1), [0_u64; 0]);
    cluster.deliver(heartbeats);
    cluster.deliver_all();
    assert_eq!(cluster[2].outputs.reads, [(7, before)]);
    assert_eq!(cluster[1].outputs.reads, [(8, before + 1)]);
    assert_eq!(cluster[3].outputs.reads, [(9, before + 1)]);
}

#[test]
fn read_requests_of_all_members_share_a_round() {
    let mut cluster = Cluster::with_leader(5);
    let committed = cluster[1].replica.committed();
    (1..=5).for_each(|id| cluster[id].replica.read_index(id));
    deliver_once(&mut cluster, 2..=5);
    cluster[1].advance();
    assert_eq!(cluster[1].outputs.sent.len(), 4);
    cluster.deliver_all();
    (1..=5).for_each(|id| assert_eq!(cluster[id].outputs.reads, [(id, committed)]));
    assert_eq!(read_heartbeat_receivers(&mut cluster, 1), [0_u64; 0]);
}

#[test]
fn lost_read_rounds_are_repeated() {
    let mut cluster = Cluster::with_leader(4);
    let committed = cluster[1].replica.committed();
    cluster[2].replica.read_index(7);
    deliver_once(&mut cluster, [2]);
    for _ in 0..3 {
        assert_eq!(read_heartbeat_receivers(&mut cluster, 1), [2, 3, 4]);
        cluster[1].replica.tick();
    }
    cluster.deliver_all();
    assert_eq!(cluster[2].outputs.reads, [(7, committed)]);
}

#[test]
fn deposed_leaders_drop_read_requests() {
    let mut cluster = Cluster::with_leader(4);
    cluster[2].replica.read_index(7);
    deliver_once(&mut cluster, [2]);
    assert_eq!(read_heartbeat_receivers(&mut cluster, 1), [2, 3, 4]);
    cluster[3].replica.read_index(8);
    deliver_once(&mut cluster, [3]);
    // No messages are delivered any more.
    while cluster[1].role() == Role::Leader {
        for member in cluster.values_mut() {
            member.replica.tick();
            member.advance();
            member.outputs.sent.clear();
        }
    }
    cluster.elect(1);
    assert_eq!(read_heartbeat_receivers(&mut cluster, 1), [0_u64; 0]);
    assert!(
        cluster
            .values()
            .all(|member| member.outputs.reads.is_empty())
    );
    cluster[2].replica.read_index(9);
    cluster.deliver_all();
    let committed = cluster[1].replica.committed();
    assert_eq!(cluster[2].outputs.reads, [(9, committed)]);
}

#[test]
fn new_leaders_serve_reads_after_their_first_commit() {
    let mut cluster = Cluster::of_voters(3);
    cluster[1].replica.campaign().unwrap();
    while cluster[1].replica.node.raft.state != StateRole::Leader {
        deliver_once(&mut cluster, 1..=2);
    }
    cluster[1].advance();
    cluster[1].replica.read_index(7);
    assert_eq!(read_heartbeat_receivers(&mut cluster, 1), [0_u64; 0]);
    cluster.deliver_all();
    assert_eq!(cluster[1].outputs.reads, [(7, START.index + 1)]);
}

#[test]
fn a_follower_and_the_leader_of_three_confirm_a_read_by_themselves() {
    let mut cluster = Cluster::with_leader(3);
    let committed = cluster[1].replica.committed();

    cluster[2].replica.read_index(7);
    assert_eq!(cluster.deliver_all(), 2);
    assert_eq!(cluster[2].outputs.reads, [(7, committed)]);
}

#[test]
fn a_deposed_leader_confirms_no_read_of_a_member_that_has_elected_its_successor() {
    let mut cluster = Cluster::with_leader(3);
    let mut deposed = cluster.remove(&1).unwrap();
    while cluster.values().all(|member| member.role() != Role::Leader) {
        cluster.tick();
    }

    for (&member, follower) in cluster.iter() {
        let term = follower.replica.witness_term().unwrap();
        let witness = Witness { member, term };
        assert_eq!(deposed.replica.read_index_with(witness), None);
    }
    deposed.advance();
    assert_eq!(deposed.role(), Role::Leader);
}

/// Creates a cluster of three after one read round. Member 3 was the first to respond in that round.
fn after_a_round() -> Cluster {
    let mut cluster = Cluster::with_leader(3);
    cluster[1].replica.read_index(1);
    deliver_once(&mut cluster, [1, 3, 2]);
    cluster.deliver_all();
    cluster[1].outputs.reads.clear();
    cluster
}

#[test]
fn back_to_back_rounds_ask_only_the_fastest_majority() {
    let mut cluster = after_a_round();
    cluster[1].replica.read_index(2);
    assert_eq!(cluster.deliver_all(), 2);
    assert_eq!(cluster[1].outputs.reads.len(), 1);

    cluster[1].replica.read_index(3);
    assert_eq!(read_heartbeat_receivers(&mut cluster, 1), [3]);
}

#[test]
fn a_round_asks_all_members_after_a_tick_or_the_loss_of_a_link() {
    let causes: [fn(&mut Replica); 2] = [Replica::tick, |leader| leader.unreachable(3)];
    for cause in causes {
        let mut cluster = after_a_round();
        cluster.remove(&3);
        cluster[1].replica.read_index(2);
        cluster.deliver_all();
        assert_eq!(cluster[1].outputs.reads, []);

        cause(&mut cluster[1].replica);
        cluster.deliver_all();
        assert_eq!(cluster[1].outputs.reads.len(), 1);

        cluster[1].replica.read_index(3);
        assert_eq!(read_heartbeat_receivers(&mut cluster, 1), [2]);
    }
}

#[test]
fn rounds_keep_no_follower_from_its_heartbeat() {
    let mut cluster = after_a_round();
    cluster[1].replica.read_index(2);
    deliver_once(&mut cluster, [1, 3]);

    // The tick comes between the response that ends the round, and its processing.
    cluster[1].replica.tick();
    cluster[1].advance();
    assert_eq!(take(&mut cluster, 1, MessageType::MsgHeartbeat).len(), 2);
}
