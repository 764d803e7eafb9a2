//! Looks for evidence that a store's history isn't the one in which a position was reached. Free of I/O.
//!
//! Ids and revisions can't show this: a data directory that was rolled back keeps its cluster id, and its revision may
//! have passed the position again. But a position makes two claims that history can refute. Its last change has
//! happened, and the range was quiet from then on.

use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};

use crate::follow::position::{KeyEffect, LastEvent, Quiet, digest_of_pair};
use crate::keyspace::{Namespace, revision};
use crate::{KeyRange, KeyValue, Revision};

/// Number of keys up to which a range is always searched for newer pairs. For that search, etcd loads all values of the
/// range at once. A guess.
const SMALL_RANGE_KEYS: i64 = 10_000;

/// The calls with which a [`Tracker`](super::tracker::Tracker) checks a store's history. Keys include the namespace.
pub trait Past: Sync {
    /// Failure of a call.
    type Error: Send;

    /// Makes a read whose response has at most one pair. Returns `None` if its revision is compacted.
    fn read(
        &self,
        request: RangeRequest,
    ) -> impl Future<Output = Result<Option<RangeResponse>, Self::Error>> + Send;

    /// Watches a range, with net changes, to learn whether it has changed `after` one revision and up to another.
    fn replay(
        &self,
        range: &KeyRange,
        after: Revision,
        until: Revision,
    ) -> impl Future<Output = Result<Replay, Self::Error>> + Send;
}

/// What a watcher has learned about some past revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replay {
    /// The range has changed in one of them.
    Changed,
    /// The watcher has passed them without an event.
    Unchanged,
    /// The store only knows the changes after this revision.
    Compacted(Revision),
    /// The store hasn't said.
    Unknown,
}

/// The state of a key at a revision.
#[derive(PartialEq)]
enum Stored {
    Pair(KeyValue),
    Missing,
    Compacted,
}

/// Looks for a change that was the last of its key up to `known_until`. Returns `None` if the store evidently lacks
/// it, and otherwise a revision after which no pair of the range was written, up to the position.
pub(super) async fn find_last_change<P: Past>(
    last: &LastEvent,
    known_until: Revision,
    past: &P,
) -> Result<Option<Revision>, P::Error> {
    let fits = match read_key(last, known_until, past).await? {
        Stored::Pair(pair) => return Ok(revision_if_put(last, &pair)),
        // A deleted key is also missing from a history in which it never existed.
        Stored::Missing if last.change == KeyEffect::Deleted => {
            read_key(last, last.revision.previous(), past).await? != Stored::Missing
        }
        Stored::Missing => last.change == KeyEffect::Absent,
        Stored::Compacted => return find_in_current_state(last, known_until, past).await,
    };
    Ok(fits.then_some(last.revision))
}

/// Like [`find_last_change`], if the revision `known_until` is compacted.
async fn find_in_current_state<P: Past>(
    last: &LastEvent,
    known_until: Revision,
    past: &P,
) -> Result<Option<Revision>, P::Error> {
    let Some(mut response) = past.read(key_request(last, Revision::ZERO)).await? else {
        return Ok(Some(last.revision));
    };

    let current = response.kvs.pop();
    let fits = match current.map(|pair| Namespace::default().pair(pair)) {
        Some(pair) if pair.mod_revision() <= known_until => {
            return Ok(revision_if_put(last, &pair));
        }
        // The key was put and is now missing, so it must have been deleted since. Stentor remembers deletes even in
        // compacted revisions.
        None if matches!(last.change, KeyEffect::Put(_)) => {
            let present = revision(response.header.unwrap_or_default().revision);
            let key = KeyRange::key(&last.key);
            past.replay(&key, known_until, present).await? != Replay::Unchanged
        }
        Some(_) | None => true,
    };
    Ok(fits.then_some(last.revision))
}

/// Returns the revision of a pair, if `last` has put exactly that pair.
fn revision_if_put(last: &LastEvent, pair: &KeyValue) -> Option<Revision> {
    (last.change == KeyEffect::Put(digest_of_pair(pair))).then(|| pair.mod_revision())
}

async fn read_key<P: Past>(last: &LastEvent, at: Revision, past: &P) -> Result<Stored, P::Error> {
    let Some(mut response) = past.read(key_request(last, at)).await? else {
        return Ok(Stored::Compacted);
    };
    Ok(match response.kvs.pop() {
        Some(pair) => Stored::Pair(Namespace::default().pair(pair)),
        None => Stored::Missing,
    })
}

