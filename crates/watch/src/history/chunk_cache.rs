//! Chunks of history that were read or merged recently, for all streams of a hub.

use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;

use stentor_proto::Revision;

use super::chunk::HistoryChunk;
use crate::collections::span::Span;
use crate::sync::Mutex;

/// Maximum number of cached chunks.
const MAX_CHUNKS: usize = 512;

/// Number of striped locks for reads in progress. Different reads rarely hash to the same lock.
const READ_LOCKS: usize = 32;

/// A cache with a limit in bytes. It evicts the chunks that were used least recently.
pub(crate) struct ChunkCache {
    chunks: Mutex<CachedChunks>,
    max_bytes: usize,
    read_locks: [Mutex<()>; READ_LOCKS],
}

#[derive(Default)]
struct CachedChunks {
    /// The least recently used chunk is first.
    entries: VecDeque<CachedChunk>,
    bytes: usize,
}

struct CachedChunk {
    /// Hash of the range, if the chunk is sparse. When many watchers resume, almost all chunks belong to other ranges,
    /// and comparing hashes skips them quickly.
    span_hash: Option<u64>,
    chunk: Arc<HistoryChunk>,
}

impl ChunkCache {
    pub(crate) fn new(max_bytes: usize) -> ChunkCache {
        ChunkCache {
            chunks: Mutex::default(),
            max_bytes,
            read_locks: Default::default(),
        }
    }

    /// Returns the approximate memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.chunks.lock().bytes
    }

    /// Returns the lock to hold while a chunk is read and inserted. Streams that need the same chunk at the same moment
    /// wait for the lock, and then find the chunk in the cache.
    ///
    /// Lock order: one such lock, `Hub::large_reads`, then any other. No stream is locked meanwhile.
    pub(crate) fn read_lock(&self, from: Revision, span: Option<&Span>) -> &Mutex<()> {
        &self.read_locks[hash((from, span)) as usize % READ_LOCKS]
    }

    /// Returns the chunk that [covers](HistoryChunk::covers) `revision` and reaches furthest beyond it.
    pub(crate) fn get(&self, revision: Revision, span: Option<&Span>) -> Option<Arc<HistoryChunk>> {
        self.get_furthest_reaching(span, |chunk| chunk.covers(revision, span))
    }

    /// Like [`ChunkCache::get`], but ignores complete chunks.
    pub(crate) fn get_sparse(&self, revision: Revision, span: &Span) -> Option<Arc<HistoryChunk>> {
        self.get_furthest_reaching(Some(span), |chunk| {
            chunk.is_sparse() && chunk.covers(revision, Some(span))
        })
    }

    /// Among the complete chunks and those of `span`, returns the one that `covers` accepts and that ends last.
    fn get_furthest_reaching(
        &self,
        span: Option<&Span>,
        covers: impl Fn(&HistoryChunk) -> bool,
    ) -> Option<Arc<HistoryChunk>> {
        let span_hash = span.map(hash);
        let entries = &mut self.chunks.lock().entries;
        let (at, _) = entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| entry.span_hash.is_none() || entry.span_hash == span_hash)
            .filter(|(_, entry)| covers(&entry.chunk))
            .max_by_key(|(_, entry)| entry.chunk.to)?;

        // The chunk is now the most recently used.
        let entry = entries.remove(at)?;
        let found = entry.chunk.clone();
        entries.push_back(entry);
        Some(found)
    }

    /// Adds a chunk and evicts others beyond the limits.
    pub(crate) fn insert(&self, chunk: Arc<HistoryChunk>) {
        let span_hash = chunk.span().map(hash);
        let CachedChunks { entries, bytes } = &mut *self.chunks.lock();
        *bytes += chunk.bytes();
        entries.push_back(CachedChunk { span_hash, chunk });

        // Keep at least one chunk, even if it exceeds the limit: streams need it while they deliver it piece by piece.
        let min_chunks = usize::from(self.max_bytes > 0);
        while ((*bytes > self.max_bytes && entries.len() > min_chunks)
            || entries.len() > MAX_CHUNKS)
            && let Some(evicted) = entries.pop_front()
        {
            *bytes -= evicted.chunk.bytes();
        }
    }

    pub(crate) fn clear(&self) {
        *self.chunks.lock() = CachedChunks::default();
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(revision: Revision) -> Arc<HistoryChunk> {
        Arc::new(HistoryChunk::new(revision, revision, Arc::new([])))
    }

    #[test]
    fn a_chunk_is_evicted_only_beyond_the_limit() {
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

    #[test]
    fn the_newest_chunk_stays_even_beyond_the_limit_unless_the_cache_is_off() {
        for (limit, stays) in [(1, true), (0, false)] {
            let cache = ChunkCache::new(limit);
            cache.insert(chunk(Revision::FIRST));
            assert_eq!(cache.get(Revision::FIRST, None).is_some(), stays);
        }
    }
}
