//! Permissions: the source decides what a client may read from the copy.

use std::time::Duration;

use stentor_harness::network::Mode;
use stentor_proto::EtcdError;
use stentor_proto::authpb::Permission;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthUserDeleteRequest, Compare, DefragmentRequest,
    RangeRequest, TxnRequest,
};
use stentor_proto::introspectionpb::clients_request::Order;

use super::{CLUSTER, Pair, RELAY, member};
use crate::auth::long_reads::{LongReads, fill};
use crate::auth::{end_streams_of_alice, replace_alice, revoke, set_password};
use crate::clients::clients;
use crate::harness::auth::{Token, log_in, set_up};
use crate::harness::{TestMember, compact_at, get, put, refused, revision, serializable};
use crate::watch::client::{Watching, key};

/// Starts a relay of a cluster in which `alice` may access the keys from `a` to `c`.
async fn pair() -> Pair {
    let source = TestMember::start(&["--bcrypt-cost=4", CLUSTER, "--member-id=0xa1"]).await;
    set_up(source.channel()).await;
    Pair::relay(source, |client| client.credentials("root", "root's")).await
}

/// Starts a relay of a cluster that has no authentication yet.
async fn open_pair() -> Pair {
    let source = TestMember::start(&["--bcrypt-cost=4", CLUSTER]).await;
    Pair::relay(source, |client| client.credentials("root", "root's")).await
}

async fn watch_as_alice(relay: &TestMember) -> Watching {
    let alice = log_in(relay.channel(), "alice").await;
    Watching::open_as(relay.channel(), &alice).await
}

/// Writes a key at the source.
async fn put_as(pair: &Pair, token: &Token, key: &str) {
    KvClient::with_interceptor(pair.source.channel(), token.clone())
        .put(put(key, "secret"))
        .await
        .unwrap();
}

/// Lets `alice` read the key `x` too.
async fn grant_x(source: &TestMember, root: &Token) {
    let grant = AuthRoleGrantPermissionRequest {
        name: "app".to_owned(),
        perm: Some(Permission {
            key: "x".into(),
            ..Permission::default()
        }),
    };
    let mut auth = AuthClient::with_interceptor(source.channel(), root.clone());
    auth.role_grant_permission(grant).await.unwrap();
}

