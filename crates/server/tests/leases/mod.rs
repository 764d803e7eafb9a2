//! Tests of leases with a paused clock, which advances only when all tasks are idle.

mod expiry;
mod failing;
mod races;
mod restarts;

use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use crate::harness::{TestMember, delete, get, put_with_lease, refused, revision};

const MILLISECOND: Duration = Duration::from_millis(1);

/// A keep-alive stream.
struct KeepAlive {
    requests: mpsc::UnboundedSender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

impl KeepAlive {
    async fn open(server: &TestMember) -> KeepAlive {
        let (requests, sent) = mpsc::unbounded_channel();
        let responses = server
            .lease()
            .lease_keep_alive(UnboundedReceiverStream::new(sent))
            .await
            .unwrap()
            .into_inner();
        KeepAlive {
            requests,
            responses,
        }
    }

    fn send(&self, id: i64) {
        self.requests.send(LeaseKeepAliveRequest { id }).unwrap();
    }

    async fn response(&mut self) -> LeaseKeepAliveResponse {
        self.responses.message().await.unwrap().unwrap()
    }

    /// Renews a lease once, and returns the TTL in the response.
    async fn renew(&mut self, id: i64) -> i64 {
        self.send(id);
        let response = self.response().await;
        assert_eq!(response.id, id);
        response.ttl
    }
}

async fn time_to_live(server: &TestMember, id: i64, keys: bool) -> LeaseTimeToLiveResponse {
    server
        .lease()
        .lease_time_to_live(LeaseTimeToLiveRequest { id, keys })
        .await
        .unwrap()
        .into_inner()
}

async fn leases(server: &TestMember) -> Vec<i64> {
    let response = server
        .lease()
        .lease_leases(LeaseLeasesRequest {})
        .await
        .unwrap()
        .into_inner();
    response.leases.iter().map(|lease| lease.id).collect()
}

/// Puts a key with a lease.
async fn attach(server: &TestMember, key: &str, lease: i64) -> i64 {
    let response = server
        .kv()
        .put(put_with_lease(key, "v", lease))
        .await
        .unwrap();
    revision(response.into_inner().header)
}

async fn is_there(server: &TestMember, key: &str) -> bool {
    server
        .kv()
        .range(get(key))
        .await
        .unwrap()
        .into_inner()
        .count
        == 1
}

#[tokio::test(start_paused = true)]
async fn a_grant_accepts_an_id_and_raises_a_small_ttl() {
    let server = TestMember::start(&[]).await;
    let mut lease = server.lease();

    for (id, ttl, granted) in [
        (7, 0, 2),
        (-5, -1, 2),
        (i64::MIN, 1, 2),
        (i64::MAX, 3, 3),
        (8, 9_000_000_000, 9_000_000_000),
    ] {
        let response = lease
            .lease_grant(LeaseGrantRequest { id, ttl })
            .await
            .unwrap()
            .into_inner();
        assert_eq!((response.id, response.ttl), (id, granted));
        assert_eq!(revision(response.header), 1, "a lease takes no revision");
        assert_eq!(response.error, "");
    }

    for _ in 0..10 {
        let response = lease
            .lease_grant(LeaseGrantRequest { id: 0, ttl: 60 })
            .await
            .unwrap()
            .into_inner();
        assert!(response.id > 0, "{}", response.id);
    }

    let taken = LeaseGrantRequest { id: 7, ttl: 10 };
    refused(lease.lease_grant(taken).await, EtcdError::LeaseExist);
    // The TTL is checked before the id.
    for id in [0, 7, 9] {
        let too_large = LeaseGrantRequest {
            id,
            ttl: 9_000_000_001,
        };
        refused(
            lease.lease_grant(too_large).await,
            EtcdError::LeaseTTLTooLarge,
        );
    }

    let all = leases(&server).await;
    assert_eq!(all.len(), 15);
    assert!(all.is_sorted() && all.contains(&-5) && all.contains(&i64::MIN));
}

#[tokio::test(start_paused = true)]
async fn the_smallest_ttl_follows_the_election_timeout() {
    for (election, smallest) in [("271", 1), ("2000", 3), ("50000", 75)] {
        let server =
            TestMember::start(&["--heartbeat-interval=29", "--election-timeout", election]).await;
        let response = server
            .lease()
            .lease_grant(LeaseGrantRequest { id: 1, ttl: 1 })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(response.ttl, smallest, "{election}");
    }
}

#[tokio::test(start_paused = true)]
async fn keep_alive_returns_the_full_ttl_or_zero() {
    let server = TestMember::start(&[]).await;
    server.grant(1, 10).await;
    attach(&server, "k", 1).await;

    let mut stream = KeepAlive::open(&server).await;
    let start = Instant::now();
    for round in 1..=5 {
        sleep_until(start + round * Duration::from_secs(9)).await;
        stream.send(1);
        let response = stream.response().await;
        assert_eq!(
            (response.id, response.ttl, revision(response.header)),
            (1, 10, 2)
        );
        let status = time_to_live(&server, 1, false).await;
        assert!((9..=10).contains(&status.ttl), "{}", status.ttl);
    }

    let last = start + 5 * Duration::from_secs(9);
    sleep_until(last + Duration::from_secs(10) - MILLISECOND).await;
    assert!(is_there(&server, "k").await);
    sleep_until(last + Duration::from_secs(10) + MILLISECOND).await;
    assert!(!is_there(&server, "k").await);

    // Leases that have ended or never existed cause no error, and the stream continues.
    assert_eq!(stream.renew(1).await, 0);
    assert_eq!(stream.renew(12345).await, 0);
    server.grant(2, 10).await;
    assert_eq!(stream.renew(2).await, 10);
}

#[tokio::test(start_paused = true)]
async fn time_to_live_returns_whole_seconds_and_optional_keys() {
    let server = TestMember::start(&[]).await;
    server.grant(1, 10).await;
    let start = Instant::now();
    for key in ["c", "a", "b"] {
        attach(&server, key, 1).await;
    }

    sleep_until(start + Duration::from_millis(2500)).await;
    let status = time_to_live(&server, 1, false).await;
    assert_eq!(
        (status.id, status.ttl, status.granted_ttl, status.keys.len()),
        (1, 7, 10, 0)
    );
    assert_eq!(revision(status.header), 4);
    assert_eq!(time_to_live(&server, 1, true).await.keys, ["a", "b", "c"]);

    // A put attaches its key to another lease or to none. A delete detaches it.
    server.grant(2, 100).await;
    attach(&server, "a", 2).await;
    attach(&server, "b", 0).await;
    assert_eq!(time_to_live(&server, 1, true).await.keys, ["c"]);
    assert_eq!(time_to_live(&server, 2, true).await.keys, ["a"]);

    server.kv().delete_range(delete("c")).await.unwrap();
    let empty = time_to_live(&server, 1, true).await;
    assert_eq!((empty.ttl, empty.keys.len()), (7, 0));

    let missing = time_to_live(&server, 3, true).await;
    assert_eq!(
        (
            missing.id,
            missing.ttl,
            missing.granted_ttl,
            missing.keys.len()
        ),
        (3, -1, 0, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn a_revoke_deletes_the_keys_in_one_revision() {
    let server = TestMember::start(&[]).await;
    let mut lease = server.lease();
    refused(
        lease.lease_revoke(LeaseRevokeRequest { id: 1 }).await,
        EtcdError::LeaseNotFound,
    );

    server.grant(1, 10).await;
    let response = lease
        .lease_revoke(LeaseRevokeRequest { id: 1 })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        revision(response.header),
        1,
        "without keys it takes no revision"
    );
    refused(
        lease.lease_revoke(LeaseRevokeRequest { id: 1 }).await,
        EtcdError::LeaseNotFound,
    );

    server.grant(1, 10).await;
    for key in ["y", "x", "z"] {
        attach(&server, key, 1).await;
    }
    let response = lease
        .lease_revoke(LeaseRevokeRequest { id: 1 })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(revision(response.header), 5);
    assert_eq!(server.list("x").await.count, 0);
    assert_eq!(expiry::deletes_at(&server, 5), ["x", "y", "z"]);

    refused(
        server.kv().put(put_with_lease("x", "", 1)).await,
        EtcdError::LeaseNotFound,
    );
    assert_eq!(server.revision(), 5);
}
