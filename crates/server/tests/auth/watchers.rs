//! Watchers and waiting calls outlive their token, but not their user or its permissions.

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{AuthDisableRequest, AuthEnableRequest};
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use stentor_proto::introspectionpb::read_access_request::Range;
use stentor_proto::introspectionpb::{Account, ReadAccessRequest};
use stentor_proto::v3electionpb::LeaderRequest;
use stentor_proto::v3electionpb::election_client::ElectionClient;
use stentor_proto::v3lockpb::lock_client::LockClient;
use stentor_proto::v3lockpb::{LockRequest, UnlockRequest};

use super::{Token, auth, end_streams_of_alice, kv, log_in, revoke, set_password, start_member};
use crate::harness::{TIMEOUT, TestMember, delete, get, put, refused, until};
use crate::watch::client::{Watching, key, metric};

/// Returns a member, and the tokens of `root` and `alice`.
async fn start() -> (TestMember, Token, Token) {
    let server = start_member(&[]).await;
    let root = log_in(server.channel(), "root").await;
    let alice = log_in(server.channel(), "alice").await;
    (server, root, alice)
}

#[tokio::test(start_paused = true)]
async fn a_watcher_outlives_its_password_but_not_its_permission() {
    let (server, root, alice) = start().await;
    let mut watching = Watching::open_as(server.channel(), &alice).await;
    let id = watching.watch(key("a")).await;

    for (password, revision) in [("alice's", 2), ("new", 3)] {
        set_password(server.channel(), &root, "alice", password).await;
        refused(
            kv(&server, &alice).range(get("a")).await,
            EtcdError::InvalidAuthToken,
        );
        watching
            .assert_refused(key("b"), EtcdError::InvalidAuthToken)
            .await;

        kv(&server, &root).put(put("a", "1")).await.unwrap();
        assert_eq!(watching.events(1).await, [(id, revision)]);
    }

    revoke(&server, &root).await;
    let reason = watching.response().await.cancel_reason;
    assert!(
        reason.ends_with(EtcdError::PermissionDenied.text()),
        "{reason}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_watcher_continues_when_authentication_is_disabled_and_enabled_again() {
    let (server, root, alice) = start().await;
    let mut watching = Watching::open_as(server.channel(), &alice).await;
    let permitted = watching.watch(key("a")).await;

    let mut auth = auth(&server, &root);
    auth.auth_disable(AuthDisableRequest {}).await.unwrap();
    let forbidden = watching.watch(key("x")).await;
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();

    let root = log_in(server.channel(), "root").await;
    kv(&server, &root).put(put("x", "secret")).await.unwrap();
    kv(&server, &root).put(put("a", "1")).await.unwrap();
    assert_eq!(watching.events(1).await, [(permitted, 3)]);
    assert!(watching.seen(forbidden).cancel.is_some());
}

#[tokio::test(start_paused = true)]
async fn an_observer_outlives_its_password_but_not_its_permission() {
    let (server, root, alice) = start().await;
    let mut elections = ElectionClient::with_interceptor(server.channel(), alice);
    let election = LeaderRequest { name: "a".into() };
    for candidate in ["a/1", "a/2"] {
        kv(&server, &root).put(put(candidate, "")).await.unwrap();
    }
    let mut leaders = elections
        .observe(election.clone())
        .await
        .unwrap()
        .into_inner();
    leaders.message().await.unwrap();

    set_password(server.channel(), &root, "alice", "new").await;
    refused(
        elections.observe(election).await,
        EtcdError::InvalidAuthToken,
    );
    let resign = delete("a/1");
    kv(&server, &root).delete_range(resign).await.unwrap();
    let leader = leaders.message().await.unwrap().unwrap();
    assert_eq!(leader.kv.unwrap().key, "a/2");

    revoke(&server, &root).await;
    let ended = leaders.message().await.unwrap_err();
    assert_eq!(ended.message(), EtcdError::PermissionDenied.text());
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_waits_for_a_lock_outlives_its_password() {
    let (server, root, alice) = start().await;
    let lock = LockRequest {
        name: "a".into(),
        lease: 0,
    };
    let mut holder = LockClient::with_interceptor(server.channel(), root.clone());
    let key = holder.lock(lock.clone()).await.unwrap().into_inner().key;
    let mut waiter = LockClient::with_interceptor(server.channel(), alice);

    let (acquired, ()) = tokio::join!(waiter.lock(lock), async {
        until(|| metric(&server, "etcd_debugging_mvcc_watcher_total") > 0).await;
        set_password(server.channel(), &root, "alice", "new").await;
        holder
            .unlock(UnlockRequest { key: key.clone() })
            .await
            .unwrap();
    });
    assert_ne!(acquired.unwrap().into_inner().key, key);
}

#[tokio::test(start_paused = true)]
async fn a_change_that_ends_streams_ends_only_the_earlier_ones_of_its_user() {
    let (server, root, alice) = start().await;
    let mut leaked = Watching::open_as(server.channel(), &alice).await;
    leaked.watch(key("a")).await;
    let mut of_root = Watching::open_as(server.channel(), &root).await;
    of_root.watch(key("a")).await;

    end_streams_of_alice(server.channel(), &root).await;
    let alice = log_in(server.channel(), "alice").await;
    let mut later = Watching::open_as(server.channel(), &alice).await;
    later.watch(key("a")).await;
    set_password(server.channel(), &root, "alice", "new").await;

    kv(&server, &root).put(put("a", "secret")).await.unwrap();
    leaked.next().await.unwrap_err();
    for watching in [&mut of_root, &mut later] {
        assert_eq!(watching.events(1).await, [(0, 2)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_that_ends_streams_ends_observers_and_waits_for_locks() {
    let (server, root, alice) = start().await;
    let lock = LockRequest {
        name: "a".into(),
        lease: 0,
    };
    let mut holder = LockClient::with_interceptor(server.channel(), root.clone());
    holder.lock(lock.clone()).await.unwrap();

    let mut elections = ElectionClient::with_interceptor(server.channel(), alice.clone());
    let observing = elections.observe(LeaderRequest { name: "a".into() }).await;
    let mut leaders = observing.unwrap().into_inner();
    leaders.message().await.unwrap();

    let mut waiter = LockClient::with_interceptor(server.channel(), alice);
    let ending = async {
        tokio::join!(waiter.lock(lock), leaders.message(), async {
            until(|| metric(&server, "etcd_debugging_mvcc_watcher_total") >= 3).await;
            end_streams_of_alice(server.channel(), &root).await;
        })
    };
    let (locked, observed, ()) = tokio::time::timeout(TIMEOUT, ending).await.unwrap();
    for ended in [locked.unwrap_err(), observed.unwrap_err()] {
        assert_eq!(ended.message(), EtcdError::InvalidAuthToken.text());
    }
}

/// Asks whether the current user of this name may read some keys.
fn read_access(name: &str, keys: &[&'static str]) -> ReadAccessRequest {
    let ranges = keys.iter().map(|&key| Range {
        key: key.into(),
        ..Range::default()
    });
    ReadAccessRequest {
        account: Some(Account {
            name: name.to_owned(),
            auth_revision: u64::MAX,
        }),
        ranges: ranges.collect(),
    }
}

#[tokio::test(start_paused = true)]
async fn only_readers_of_a_range_learn_who_else_may_read_it() {
    let (server, root, alice) = start().await;
    let mut by_root = IntrospectionClient::with_interceptor(server.channel(), root.clone());
    for (name, permitted) in [("alice", [true, false]), ("nobody", [false, false])] {
        let response = by_root.read_access(read_access(name, &["a", "x"])).await;
        assert_eq!(response.unwrap().into_inner().permitted, permitted);
    }

    for (token, keys, reason) in [
        (alice, &["a", "x"][..], EtcdError::PermissionDenied),
        (Token::default(), &[], EtcdError::UserEmpty),
        (root, &["a"; 129], EtcdError::TooManyOps),
    ] {
        let mut client = IntrospectionClient::with_interceptor(server.channel(), token);
        refused(client.read_access(read_access("root", keys)).await, reason);
    }
}
