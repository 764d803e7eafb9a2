//! Reads the chunks of a published snapshot.
//!
//! A call that is lost looks like one that is slow. So a read first gets the timeout of a small call, and is repeated
//! with twice as much whenever the database responds to a small call after all. A lost call then costs no more than a
//! lost exchange. A slow database costs less than twice the time of one chunk, since later reads keep the longer timeout.

use std::time::Duration;

use bytes::Bytes;
use stentor_journal::{Database, DatabaseError};
use tokio::time::{Instant, timeout};

use super::outage::{call_timeout, with_timeout};
use super::snapshots::SNAPSHOT_CALL_TIMEOUT;

/// Factor by which a read may take longer than the one before it. This is a guess.
const MAX_SLOWDOWN: u32 = 4;

/// A number that no chunk has, so that reading it is a small call on the connection for chunks.
const NO_CHUNK: u32 = u32::MAX;

pub(super) struct ChunkReader<'a> {
    database: &'a dyn Database,
    snapshot_id: u64,
    /// Timeout of a small call.
    min_timeout: Duration,
    /// Timeout of the next read.
    timeout: Duration,
}

impl<'a> ChunkReader<'a> {
    pub(super) fn new(
        database: &'a dyn Database,
        snapshot_id: u64,
        election_timeout: Duration,
    ) -> ChunkReader<'a> {
        let min_timeout = call_timeout(election_timeout);
        ChunkReader {
            database,
            snapshot_id,
            min_timeout,
            timeout: min_timeout,
        }
    }

    /// Returns a chunk, or `None` if it is missing.
    pub(super) async fn read(&mut self, number: u32) -> Result<Option<Bytes>, DatabaseError> {
        let max_timeout = SNAPSHOT_CALL_TIMEOUT.max(self.min_timeout);
        loop {
            let begun = Instant::now();
            let call = self.database.read_chunk(self.snapshot_id, number);
            let response = if self.timeout < max_timeout {
                timeout(self.timeout, call).await
            } else {
                Ok(with_timeout(max_timeout, call).await)
            };
            if let Ok(chunk) = response {
                let next_timeout = begun.elapsed() * MAX_SLOWDOWN;
                self.timeout = next_timeout.clamp(self.min_timeout, max_timeout);
                return chunk;
            }

            // Repeating the read at once would raise the timeout during an outage, and so delay the recovery.
            with_timeout(max_timeout, Box::pin(self.until_responding())).await?;
            self.timeout *= 2;
        }
    }

    /// Repeats a small call until the database responds.
    async fn until_responding(&self) -> Result<(), DatabaseError> {
        loop {
            // Like an exchange after a failure, the call gets more time, since it has to reconnect.
            let call = self.database.read_chunk(self.snapshot_id, NO_CHUNK);
            if let Ok(response) = timeout(2 * self.min_timeout, call).await {
                return response.map(drop);
            }
        }
    }
}
