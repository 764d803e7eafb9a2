//! Settings of a replica.

use crate::log::{Durability, LogPosition};
use crate::membership::Membership;

/// Settings of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaOptions {
    /// Id of this member. Not 0, and never used by an earlier member.
    pub id: u64,
    /// Minimum election timeout in ticks. Each timeout is drawn between this value and twice as much.
    pub election_ticks: usize,
    /// Interval between a leader's heartbeats in ticks; less than `election_ticks`.
    pub heartbeat_ticks: usize,
    /// The last entry that is durable in the store.
    pub applied: LogPosition,
    /// The membership as of `applied`.
    pub membership: Membership,
    /// The result of [`Replica::propose_min_vote_position`](crate::Replica::propose_min_vote_position) on the leader,
    /// if this member has lost its earlier data. Pass it at every later start. The member votes only for logs that
    /// reach this entry.
    pub min_vote_position: LogPosition,
    /// Determines whether acknowledged entries survive a power failure.
    pub durability: Durability,
    /// Maximum size in bytes of the entries in a message, which contains at least one.
    pub max_message_bytes: u64,
    /// Maximum number of unacknowledged messages with entries per member.
    pub max_inflight_messages: usize,
    /// Size in bytes of unacknowledged entries at which a member is sent no more; at least 1.
    pub max_inflight_bytes: u64,
    /// Maximum size in bytes of uncommitted entries on a leader. More are refused.
    pub max_uncommitted_bytes: u64,
    /// Maximum size in bytes of committed entries emitted at a time, but at least one.
    pub max_committed_bytes: u64,
}

impl ReplicaOptions {
    /// Creates options with etcd's defaults, assuming a tick of 100 ms.
    pub fn new(id: u64, applied: LogPosition, membership: Membership) -> ReplicaOptions {
        ReplicaOptions {
            id,
            election_ticks: 10,
            heartbeat_ticks: 1,
            applied,
            membership,
            min_vote_position: LogPosition::default(),
            durability: Durability::Synced,
            max_message_bytes: 1 << 20,
            max_inflight_messages: 512,
            max_inflight_bytes: 16 << 20,
            max_uncommitted_bytes: 128 << 20,
            max_committed_bytes: 4 << 20,
        }
    }

    /// Returns the settings of the Raft library, for a start after the entry with index `applied`.
    pub(super) fn to_raft(&self, applied: u64) -> raft::Config {
        raft::Config {
            id: self.id,
            election_tick: self.election_ticks,
            heartbeat_tick: self.heartbeat_ticks,
            applied,
            max_size_per_msg: self.max_message_bytes,
            max_inflight_msgs: self.max_inflight_messages,
            check_quorum: true,
            pre_vote: true,
            // `Replica::announce_commit` does that with messages that need no response.
            skip_bcast_commit: true,
            max_uncommitted_size: self.max_uncommitted_bytes,
            max_committed_size_per_ready: self.max_committed_bytes,
            ..raft::Config::default()
        }
    }
}
