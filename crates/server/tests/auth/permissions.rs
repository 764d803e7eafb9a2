//! Permissions that methods need. `crates/internal/state` tests them for random requests.

use std::future::pending;

use async_stream::stream;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    AlarmRequest, AuthRoleGetRequest, AuthRoleListRequest, AuthStatusRequest, AuthUserGetRequest,
    AuthUserListRequest, CompactionRequest, DefragmentRequest, HashKvRequest, HashRequest,
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, PutRequest, RangeRequest,
    SnapshotRequest, StatusRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use stentor_proto::v3electionpb::election_client::ElectionClient;
use stentor_proto::v3electionpb::{CampaignRequest, LeaderRequest};
use stentor_proto::v3lockpb::lock_client::LockClient;
use stentor_proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::{Status, Streaming};

use super::{Token, auth, kv, log_in, revoke, start_member};
use crate::harness::{TestMember, get, prefixed, put, put_with_lease, refused};

/// Checks that every call is refused with an error.
macro_rules! all_refused {
    ($error:expr; $($call:expr),* $(,)?) => {
        $(refused($call.await, $error);)*
    };
}

#[tokio::test(start_paused = true)]
async fn administration_needs_the_role_root() {
    let server = start_member(&[]).await;
    let alice = log_in(server.channel(), "alice").await;

    for (token, error) in [
        (alice, EtcdError::PermissionDenied),
        (Token(String::new()), EtcdError::UserEmpty),
    ] {
        let mut maintenance = MaintenanceClient::with_interceptor(server.channel(), token.clone());
        let mut cluster = ClusterClient::with_interceptor(server.channel(), token.clone());
        let mut auth = auth(&server, &token);

        all_refused![error;
            kv(&server, &token).compact(CompactionRequest::default()),
            maintenance.alarm(AlarmRequest { action: 1, member_id: 1, alarm: 1 }),
            maintenance.defragment(DefragmentRequest::default()),
            maintenance.hash(HashRequest::default()),
            maintenance.hash_kv(HashKvRequest::default()),
            maintenance.snapshot(SnapshotRequest::default()),
            maintenance.move_leader(MoveLeaderRequest::default()),
            cluster.member_add(MemberAddRequest { peer_ur_ls: vec!["http://a:1".to_owned()], is_learner: true }),
            cluster.member_remove(MemberRemoveRequest::default()),
            cluster.member_update(MemberUpdateRequest { id: 1, peer_ur_ls: vec!["http://a:1".to_owned()] }),
            cluster.member_promote(MemberPromoteRequest::default()),
            auth.user_list(AuthUserListRequest {}),
            auth.role_list(AuthRoleListRequest {}),
            auth.user_get(AuthUserGetRequest { name: "root".to_owned() }),
            auth.role_get(AuthRoleGetRequest { role: "root".to_owned() }),
        ];
    }
}

#[tokio::test(start_paused = true)]
async fn every_user_may_see_the_cluster_and_itself() {
    let server = start_member(&[]).await;
    let alice = log_in(server.channel(), "alice").await;

    let mut maintenance = MaintenanceClient::with_interceptor(server.channel(), alice.clone());
    maintenance.status(StatusRequest {}).await.unwrap();
    maintenance.alarm(AlarmRequest::default()).await.unwrap();
    let mut cluster = ClusterClient::with_interceptor(server.channel(), alice.clone());
    cluster
        .member_list(MemberListRequest::default())
        .await
        .unwrap();

    let mut auth = auth(&server, &alice);
    let request = AuthUserGetRequest {
        name: "alice".to_owned(),
    };
    let own = auth.user_get(request).await.unwrap().into_inner();
    assert_eq!(own.roles, ["app"]);
    let request = AuthRoleGetRequest {
        role: "app".to_owned(),
    };
    let role = auth.role_get(request).await.unwrap().into_inner();
    assert_eq!(role.perm.len(), 1);

    // Clients without a token can find out that they need one.
    let mut anonymous = super::auth(&server, &Token(String::new()));
    let status = anonymous.auth_status(AuthStatusRequest {}).await.unwrap();
    assert!(status.get_ref().enabled);
    refused(
        server.maintenance().status(StatusRequest {}).await,
        EtcdError::UserEmpty,
    );
}