/// Checks that the next thing on a stream is the refusal of a watcher, or the end.
async fn is_cut_off(watching: &mut Watching) {
    if let Ok(response) = watching.next().await {
        assert!(
            response.canceled && response.events.is_empty(),
            "{response:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn reads_need_the_permissions_of_the_source() {
    let pair = pair().await;
    let alice = log_in(pair.relay.channel(), "alice").await;
    let mut kv = KvClient::with_interceptor(pair.relay.channel(), alice);
    kv.put(put("a", "1")).await.unwrap();
    refused(kv.put(put("x", "1")).await, EtcdError::PermissionDenied);

    for serializable in [false, true] {
        let allowed = RangeRequest {
            serializable,
            ..get("a")
        };
        let forbidden = RangeRequest {
            serializable,
            ..get("x")
        };
        let response = kv.range(allowed.clone()).await.unwrap().into_inner();
        assert_eq!((response.kvs.len(), member(response.header)), (1, RELAY));
        refused(kv.range(forbidden).await, EtcdError::PermissionDenied);
        let beyond = RangeRequest {
            range_end: "d".into(),
            ..allowed.clone()
        };
        refused(kv.range(beyond).await, EtcdError::PermissionDenied);

        for (token, refusal) in [
            ("", EtcdError::UserEmpty),
            ("wrong", EtcdError::InvalidAuthToken),
        ] {
            let mut kv = KvClient::with_interceptor(pair.relay.channel(), Token(token.to_owned()));
            refused(kv.range(allowed.clone()).await, refusal);
        }
    }

    // A comparison reveals the value too.
    let compare = vec![Compare {
        key: "x".into(),
        ..Compare::default()
    }];
    let comparing = TxnRequest {
        compare,
        ..TxnRequest::default()
    };
    refused(kv.txn(comparing).await, EtcdError::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn long_reads_outlive_their_token_but_not_their_permission() {
    let pair = pair().await;
    let root = log_in(pair.relay.channel(), "root").await;
    // Changes that go through the relay are in force there when they return.
    fill(&pair.relay, &root).await;

    let reads = LongReads::begin(&pair.relay).await;
    set_password(pair.relay.channel(), &root, "alice", "alice's").await;
    reads.assert_complete().await;

    let reads = LongReads::begin(&pair.relay).await;
    revoke(&pair.relay, &root).await;
    reads.assert_stopped().await;
}

#[tokio::test(start_paused = true)]
async fn a_relay_names_the_users_of_its_own_clients() {
    let pair = pair().await;
    let root = log_in(pair.relay.channel(), "root").await;
    let alice = log_in(pair.relay.channel(), "alice").await;
    let mut kv = KvClient::with_interceptor(pair.relay.channel(), alice);
    for _ in 0..20 {
        kv.range(get("a")).await.unwrap();
    }

    let response = clients(pair.relay.channel(), &root, Order::Calls).await;
    assert_eq!(response.rows[0].user, "alice");
    assert!(response.coverage.unwrap().is_relay);
}

#[tokio::test(start_paused = true)]
async fn watchers_are_refused_one_by_one() {
    let pair = pair().await;
    let mut watching = watch_as_alice(&pair.relay).await;

    for name in ["a", "x", "b"] {
        watching.create(key(name));
    }
    let responses = [
        watching.response().await,
        watching.response().await,
        watching.response().await,
    ];
    assert_eq!(
        responses
            .each_ref()
            .map(|response| (response.watch_id, response.canceled)),
        [(0, false), (-1, true), (1, false)]
    );
    assert!(
        responses[1]
            .cancel_reason
            .ends_with(EtcdError::PermissionDenied.text()),
        "{:?}",
        responses[1]
    );

    let root = log_in(pair.source.channel(), "root").await;
    KvClient::with_interceptor(pair.source.channel(), root)
        .put(put("b", "1"))
        .await
        .unwrap();
    assert_eq!(watching.events(1).await[0].0, 1);
}

#[tokio::test(start_paused = true)]
async fn administrators_of_the_source_administer_the_relay() {
    let pair = pair().await;
    for (name, is_permitted) in [("alice", false), ("root", true)] {
        let token = log_in(pair.relay.channel(), name).await;
        let mut maintenance = MaintenanceClient::with_interceptor(pair.relay.channel(), token);
        let result = maintenance.defragment(DefragmentRequest {}).await;
        if is_permitted {
            drop(result.unwrap())
        } else {
            refused(result, EtcdError::PermissionDenied)
        }
    }
}

/// Lets simulated time pass until the relay has checked for changed permissions.
async fn permissions_are_checked() {
    tokio::time::sleep(Duration::from_secs(2)).await;
}

#[tokio::test(start_paused = true)]
async fn a_revoked_permission_ends_only_its_watchers() {
    let pair = pair().await;
    let root = log_in(pair.source.channel(), "root").await;
    grant_x(&pair.source, &root).await;
    let mut watching = watch_as_alice(&pair.relay).await;
    let revoked = watching.watch(key("a")).await;
    let kept = watching.watch(key("x")).await;
    permissions_are_checked().await;
    watching.settle().await;

    revoke(&pair.source, &root).await;
    permissions_are_checked().await;
    let mut kv = KvClient::with_interceptor(pair.source.channel(), root);
    kv.put(put("a", "secret")).await.unwrap();
    kv.put(put("x", "1")).await.unwrap();

    assert_eq!(watching.events(1).await, [(kept, 3)]);
    let cancel = watching.seen(revoked).cancel.as_ref().unwrap();
    assert!(
        cancel
            .cancel_reason
            .ends_with(EtcdError::PermissionDenied.text()),
        "{cancel:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn enabling_authentication_ends_anonymous_watchers() {
    let pair = open_pair().await;
    let mut watching = Watching::open(pair.relay.channel()).await;
    watching.watch(key("a")).await;

    set_up(pair.source.channel()).await;
    permissions_are_checked().await;
    let root = log_in(pair.source.channel(), "root").await;
    KvClient::with_interceptor(pair.source.channel(), root)
        .put(put("a", "secret"))
        .await
        .unwrap();

    let end = watching.next().await.unwrap_err();
    assert!(end.message().contains("log in again"));

    let mut watching = Watching::open(pair.relay.channel()).await;
    watching.create(key("a"));
    let refusal = watching.response().await;
    assert!(refusal.cancel_reason.ends_with(EtcdError::UserEmpty.text()));
    refused(
        pair.relay.kv().range(serializable("a")).await,
        EtcdError::UserEmpty,
    );
}

#[tokio::test(start_paused = true)]
async fn enabling_authentication_at_the_source_applies_to_the_next_call() {
    enum FirstCall {
        AnonymousRead,
        ForbiddenRead,
        Defragment,
        AnonymousWatch,
        ForbiddenWatch,
    }

    // Each call gets a new relay, since a relay notices the change at its first call.
    for call in [
        FirstCall::AnonymousRead,
        FirstCall::ForbiddenRead,
        FirstCall::Defragment,
        FirstCall::AnonymousWatch,
        FirstCall::ForbiddenWatch,
    ] {
        let pair = open_pair().await;
        pair.source.put("x", "secret").await;
        pair.caught_up().await;
        set_up(pair.source.channel()).await;

        match call {
            FirstCall::AnonymousRead => refused(
                pair.relay.kv().range(serializable("x")).await,
                EtcdError::UserEmpty,
            ),
            FirstCall::ForbiddenRead => {
                let alice = log_in(pair.source.channel(), "alice").await;
                let mut kv = KvClient::with_interceptor(pair.relay.channel(), alice);
                refused(
                    kv.range(serializable("x")).await,
                    EtcdError::PermissionDenied,
                );
            }
            FirstCall::Defragment => refused(
                pair.relay
                    .maintenance()
                    .defragment(DefragmentRequest {})
                    .await,
                EtcdError::UserEmpty,
            ),
            FirstCall::AnonymousWatch => {
                let mut watching = Watching::open(pair.relay.channel()).await;
                watching.create(key("x"));
                is_cut_off(&mut watching).await;
            }
            FirstCall::ForbiddenWatch => {
                let mut watching = watch_as_alice(&pair.relay).await;
                watching.create(key("x"));
                is_cut_off(&mut watching).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_second_level_checks_permissions_at_once_too() {
    let first = open_pair().await;
    let second = Pair::relay(first.relay, |client| client.credentials("root", "root's")).await;
    set_up(first.source.channel()).await;
    refused(
        second.relay.kv().range(serializable("x")).await,
        EtcdError::UserEmpty,
    );
    let mut watching = watch_as_alice(&second.relay).await;
    watching.watch(key("a")).await;
    let root = log_in(first.source.channel(), "root").await;
    revoke(&second.relay, &root).await;
    KvClient::with_interceptor(first.source.channel(), root)
        .put(put("a", "secret"))
        .await
        .unwrap();
    is_cut_off(&mut watching).await;
}

#[tokio::test(start_paused = true)]
async fn a_change_through_the_relay_applies_to_running_watches_before_it_returns() {
    let open = open_pair().await;
    let mut watching = Watching::open(open.relay.channel()).await;
    watching.watch(key("a")).await;
    set_up(open.relay.channel()).await;
    put_as(&open, &log_in(open.source.channel(), "root").await, "a").await;
    is_cut_off(&mut watching).await;

    for change in 0..3 {
        let pair = pair().await;
        let root = log_in(pair.source.channel(), "root").await;
        let mut watching = watch_as_alice(&pair.relay).await;
        watching.watch(key("a")).await;
        let mut auth = AuthClient::with_interceptor(pair.relay.channel(), root.clone());
        let name = "alice".to_owned();
        match change {
            0 => revoke(&pair.relay, &root).await,
            1 => drop(
                auth.user_delete(AuthUserDeleteRequest { name })
                    .await
                    .unwrap(),
            ),
            _ => replace_alice(pair.relay.channel(), &root).await,
        }
        put_as(&pair, &root, "a").await;
        is_cut_off(&mut watching).await;
    }
}

#[tokio::test(start_paused = true)]
async fn changes_that_were_made_while_the_source_was_lost_wait_for_a_check() {
    let pair = pair().await;
    let root = log_in(pair.source.channel(), "root").await;
    let mut watching = watch_as_alice(&pair.relay).await;
    watching.watch(key("a")).await;
    permissions_are_checked().await;
    watching.settle().await;
    // The connection of the copy stays open, so the event is the first thing to arrive.
    pair.link.set(Mode::Held);
    revoke(&pair.source, &root).await;
    put_as(&pair, &root, "a").await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    pair.link.set(Mode::Slow(Duration::from_millis(100)));
    is_cut_off(&mut watching).await;
}

#[tokio::test(start_paused = true)]
async fn new_watchers_share_a_question_but_not_its_refusal() {
    let pair = pair().await;
    let mut watching = watch_as_alice(&pair.relay).await;
    permissions_are_checked().await;

    pair.link.set(Mode::Slow(Duration::from_millis(50)));
    let begun = tokio::time::Instant::now();
    for n in 0..200 {
        watching.create(key(format!("a{n}")));
    }
    for _ in 0..200 {
        assert!(!watching.response().await.canceled);
    }
    assert!(
        begun.elapsed() < Duration::from_secs(1),
        "{:?}",
        begun.elapsed()
    );

    for name in ["a", "x", "b"] {
        watching.create(key(name));
    }
    for is_refused in [false, true, false] {
        assert_eq!(watching.response().await.canceled, is_refused);
    }
}

#[tokio::test(start_paused = true)]
async fn without_the_source_a_token_permits_nothing() {
    let pair = open_pair().await;
    pair.link.set(Mode::Down);
    let mut kv = KvClient::with_interceptor(pair.relay.channel(), Token("unknown".to_owned()));
    refused(kv.range(serializable("x")).await, EtcdError::NoLeader);
    pair.relay.kv().range(serializable("x")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn watchers_on_both_levels_outlive_their_password_but_not_their_permission() {
    let first = pair().await;
    let root = log_in(first.source.channel(), "root").await;
    let mut kv = KvClient::with_interceptor(first.source.channel(), root.clone());
    grant_x(&first.source, &root).await;
    let second = Pair::relay(first.relay, |client| client.credentials("root", "root's")).await;
    let mut streams = [
        watch_as_alice(&second.source).await,
        watch_as_alice(&second.relay).await,
    ];
    for watching in &mut streams {
        watching.watch(key("a")).await;
        watching.watch(key("x")).await;
    }

    set_password(second.relay.channel(), &root, "alice", "new").await;
    kv.put(put("a", "1")).await.unwrap();
    for watching in &mut streams {
        assert_eq!(watching.events(1).await, [(0, 2)]);
        watching
            .assert_refused(key("b"), EtcdError::InvalidAuthToken)
            .await;
    }

    revoke(&second.relay, &root).await;
    kv.put(put("a", "secret")).await.unwrap();
    kv.put(put("x", "1")).await.unwrap();
    for watching in &mut streams {
        assert_eq!(watching.events(1).await, [(1, 4)]);
        assert!(watching.seen(0).cancel.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_that_ends_streams_ends_idle_ones_on_both_levels() {
    let first = pair().await;
    let root = log_in(first.source.channel(), "root").await;
    let second = Pair::relay(first.relay, |client| client.credentials("root", "root's")).await;
    let mut streams = [
        watch_as_alice(&second.source).await,
        watch_as_alice(&second.relay).await,
    ];
    for watching in &mut streams {
        watching.watch(key("a")).await;
    }
    permissions_are_checked().await;

    // A later change that keeps streams must not hide the first one.
    end_streams_of_alice(first.source.channel(), &root).await;
    set_password(first.source.channel(), &root, "alice", "new").await;
    for watching in &mut streams {
        watching.next().await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_cannot_log_in_ends_the_streams_of_invalid_tokens() {
    let pair = pair().await;
    let root = log_in(pair.source.channel(), "root").await;
    let alice = log_in(pair.source.channel(), "alice").await;
    let mut watching = Watching::open_as(pair.relay.channel(), &root).await;
    watching.watch(key("a")).await;

    set_password(pair.relay.channel(), &root, "root", "new").await;
    put_as(&pair, &alice, "a").await;
    assert_eq!(
        watching.next().await.unwrap_err().code(),
        tonic::Code::Unavailable
    );
}

/// Opens a stream with a watcher of `a`, and waits until its token has expired.
async fn watch_with_expired_token() -> (Pair, Watching, i64) {
    let source = TestMember::start(&["--bcrypt-cost=4", "--auth-token-ttl=10", CLUSTER]).await;
    set_up(source.channel()).await;
    let pair = Pair::relay(source, |client| client.credentials("root", "root's")).await;
    let mut watching = watch_as_alice(&pair.relay).await;
    let id = watching.watch(key("a")).await;
    // The clock is paused, so this takes no real time.
    tokio::time::sleep(Duration::from_secs(30)).await;
    (pair, watching, id)
}

#[tokio::test(start_paused = true)]
async fn an_expired_token_does_not_end_a_watch() {
    let (pair, mut watching, id) = watch_with_expired_token().await;
    let root = log_in(pair.source.channel(), "root").await;
    grant_x(&pair.source, &root).await;
    permissions_are_checked().await;
    KvClient::with_interceptor(pair.source.channel(), root)
        .put(put("a", "1"))
        .await
        .unwrap();
    assert_eq!(watching.events(1).await, [(id, 2)]);
}

/// The watcher has missed nothing, but could not resume after its last event.
#[tokio::test(start_paused = true)]
async fn a_stream_that_needs_a_new_token_reports_the_position_of_a_watcher_behind_a_compaction() {
    for is_compacted in [false, true] {
        let (pair, mut watching, id) = watch_with_expired_token().await;
        let root = log_in(pair.source.channel(), "root").await;
        let mut kv = KvClient::with_interceptor(pair.relay.channel(), root.clone());
        for _ in 0..3 {
            kv.put(put("other", "")).await.unwrap();
        }
        if is_compacted {
            kv.compact(compact_at(4)).await.unwrap();
        }

        revoke(&pair.source, &root).await;
        permissions_are_checked().await;
        kv.put(put("a", "secret")).await.unwrap();

        if is_compacted {
            let notification = watching.unchecked_response().await;
            assert_eq!(
                (notification.watch_id, revision(notification.header)),
                (id, 4)
            );
            assert!(
                notification.events.is_empty() && !notification.canceled,
                "{notification:?}"
            );
        }
        assert_eq!(
            watching.next().await.unwrap_err().code(),
            tonic::Code::Unavailable
        );
    }
}
