//! Sends a snapshot of the store to a member that the log can't bring up to date. Memory is bounded: the store is read
//! as fast as the receiver accepts it.

use std::sync::Arc;

use async_stream::stream;
use bytes::Bytes;
use futures::Stream;
use stentor_mvcc::snapshot::SnapshotReader;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{RaftMessage, SnapshotRequest};
use stentor_raft::Message;
use tonic::Status;
use tracing::{info, warn};

use super::event::Event;
use super::shared::Shared;
use crate::cluster::membership;

/// Maximum number of bytes of the store in one request.
const CHUNK_BYTES: usize = 256 << 10;

/// Sends the current store and reports the result to the driver.
pub(super) async fn send(shared: Arc<Shared>, to: u64, urls: Vec<String>, message: Message) {
    let member = shared.name_of(to);
    let mut delivered = false;
    for url in &urls {
        match try_send(&shared, to, url, message.clone()).await {
            Ok(index) => {
                info!(index, "sent the store to {member}");
                delivered = true;
                break;
            }
            Err(error) => warn!(url, error = error.message(), "can't send the store to {member}"),
        }
    }
    // The driver may have stopped.
    let _ = shared.parts.events.send(Event::SnapshotSent(to, delivered)).await;
}

async fn try_send(shared: &Arc<Shared>, to: u64, url: &str, mut message: Message) -> Result<u64, Status> {
    let parts = &shared.parts;
    if parts.integrity.is_disputed() {
        // A copy would make this data the majority, right or wrong.
        return Err(Status::unavailable("the data of this member is disputed"));
    }
    let channel = parts.environment.dialer.bulk_channel(url)?;
    let (store, workers) = (parts.store.clone(), parts.environment.workers);
    let begun = workers.blocking(move || store.member_snapshot(env!("CARGO_PKG_VERSION"))).await;
    let (view, reader) = begun.map_err(|e| Status::unavailable(e.to_string()))?.map_err(internal)?;
    // The store may have advanced since the message was created, so the message gets the position of this view.
    let applied = view.applied();
    message.set_snapshot(applied, &membership(view.members()));
    let first = message.to_wire().map_err(|e| Status::internal(e.to_string()))?;
    info!(bytes = reader.total_len(), index = applied.index, "sending the store to {}", shared.name_of(to));
    let requests = requests(shared.clone(), to, first, reader);
    PeerClient::new(channel).snapshot(requests).await?;
    Ok(applied.index)
}

/// Returns the store as a stream of requests. The stream ends early if the store can't be read, which the receiver
/// detects.
fn requests(
    shared: Arc<Shared>,
    to: u64,
    first: RaftMessage,
    mut reader: SnapshotReader,
) -> impl Stream<Item = SnapshotRequest> + Send {
    let workers = shared.parts.environment.workers;
    let sent = shared.parts.metrics.network.outgoing(to).bytes;
    stream! {
        yield SnapshotRequest { sender: Some(shared.sender(to)), message: Some(first), chunk: Bytes::new() };
        loop {
            let step = workers.blocking(move || {
                let chunk = reader.next_chunk(CHUNK_BYTES);
                (reader, chunk)
            });
            let Ok((rest, chunk)) = step.await else { return };
            reader = rest;
            match chunk {
                Ok(Some(chunk)) => {
                    sent.inc_by(chunk.len() as u64);
                    yield SnapshotRequest { chunk, ..SnapshotRequest::default() };
                }
                Ok(None) => return,
                Err(error) => {
                    warn!(%error, "can't read the store to send it to another member");
                    return;
                }
            }
        }
    }
}

fn internal(error: stentor_mvcc::Error) -> Status {
    Status::internal(error.to_string())
}
