//! Chunks of history that were read or merged recently, for all streams of a hub.

use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use stentor_proto::Revision;

use super::chunk::Chunk;
use crate::collections::span::Span;
use crate::sync::Mutex;

/// Maximum number of cached chunks.
const MAX_CHUNKS: usize = 512;

/// Number of locks for reads in progress. Different reads rarely get the same one.
const READ_LOCKS: usize = 32;

/// A cache with a limit in bytes. It evicts the chunks that were used least recently.
pub(crate) struct ChunkCache {
    /// The least recently used chunk is first.
    chunks: Mutex<VecDeque<Arc<Chunk>>>,
    max_bytes: usize,
    reads: [Mutex<()>; READ_LOCKS],
}

impl ChunkCache {
    pub(crate) fn new(max_bytes: usize) -> ChunkCache {
        ChunkCache {
            chunks: Mutex::default(),
            max_bytes,
            reads: Default::default(),
        }
    }

    /// Returns the approximate memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.chunks.lock().iter().map(|chunk| chunk.bytes()).sum()
    }

    /// Returns the lock to hold while a chunk is read and inserted. Streams that need the same chunk at the same moment
    /// wait for it, and then find the chunk here.
    ///
    /// Lock order: one of these, `Hub::large_reads`, then any other. No stream is locked meanwhile.
    pub(crate) fn read_lock(&self, from: Revision, span: Option<&Span>) -> &Mutex<()> {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((from, span));
        &self.reads[hash as usize % READ_LOCKS]
    }

    /// Returns the chunk that [covers](Chunk::covers) `revision` and reaches furthest beyond it.
    pub(crate) fn get(&self, revision: Revision, span: Option<&Span>) -> Option<Arc<Chunk>> {
        self.furthest(|chunk| chunk.covers(revision, span))
    }

    /// Like [`ChunkCache::get`], but ignores complete chunks.
    pub(crate) fn get_sparse(&self, revision: Revision, span: &Span) -> Option<Arc<Chunk>> {
        self.furthest(|chunk| chunk.is_sparse() && chunk.covers(revision, Some(span)))
    }

    fn furthest(&self, covers: impl Fn(&Chunk) -> bool) -> Option<Arc<Chunk>> {
        let mut chunks = self.chunks.lock();
        let covering = chunks.iter().enumerate().filter(|(_, chunk)| covers(chunk));
        let (at, _) = covering.max_by_key(|(_, chunk)| chunk.to)?;
        let found = chunks.remove(at)?;
        chunks.push_back(found.clone());
        Some(found)
    }

    /// Adds a chunk and evicts others beyond the limits.
    pub(crate) fn insert(&self, chunk: Arc<Chunk>) {
        let mut chunks = self.chunks.lock();
        chunks.push_back(chunk);
        let mut bytes: usize = chunks.iter().map(|chunk| chunk.bytes()).sum();
        // Keep at least one: a chunk that exceeds the limit is needed until it was delivered piece by piece.
        let least = usize::from(self.max_bytes > 0);
        while ((bytes > self.max_bytes && chunks.len() > least) || chunks.len() > MAX_CHUNKS)
            && let Some(evicted) = chunks.pop_front()
        {
            bytes = bytes.saturating_sub(evicted.bytes());
        }
    }

    pub(crate) fn clear(&self) {
        self.chunks.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_is_evicted_only_beyond_the_limit() {
        let chunk = |revision| Arc::new(Chunk::new(revision, revision, Arc::new([])));
        let first = Revision::FIRST;
        let limit = 2 * chunk(first).bytes();
        let cache = ChunkCache::new(limit);
        cache.insert(chunk(first));
        cache.insert(chunk(first.next()));
        assert_eq!(cache.bytes(), limit);
        cache.insert(chunk(first.next().next()));
        assert_eq!(cache.bytes(), limit);
        assert!(cache.get(first, None).is_none());
    }
}
