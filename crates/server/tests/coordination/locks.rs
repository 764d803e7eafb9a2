//! The Lock service: order, ownership and release of locks.

use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::LeaseTimeToLiveRequest;
use stentor_proto::v3lockpb::lock_client::LockClient;
use stentor_proto::v3lockpb::{LockRequest, UnlockRequest};

use super::{lock, pairs, queue, revoke, settle, unknown, unlock, wait_for_lock};
use crate::harness::{TestMember, put_with_lease, revision};

#[tokio::test(start_paused = true)]
async fn a_lock_is_a_key_with_the_id_of_its_lease() {
    let server = TestMember::start(&[]).await;
    for (lease, key) in [(0x7f, "l/7f"), (-0x7f, "m/-7f"), (1, "/1"), (2, "a/b/2")] {
        server.grant(lease, 60).await;
        let name = key.rsplit_once('/').unwrap().0;
        let request = LockRequest {
            name: name.to_owned().into(),
            lease,
        };
        let response = LockClient::new(server.channel())
            .lock(request)
            .await
            .unwrap()
            .into_inner();

        assert_eq!(
            (&response.key[..], revision(response.header)),
            (key.as_bytes(), server.revision())
        );
        let [pair] = &pairs(&server, name)[..] else {
            panic!("{key} is alone")
        };
        assert_eq!(
            (pair.lease, &pair.value[..], pair.version),
            (lease, &b""[..], 1)
        );
    }
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_lease_locks_again_what_it_holds() {
    let server = TestMember::start(&[]).await;
    server.grant(7, 60).await;
    assert_eq!(lock(server.channel(), "l", 7).await.unwrap(), "l/7");
    let created = pairs(&server, "l")[0].create_revision;
    assert_eq!(lock(server.channel(), "l", 7).await.unwrap(), "l/7");
    assert_eq!(pairs(&server, "l")[0].create_revision, created);
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn callers_hold_a_lock_one_after_another() {
    let server = TestMember::start(&[]).await;
    for lease in 1..=4 {
        server.grant(lease, 3600).await;
    }

    let first = lock(server.channel(), "l", 1).await.unwrap();
    let second = wait_for_lock(&server, "l", 2).await;
    // Clients without this service write the same keys themselves.
    server.kv().put(put_with_lease("l/3", "", 3)).await.unwrap();
    let fourth = wait_for_lock(&server, "l", 4).await;
    assert_eq!(queue(&server, "l"), ["l/1", "l/2", "l/3", "l/4"]);
    settle().await;
    assert!(!second.is_finished());

    unlock(&server, &first).await;
    assert_eq!(second.await.unwrap().unwrap(), "l/2");

    unlock(&server, "l/2").await;
    settle().await;
    assert!(!fourth.is_finished(), "l/3 holds the lock");

    revoke(&server, 3).await;
    assert_eq!(fourth.await.unwrap().unwrap(), "l/4");
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn callers_move_up_when_another_one_gives_up() {
    let server = TestMember::start(&[]).await;
    for lease in 1..=3 {
        server.grant(lease, 3600).await;
    }
    lock(server.channel(), "l", 1).await.unwrap();
    let second = wait_for_lock(&server, "l", 2).await;
    let third = wait_for_lock(&server, "l", 3).await;
    second.abort();
    settle().await;
    assert_eq!(queue(&server, "l"), ["l/1", "l/3"]);
    assert!(!third.is_finished());
    unlock(&server, "l/1").await;
    assert_eq!(third.await.unwrap().unwrap(), "l/3");
    server.stop().await;
}

/// etcd tells it only when the turn of the caller comes.
#[tokio::test(start_paused = true)]
async fn a_waiting_caller_learns_at_once_that_its_lease_has_expired() {
    let server = TestMember::start(&[]).await;
    server.grant(1, 3600).await;
    lock(server.channel(), "l", 1).await.unwrap();
    for ends in [true, false] {
        server.grant(2, 5).await;
        let waiting = wait_for_lock(&server, "l", 2).await;
        if ends {
            revoke(&server, 2).await;
        }
        unknown(waiting.await.unwrap(), "mutex: session is expired");
        assert_eq!(queue(&server, "l"), ["l/1"]);
    }
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_caller_without_a_lease_gets_one_of_a_minute() {
    let server = TestMember::start(&[]).await;
    server.grant(1, 3600).await;
    lock(server.channel(), "l", 1).await.unwrap();
    let waiting = wait_for_lock(&server, "l", 0).await;

    // etcd lets the lease expire while the caller waits.
    tokio::time::sleep(Duration::from_secs(600)).await;
    unlock(&server, "l/1").await;
    let key = waiting.await.unwrap().unwrap();

    let id = i64::from_str_radix(key.strip_prefix("l/").unwrap(), 16).unwrap();
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let lease = server
        .lease()
        .lease_time_to_live(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (lease.granted_ttl, lease.ttl >= 59),
        (60, true),
        "{lease:?}"
    );

    // The lease is not renewed from now on.
    tokio::time::sleep(Duration::from_secs(62)).await;
    assert!(queue(&server, "l").is_empty());
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn refusals_have_the_texts_of_etcd() {
    let server = TestMember::start(&[]).await;
    unknown(
        lock(server.channel(), "l", 99).await,
        EtcdError::LeaseNotFound.text(),
    );
    let mut client = LockClient::new(server.channel());
    unknown(
        client.unlock(UnlockRequest::default()).await,
        EtcdError::EmptyKey.text(),
    );

    // As in etcd, unlocking a missing key is no error.
    client
        .unlock(UnlockRequest {
            key: "missing".into(),
        })
        .await
        .unwrap();
    assert_eq!(server.revision(), 1);
    server.stop().await;
}

async fn events_sent(server: &TestMember) -> i64 {
    let metrics = server.http("/metrics").await;
    let line = metrics
        .lines()
        .find_map(|line| line.strip_prefix("etcd_debugging_mvcc_events_total "));
    line.unwrap().trim().parse::<i64>().unwrap()
}

/// A release must not wake all callers: each one waits only for the key before its own.
#[tokio::test(start_paused = true)]
async fn a_release_wakes_only_the_next_of_a_thousand_callers() {
    const CALLERS: i64 = 1000;

    let server = TestMember::start(&[]).await;
    let channel = server.channel();
    for lease in 1..=CALLERS {
        server.grant(lease, 1 << 20).await;
    }

    let mut waiting = tokio::task::JoinSet::new();
    for lease in 1..=CALLERS {
        waiting.spawn(lock(channel.clone(), "l", lease));
    }
    let mut holder = waiting.join_next().await.unwrap().unwrap().unwrap();
    settle().await;
    assert_eq!(queue(&server, "l").len(), CALLERS as usize);

    let before = events_sent(&server).await;
    for _ in 1..CALLERS {
        assert_eq!(queue(&server, "l")[0], holder);
        unlock(&server, &holder).await;
        holder = waiting.join_next().await.unwrap().unwrap().unwrap();
    }
    assert_eq!(events_sent(&server).await - before, CALLERS - 1);
    server.stop().await;
}
