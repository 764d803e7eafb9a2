//! The newest commits, kept in memory up to a number of bytes.

use std::collections::VecDeque;
use std::sync::Arc;

use stentor_mvcc::{ChangeId, Commit, Record};
use stentor_proto::Revision;

use super::chunk::{Chunk, PrevKv};
use super::prev_kv_cache::PrevKvCache;

/// Maximum number of commits copied at a time. Bounds how long the lock is held, which blocks the writer.
const MAX_TAKEN: usize = 64;

/// Consecutive commits, oldest first, each as a chunk.
pub(crate) struct Recent {
    commits: VecDeque<Arc<Chunk>>,
    /// Every change from this revision on is in memory.
    pub(crate) oldest: Revision,
    /// The newest reported revision.
    pub(crate) newest: Revision,
    /// The newest revision at the last call of [`Recent::expire`].
    expiring: Revision,
    bytes: usize,
    max_bytes: usize,
    /// Replaced after a gap instead of cleared, since a read of the old store may still add to it.
    pub(crate) prev_kvs: Arc<PrevKvCache>,
}

/// Position of a commit relative to the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Continuity {
    Directly,
    /// The store was replaced, or the commit is partial. Some changes after this revision exist only in history.
    AfterGap(Revision),
}

impl Recent {
    pub(crate) fn after(newest: Revision, max_bytes: usize, prev_kvs: PrevKvCache) -> Recent {
        Recent {
            commits: VecDeque::new(),
            oldest: newest.next(),
            newest,
            expiring: newest,
            bytes: 0,
            prev_kvs: Arc::new(prev_kvs),
            max_bytes,
        }
    }

    /// Adds a commit. If it doesn't follow the previous one, because a snapshot has replaced the store, all earlier
    /// commits are dropped. A partial commit is dropped as well, and so is one with a break in history.
    pub(crate) fn push(&mut self, commit: &Commit) -> Continuity {
        let first = commit
            .records
            .first()
            .map_or(commit.revision.next(), |r| r.id.revision);
        let before = self.newest;
        // Revisions without changes are no gap.
        let first = if commit.is_replacement {
            first
        } else {
            first.min(before.next())
        };
        let is_whole = commit.large_deletes.is_empty() && commit.floor <= before.next();
        let first = if is_whole {
            first
        } else {
            commit.revision.next()
        };
        let follows = if first == before.next() {
            Continuity::Directly
        } else {
            Continuity::AfterGap(before)
        };
        if follows != Continuity::Directly {
            self.forget_up_to(first.previous());
        }
        self.newest = commit.revision;
        if first <= commit.revision {
            let chunk = Chunk::new(first, commit.revision, commit.records.clone());
            self.bytes += chunk.bytes();
            self.commits.push_back(Arc::new(chunk));
        }
        self.evict_while(|recent| recent.bytes > recent.max_bytes);
        follows
    }

    /// Drops the previous pairs, and the commits from before the last call.
    pub(crate) fn expire(&mut self) {
        self.evict_while(|recent| recent.oldest <= recent.expiring);
        self.commits.shrink_to_fit();
        self.expiring = self.newest;
        self.prev_kvs = Arc::new(PrevKvCache::new(self.prev_kvs.max_bytes));
    }

    fn evict_while(&mut self, condition: fn(&Recent) -> bool) {
        // Keep at least one: a commit that exceeds the limit is needed until it was delivered piece by piece.
        let least = usize::from(self.max_bytes > 0);
        while condition(self)
            && self.commits.len() > least
            && let Some(evicted) = self.commits.pop_front()
        {
            self.bytes -= evicted.bytes();
            self.oldest = evicted.to.next();
        }
    }

    fn forget_up_to(&mut self, revision: Revision) {
        self.commits.clear();
        self.prev_kvs = Arc::new(PrevKvCache::new(self.prev_kvs.max_bytes));
        self.bytes = 0;
        self.oldest = revision.next();
        self.newest = revision;
    }

    /// Returns the approximate memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.prev_kvs.bytes()
    }

    /// Returns some commits from `from` on, if they are all in memory.
    pub(crate) fn commits(&self, from: Revision) -> Option<Vec<Arc<Chunk>>> {
        if !(self.oldest..=self.newest).contains(&from) {
            return None;
        }
        let first = self.commits.partition_point(|commit| commit.to < from);
        Some(
            self.commits
                .iter()
                .skip(first)
                .take(MAX_TAKEN)
                .cloned()
                .collect(),
        )
    }

    /// Returns the commit of `revision` if it is the newest or a large one. Merging it with its successors would gain
    /// nothing.
    pub(crate) fn alone(&self, revision: Revision, large: usize) -> Option<Arc<Chunk>> {
        let newest = self.commits.back()?;
        if newest.covers(revision, None) {
            return Some(newest.clone());
        }
        let at = self.commits.partition_point(|commit| commit.to < revision);
        self.commits
            .get(at)
            .filter(|chunk| chunk.covers(revision, None) && chunk.bytes() >= large)
            .cloned()
    }

    /// Returns the state of the record's key at the end of the previous revision, if that is in memory.
    pub(crate) fn prev_kv(&self, record: &Record) -> Option<PrevKv> {
        let mut of = record;
        loop {
            let Some(id) = of.previous else {
                return Some(PrevKv::Absent);
            };
            let Some(found) = self.find(id) else {
                return self.prev_kvs.get(record.id).map(PrevKv::Pair);
            };
            if id.revision < record.id.revision {
                return Some(if found.is_delete() {
                    PrevKv::Absent
                } else {
                    PrevKv::Pair(found.encoded_pair().clone())
                });
            }
            // The key was changed earlier in the same revision: continue with what that change replaced.
            of = found;
        }
    }

    pub(crate) fn find(&self, id: ChangeId) -> Option<&Record> {
        let at = self
            .commits
            .partition_point(|commit| commit.to < id.revision);
        let commit = self.commits.get(at)?;
        commit
            .get(commit.position_of(id))
            .filter(|record| record.id == id)
    }
}
