//! Authentication in a cluster: tokens and permissions are the same on every member.

use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_proto::EtcdError;
use stentor_proto::authpb::{Permission, permission::Type};
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
};

use crate::auth::{replace_alice, set_password};
use crate::harness::auth::{Calls, Token, log_in, set_up};
use crate::harness::{get, put, refused, until};
use crate::watch::client::{Watching, key};

fn kv(cluster: &TestCluster, member: usize, token: &Token) -> KvClient<Calls> {
    KvClient::with_interceptor(cluster.channel(member), token.clone())
}

/// Other members may not have applied the login or the grant when they receive the request.
#[tokio::test(start_paused = true)]
async fn tokens_and_permissions_apply_on_every_member_at_once() {
    let cluster = TestCluster::start(3, &["--bcrypt-cost=4"]).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    set_up(cluster.channel(leader)).await;
    let root = log_in(cluster.channel(leader), "root").await;
    let mut auth = AuthClient::with_interceptor(cluster.channel(leader), root);

    for round in 0..10 {
        for member in 1..=3 {
            let name = format!("user{round}{member}");
            let user = AuthUserAddRequest {
                password: format!("{name}'s"),
                name: name.clone(),
                ..Default::default()
            };
            auth.user_add(user).await.unwrap();
            let role = AuthUserGrantRoleRequest {
                user: name.clone(),
                role: "app".to_owned(),
            };
            auth.user_grant_role(role).await.unwrap();

            let token = log_in(cluster.channel(member), &name).await;
            for other in [1, 2, 3] {
                kv(&cluster, other, &token)
                    .put(put("a", "1"))
                    .await
                    .unwrap();
            }

            let key = format!("x{name}");
            let perm = Permission {
                perm_type: Type::Write.into(),
                key: key.clone().into(),
                ..Default::default()
            };
            let grant = AuthRoleGrantPermissionRequest {
                name: "app".to_owned(),
                perm: Some(perm),
            };
            auth.role_grant_permission(grant).await.unwrap();
            kv(&cluster, 1 + member % 3, &token)
                .put(put(&key, "1"))
                .await
                .unwrap();
        }
    }
}

/// etcd 14571: a member recovered from a snapshot had the users, but not their permissions.
#[tokio::test(start_paused = true)]
async fn a_member_that_received_the_store_has_the_permissions() {
    let flags = [
        "--bcrypt-cost=4",
        "--snapshot-count=5",
        "--snapshot-catchup-entries=5",
    ];
    let cluster = TestCluster::start(3, &flags).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let lagging = leader % 3 + 1;
    let others = cluster.others(lagging);

    cluster.network.set_reachable(lagging, &others, false);
    let applied = cluster.member(lagging).node.view().applied().index;
    set_up(cluster.channel(leader)).await;
    let alice = log_in(cluster.channel(leader), "alice").await;
    until(|| cluster.member(leader).node.leadership.log_start() > applied).await;
    cluster.network.set_reachable(lagging, &others, true);
    cluster.until_caught_up(lagging, leader).await;

    // The lagging member has not seen the login, whose entry is gone. The client logs in again.
    refused(
        kv(&cluster, lagging, &alice).range(get("a")).await,
        EtcdError::InvalidAuthToken,
    );

    let alice = log_in(cluster.channel(lagging), "alice").await;
    kv(&cluster, lagging, &alice).range(get("a")).await.unwrap();
    refused(
        kv(&cluster, lagging, &alice).range(get("x")).await,
        EtcdError::PermissionDenied,
    );
}

#[tokio::test(start_paused = true)]
async fn a_member_that_received_the_store_tells_a_new_password_from_a_new_user() {
    let flags = [
        "--bcrypt-cost=4",
        "--snapshot-count=5",
        "--snapshot-catchup-entries=5",
    ];
    let cluster = TestCluster::start(3, &flags).await;
    let leader = cluster.until_leader(&[1, 2, 3]).await;
    let lagging = leader % 3 + 1;
    let others = cluster.others(lagging);
    set_up(cluster.channel(leader)).await;

    let root = log_in(cluster.channel(lagging), "root").await;
    let mut of_root = Watching::open_as(cluster.channel(lagging), &root).await;
    let id = of_root.watch(key("a")).await;
    let alice = log_in(cluster.channel(lagging), "alice").await;
    let mut of_alice = Watching::open_as(cluster.channel(lagging), &alice).await;
    of_alice.watch(key("a")).await;

    cluster.network.set_reachable(lagging, &others, false);
    let has = cluster.member(lagging).node.view().applied().index;
    replace_alice(cluster.channel(leader), &root).await;
    for _ in 0..10 {
        kv(&cluster, leader, &root)
            .put(put("a", "secret"))
            .await
            .unwrap();
    }
    set_password(cluster.channel(leader), &root, "root", "new").await;
    until(|| cluster.member(leader).node.leadership.log_start() > has + 1).await;
    cluster.network.set_reachable(lagging, &others, true);

    of_root.until_revision(id, 11).await;
    let ended = of_alice.next().await.unwrap_err();
    assert!(ended.message().contains("log in again"), "{ended}");
}
