use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prost::Message as _;
use stentor_client::admin::{AlarmKind, Backup, Member, MemberId};
use stentor_client::{Client, ErrorKind, Lease, Result, Revision};
use stentor_proto::etcdserverpb::SnapshotResponse;
use tokio::time::Instant;

use crate::harness::{TestServer, failed, soon};
use crate::transport::scripted::{self, End};

#[tokio::test(start_paused = true)]
async fn status_describes_the_member() {
    let server = TestServer::start().await;
    let client = server.client();
    let written = client.put("/a", "1").await.unwrap();
    let member = client.member("pipe:1").unwrap();
    let status = member.status().await.unwrap();
    assert_eq!(status.revision, written);
    assert_eq!(status.leader, Some(status.member));
    assert!(status.cluster != 0 && !status.is_learner && status.errors.is_empty());
    assert!(status.version.starts_with("3."), "{}", status.version);
    assert!(status.db_size >= status.db_size_in_use && status.downgrading_to.is_none());
    assert_eq!(
        client.member("nonsense").unwrap_err().kind(),
        ErrorKind::InvalidEndpoint
    );

    member.defragment().await.unwrap();
    member.move_leader(status.member).await.unwrap();
    failed(member.move_leader(MemberId::new(1)).await, ErrorKind::Other);
}

#[tokio::test(start_paused = true)]
async fn hashes_are_computed_at_a_revision() {
    let server = TestServer::start().await;
    let client = server.client();
    let member = client.member("pipe:1").unwrap();

    let first = client.put("/a", "1").await.unwrap();
    let hash = member.hash_kv(Revision::ZERO).await.unwrap();
    assert_eq!((hash.revision, hash.compacted), (first, None));

    let second = client.put("/a", "2").await.unwrap();
    assert_eq!(
        member.hash_kv(first).await.unwrap(),
        hash,
        "history does not change"
    );
    assert_ne!(member.hash_kv(second).await.unwrap().hash, hash.hash);

    client.compact(second).await.unwrap();
    assert_eq!(
        member.hash_kv(second).await.unwrap().compacted,
        Some(second)
    );
    failed(member.hash_kv(first).await, ErrorKind::Compacted);
    failed(
        member.hash_kv(second.next()).await,
        ErrorKind::FutureRevision,
    );
}

