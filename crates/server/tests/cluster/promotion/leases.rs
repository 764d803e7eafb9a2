//! After a promotion, a lock stays with a holder that still uses the source.

use std::time::Duration;

use stentor_harness::cluster::Cluster as _;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{AlarmRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest};
use stentor_proto::relaypb::relay_client::RelayClient;
use stentor_proto::relaypb::status_response::State;
use stentor_proto::relaypb::{DetachRequest, PromoteRequest};
use stentor_proto::v3lockpb::LockRequest;
use stentor_proto::v3lockpb::lock_client::LockClient;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::transport::Channel;

use super::{FLAGS, Options, PROMOTE, Standby};
use crate::harness::{TestMember, until};
use crate::watch::client::{Watching, key};

const TTL: Duration = Duration::from_secs(5);

/// Takes the lock `lock-ID` with a new lease, and renews that until the result is dropped.
async fn hold(channel: Channel, id: i64) -> AbortOnDropHandle<()> {
    LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id, ttl: TTL.as_secs() as i64 }).await.unwrap();
    LockClient::new(channel.clone()).lock(LockRequest { name: format!("lock-{id}").into(), lease: id }).await.unwrap();
    keep_alive(channel, id)
}

fn keep_alive(channel: Channel, id: i64) -> AbortOnDropHandle<()> {
    let mut leases = LeaseClient::new(channel);
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let renewed = leases.lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id })).await;
            assert!(renewed.unwrap().into_inner().message().await.unwrap().unwrap().ttl > 0);
            sleep(TTL / 3).await;
        }
    }))
}

impl Standby {
    fn locks(&self, number: usize) -> u64 {
        self.cluster.member(number).node.view().keys()
    }

    async fn detach(&self, force: bool) -> Result<u64, Status> {
        let detached = RelayClient::new(self.cluster.channel(1)).relay_detach(DetachRequest { force }).await?;
        Ok(detached.into_inner().leases)
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_held_for_as_long_as_the_source_renews_it() {
    let source = TestMember::start(&FLAGS).await;
    let mut standby = Standby::start(&source, 3, Options::default()).await;
    let other = Standby::start(&source, 1, Options::default()).await;
    let holders = [hold(source.channel(), 1).await, hold(other.cluster.channel(1), 2).await];
    standby.promote(1, PROMOTE).await.unwrap();
    other.until_state(1, State::Fenced).await;
    sleep(TTL * 2).await;
    let leader = standby.cluster.until_leader(&[1, 2, 3]).await;
    standby.cluster.kill(leader).await;
    sleep(TTL * 2).await;
    standby.cluster.restart(leader).await;
    for member in 1..=3 {
        standby.cluster.kill(member).await;
    }
    for member in 1..=3 {
        standby.cluster.restart(member).await;
    }
    sleep(TTL * 2).await;
    assert_eq!((standby.locks(1), standby.status(1).await.inherited_leases), (2, 2));
    assert!(holders.iter().all(|holder| !holder.is_finished()));

    drop(holders);
    let dropped = Instant::now();
    until(|| standby.locks(1) < 2).await;
    assert!(dropped.elapsed() >= TTL * 2 / 3, "{:?}", dropped.elapsed());
    until(|| standby.locks(1) == 0).await;
    assert!(dropped.elapsed() < TTL + Duration::from_secs(2), "{:?}", dropped.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_election_at_the_source_does_not_revive_a_released_lease() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 1, Options::default()).await;
    drop(hold(source.channel(), 1).await);
    standby.promote(1, PROMOTE).await.unwrap();
    until(|| standby.locks(1) == 0).await;

    let source = source.restart().await;
    let renew = async || {
        let request = tokio_stream::once(LeaseKeepAliveRequest { id: 1 });
        LeaseClient::new(source.channel()).lease_keep_alive(request).await?.into_inner().message().await
    };
    assert_eq!(renew().await.unwrap_err().message(), "etcdserver: corrupt cluster");

    // The operator goes back to the source.
    let mut maintenance = MaintenanceClient::new(source.channel());
    let fence = maintenance.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms[0];
    let disarm =
        AlarmRequest { action: AlarmAction::Deactivate.into(), member_id: fence.member_id, alarm: fence.alarm };
    maintenance.alarm(disarm).await.unwrap();
    assert!(renew().await.unwrap().unwrap().ttl > 0);
}

#[tokio::test(start_paused = true)]
async fn a_holder_can_move_to_the_new_cluster_later() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 1, Options::default()).await;
    let holders = [hold(source.channel(), 1).await, hold(source.channel(), 2).await];
    standby.promote(1, PROMOTE).await.unwrap();
    sleep(TTL * 3).await;
    drop(holders);
    let moved = keep_alive(standby.cluster.channel(1), 1);
    // The id of a revoked lease can be used for a lease that the source doesn't know.
    let mut leases = LeaseClient::new(standby.cluster.channel(1));
    leases.lease_revoke(LeaseRevokeRequest { id: 2 }).await.unwrap();
    drop(hold(standby.cluster.channel(1), 2).await);
    assert_eq!(standby.status(1).await.inherited_leases, 1);
    sleep(TTL * 3).await;
    assert_eq!((standby.locks(1), standby.status(1).await.inherited_leases), (1, 0));

    source.stop().await;
    drop(moved);
    until(|| standby.locks(1) == 0).await;
}

#[tokio::test(start_paused = true)]
async fn leases_outlast_an_unreachable_source_until_the_operator_detaches_it() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 1, Options::default()).await;
    let holder = hold(source.channel(), 1).await;
    standby.detach(true).await.unwrap_err();
    standby.promote(1, PROMOTE).await.unwrap();
    assert!(standby.detach(false).await.unwrap_err().message().contains("still answers"));
    standby.set_linked(false);
    sleep(TTL * 4).await;
    assert_eq!(standby.locks(1), 1);

    drop(holder);
    source.stop().await;
    assert_eq!(standby.detach(false).await.unwrap(), 1);
    // The holder may have renewed the lease just before.
    let detached = Instant::now();
    until(|| standby.locks(1) == 0).await;
    assert_eq!((detached.elapsed() + Duration::from_millis(100)).as_secs(), TTL.as_secs());
    assert_eq!(standby.detach(false).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_lists_the_clients_that_are_still_at_the_source() {
    let source = TestMember::start(&FLAGS).await;
    let standby = Standby::start(&source, 3, Options::default()).await;
    let _moved = hold(standby.cluster.channel(2), 1).await;
    LeaseClient::new(standby.cluster.channel(3)).lease_grant(LeaseGrantRequest { id: 2, ttl: 600 }).await.unwrap();
    sleep(TTL * 2).await;
    let dry_run = || standby.promote(1, PromoteRequest { dry_run: true, ..PROMOTE });
    assert_eq!(dry_run().await.unwrap().source_clients, [""; 0]);

    let _direct = hold(source.channel(), 3).await;
    let mut watching = Watching::open(source.channel()).await;
    watching.watch(key("k")).await;
    let plan = dry_run().await.unwrap();
    let [lease, watcher] = &plan.source_clients[..] else { panic!("{plan:?}") };
    assert!(lease.contains("0000000000000003 with the key lock-3/3") && watcher.contains("1 watchers"), "{plan:?}");
    assert!(plan.warnings.iter().any(|warning| warning.contains("only read or write")), "{plan:?}");
}
