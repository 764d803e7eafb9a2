//! Forwarded calls, and calls while the source can't be reached.

use std::pin::pin;
use std::time::Duration;

use stentor_harness::network::Mode;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::{
    AlarmRequest, AlarmType, DowngradeRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, MoveLeaderRequest, RangeRequest,
};
use stentor_proto::v3lockpb::LockRequest;
use stentor_proto::v3lockpb::lock_client::LockClient;
use tokio::time::timeout;
use tonic::Code;

use super::{Pair, RELAY, SOURCE, member};
use crate::harness::{TestMember, get, put, put_with_lease, refused, serializable, status};
use crate::watch::client::{Watching, key};

#[tokio::test(start_paused = true)]
async fn a_client_sees_its_own_writes() {
    let pair = Pair::start().await;
    let mut kv = pair.relay.kv();
    for n in 0..20 {
        let written = kv.put(put("a", n.to_string())).await.unwrap().into_inner();
        assert_eq!(member(written.header), SOURCE);
        assert_eq!(
            pair.read(serializable("a")).await,
            (Some(n.to_string()), RELAY)
        );
    }
    // A write that the next read would miss is not acknowledged.
    pair.is_copying.send_replace(false);
    refused(kv.put(put("a", "last")).await, EtcdError::Timeout);
}

#[tokio::test(start_paused = true)]
async fn leases_and_errors_are_those_of_the_source() {
    let pair = Pair::start().await;
    pair.relay.grant(7, 60).await;
    let attached = put_with_lease("a", "1", 7);
    pair.relay.kv().put(attached).await.unwrap();

    let mut lease = pair.relay.lease();
    let renewals = tokio_stream::iter([7, 8].map(|id| LeaseKeepAliveRequest { id }));
    let mut renewed = lease.lease_keep_alive(renewals).await.unwrap().into_inner();
    for expected in [60, 0] {
        assert_eq!(renewed.message().await.unwrap().unwrap().ttl, expected);
    }

    lease
        .lease_revoke(LeaseRevokeRequest { id: 7 })
        .await
        .unwrap();
    assert_eq!(pair.read(serializable("a")).await, (None, RELAY));

    refused(
        lease.lease_revoke(LeaseRevokeRequest { id: 7 }).await,
        EtcdError::LeaseNotFound,
    );
    refused(
        pair.relay.kv().put(put_with_lease("a", "1", 7)).await,
        EtcdError::LeaseNotFound,
    );

    // The status is about the process that was asked.
    let status = status(pair.relay.channel()).await;
    assert_eq!(member(status.header), RELAY);
}

fn space_alarm(action: AlarmAction) -> AlarmRequest {
    AlarmRequest {
        action: action.into(),
        member_id: SOURCE,
        alarm: AlarmType::Nospace.into(),
    }
}