#[tokio::test(start_paused = true)]
async fn leases_need_permission_for_their_keys() {
    let server = start_member(&[]).await;
    let root = log_in(server.channel(), "root").await;
    let alice = log_in(server.channel(), "alice").await;

    let mut lease = LeaseClient::with_interceptor(server.channel(), alice.clone());
    for id in [1, 2] {
        lease
            .lease_grant(LeaseGrantRequest { id, ttl: 60 })
            .await
            .unwrap();
    }
    kv(&server, &alice)
        .put(put_with_lease("a", "1", 1))
        .await
        .unwrap();
    kv(&server, &root)
        .put(put_with_lease("secret", "1", 2))
        .await
        .unwrap();

    refused(
        kv(&server, &alice).put(put_with_lease("a", "1", 2)).await,
        EtcdError::PermissionDenied,
    );
    lease
        .lease_time_to_live(LeaseTimeToLiveRequest { id: 1, keys: true })
        .await
        .unwrap();
    lease
        .lease_time_to_live(LeaseTimeToLiveRequest { id: 2, keys: false })
        .await
        .unwrap();

    let renewals = stream! {
        for id in [1, 2] {
            yield LeaseKeepAliveRequest { id };
        }
        pending::<()>().await;
    };
    let mut renewed = lease.lease_keep_alive(renewals).await.unwrap().into_inner();
    assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 60);
    let renewal = renewed.message().await.unwrap_err();
    assert_eq!(renewal.message(), EtcdError::PermissionDenied.text());

    all_refused![EtcdError::PermissionDenied;
        lease.lease_time_to_live(LeaseTimeToLiveRequest { id: 2, keys: true }),
        lease.lease_leases(LeaseLeasesRequest {}),
        lease.lease_revoke(LeaseRevokeRequest { id: 2 }),
    ];
    lease
        .lease_revoke(LeaseRevokeRequest { id: 1 })
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn keys_need_permission() {
    let server = start_member(&[]).await;
    let alice = log_in(server.channel(), "alice").await;
    let mut kv = kv(&server, &alice);

    kv.put(PutRequest {
        prev_kv: true,
        ..put("b", "1")
    })
    .await
    .unwrap();
    kv.range(RangeRequest {
        range_end: "c".into(),
        ..get("a")
    })
    .await
    .unwrap();
    kv.range_stream(prefixed("a")).await.unwrap();

    all_refused![EtcdError::PermissionDenied;
        kv.put(put("c", "1")),
        kv.range(RangeRequest { range_end: "c\0".into(), ..get("a") }),
        kv.range(RangeRequest { range_end: "\0".into(), ..get("a") }),
        kv.range(RangeRequest { serializable: true, ..get("c") }),
        kv.range_stream(prefixed("c")),
    ];

    // The server refuses large reads as well, which it serves on another thread.
    let root = log_in(server.channel(), "root").await;
    for n in 0..100 {
        super::kv(&server, &root)
            .put(put(&format!("c{n}"), vec![0; 10_000]))
            .await
            .unwrap();
    }
    refused(kv.range(prefixed("c")).await, EtcdError::PermissionDenied);
}

/// Watches ranges on one stream.
pub(super) async fn watch(
    server: &TestMember,
    token: &Token,
    ranges: Vec<(&'static str, &'static str)>,
) -> Streaming<WatchResponse> {
    let requests = stream! {
        for (key, range_end) in ranges {
            let create = WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
            yield WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        }
        pending::<()>().await;
    };
    WatchClient::with_interceptor(server.channel(), token.clone())
        .watch(requests)
        .await
        .unwrap()
        .into_inner()
}

/// The Go client compares the reason with the whole text of its gRPC library.
fn grpc_text(error: EtcdError) -> String {
    format!("rpc error: code = {:?} desc = {error}", error.code())
}

