//! Chunks of history that were read or merged recently, for all streams of a hub.

use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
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
    chunks: Mutex<Cached>,
    max_bytes: usize,
    reads: [Mutex<()>; READ_LOCKS],
}

#[derive(Default)]
struct Cached {
    /// The least recently used chunk is first.
    entries: VecDeque<Entry>,
    bytes: usize,
}

struct Entry {
    /// Set if the chunk is sparse. When a fleet resumes, almost all chunks are those of other ranges, and a search must
    /// pass them quickly.
    span_hash: Option<u64>,
    chunk: Arc<Chunk>,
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
        self.chunks.lock().bytes
    }

    /// Returns the lock to hold while a chunk is read and inserted. Streams that need the same chunk at the same moment
    /// wait for it, and then find the chunk here.
    ///
    /// Lock order: one of these, `Hub::large_reads`, then any other. No stream is locked meanwhile.
    pub(crate) fn read_lock(&self, from: Revision, span: Option<&Span>) -> &Mutex<()> {
        &self.reads[hash((from, span)) as usize % READ_LOCKS]
    }

    /// Returns the chunk that [covers](Chunk::covers) `revision` and reaches furthest beyond it.
    pub(crate) fn get(&self, revision: Revision, span: Option<&Span>) -> Option<Arc<Chunk>> {
        self.furthest(span, |chunk| chunk.covers(revision, span))
    }

    /// Like [`ChunkCache::get`], but ignores complete chunks.
    pub(crate) fn get_sparse(&self, revision: Revision, span: &Span) -> Option<Arc<Chunk>> {
        self.furthest(Some(span), |chunk| {
            chunk.is_sparse() && chunk.covers(revision, Some(span))
        })
    }

    /// Chooses among the complete chunks and those of `span`.
    fn furthest(&self, span: Option<&Span>, covers: impl Fn(&Chunk) -> bool) -> Option<Arc<Chunk>> {
        let span_hash = span.map(hash);
        let entries = &mut self.chunks.lock().entries;
        let (at, _) = entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| entry.span_hash.is_none() || entry.span_hash == span_hash)
            .filter(|(_, entry)| covers(&entry.chunk))
            .max_by_key(|(_, entry)| entry.chunk.to)?;

        let entry = entries.remove(at)?;
        let found = entry.chunk.clone();
        entries.push_back(entry);
        Some(found)
    }

    /// Adds a chunk and evicts others beyond the limits.
    pub(crate) fn insert(&self, chunk: Arc<Chunk>) {
        let span_hash = chunk.span().map(hash);
        let Cached { entries, bytes } = &mut *self.chunks.lock();
        *bytes += chunk.bytes();
        entries.push_back(Entry { span_hash, chunk });

        // Keep at least one: a chunk that exceeds the limit is needed until it was delivered piece by piece.
        let least = usize::from(self.max_bytes > 0);
        while ((*bytes > self.max_bytes && entries.len() > least) || entries.len() > MAX_CHUNKS)
            && let Some(evicted) = entries.pop_front()
        {
            *bytes -= evicted.chunk.bytes();
        }
    }

    pub(crate) fn clear(&self) {
        *self.chunks.lock() = Cached::default();
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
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
