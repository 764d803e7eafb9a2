//! Attacks on the peer port by a client that speaks the protocol but is not a member.

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{
    CompareLogsRequest, Empty, HashKvRequest, LogMark, LogSummary, MembersRequest, MessagesRequest,
    PeerCall, RaftEntry, RaftMessage, RaftSnapshot, RejoinRequest, Sender, SnapshotRequest,
    peer_call,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::harness::until;

/// Message types of the Raft library.
const PROPOSE: u32 = 2;
const APPEND: u32 = 3;
const SNAPSHOT: u32 = 7;
const HEARTBEAT: u32 = 8;
const TRANSFER_LEADER: u32 = 13;

/// Client that has asked for the members, which anyone may do, and then sends messages in their names.
struct Attacker<'a> {
    cluster: &'a TestCluster,
    cluster_id: u64,
    term: u64,
}

impl Attacker<'_> {
    async fn new(cluster: &TestCluster) -> Attacker<'_> {
        let response = PeerClient::new(cluster.peer_channel(99, 1))
            .members(MembersRequest {})
            .await
            .unwrap()
            .into_inner();
        let term = cluster.list(1, false).await.header.unwrap().raft_term;
        Attacker {
            cluster,
            cluster_id: response.cluster_id,
            term,
        }
    }

    fn client(&self, to: usize) -> PeerClient<Channel> {
        PeerClient::new(self.cluster.peer_channel(99, to))
    }

    fn sender(&self, member_id: u64, to: usize) -> Option<Sender> {
        Some(Sender {
            cluster_id: self.cluster_id,
            member_id,
            to: self.cluster.id(to),
            ..Sender::default()
        })
    }

    /// Sends a message with this term in the name of a member, and disconnects.
    async fn say(&self, from: usize, to: usize, message: RaftMessage) -> Result<(), Status> {
        let term = if message.kind == PROPOSE {
            0
        } else {
            message.term.max(self.term)
        };
        let message = RaftMessage {
            from: self.cluster.id(from),
            to: self.cluster.id(to),
            term,
            ..message
        };

        let first = MessagesRequest {
            sender: self.sender(message.from, to),
            ..Default::default()
        };
        let requests = [
            first,
            MessagesRequest {
                messages: vec![message],
                ..Default::default()
            },
        ];

        let mut responses = self
            .client(to)
            .messages(tokio_stream::iter(requests))
            .await?
            .into_inner();
        responses.message().await.map(drop)
    }

    fn rejected(&self, by: usize, reason: &str) -> f64 {
        let name = format!("stentor_peer_rejected_messages_total{{reason=\"{reason}\"}}");
        self.cluster.metric(by, &name).unwrap_or_default()
    }
}

fn message_of(kind: u32) -> RaftMessage {
    RaftMessage {
        kind,
        ..RaftMessage::default()
    }
}

fn raft_entry(data: &'static str, index: u64, term: u64) -> RaftEntry {
    RaftEntry {
        data: data.into(),
        index,
        term,
        ..RaftEntry::default()
    }
}

/// Without these checks, a few such messages would stop every member, and again at each start.
#[tokio::test(start_paused = true)]
async fn forged_messages_do_not_stop_members() {
    let mut cluster = TestCluster::start(3, &[]).await;
    cluster.put(1, "k", "before").await.unwrap();
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let attacker = Attacker::new(&cluster).await;

    let far = 1 << 40;
    for to in 1..=3 {
        // Followers receive these messages from their leader, and the leader receives them from a follower.
        let from = if to == leader { leader % 3 + 1 } else { leader };
        let last_term = RaftMessage {
            term: u64::MAX,
            ..message_of(HEARTBEAT)
        };
        let commit = RaftMessage {
            commit: far,
            ..message_of(HEARTBEAT)
        };
        let gap = RaftMessage {
            index: far,
            log_term: 1,
            entries: vec![raft_entry("", far + 7, 1)],
            ..message_of(APPEND)
        };
        let no_entry = RaftMessage {
            entries: vec![raft_entry("no entry", 0, 0)],
            ..message_of(PROPOSE)
        };

        for (message, reason) in [
            (last_term, "term"),
            (commit, if to == leader { "not_leader" } else { "commit" }),
            (
                gap,
                if to == leader {
                    "not_leader"
                } else {
                    "entries"
                },
            ),
            (no_entry, "entry"),
            (message_of(TRANSFER_LEADER), "kind"),
            (message_of(SNAPSHOT), "address"),
            (message_of(99), "unreadable"),
        ] {
            let before = attacker.rejected(to, reason);
            attacker.say(from, to, message).await.unwrap();
            until(|| attacker.rejected(to, reason) > before).await;
        }
    }

    assert_eq!(
        cluster.until_leader(&[1, 2, 3]).await,
        leader,
        "the leader must not change"
    );
    for number in 1..=3 {
        cluster.put(number, "k", "after").await.unwrap();
    }

    for number in 1..=3 {
        cluster.kill(number).await;
        cluster.restart(number).await;
        cluster.until_leader(&[1, 2, 3]).await;
        assert_eq!(
            cluster.get(number, "k").await.unwrap().as_deref(),
            Some("after")
        );
    }
}

