//! Sends a snapshot of the store to a member that the log can't bring up to date. Memory is bounded: the store is read
//! as fast as the receiver accepts it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use stentor_mvcc::snapshot::SnapshotReader;
use stentor_proto::peerpb::SnapshotRequest;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_raft::ReplicaMessage;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tracing::{info, warn};

use super::context::LinkContext;
use super::event::Event;
use crate::environment::{Stopping, Workers};
use crate::grpc_status::internal;
use crate::replication::raft::membership_of;

/// Maximum number of bytes of the store in one request.
const CHUNK_BYTES: usize = 256 << 10;
const _: () = assert!(CHUNK_BYTES < crate::settings::PEER_OVERHEAD_BYTES);

/// The transfer fails if the receiver accepts no chunk for this long, since it holds back compaction and the purging of
/// the log.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends the store that Raft has announced, and reports the result to the driver. Raft repeats a failed transfer at
/// once, so a failure is reported only after a pause.
pub(super) async fn send_snapshot(
    context: Arc<LinkContext>,
    to: u64,
    urls: Vec<String>,
    message: ReplicaMessage,
) {
    let sent = send(&context, to, &urls, Some(message)).await;

    match &sent {
        Ok(()) => context.reset_backoff(to),
        Err(error) => back_off(&context, to, error).await,
    }

    // The driver may have stopped.
    let _ = context.send(Event::SnapshotSent(to, sent.is_ok())).await;
}

/// Counts and logs a failed transfer, and waits until the next one may begin.
async fn back_off(context: &LinkContext, to: u64, error: &Status) {
    let mut pause = Duration::ZERO;
    context.failed_transfers.send_modify(|failed| {
        let failures = failed.entry(to).or_default();
        pause = context.backoff(*failures);
        *failures = failures.saturating_add(1);
    });
    warn!(error = error.message(), retry_in = ?pause, "can't send the store to {}", context.local.name_of(to));

    let mut failed = context.failed_transfers.subscribe();
    let _ = timeout(pause, failed.wait_for(|failed| !failed.contains_key(&to))).await;
}

/// Sends the current store to the first URL that takes it.
pub(super) async fn send(
    context: &LinkContext,
    to: u64,
    urls: &[String],
    message: Option<ReplicaMessage>,
) -> Result<(), Status> {
    let mut reasons = Vec::new();
    for url in urls {
        match try_send(context, to, url, message.clone()).await {
            Ok(index) => {
                info!(index, "sent the store to {}", context.local.name_of(to));
                return Ok(());
            }
            Err(error) => reasons.push(format!("to {url}: {}", error.message())),
        }
    }
    Err(Status::unavailable(reasons.join("; ")))
}

/// Sends the current store to one URL, and returns the index of its last entry.
async fn try_send(
    context: &LinkContext,
    to: u64,
    url: &str,
    mut message: Option<ReplicaMessage>,
) -> Result<u64, Status> {
    let local = &context.local;
    if context.integrity.is_disputed() {
        // Another copy would give this data the majority in the dispute, even if it is wrong.
        return Err(Status::unavailable("the data of this member is disputed"));
    }
    let channel = local
        .environment
        .dialer
        .bulk_channel(url, &local.settings)?;

    let store = local.store.clone();
    let workers = local.environment.workers;
    let opened = workers
        .blocking(move || store.member_snapshot(env!("CARGO_PKG_VERSION")))
        .await;
    let (view, reader) = opened.map_err(stopping_status)?.map_err(internal)?;

    // The store may have advanced since the message was created, so the message gets the position of this view.
    let applied = view.applied();
    if let Some(message) = &mut message {
        message.set_snapshot(applied, &membership_of(view.members()));
    }
    drop(view);

    let message = message
        .map(|message| message.to_wire())
        .transpose()
        .map_err(internal)?;
    let first = SnapshotRequest {
        sender: Some(context.sender(to)),
        message,
        chunk: Bytes::new(),
    };
    info!(
        estimated_bytes = reader.remaining_bytes(),
        index = applied.index,
        "sending the store to {}",
        context.local.name_of(to)
    );

    let (requests, queued) = mpsc::channel(2);
    let sent_bytes = local.metrics.network.outgoing(to).bytes;
    let mut client = PeerClient::new(channel);
    // The response ends the transfer. If sending the chunks succeeds, its branch is disabled, and the wait
    // continues.
    tokio::select! {
        biased;
        response = client.snapshot(ReceiverStream::new(queued)) => response.map(|_| applied.index),
        Err(error) = send_chunks(first, reader, requests, workers, sent_bytes) => Err(error),
    }
}

/// Sends `request`, and then the chunks of the store. The reader stays here instead of moving into the
/// request stream: the connection keeps a stalled stream alive, and the reader would then block compaction.
async fn send_chunks(
    mut request: SnapshotRequest,
    mut reader: SnapshotReader,
    requests: mpsc::Sender<SnapshotRequest>,
    workers: Workers,
    sent_bytes: Counter,
) -> Result<(), Status> {
    loop {
        let len = request.chunk.len();
        match timeout(STALL_TIMEOUT, requests.send(request)).await {
            Ok(Ok(())) => sent_bytes.inc_by(len as u64),
            // The call has ended, and its status says why.
            Ok(Err(_)) => return Ok(()),
            Err(_) => {
                return Err(Status::deadline_exceeded(
                    "it has stopped reading: check its disk and the network",
                ));
            }
        };

        let step = workers.blocking(move || (reader.next_chunk(CHUNK_BYTES), reader));
        let (chunk, returned_reader) = step.await.map_err(stopping_status)?;
        let Some(chunk) = chunk.map_err(internal)? else {
            return Ok(());
        };
        request = SnapshotRequest {
            chunk,
            ..SnapshotRequest::default()
        };
        reader = returned_reader;
    }
}

fn stopping_status(error: Stopping) -> Status {
    Status::unavailable(error.to_string())
}

#[cfg(test)]
mod tests {
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_mvcc::{CompactionStep, Store};
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_receiver_that_stops_reading_does_not_block_compaction() {
        let store = Store::open(
            MemoryEngine::open(&Disk::new()).unwrap(),
            Default::default(),
        )
        .unwrap();
        let reader = store.snapshot("test").unwrap();
        store.compact(store.view().revision()).unwrap();
        assert_eq!(store.compact_step(1).unwrap(), CompactionStep::Waiting);

        let (requests, _unread) = mpsc::channel(1);
        let begun = Instant::now();
        let fed = send_chunks(
            SnapshotRequest::default(),
            reader,
            requests,
            Workers::Tasks,
            Counter::default(),
        )
        .await;

        assert_eq!(
            (fed.unwrap_err().code(), begun.elapsed()),
            (tonic::Code::DeadlineExceeded, STALL_TIMEOUT)
        );
        assert_ne!(store.compact_step(1).unwrap(), CompactionStep::Waiting);
    }
}
