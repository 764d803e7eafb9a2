//! Repeats an operation until the server is killed, so that one is always in progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use anyhow::{Result, ensure};
use stentor_proto::etcdserverpb::{CompactionRequest, DefragmentRequest};
use tokio::task::JoinSet;
use tonic::Status;

use super::load::Shared;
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
pub(super) struct RepeatedOperation(JoinSet<Result<(), FailedCall>>);

/// Whether a call is the repeated operation itself, or prepares it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallPurpose {
    Preparation,
    Operation,
}

/// The last call of a caller, which got no response.
struct FailedCall {
    purpose: CallPurpose,
    begun: Instant,
    ended: Instant,
    status: Status,
}

impl RepeatedOperation {
    /// Starts the operation. Compactions start at `revision`.
    pub(super) async fn start(
        endpoint: &str,
        shared: &Shared,
        during: KillDuring,
        revision: i64,
    ) -> Result<Self> {
        let next = Arc::new(AtomicI64::new(revision.max(2)));
        let mut callers = JoinSet::new();
        for _ in 0..CALLERS {
            let client = Client::connect(endpoint).await?;
            match during {
                KillDuring::Load => continue,
                KillDuring::Compaction => {
                    callers.spawn(compact(client, shared.clone(), next.clone()))
                }
                KillDuring::Defragment => callers.spawn(defragment(client)),
            };
        }
        Ok(RepeatedOperation(callers))
    }

    /// Returns whether a call of the operation was made before the kill and got no response. The server must be gone.
    pub(super) async fn finish(self, killed: Instant) -> Result<bool> {
        let mut was_busy = false;
        for last in self.0.join_all().await.into_iter().filter_map(Result::err) {
            ensure!(
                last.ended > killed,
                "a call failed before the kill: {}",
                last.status
            );
            was_busy |= last.purpose == CallPurpose::Operation && last.begun < killed;
        }
        Ok(was_busy)
    }
}

/// Makes a call. Returns the response, or the reason for the caller's end.
async fn call<T>(
    purpose: CallPurpose,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, FailedCall> {
    let begun = Instant::now();
    call.await.map_err(|status| FailedCall {
        purpose,
        begun,
        ended: Instant::now(),
        status,
    })
}

/// Compacts at increasing revisions.
async fn compact(
    mut client: Client,
    shared: Shared,
    next: Arc<AtomicI64>,
) -> Result<(), FailedCall> {
    loop {
        let revision = next.fetch_add(1, Ordering::SeqCst);
        // Writers continue, so this revision will exist, unless the server is killed first.
        while revision > shared.revision() {
            call(CallPurpose::Preparation, client.revision()).await?;
        }

        let request = CompactionRequest {
            revision,
            physical: true,
        };
        call(CallPurpose::Operation, shared.compact(&mut client, request)).await?;
    }
}

async fn defragment(mut client: Client) -> Result<(), FailedCall> {
    loop {
        let defragment = client.maintenance.defragment(DefragmentRequest {});
        call(CallPurpose::Operation, defragment).await?;
    }
}
