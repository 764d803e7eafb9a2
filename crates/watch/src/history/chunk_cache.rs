//! Chunks of history that were read or merged recently, for all streams of a hub.

use std::collections::VecDeque;
use std::sync::Arc;

use stentor_proto::Revision;

use crate::history::chunk::Chunk;
use crate::sync::Mutex;

/// Maximum number of cached chunks.
const MAX_CHUNKS: usize = 256;

/// A cache with a limit in bytes. It evicts the chunks that were used least recently.
pub(crate) struct ChunkCache {
    /// The least recently used chunk is first.
    chunks: Mutex<VecDeque<Arc<Chunk>>>,
    max_bytes: usize,
}

impl ChunkCache {
    pub(crate) fn new(max_bytes: usize) -> ChunkCache {
        ChunkCache { chunks: Mutex::default(), max_bytes }
    }

    /// Returns the approximate memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.chunks.lock().iter().map(|chunk| chunk.all_bytes()).sum()
    }

    /// Returns the chunk that reaches furthest beyond `revision`. Skips a chunk that ends at `revision` if newer
    /// commits are in memory, since those may reach further: the commits from `oldest` to `newest` are.
    pub(crate) fn get(&self, revision: Revision, oldest: Revision, newest: Revision) -> Option<Arc<Chunk>> {
        let mut chunks = self.chunks.lock();
        let covering = chunks.iter().enumerate().filter(|(_, chunk)| chunk.covers(revision));
        let (at, found) = covering.max_by_key(|(_, chunk)| chunk.to)?;
        if found.to == revision && found.to != newest && revision >= oldest {
            return None;
        }
        let found = chunks.remove(at)?;
        chunks.push_back(found.clone());
        Some(found)
    }

    /// Adds a chunk and evicts others beyond the limits.
    pub(crate) fn insert(&self, chunk: Arc<Chunk>) {
        let mut chunks = self.chunks.lock();
        chunks.push_back(chunk);
        let mut bytes: usize = chunks.iter().map(|chunk| chunk.all_bytes()).sum();
        // Keep at least one: a chunk that exceeds the limit is needed until it was delivered piece by piece.
        let least = usize::from(self.max_bytes > 0);
        while ((bytes > self.max_bytes && chunks.len() > least) || chunks.len() > MAX_CHUNKS)
            && let Some(evicted) = chunks.pop_front()
        {
            bytes = bytes.saturating_sub(evicted.all_bytes());
        }
    }

    pub(crate) fn clear(&self) {
        self.chunks.lock().clear();
    }
}