#[tokio::test(start_paused = true)]
async fn incomplete_snapshots_end_with_an_error() {
    let server = TestServer::start().await;
    let client = server.client();
    client
        .put_all((0..40).map(|n| (format!("/{n}"), vec![b'x'; 32 << 10])))
        .await
        .unwrap();
    let member = client.member("pipe:1").unwrap();
    let mut snapshot = member.snapshot().await.unwrap();
    let mut bytes = 0;
    while let Some(chunk) = snapshot.next().await {
        bytes += chunk.unwrap().len();
    }
    // Restore tools expect that the store is a multiple of 512 bytes, followed by the hash.
    assert!(bytes > 1 << 20 && bytes % 512 == 32, "{bytes}");
    assert_eq!(snapshot.remaining(), Some(0));
    assert!(snapshot.next().await.is_none());

    let mut broken = member.snapshot().await.unwrap();
    broken.next().await.unwrap().unwrap();
    server.network.cut();
    let error = loop {
        // Data received before the failure is delivered first.
        match broken.next().await {
            Some(Ok(_)) => {}
            Some(Err(error)) => break error,
            None => panic!("it is not whole"),
        }
    };
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(broken.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn snapshots_with_a_wrong_hash_end_with_an_error() {
    let bytes = Arc::new(Mutex::new(Vec::new()));
    let sent = bytes.clone();
    let client = scripted::client(move |asked| {
        assert!(asked.path.ends_with("/Snapshot"), "{}", asked.path);
        let blob = sent.lock().unwrap().clone().into();
        Ok(SnapshotResponse {
            blob,
            remaining_bytes: 0,
            ..SnapshotResponse::default()
        }
        .encode_to_vec())
    });
    let member = client.build().unwrap().member("a:1").unwrap();

    // Reads a snapshot with a valid checksum.
    let server = TestServer::start().await;
    server.put("/a", "1").await;
    let mut snapshot = server
        .client()
        .member("pipe:1")
        .unwrap()
        .snapshot()
        .await
        .unwrap();
    while let Some(chunk) = snapshot.next().await {
        bytes.lock().unwrap().extend_from_slice(&chunk.unwrap());
    }

    let download = async || {
        let mut snapshot = member.snapshot().await.unwrap();
        let chunk = snapshot.next().await.unwrap().unwrap();
        assert_eq!(chunk, *bytes.lock().unwrap());
        let end = snapshot.next().await;
        assert!(snapshot.next().await.is_none());
        end
    };
    assert!(download().await.is_none());

    bytes.lock().unwrap()[100] ^= 1;
    let error = download().await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Protocol, "{error}");
    assert!(error.to_string().contains("SHA-256"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn unreachable_members_are_reported_within_the_call_timeout() {
    let server = TestServer::start().await;
    let member = server.client().member("pipe:1").unwrap();
    server.network.refuse_connections(true);
    let begun = Instant::now();
    failed(member.status().await, ErrorKind::Unavailable);
    assert!(begun.elapsed() <= Duration::from_secs(5));
    // The member is contacted even if earlier calls failed.
    server.network.refuse_connections(false);
    member.status().await.unwrap();
}

/// Calls without a time limit.
#[derive(Clone, Copy, Debug)]
enum Endless {
    Snapshot,
    Hash,
    Defragment,
    Compact,
}

impl Endless {
    const ALL: [Endless; 4] = [
        Endless::Snapshot,
        Endless::Hash,
        Endless::Defragment,
        Endless::Compact,
    ];

    async fn call(self, client: &Client, member: &Member) -> Result<()> {
        match self {
            Endless::Snapshot => member.snapshot().await.map(drop),
            Endless::Hash => member.hash_kv(Revision::ZERO).await.map(drop),
            Endless::Defragment => member.defragment().await,
            Endless::Compact => client.compact(Revision::new(1).unwrap()).physical().await,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unlimited_calls_fail_if_no_member_is_reachable() {
    for (call, refused) in Endless::ALL
        .into_iter()
        .flat_map(|call| [(call, true), (call, false)])
    {
        let server = TestServer::start().await;
        let network = server.network.clone();
        let silent = Arc::new(AtomicBool::new(false));
        let is_silent = silent.clone();
        let client = Client::builder(["a:1"]).connector(move |_| {
            let dialled = network.dial();
            let silent = is_silent.load(Ordering::Relaxed);
            async move {
                if silent {
                    std::future::pending().await
                } else {
                    dialled
                }
            }
        });
        let client = client.build().unwrap();
        let member = client.member("a:1").unwrap();
        soon(call.call(&client, &member)).await.unwrap();

        server.network.refuse_connections(refused);
        silent.store(!refused, Ordering::Relaxed);
        server.network.cut();
        // Lets the client notice the closed connection. Otherwise it would be reopened within the next call.
        tokio::time::sleep(Duration::from_millis(1)).await;

        let begun = Instant::now();
        // Tests both an open connection and a new handle without one.
        for member in [member, client.member("a:1").unwrap()] {
            let error = soon(call.call(&client, &member)).await.unwrap_err();
            assert!(error.is_retryable(), "{call:?}: {error}");
        }
        assert!(
            begun.elapsed() <= 2 * Duration::from_secs(5),
            "{call:?}: {:?}",
            begun.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn unlimited_calls_wait_for_their_response() {
    let client = scripted::client(|_| Err(End::Never)).build().unwrap();
    let member = client.member("a:1").unwrap();
    for call in Endless::ALL {
        let returned = tokio::time::timeout(Duration::from_secs(3600), call.call(&client, &member));
        assert!(returned.await.is_err(), "{call:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn alarms_can_be_listed_and_disarmed() {
    let server = TestServer::with_flags(&["--quota-backend-bytes", "100000"]).await;
    let client = server.client();
    assert_eq!(client.alarm_list().await.unwrap(), []);

    let filled = async {
        loop {
            if let Err(error) = client.put("/a", vec![b'x'; 30_000]).await {
                break error;
            }
        }
    };
    let error = tokio::time::timeout(Duration::from_secs(60), filled)
        .await
        .unwrap();
    assert_eq!(error.kind(), ErrorKind::NoSpace);

    let alarms = client.alarm_list().await.unwrap();
    assert_eq!(
        alarms.iter().map(|alarm| alarm.kind).collect::<Vec<_>>(),
        [AlarmKind::NoSpace]
    );
    assert_eq!(client.alarm_disarm(alarms[0]).await.unwrap(), alarms);
    assert_eq!(client.alarm_list().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn members_are_listed() {
    let server = TestServer::with_flags(&["--name", "alone"]).await;
    let client = server.client();
    let members = client.member_list().await.unwrap();
    assert_eq!(members, client.member_list().serializable().await.unwrap());

    let [member] = &members[..] else {
        panic!("{members:?}")
    };
    assert_eq!((member.name.as_str(), member.is_learner), ("alone", false));
    assert!(
        member
            .client_urls
            .iter()
            .all(|url| url.starts_with("http://"))
            && !member.client_urls.is_empty()
    );
    let status = client.member("pipe:1").unwrap().status().await.unwrap();
    assert_eq!(member.id, status.member);

    // A learner that never starts doesn't affect the voter.
    let added = client
        .member_add(["http://127.0.0.1:3380"])
        .learner()
        .await
        .unwrap();
    assert!(
        added.member.is_learner && added.members.len() == 2,
        "{added:?}"
    );

    let refused = client.member_promote(added.member.id).await.unwrap_err();
    assert!(
        refused.to_string().contains("in sync with leader"),
        "{refused}"
    );

    let moved = client
        .member_update(added.member.id, ["http://127.0.0.1:4380"])
        .await
        .unwrap();
    assert!(
        moved
            .iter()
            .any(|member| member.peer_urls == ["http://127.0.0.1:4380"]),
        "{moved:?}"
    );

    assert_eq!(
        client.member_remove(added.member.id).await.unwrap(),
        members
    );
    client.put("k", "v").await.unwrap();
}

/// Calls can be made from any task.
#[test]
fn futures_are_send() {
    fn is_send<T: Send>(_: T) {}
    fn check(client: &Client, member: &Member, snapshot: &mut Backup, lease: &Lease) {
        let id = lease.id();
        let leader = MemberId::new(1);
        is_send((
            client.lease_list(),
            client.lease_revoke(id),
            client.lease_renew(id),
            client.alarm_list(),
        ));
        is_send((
            client.member_remove(leader),
            client.member_promote(leader),
            client.member_update(leader, [""]),
        ));
        is_send((
            member.status(),
            member.hash_kv(Revision::ZERO),
            member.defragment(),
            member.move_leader(leader),
        ));
        is_send((
            member.snapshot(),
            snapshot.next(),
            lease.revoke(),
            lease.lost(),
            lease.doubted(),
        ));
    }
    let _ = check;
}
