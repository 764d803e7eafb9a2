//! Calls and streams of clients during a promotion.

use std::time::Duration;

use futures::future::join_all;
use stentor_harness::cluster::Cluster as _;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, PutRequest, SnapshotRequest,
};
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_proto::v3electionpb::election_client::ElectionClient;
use stentor_proto::v3electionpb::{CampaignRequest, LeaderRequest, ResignRequest};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Code;

use super::{FLAGS, LATENCY, Options, PROMOTE, Standby, refused_for};
use crate::auth::{log_in, set_up};
use crate::harness::{TestMember, get, put, refused, until};
use crate::watch::client::{Watching, everything, key};

#[tokio::test(start_paused = true)]
async fn each_write_is_applied_once_and_watches_continue() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 3, Options::default()).await;
    let cluster = &standby.cluster;
    let mut watching = Watching::open(cluster.channel(2)).await;
    let id = watching.watch(everything()).await;
    let write = async |writer: usize| {
        let member = writer % 3 + 1;
        let name = format!("/{writer}");
        let mut revisions = Vec::new();
        let mut later = 0;
        while later < 3 {
            let value = revisions.len().to_string();
            revisions.push(cluster.put(member, &name, &value).await.unwrap());
            assert_eq!(cluster.get(member % 3 + 1, &name).await.unwrap(), Some(value));
            later += u32::from(cluster.member(member).node.promotion.is_promoted());
        }
        revisions
    };
    let via = cluster.until_leader(&[1, 2, 3]).await % 3 + 1;
    let (written, promoted) = tokio::join!(join_all((0..6).map(write)), standby.promote(via, PROMOTE));
    let mut written = written.concat();
    written.sort_unstable();
    let last = *written.last().unwrap();
    let promoted = promoted.unwrap();
    assert!(1 < promoted.revision && promoted.revision < last && promoted.revision == source.revision());
    assert_eq!(written, Vec::from_iter(2..=last));
    watching.until_revision(id, last).await;
    assert_eq!(watching.revisions(id), written);

    let delete = DeleteRangeRequest { key: "/0".into(), ..Default::default() };
    refused(source.kv().delete_range(delete).await, EtcdError::Corrupt);
    let (old, new) = (source.list("/").await.header.unwrap(), cluster.list(1, false).await.header.unwrap());
    assert!(new.cluster_id == old.cluster_id && new.raft_term > old.raft_term);
    assert!(standby.promote(1, PROMOTE).await.unwrap().already_promoted);

    // The same stream accepts new watchers without the source.
    source.stop().await;
    let id = watching.watch(key("later")).await;
    watching.until_revision(id, cluster.put(3, "later", "").await.unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn leases_keep_their_remaining_time_and_their_streams() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 1, Options::default()).await;
    let granted = Instant::now();
    for lease in [1, 2, 3] {
        source.grant(lease, 30).await;
        source.kv().put(PutRequest { lease, ..put(&format!("/{lease}"), "") }).await.unwrap();
    }
    source.grant(4, 100).await;
    sleep(Duration::from_secs(20)).await;
    let mut leases = LeaseClient::new(standby.cluster.channel(1));
    let (renew, requests) = mpsc::unbounded_channel();
    let mut renewed = leases.lease_keep_alive(UnboundedReceiverStream::new(requests)).await.unwrap().into_inner();
    let promotion = tokio::spawn(standby.promote(1, PROMOTE));
    let mut sent = Vec::new();
    while !promotion.is_finished() {
        sent.push(2);
        renew.send(LeaseKeepAliveRequest { id: 2 }).unwrap();
        sleep(LATENCY).await;
    }
    assert_eq!(promotion.await.unwrap().unwrap().leases, 4);
    renew.send(LeaseKeepAliveRequest { id: 3 }).unwrap();
    drop(renew);
    for id in sent.into_iter().chain([3]) {
        assert_eq!(renewed.message().await.unwrap().map(|answer| (answer.id, answer.ttl)), Some((id, 30)));
    }
    assert_eq!(renewed.message().await.unwrap(), None);

    let node = &standby.cluster.member(1).node;
    until(|| node.view().keys() < 3).await;
    assert!((30..33).contains(&granted.elapsed().as_secs()), "{:?}", granted.elapsed());
    for (id, granted, left) in [(2, 30, 17..22), (3, 30, 17..22), (4, 100, 67..72)] {
        let lease = leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await.unwrap().into_inner();
        assert!(lease.granted_ttl == granted && left.contains(&lease.ttl), "{lease:?}");
    }
    assert_eq!(source.list("/").await.count, 3, "leases of the source don't expire");
}

