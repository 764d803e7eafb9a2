//! Receives a snapshot of the store in chunks, from another member or from the database, and writes it to disk.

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
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

const DISK_FULL: &str = "there is no room for the received store";

type Chunks<'a> = BoxStream<'a, Result<Bytes, Status>>;

async fn next_chunk(chunks: &mut Chunks<'_>) -> Result<Option<Bytes>, Status> {
    let next = timeout(CHUNK_TIMEOUT, chunks.try_next()).await;
    next.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded(
            "stentor: timed out waiting for the rest of the store",
        ))
    })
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
        let mut whole_store = Vec::new();
        while let Some(chunk) = next_chunk(&mut chunks).await? {
            whole_store.extend_from_slice(&chunk);
        }
        return restore(&mut &whole_store[..], &*engine, &options).map_err(restore_error_status);
    }

    let (sender, receiver) = mpsc::channel(MAX_WAITING_CHUNKS);
    let mut reader = ChunkReader {
        receiver,
        chunk: Bytes::new(),
    };
    let restoring = tokio::task::spawn_blocking(move || restore(&mut reader, &*engine, &options));
    let transferred = feed(&mut chunks, sender).await;

    // Wait for the thread even if the transfer has failed, since it still uses the engine.
    let restored = restoring
        .await
        .map_err(|_| Status::unavailable("the member is stopping"))?;
    transferred?;
    restored.map_err(restore_error_status)
}

/// Passes chunks to a [`ChunkReader`] until they end, or until the reader is gone.
async fn feed(
    chunks: &mut Chunks<'_>,
    reader: mpsc::Sender<io::Result<Bytes>>,
) -> Result<(), Status> {
    loop {
        let chunk = match next_chunk(chunks).await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => return Ok(()),
            Err(status) => {
                // Without this error, an incomplete store could pass for a complete one.
                let aborted = io::ErrorKind::ConnectionAborted.into();
                let _ = reader.send(Err(aborted)).await;
                return Err(status);
            }
        };

        if reader.send(Ok(chunk)).await.is_err() {
            // The restore has failed, and its result says why.
            return Ok(());
        }
    }
}

/// Returns the status for a store that can't be used.
pub(crate) fn restore_error_status(error: impl Into<RestoreError>) -> Status {
    match error.into() {
        error @ RestoreError::Engine(EngineError::Full(_)) => {
            Status::resource_exhausted(format!("{DISK_FULL}: {error}"))
        }
        error => Status::internal(format!("can't use the received store: {error}")),
    }
}

/// Returns whether a store was refused because the disk is full. The status code isn't enough, since a connection
/// can exhaust other resources.
pub(crate) fn is_disk_full(status: &Status) -> bool {
    status.message().starts_with(DISK_FULL)
}

/// Received chunks as a blocking byte stream.
struct ChunkReader {
    receiver: mpsc::Receiver<io::Result<Bytes>>,
    chunk: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.receiver.blocking_recv() {
                Some(chunk) => self.chunk = chunk?,
                None => return Ok(0),
            }
        }
        (&mut self.chunk).reader().read(into)
    }
}
