//! Races between keep-alives and the end of their lease.

use std::sync::Arc;
use std::sync::mpsc as blocking;
use std::time::Duration;

use parking_lot::Mutex;
use stentor_mvcc::{Commit, Observer};
use stentor_proto::etcdserverpb::LeaseRevokeRequest;
use tokio::time::timeout;

use super::{KeepAlive, attach};
use crate::harness::{Setup, TIMEOUT, TestMember, revision};

/// Blocks the task that applies writes after a write is published and before it is acknowledged.
struct Gate {
    reached: blocking::Sender<i64>,
    open: Mutex<blocking::Receiver<()>>,
}

impl Observer for Gate {
    fn committed(&self, commit: &Commit) {
        let _ = self.reached.send(commit.revision.get());
        // No other worker would run the task that this one has just woken.
        let _ = tokio::task::block_in_place(|| self.open.lock().recv_timeout(TIMEOUT));
    }
}

/// etcd 20590: a keep-alive succeeded though the lease had been revoked meanwhile. The
/// revoke is visible here, and the lessor has not heard of it yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keep_alive_after_the_revoke_fails() {
    let server = Setup::new(&[]).on_threads().start().await;
    server.grant(1, 3600).await;
    attach(&server, "k", 1).await;
    let mut stream = KeepAlive::open(&server).await;
    assert_eq!(stream.renew(1).await, 3600);

    let (reached, seen) = blocking::channel();
    let (open, opened) = blocking::channel();
    let gate = Arc::new(Gate {
        reached,
        open: Mutex::new(opened),
    });
    server.node.store().observe(&gate);
    let mut lease = server.lease();
    let revoke =
        tokio::spawn(async move { lease.lease_revoke(LeaseRevokeRequest { id: 1 }).await });
    let revoked = tokio::task::spawn_blocking(move || seen.recv_timeout(TIMEOUT))
        .await
        .unwrap()
        .unwrap();
    assert_eq!((revoked, server.revision()), (3, 3));
    assert!(!revoke.is_finished());

    stream.send(1);
    let response = timeout(TIMEOUT, stream.response()).await.unwrap();
    assert_eq!((response.ttl, revision(response.header)), (0, 3));
    open.send(()).unwrap();
    assert_eq!(
        revision(revoke.await.unwrap().unwrap().into_inner().header),
        3
    );
    assert_eq!(stream.renew(1).await, 0);
}

/// Like above, without a stopped thread: keepalives are sent continuously while the lease is revoked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_keep_alive_succeeds_at_or_after_the_revoke() {
    let server = Setup::new(&[]).on_threads().start().await;

    // Number of rounds in which a renewal preceded the revocation. This depends on the scheduler, so the test continues
    // until there are some.
    let mut rounds_with_renewal = 0;
    for round in 0.. {
        if round >= 50 && rounds_with_renewal > 0 {
            break;
        }
        assert!(round < 2_000, "no keep-alive came before the revoke");

        server.grant(1, 3600).await;
        attach(&server, "k", 1).await;
        let mut stream = KeepAlive::open(&server).await;
        let mut lease = server.lease();

        let ahead = round % 50;
        for _ in 0..ahead {
            stream.send(1);
        }
        let revoke =
            tokio::spawn(async move { lease.lease_revoke(LeaseRevokeRequest { id: 1 }).await });
        for _ in 0..100 {
            stream.send(1);
            tokio::task::yield_now().await;
        }
        let revoked = revision(revoke.await.unwrap().unwrap().into_inner().header);

        let mut was_renewed = false;
        for _ in 0..100 + ahead {
            let response = stream.response().await;
            if response.ttl > 0 {
                was_renewed = true;
                assert!(
                    revision(response.header) < revoked,
                    "round {round}: renewed after its revoke"
                );
            }
        }
        rounds_with_renewal += u32::from(was_renewed);
        assert_eq!(stream.renew(1).await, 0);
    }
}

/// An expired lease that can't be revoked yet is neither renewed nor reported as missing: the response is delayed.
#[tokio::test(start_paused = true)]
async fn an_expired_lease_cannot_be_renewed() {
    let server = TestMember::start(&[]).await;
    server.grant(1, 10).await;
    attach(&server, "k", 1).await;
    let mut stream = KeepAlive::open(&server).await;
    assert_eq!(stream.renew(1).await, 10);
    server.log().fail_write(0, std::io::ErrorKind::Other);
    tokio::time::sleep(Duration::from_secs(11)).await;
    stream.send(1);
    assert!(
        timeout(Duration::from_secs(3600), stream.response())
            .await
            .is_err(),
        "the keep-alive was acknowledged before the lease was revoked"
    );
    // The revocation was not written, so the lease has its full TTL again after a restart.
    let server = server.crash().await;
    assert_eq!(super::time_to_live(&server, 1, true).await.keys, ["k"]);
    assert_eq!(KeepAlive::open(&server).await.renew(1).await, 10);
}