#[tokio::test(start_paused = true)]
async fn forged_claims_of_lost_data_take_no_member_down() {
    let mut cluster = TestCluster::start(3, &[]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let victim = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    let attacker = Attacker::new(&cluster).await;

    let ahead = Some(LogMark {
        term: 1,
        index: 1 << 40,
        checksum: None,
    });
    let log = Some(LogSummary {
        term: 1,
        committed: ahead,
        last: ahead,
    });
    let claim = CompareLogsRequest {
        sender: attacker.sender(cluster.id(other), leader),
        log,
        ..CompareLogsRequest::default()
    };
    let compared = attacker.client(leader).compare_logs(claim).await.unwrap();
    assert!(compared.get_ref().conflicts);

    let rejoin = RejoinRequest {
        sender: attacker.sender(cluster.id(victim), leader),
    };
    let mut client = attacker.client(leader);
    let refusal = client.rejoin(rejoin).await.unwrap_err();
    assert!(refusal.message().contains("still running"));

    // For a member that is down, the request can't be told from a real one.
    cluster.stop(victim).await;
    while client.rejoin(rejoin).await.is_err() {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }

    cluster.restart(victim).await;
    cluster.put(victim, "k", "v").await.unwrap();
    cluster.kill(leader).await;
    cluster.until_leader(&[victim, other]).await;
    assert!(cluster.member(victim).node.identity().repair.is_none());
}

#[tokio::test(start_paused = true)]
async fn the_peer_port_serves_only_members() {
    let cluster = TestCluster::start(3, &[]).await;
    let attacker = Attacker::new(&cluster).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;

    for stranger in [7, 0, cluster.id(leader)] {
        let sender = attacker.sender(stranger, leader);
        let mut client = attacker.client(leader);
        let stream = tokio_stream::iter([MessagesRequest {
            sender,
            ..Default::default()
        }]);
        let store = tokio_stream::iter([SnapshotRequest {
            sender,
            ..SnapshotRequest::default()
        }]);

        let refusals = [
            client.messages(stream).await.map(drop),
            client.snapshot(store).await.map(drop),
            client
                .call(PeerCall {
                    witness_term: 0,
                    sender,
                    request: Some(peer_call::Request::Progress(Empty {})),
                })
                .await
                .map(drop),
            client
                .call(PeerCall {
                    witness_term: 0,
                    sender,
                    request: Some(peer_call::Request::HashKv(HashKvRequest {
                        revision: 1,
                        applied: 0,
                    })),
                })
                .await
                .map(drop),
        ];
        for refusal in refusals {
            assert_eq!(
                refusal.unwrap_err().code(),
                Code::PermissionDenied,
                "{stranger}"
            );
        }
    }

    assert_eq!(attacker.rejected(leader, "sender"), 12.0);
}

/// The transfer slot and the disk space are reserved for valid stores.
#[tokio::test(start_paused = true)]
async fn invalid_snapshots_are_rejected_before_their_transfer() {
    let cluster = TestCluster::start(3, &[]).await;
    let attacker = Attacker::new(&cluster).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let to = leader % 3 + 1;

    let possible = RaftSnapshot {
        term: 1,
        index: 1 << 20,
        voters: [1, 2, 3].map(|number| cluster.id(number)).to_vec(),
        learners: Vec::new(),
    };
    for snapshot in [
        RaftSnapshot {
            index: u64::MAX,
            ..possible.clone()
        },
        RaftSnapshot {
            voters: Vec::new(),
            ..possible.clone()
        },
        RaftSnapshot {
            voters: vec![cluster.id(leader)],
            ..possible
        },
    ] {
        let from = cluster.id(leader);
        let receiver = cluster.id(to);
        let term = attacker.term;
        let message = RaftMessage {
            kind: SNAPSHOT,
            from,
            to: receiver,
            term,
            snapshot: Some(snapshot),
            ..RaftMessage::default()
        };
        let first = SnapshotRequest {
            sender: attacker.sender(from, to),
            message: Some(message),
            ..Default::default()
        };

        // The stream remains open, as if the store were to follow.
        let requests =
            tokio_stream::StreamExt::chain(tokio_stream::iter([first]), tokio_stream::pending());
        let refusal = attacker.client(to).snapshot(requests).await.unwrap_err();
        assert_eq!(refusal.code(), Code::InvalidArgument, "{refusal:?}");
    }

    assert_eq!(attacker.rejected(to, "snapshot"), 3.0);
}
