use async_stream::try_stream;
use bytes::Bytes;
use futures::Stream;
use stentor_mvcc::LeaseId;
use stentor_proto::etcdserverpb::watch_create_request::FilterType;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::v3electionpb::LeaderKey;
use stentor_proto::{EtcdError, KeyInterval, Revision};

use super::queue::Queue;
use super::store::{self, Store};
use super::{Coordination, Error, Holder};

/// A leader, and the revision at which it led with this value.
pub(crate) type Leader = (KeyValue, Revision);

impl Coordination {
    /// Waits until the candidate leads the election `name`. Otherwise like [`Coordination::lock`]. If the lease already
    /// has a candidate, this one takes its place and changes the value.
    ///
    /// # Errors
    /// Returns [`Error::NotLeader`] if the key is deleted while it waits.
    ///
    /// # Cancel safety
    /// If the future is dropped, the candidate leaves the election.
    pub(crate) async fn campaign(&self, name: &[u8], lease: i64, value: Bytes) -> Result<Holder, Error> {
        self.acquire(name, lease, value).await?.ok_or(Error::NotLeader)
    }

    /// Returns the leader of an election.
    ///
    /// # Errors
    /// Returns [`Error::NoLeader`] if there is no candidate.
    pub(crate) async fn leader(&self, name: &[u8]) -> Result<Leader, Error> {
        let keys = self.store.read(Queue::named(name).keys()).await?;
        let revision = keys.revision();
        let oldest = self.store.search(keys, move |keys| keys.oldest_at(revision)).await??;
        Ok((oldest.ok_or(Error::NoLeader)?, revision))
    }

    /// Changes the value of a leader, and returns the revision of the change.
    ///
    /// # Errors
    /// Returns [`Error::NotLeader`] if its key is gone.
    pub(crate) async fn proclaim(&self, leader: Option<LeaderKey>, value: Bytes) -> Result<Revision, Error> {
        let LeaderKey { key, rev, lease, .. } = leader.ok_or(Error::LeaderMissing)?;
        let put = store::put(&key, value, LeaseId::new(lease));
        let proclaimed = self.store.write(Some(store::created_at(&key, revision(rev))), put).await?;
        if proclaimed.succeeded { Ok(proclaimed.revision) } else { Err(Error::NotLeader) }
    }

    /// Deletes the key of a leader, and returns the revision of the store afterwards. Succeeds if the key is gone.
    pub(crate) async fn resign(&self, leader: Option<LeaderKey>) -> Result<Revision, Error> {
        let LeaderKey { key, rev, .. } = leader.ok_or(Error::LeaderMissing)?;
        let is_same = store::created_at(&key, revision(rev));
        Ok(self.store.write(Some(is_same), store::delete(key)).await?.revision)
    }

    /// Returns the current leader, and then each proclamation and each new leader, in order. Waits while there is none.
    ///
    /// A slow observer misses nothing unless history is compacted. It then continues with the current leader.
    pub(crate) fn observe(&self, name: &[u8]) -> impl Stream<Item = Result<Leader, Error>> + Send + use<> {
        let store = self.store.clone();
        let queue = Queue::named(name);
        try_stream! {
            let mut ended_at = None;
            let mut last = None;
            loop {
                let (leader, at) = find_leader(&store, &queue, ended_at.take()).await?;
                let key = KeyInterval::key(leader.key.clone());
                // This may be the same leader as before, after a compaction.
                let version = Some((leader.key.clone(), leader.mod_revision));
                if version != last {
                    last = version;
                    yield (leader, at);
                }
                let mut changes = store.changes(&[&key], at, None);
                'leads: while let Some(events) = changes.next().await {
                    for event in events {
                        let is_end = event.r#type() == EventType::Delete;
                        let Some(leader) = event.kv else { continue };
                        let at = revision(leader.mod_revision);
                        if is_end {
                            ended_at = Some(at);
                            break 'leads;
                        }
                        last = Some((leader.key.clone(), leader.mod_revision));
                        yield (leader, at);
                    }
                }
            }
        }
    }
}

/// Returns the leader at revision `at`, or the next one if there was none. Without a revision, or if it is compacted,
/// begins with the current one.
async fn find_leader(store: &Store, queue: &Queue, mut at: Option<Revision>) -> Result<Leader, Error> {
    loop {
        // The revision is that of an event, so this member has applied it and needn't ask the others.
        let keys = if at.is_some() { store.applied(queue.keys())? } else { store.read_patiently(queue.keys()).await? };
        let from = at.unwrap_or_else(|| keys.revision());
        at = match store.search(keys, move |keys| keys.oldest_at(from)).await? {
            Ok(Some(leader)) => return Ok((leader, from)),
            Ok(None) => {
                let candidates = store.changes(&[queue.keys()], from, Some(FilterType::Nodelete)).next().await;
                let first = candidates.and_then(|events| events.into_iter().next()?.kv);
                first.map(|first| revision(first.mod_revision))
            }
            Err(stentor_mvcc::Error::Refused(EtcdError::Compacted)) => None,
            Err(error) => return Err(error.into()),
        };
    }
}

/// Converts a revision of the protocol. Nothing has happened at an invalid one.
fn revision(revision: i64) -> Revision {
    Revision::new(revision).unwrap_or_default()
}
