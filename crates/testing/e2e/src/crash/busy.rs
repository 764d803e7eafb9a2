//! Repeats an operation until the server is killed, so that one is always in progress.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use anyhow::{Result, ensure};
use stentor_proto::etcdserverpb::{CompactionRequest, DefragmentRequest};
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use super::store;
use crate::client::Client;

/// Number of concurrent callers. While one processes its response, the other's call is still in progress.
const CALLERS: usize = 2;

/// Operation in progress when the server is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KillDuring {
    /// Only writes.
    Load,
    /// A compaction that waits for its space to be reclaimed (etcd issue 17780).
    Compaction,
    /// A defragmentation (etcd issue 14685).
    Defragment,
}

impl KillDuring {
    /// Returns the counter for a kill during this operation.
    pub(super) fn reached(self) -> Option<&'static str> {
        match self {
            KillDuring::Load => None,
            KillDuring::Compaction => Some("killed in compaction"),
            KillDuring::Defragment => Some("killed in defragment"),
        }
    }
}

/// An operation that is repeated until the server is gone.
pub(super) struct RepeatedOperation {
    callers: Vec<JoinHandle<Unanswered>>,
    compacted: Arc<AtomicI64>,
}

/// The last, unanswered call of a caller.
struct Unanswered {
    /// True during the operation itself, false during its preparation.
    operation: bool,
    begun: Instant,
    ended: Instant,
    status: Status,
}

impl RepeatedOperation {
    /// Starts the operation. Compactions start at `revision`.
    pub(super) async fn start(endpoint: &str, during: KillDuring, revision: i64) -> Result<RepeatedOperation> {
        let next = Arc::new(AtomicI64::new(revision.max(1)));
        let compacted = Arc::new(AtomicI64::new(0));
        let mut callers = Vec::new();
        for _ in 0..CALLERS {
            let client = Client::connect(endpoint).await?;
            callers.push(match during {
                KillDuring::Load => continue,
                KillDuring::Compaction => tokio::spawn(compact(client, Arc::clone(&next), Arc::clone(&compacted))),
                KillDuring::Defragment => tokio::spawn(defragment(client)),
            });
        }
        Ok(RepeatedOperation { callers, compacted })
    }

    /// Returns whether a call of the operation was made before the kill and never answered, and the highest
    /// revision that was answered as compacted, or 0. The server must be gone.
    pub(super) async fn finish(self, killed: Instant) -> Result<(bool, i64)> {
        let mut unanswered = false;
        for caller in self.callers {
            let last = caller.await?;
            ensure!(last.ended > killed, "a call failed before the kill: {}", last.status);
            unanswered |= last.operation && last.begun < killed;
        }
        Ok((unanswered, self.compacted.load(Ordering::SeqCst)))
    }
}

/// Makes a call. Returns the response, or the reason for the caller's end.
async fn call<T>(operation: bool, call: impl Future<Output = Result<T, Status>>) -> Result<T, Unanswered> {
    let begun = Instant::now();
    call.await.map_err(|status| Unanswered { operation, begun, ended: Instant::now(), status })
}

/// Compacts at increasing revisions.
async fn compact(client: Client, next: Arc<AtomicI64>, compacted: Arc<AtomicI64>) -> Unanswered {
    match compact_on(client, &next, &compacted).await {
        Ok(never) => match never {},
        Err(last) => last,
    }
}

async fn compact_on(mut client: Client, next: &AtomicI64, compacted: &AtomicI64) -> Result<Infallible, Unanswered> {
    let mut newest = 0;
    loop {
        let revision = next.fetch_add(1, Ordering::SeqCst);
        while revision > newest {
            // Writers continue, so this revision will exist.
            newest = call(false, store::revision(&mut client)).await?;
        }
        match call(true, client.kv.compact(CompactionRequest { revision, physical: true })).await {
            Ok(_) => {
                compacted.fetch_max(revision, Ordering::SeqCst);
            }
            // Another task has compacted a later revision.
            Err(last) if last.status.code() == Code::OutOfRange => {}
            Err(last) => return Err(last),
        }
    }
}

async fn defragment(mut client: Client) -> Unanswered {
    loop {
        if let Err(last) = call(true, client.maintenance.defragment(DefragmentRequest {})).await {
            return last;
        }
    }
}
