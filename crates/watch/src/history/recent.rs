//! The newest commits, kept in memory up to a number of bytes.

use std::collections::VecDeque;
use std::sync::Arc;

use stentor_conventions::invariant;
use stentor_conventions::invariants::Violation;
use stentor_mvcc::{ChangeId, Commit, Record};
use stentor_proto::Revision;

use super::chunk::{HistoryChunk, PrevKv};
use super::prev_kv_cache::PrevKvCache;

/// Maximum number of commits copied at a time. Bounds how long the lock is held, which blocks the writer.
const MAX_COPIED_COMMITS: usize = 64;

/// Consecutive commits, oldest first, each as a chunk.
pub(crate) struct RecentCommits {
    commits: VecDeque<Arc<HistoryChunk>>,
    /// Every change from this revision on is in memory.
    pub(crate) oldest: Revision,
    /// The newest reported revision.
    pub(crate) newest: Revision,
    /// The newest revision at the last call of [`RecentCommits::expire`].
    expiring: Revision,
    bytes: usize,
    max_bytes: usize,
    /// After a gap, this cache is replaced rather than cleared, since a read of the old store may still insert into it.
    pub(crate) prev_kvs: Arc<PrevKvCache>,
}

/// Position of a commit relative to the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Continuity {
    Directly,
    /// The store was replaced, or the commit is partial. Some changes after this revision exist only in history.
    AfterGap(Revision),
}

impl RecentCommits {
    pub(crate) fn after(
        newest: Revision,
        max_bytes: usize,
        prev_kvs: PrevKvCache,
    ) -> RecentCommits {
        RecentCommits {
            commits: VecDeque::new(),
            oldest: newest.next(),
            newest,
            expiring: newest,
            bytes: 0,
            prev_kvs: Arc::new(prev_kvs),
            max_bytes,
        }
    }

    /// Checks that a commit doesn't go back in time. Streams would skip the revisions that they have seen before.
    pub(crate) fn check_order(&self, commit: &Commit) -> Result<(), Violation> {
        invariant!(
            commit.revision >= self.newest || commit.is_replacement,
            "revision {} was committed after revision {}",
            commit.revision,
            self.newest
        )
    }

    /// Adds a commit.
    ///
    /// Memory must hold an unbroken sequence of changes. So all earlier commits are dropped if this commit doesn't
    /// follow them, as after a snapshot. A commit that is partial or breaks history is itself dropped too.
    pub(crate) fn push(&mut self, commit: &Commit) -> Continuity {
        let newest = self.newest;
        let first = self.first_complete_revision(commit);
        let continuity = if first == newest.next() && !commit.is_rewrite {
            Continuity::Directly
        } else {
            self.forget_up_to(first.previous());
            Continuity::AfterGap(newest)
        };

        self.newest = commit.revision;
        if first <= commit.revision {
            let chunk = HistoryChunk::new(first, commit.revision, commit.records.clone());
            self.bytes += chunk.bytes();
            self.commits.push_back(Arc::new(chunk));
        }

        self.evict_while(|recent| recent.bytes > recent.max_bytes);
        continuity
    }

    /// Returns the first revision from which a commit has every change. For an incomplete commit, that is the revision
    /// after it.
    fn first_complete_revision(&self, commit: &Commit) -> Revision {
        let expected = self.newest.next();
        let is_partial = !commit.large_deletes.is_empty();
        let breaks_history = commit.oldest_known_revision > expected;
        if is_partial || breaks_history {
            return commit.revision.next();
        }

        let first_changed = match commit.records.first() {
            Some(record) => record.id.revision,
            None => commit.revision.next(),
        };
        if commit.is_replacement {
            first_changed
        } else {
            // Revisions without changes don't count as a gap.
            first_changed.min(expected)
        }
    }

    /// Drops the previous pairs, and the commits from before the last call.
    pub(crate) fn expire(&mut self) {
        self.evict_while(|recent| recent.oldest <= recent.expiring);
        self.commits.shrink_to_fit();
        self.expiring = self.newest;
        self.prev_kvs = Arc::new(PrevKvCache::new(self.prev_kvs.max_bytes));
    }

    fn evict_while(&mut self, condition: fn(&RecentCommits) -> bool) {
        // Keep at least one commit, even if it exceeds the limit: streams need it while they deliver it piece by piece.
        let min_commits = usize::from(self.max_bytes > 0);
        while condition(self)
            && self.commits.len() > min_commits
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

    /// Returns up to [`MAX_COPIED_COMMITS`] commits from `from` on, or `None` if `from` is not in memory.
    pub(crate) fn commits(&self, from: Revision) -> Option<Vec<Arc<HistoryChunk>>> {
        if !(self.oldest..=self.newest).contains(&from) {
            return None;
        }

        let first = self.commits.partition_point(|commit| commit.to < from);
        let commits = self.commits.iter().skip(first).take(MAX_COPIED_COMMITS);
        Some(commits.cloned().collect())
    }

    /// Iterates over those records of revisions `from` to `to` that are in memory.
    pub(crate) fn between(&self, from: Revision, to: Revision) -> impl Iterator<Item = &Record> {
        let first = self.commits.partition_point(|commit| commit.to < from);
        self.commits
            .range(first..)
            .take_while(move |commit| commit.from <= to)
            .flat_map(move |commit| commit.between(from, to))
    }

    /// Returns the commit of `revision` if merging it with later commits would gain nothing: it is the newest commit,
    /// or has at least `large_bytes`.
    pub(crate) fn standalone_commit(
        &self,
        revision: Revision,
        large_bytes: usize,
    ) -> Option<Arc<HistoryChunk>> {
        let newest = self.commits.back()?;
        if newest.covers(revision, None) {
            return Some(newest.clone());
        }

        let at = self.commits.partition_point(|commit| commit.to < revision);
        self.commits
            .get(at)
            .filter(|chunk| chunk.covers(revision, None) && chunk.bytes() >= large_bytes)
            .cloned()
    }

    /// Returns the state of the record's key at the end of the previous revision, if that is in memory.
    pub(crate) fn prev_kv(&self, record: &Record) -> Option<PrevKv> {
        let mut change = record;
        loop {
            let Some(replaced_id) = change.previous else {
                return Some(PrevKv::Absent);
            };
            let Some(replaced) = self.find(replaced_id) else {
                return self.prev_kvs.get(record.id).map(PrevKv::Pair);
            };

            if replaced_id.revision < record.id.revision {
                return Some(if replaced.is_delete() {
                    PrevKv::Absent
                } else {
                    PrevKv::Pair(replaced.encoded_pair().clone())
                });
            }

            // The key was changed earlier in the same revision: continue with what that change replaced.
            change = replaced;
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
