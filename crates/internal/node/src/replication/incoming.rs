//! Receives a snapshot of the store from another member or from a database, and writes it to disk.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use stentor_mvcc::engine::{Engine, EngineError};
use stentor_mvcc::snapshot::{RestoreError, Restored};
use stentor_state::snapshot::{RestoreOptions, restore};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use crate::environment::Workers;

/// Maximum number of chunks that wait to be written.
const MAX_WAITING_CHUNKS: usize = 4;

/// Maximum time between two chunks. Only one store is received at a time, so a silent sender must not block the others.
const PIECE_TIME: Duration = Duration::from_secs(60);

const NO_ROOM: &str = "there is no room for the received store";

type Chunks<'a> = BoxStream<'a, Result<Bytes, Status>>;

async fn next(chunks: &mut Chunks<'_>) -> Result<Option<Bytes>, Status> {
    let next = timeout(PIECE_TIME, chunks.try_next()).await;
    next.unwrap_or_else(|_| Err(Status::deadline_exceeded("stentor: timed out waiting for the rest of the store")))
}

/// Writes a received store to `engine`. When this returns, everything is on disk.
pub(crate) async fn receive(
    mut chunks: Chunks<'_>,
    engine: Arc<dyn Engine>,
    workers: Workers,
    options: RestoreOptions,
) -> Result<Restored, Status> {
    if workers == Workers::Tasks {
        // The blocking reader can't wait for the network on a single thread, so the whole store is received first.
        let mut all = Vec::new();
        while let Some(chunk) = next(&mut chunks).await? {
            all.extend_from_slice(&chunk);
        }
        return restore(&mut &all[..], &*engine, &options).map_err(refused);
    }
    let (pieces, incoming) = mpsc::channel(MAX_WAITING_CHUNKS);
    let filling =
        tokio::task::spawn_blocking(move || restore(&mut Pieces { incoming, piece: Bytes::new() }, &*engine, &options));
    let feeding = async {
        while let Some(chunk) = next(&mut chunks).await? {
            // The receiver failed, and reports the reason to the sender.
            if pieces.send(Ok(chunk)).await.is_err() {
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

/// Returns the status for a store that can't be used.
pub(crate) fn refused(error: impl Into<RestoreError>) -> Status {
    match error.into() {
        error @ RestoreError::Engine(EngineError::Full(_)) => Status::resource_exhausted(format!("{NO_ROOM}: {error}")),
        error => Status::internal(format!("can't use the received store: {error}")),
    }
}

/// Returns whether a store was [`refused`] because the disk is full. A connection has other resources to exhaust.
pub(crate) fn lacks_room(status: &Status) -> bool {
    status.message().starts_with(NO_ROOM)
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
        (&mut self.piece).reader().read(into)
    }
}
