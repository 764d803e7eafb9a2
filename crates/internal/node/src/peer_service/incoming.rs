//! Receives a snapshot of the store from another member, and writes it to disk.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use prometheus_client::metrics::counter::Counter;
use stentor_mvcc::engine::Engine;
use stentor_mvcc::snapshot::{RestoreError, Restored};
use stentor_proto::peerpb::SnapshotRequest;
use stentor_state::snapshot::{RestoreOptions, restore};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::environment::Workers;

/// Maximum number of chunks that wait to be written.
const MAX_WAITING_CHUNKS: usize = 4;

/// Maximum time between two chunks. Only one store is received at a time, so a silent sender must not block the others.
const PIECE_TIME: Duration = Duration::from_secs(60);

async fn next(requests: &mut Streaming<SnapshotRequest>) -> Result<Option<SnapshotRequest>, Status> {
    let next = timeout(PIECE_TIME, requests.message()).await;
    next.unwrap_or_else(|_| Err(Status::deadline_exceeded("stentor: timed out waiting for the rest of the store")))
}

/// Writes a received store to `engine` and counts its bytes. When this returns, everything is on disk.
pub(super) async fn receive(
    requests: &mut Streaming<SnapshotRequest>,
    engine: Arc<dyn Engine>,
    workers: Workers,
    bytes: &Counter,
) -> Result<Restored, Status> {
    match workers {
        Workers::Threads => beside(requests, engine, bytes).await,
        // The blocking reader can't wait for the network on a single thread, so the whole store is received first.
        Workers::Tasks => {
            let mut all = Vec::new();
            while let Some(request) = next(requests).await? {
                bytes.inc_by(request.chunk.len() as u64);
                all.extend_from_slice(&request.chunk);
            }
            fill(&mut &all[..], &*engine).map_err(refused)
        }
    }
}

async fn beside(
    requests: &mut Streaming<SnapshotRequest>,
    engine: Arc<dyn Engine>,
    bytes: &Counter,
) -> Result<Restored, Status> {
    let (pieces, incoming) = mpsc::channel(MAX_WAITING_CHUNKS);
    let filling = tokio::task::spawn_blocking(move || fill(&mut Pieces { incoming, piece: Bytes::new() }, &*engine));
    let feeding = async {
        while let Some(request) = next(requests).await? {
            bytes.inc_by(request.chunk.len() as u64);
            // The receiver failed, and reports the reason to the sender.
            if pieces.send(Ok(request.chunk)).await.is_err() {
                break;
            }
        }
        Ok::<_, Status>(())
    };
    let fed = feeding.await;
    if fed.is_err() {
        // Without this error, an incomplete store could pass for a complete one.
        let _ = pieces.send(Err(io::ErrorKind::ConnectionAborted.into())).await;
    }
    drop(pieces);
    let filled = filling.await.map_err(|_| Status::unavailable("the member is stopping"))?;
    fed?;
    filled.map_err(refused)
}

fn fill(reader: &mut impl Read, engine: &dyn Engine) -> Result<Restored, RestoreError> {
    restore(reader, engine, &RestoreOptions::default())
}

fn refused(error: RestoreError) -> Status {
    Status::internal(format!("can't use the received store: {error}"))
}

/// Received chunks as a blocking byte stream.
struct Pieces {
    incoming: mpsc::Receiver<io::Result<Bytes>>,
    piece: Bytes,
}

impl Read for Pieces {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.incoming.blocking_recv() {
                Some(piece) => self.piece = piece?,
                None => return Ok(0),
            }
        }
        let len = self.piece.len().min(into.len());
        self.piece.copy_to_slice(into.get_mut(..len).unwrap_or_default());
        Ok(len)
    }
}
