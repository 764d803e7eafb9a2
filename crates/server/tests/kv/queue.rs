//! Writes beyond the capacity of the proposal queue.

use std::sync::Arc;
use std::sync::mpsc as blocking;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use stentor_mvcc::{Commit, Observer};
use stentor_node::MAX_PENDING;
use stentor_proto::EtcdError;

use crate::harness::{Setup, TIMEOUT, get, put, refused};

/// Blocks the task that applies writes, and its thread, until it is dropped.
struct Hold {
    open: Mutex<blocking::Receiver<()>>,
}

impl Observer for Hold {
    fn committed(&self, _: &Commit) {
        let _ = self.open.lock().recv_timeout(TIMEOUT);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_beyond_the_queue_are_refused_immediately() {
    const REFUSED: usize = 100;
    /// Half of the proposed writes had no turn. The others wait for theirs.
    const ACCEPTED: usize = 4_096 + MAX_PENDING;
    let server = Setup::new(&["--election-timeout=50000"]).on_threads().start().await;
    let (open, opened) = blocking::channel();
    let hold = Arc::new(Hold { open: Mutex::new(opened) });
    server.member.node.store().observe(&hold);
    let kv = server.kv();
    let write = |n: usize| {
        let mut kv = kv.clone();
        async move { kv.put(put(&format!("{n}"), "")).await }
    };
    let first = tokio::spawn(write(0));
    crate::harness::until(|| server.revision() == 2).await;
    // The first write is being applied. The next ones fill the queue, and the rest is refused.
    let mut writes: FuturesUnordered<_> = (1..ACCEPTED + REFUSED).map(write).collect();
    for _ in 0..REFUSED {
        let answer = tokio::time::timeout(TIMEOUT, writes.next()).await.unwrap().unwrap();
        refused(answer, EtcdError::RequestTooManyRequests);
    }
    // Reads don't queue.
    assert_eq!(server.kv().range(get("0")).await.unwrap().into_inner().count, 1);
    // Another client takes the place of the last write.
    let mut other = server.kv();
    let other = tokio::spawn(async move { other.put(put("other", "")).await });
    refused(writes.next().await.unwrap(), EtcdError::RequestTooManyRequests);
    assert!(!first.is_finished());
    drop(open);
    first.await.unwrap().unwrap();
    other.await.unwrap().unwrap();
    let mut acknowledged = 2;
    while let Some(answer) = writes.next().await {
        answer.unwrap();
        acknowledged += 1;
    }
    assert_eq!(acknowledged, ACCEPTED);
    assert_eq!(server.revision(), 1 + ACCEPTED as i64);
    server.put("again", "").await;
    assert!(server.metrics.text().contains("\netcd_server_proposals_pending 0\n"));
}