fn key_request(last: &LastEvent, at: Revision) -> RangeRequest {
    RangeRequest {
        key: last.key.clone(),
        revision: at.get(),
        ..RangeRequest::default()
    }
}

/// The revisions between the last change of a range and a position.
pub(super) struct QuietRevisions<'a> {
    pub(super) range: &'a KeyRange,
    pub(super) last: &'a LastEvent,
    /// No pair that the range has at the position is newer than this.
    pub(super) newest_pair: Revision,
    pub(super) position: Revision,
}

impl QuietRevisions<'_> {
    /// Returns whether the store shows a change in these revisions.
    pub(super) async fn have_change<P: Past>(&self, past: &P) -> Result<bool, P::Error> {
        if self.newest_pair >= self.position {
            return Ok(false);
        }

        // If the position is compacted, the present still has the pairs that matter. The others have changed since, so
        // the subscriber is going to get them anyway.
        let keys_at_position = self.count(self.position, past).await?;
        let (readable, keys) = match keys_at_position {
            Some(keys) => (self.position, Some(keys)),
            None => (Revision::ZERO, self.count(Revision::ZERO, past).await?),
        };

        let is_searched = self.is_cheaper_to_search(keys.unwrap_or_default());
        if is_searched && self.has_newer_pair(readable, past).await? {
            return Ok(true);
        }
        match self.last.quiet {
            Quiet::NoNewerPair => Ok(false),
            Quiet::NoChange => {
                self.have_event(keys_at_position.filter(|_| is_searched), past)
                    .await
            }
        }
    }

    /// Returns whether a range with that many keys should be searched for newer pairs, rather than replayed.
    fn is_cheaper_to_search(&self, keys: i64) -> bool {
        let revisions = self.position.get() - self.last.revision.get();
        self.last.quiet == Quiet::NoNewerPair || keys <= revisions.max(SMALL_RANGE_KEYS)
    }

    /// Returns whether the store shows an event after the last change. If the range is known to have no newer pairs,
    /// pass its number of `keys` at the position: any earlier number that differs shows a delete, without a replay.
    async fn have_event<P: Past>(&self, keys: Option<i64>, past: &P) -> Result<bool, P::Error> {
        let mut after = self.last.revision;
        while after < self.position {
            if let Some(keys) = keys
                && let Some(keys_before) = self.count(after, past).await?
            {
                return Ok(keys_before != keys);
            }

            match past.replay(self.range, after, self.position).await? {
                Replay::Compacted(oldest) if oldest > after => after = oldest,
                replay => return Ok(replay == Replay::Changed),
            }
        }
        Ok(false)
    }

    /// Returns whether the range has a pair at revision `at` that was written in these revisions.
    async fn has_newer_pair<P: Past>(&self, at: Revision, past: &P) -> Result<bool, P::Error> {
        let written = self.newest_pair.next().get()..=self.position.get();
        for request in self.requests(at) {
            let request = RangeRequest {
                min_mod_revision: *written.start(),
                max_mod_revision: *written.end(),
                keys_only: true,
                limit: 1,
                ..request
            };

            // A server that ignores the filter must not cause a reset.
            let pairs = past.read(request).await?.unwrap_or_default().kvs;
            if pairs
                .iter()
                .any(|pair| written.contains(&pair.mod_revision))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Counts the keys of the range, unless the revision is compacted.
    async fn count<P: Past>(&self, at: Revision, past: &P) -> Result<Option<i64>, P::Error> {
        let mut keys = 0_i64;
        for request in self.requests(at) {
            let request = RangeRequest {
                count_only: true,
                ..request
            };
            let Some(response) = past.read(request).await? else {
                return Ok(None);
            };
            keys = keys.saturating_add(response.count);
        }
        Ok(Some(keys))
    }

    /// Returns a request for each interval of the range, since the keys between two intervals may have changed.
    fn requests(&self, at: Revision) -> Vec<RangeRequest> {
        let mut requests = Vec::new();
        for part in self.range.parts() {
            let (key, range_end) = part.to_wire();
            requests.push(RangeRequest {
                key,
                range_end,
                revision: at.get(),
                ..RangeRequest::default()
            });
        }
        requests
    }
}