pub(super) async fn next(watching: &mut Streaming<WatchResponse>) -> Result<WatchResponse, Status> {
    watching.message().await.map(Option::unwrap)
}

/// etcd 12385, 12615, 11954 and 13577: a watch with an expired token was told `permission denied`, which is final.
/// GHSA-xg4h-6gfc-h4m8: the permission for one key was enough to watch from this key on.
#[tokio::test(start_paused = true)]
async fn refused_watchers_learn_the_reason() {
    let server = start_member(&[]).await;
    let alice = log_in(server.channel(), "alice").await;
    let invalid = Token("abcdefghijklmnop.1".to_owned());

    for (token, reason) in [
        (invalid, EtcdError::InvalidAuthToken),
        (Token(String::new()), EtcdError::UserEmpty),
        (alice.clone(), EtcdError::PermissionDenied),
    ] {
        let response = next(&mut watch(&server, &token, vec![("a", "\0")]).await)
            .await
            .unwrap();
        assert!(
            response.created && response.canceled && response.watch_id == -1,
            "{response:?}"
        );
        assert_eq!(response.cancel_reason, grpc_text(reason));
    }

    // The stream's other watchers continue.
    let mut watching = watch(&server, &alice, vec![("x", ""), ("a", "")]).await;
    assert!(
        next(&mut watching).await.unwrap().canceled && !next(&mut watching).await.unwrap().canceled
    );
    kv(&server, &alice).put(put("a", "1")).await.unwrap();
    assert_eq!(next(&mut watching).await.unwrap().events.len(), 1);
}

/// etcd checks permissions only when a watcher is created, so it would receive events forever.
#[tokio::test(start_paused = true)]
async fn a_watcher_gets_no_event_after_its_permission_was_revoked() {
    let server = start_member(&[]).await;
    let root = log_in(server.channel(), "root").await;
    let alice = log_in(server.channel(), "alice").await;

    let mut watching = watch(&server, &alice, vec![("a", "")]).await;
    let mut other = watch(&server, &root, vec![("a", "")]).await;
    assert!(next(&mut watching).await.unwrap().created && next(&mut other).await.unwrap().created);
    kv(&server, &alice).put(put("a", "1")).await.unwrap();
    assert_eq!(next(&mut watching).await.unwrap().events.len(), 1);

    revoke(&server, &root).await;
    let canceled = next(&mut watching).await.unwrap();
    assert_eq!(
        (canceled.canceled, canceled.cancel_reason),
        (true, grpc_text(EtcdError::PermissionDenied))
    );

    kv(&server, &root).put(put("a", "2")).await.unwrap();
    for _ in 0..2 {
        assert_eq!(next(&mut other).await.unwrap().events.len(), 1);
    }
}

fn lock_request(name: &str) -> LockRequest {
    LockRequest {
        name: name.to_owned().into(),
        lease: 0,
    }
}

/// The lock needs the permissions of the keys in its queue.
#[tokio::test(start_paused = true)]
async fn locks_and_elections_need_permission_for_their_keys() {
    let server = start_member(&[]).await;
    let alice = log_in(server.channel(), "alice").await;

    let mut locks = LockClient::with_interceptor(server.channel(), alice.clone());
    let key = locks
        .lock(lock_request("a"))
        .await
        .unwrap()
        .into_inner()
        .key;
    locks.unlock(UnlockRequest { key }).await.unwrap();

    let mut elections = ElectionClient::with_interceptor(server.channel(), alice);
    for refusal in [
        locks.lock(lock_request("x")).await.map(drop),
        locks
            .unlock(UnlockRequest { key: "x/1".into() })
            .await
            .map(drop),
        elections
            .leader(LeaderRequest { name: "x".into() })
            .await
            .map(drop),
        elections
            .campaign(CampaignRequest {
                name: "x".into(),
                ..Default::default()
            })
            .await
            .map(drop),
    ] {
        assert_eq!(
            refusal.unwrap_err().message(),
            EtcdError::PermissionDenied.text()
        );
    }
}