#[tokio::test(start_paused = true)]
async fn candidates_and_observers_keep_waiting() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 1, Options::default()).await;
    let mut election = ElectionClient::new(standby.cluster.channel(1));
    let candidate = |lease| CampaignRequest { name: "e".into(), lease, value: "v".into() };
    let leader = election.campaign(candidate(source.grant(1, 600).await)).await.unwrap().into_inner().leader;
    let mut client = election.clone();
    let second = candidate(source.grant(2, 600).await);
    let waiting = tokio::spawn(async move { client.campaign(second).await });
    let mut observed = election.observe(LeaderRequest { name: "e".into() }).await.unwrap().into_inner();
    let mut next_leader = async || observed.message().await.unwrap().unwrap().kv.unwrap().lease;
    assert_eq!(next_leader().await, 1);
    until(|| source.revision() == 3).await;

    standby.promote(1, PROMOTE).await.unwrap();
    assert_eq!(next_leader().await, 1);
    assert!(!waiting.is_finished());
    election.resign(ResignRequest { leader }).await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap().into_inner().leader.unwrap().rev, 3);
    assert_eq!(next_leader().await, 2);
}

#[tokio::test(start_paused = true)]
async fn users_keep_their_passwords_and_permissions() {
    let source = TestMember::start(&FLAGS).await;
    set_up(source.channel()).await;
    let standby = Standby::start(&source, 1, Options { user: Some("root"), ..Options::default() }).await;
    let channel = || standby.cluster.channel(1);
    let (alice, root) = (log_in(channel(), "alice").await, log_in(channel(), "root").await);
    refused_for(standby.promote(1, PROMOTE).await, EtcdError::UserEmpty.text());
    refused_for(standby.promote_as(alice.clone(), 1, super::FORCE).await, EtcdError::PermissionDenied.text());
    let identify =
        |request: &mut tonic::Request<_>| drop(request.metadata_mut().insert("token", alice.0.parse().unwrap()));
    let mut watching = Watching::open_with(channel(), identify).await.unwrap();
    watching.watch(key("a")).await;
    let mut anonymous = Watching::open(channel()).await;

    let promotion = tokio::spawn(standby.promote_as(root, 1, PROMOTE));
    standby.until_phase(1, &[Phase::Promoting]).await;
    // This call is admitted without authentication, and waits for the promotion.
    refused(MaintenanceClient::new(channel()).snapshot(SnapshotRequest {}).await, EtcdError::InvalidAuthToken);
    let promoted = promotion.await.unwrap().unwrap();
    assert_eq!((promoted.users, promoted.roles), (2, 1));

    // Clients resume such streams, and log in again after such errors.
    assert_eq!(watching.next().await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(anonymous.next().await.unwrap_err().code(), Code::Unavailable);
    refused(KvClient::with_interceptor(channel(), alice).range(get("a")).await, EtcdError::InvalidAuthToken);
    let mut kv = KvClient::with_interceptor(channel(), log_in(channel(), "alice").await);
    kv.put(put("a", "1")).await.unwrap();
    refused(kv.put(put("x", "1")).await, EtcdError::PermissionDenied);
    refused(standby.cluster.kv(1).range(get("a")).await, EtcdError::UserEmpty);
}