#[tokio::test(start_paused = true)]
async fn no_call_changes_how_the_source_runs() {
    let pair = Pair::start().await;
    let mut cluster = ClusterClient::new(pair.relay.channel());
    let mut maintenance = pair.relay.maintenance();
    let urls = vec!["http://other:2380".to_owned()];

    for refusal in [
        cluster
            .member_add(MemberAddRequest {
                peer_ur_ls: urls.clone(),
                is_learner: false,
            })
            .await
            .unwrap_err(),
        cluster
            .member_update(MemberUpdateRequest {
                id: SOURCE,
                peer_ur_ls: urls.clone(),
            })
            .await
            .unwrap_err(),
        cluster
            .member_remove(MemberRemoveRequest { id: SOURCE })
            .await
            .unwrap_err(),
        cluster
            .member_promote(MemberPromoteRequest { id: SOURCE })
            .await
            .unwrap_err(),
        maintenance
            .move_leader(MoveLeaderRequest { target_id: SOURCE })
            .await
            .unwrap_err(),
        maintenance
            .downgrade(DowngradeRequest::default())
            .await
            .unwrap_err(),
        maintenance
            .alarm(space_alarm(AlarmAction::Activate))
            .await
            .unwrap_err(),
        maintenance
            .alarm(space_alarm(AlarmAction::Deactivate))
            .await
            .unwrap_err(),
    ] {
        assert!(
            refusal.code() == Code::FailedPrecondition && refusal.message().contains("source:1"),
            "{refusal}"
        );
    }

    pair.relay.put("a", "1").await;
    pair.source
        .maintenance()
        .alarm(space_alarm(AlarmAction::Activate))
        .await
        .unwrap();
    let listed = maintenance.alarm(space_alarm(AlarmAction::Get)).await;
    assert_eq!(listed.unwrap().get_ref().alarms.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_member_list_keeps_clients_at_the_relay() {
    let source = Pair::source().await;
    let pair = Pair::relay_with(
        source,
        "",
        &["--advertise-client-urls=http://relays:2379"],
        |client| client,
    )
    .await;

    pair.link.set(Mode::Down);
    let list = ClusterClient::new(pair.relay.channel())
        .member_list(MemberListRequest { linearizable: true })
        .await;
    let members = list
        .unwrap()
        .into_inner()
        .members
        .into_iter()
        .map(|member| (member.id, member.client_ur_ls));
    assert_eq!(
        Vec::from_iter(members),
        [(RELAY, vec!["http://relays:2379".to_owned()])]
    );
}

#[tokio::test(start_paused = true)]
async fn locks_are_held_at_the_source() {
    let pair = Pair::start().await;
    pair.relay.grant(7, 60).await;
    let request = LockRequest {
        name: "lock".into(),
        lease: 7,
    };
    let locked = LockClient::new(pair.relay.channel())
        .lock(request)
        .await
        .unwrap()
        .into_inner();

    let holder = RangeRequest {
        key: locked.key,
        serializable: true,
        ..RangeRequest::default()
    };
    assert_eq!(pair.read(holder).await, (Some(String::new()), RELAY));

    // Another client has to wait, wherever it asks.
    let request = LockRequest {
        name: "lock".into(),
        lease: pair.source.grant(8, 60).await,
    };
    let mut lock = LockClient::new(pair.source.channel());
    let mut waiting = pin!(lock.lock(request));
    assert!(timeout(Duration::from_secs(5), &mut waiting).await.is_err());

    pair.relay
        .lease()
        .lease_revoke(LeaseRevokeRequest { id: 7 })
        .await
        .unwrap();
    waiting.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn watches_and_serializable_reads_go_on_without_the_source() {
    let pair = Pair::start().await;
    pair.source.put("a", "1").await;
    let mut watching = Watching::open(pair.relay.channel()).await;
    let id = watching.watch(key("a")).await;
    assert_eq!(pair.read(get("a")).await, (Some("1".to_owned()), RELAY));

    pair.link.set(Mode::Down);
    refused(pair.relay.kv().range(get("a")).await, EtcdError::NoLeader);
    refused(
        pair.relay.kv().put(put("a", "2")).await,
        EtcdError::NoLeader,
    );
    assert_eq!(
        pair.read(serializable("a")).await,
        (Some("1".to_owned()), RELAY)
    );

    let other = watching.watch(key("b")).await;
    let missed = pair.source.put("a", "3").await;
    pair.link.heal();
    watching.until_revision(id, missed).await;
    let written = pair.source.put("b", "1").await;
    watching.until_revision(other, written).await;
    assert_eq!(watching.revisions(id), [missed]);

    pair.relay.kv().put(put("a", "4")).await.unwrap();
    assert_eq!(pair.read(get("a")).await, (Some("4".to_owned()), RELAY));
}

#[tokio::test(start_paused = true)]
async fn no_write_is_forwarded_to_another_cluster_than_that_of_the_copy() {
    let source = Pair::source().await;
    let other = TestMember::start(&["--cluster-id=0xc2"]).await;
    let ports = [source.port(), other.port()];
    let pair = Pair::relay(source, |client| {
        let connect = move |to: stentor_client::Endpoint| {
            std::future::ready(ports[usize::from(to.as_str() == "other:1")].connect())
        };
        client.connector(connect).accept_replaced_cluster()
    })
    .await;

    pair.is_copying.send_replace(false);
    let client = pair.copy.source().client();
    client.set_endpoints(["other:1"]).unwrap();
    client.with_call_timeout(None).get("k").await.unwrap();

    refused(
        pair.relay.kv().put(put("k", "v")).await,
        EtcdError::NoLeader,
    );
    assert_eq!(other.revision(), 1);
}
