//! Election service: candidates queue for leadership, and observers learn of each leader.

use async_stream::try_stream;
use stentor_mvcc::LeaseId;
use stentor_proto::etcdserverpb::watch_create_request::FilterType;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::v3electionpb::election_server::Election;
use stentor_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use stentor_proto::{EtcdError, KeyInterval, Revision};
use tonic::{Request, Response};

use super::queue::KeyQueue;
use super::store::{self, CallerStore};
use super::{Coordination, Error};
use crate::api::grpc::call::{Replies, Reply};

#[tonic::async_trait]
impl Election for Coordination {
    /// Waits until the candidate is the leader. If the lease is already campaigning, this call takes over its place in
    /// the queue and updates the value.
    async fn campaign(&self, request: Request<CampaignRequest>) -> Reply<CampaignResponse> {
        let (store, CampaignRequest { name, lease, value }) = self.split(request);
        let queue = KeyQueue::of_election(&name);
        let acquired = self.acquire(&store, &queue, lease, value).await?;
        let holder = acquired.ok_or(Error::NotLeader)?;

        let leader = Some(LeaderKey {
            name,
            key: holder.key,
            rev: holder.created.get(),
            lease: holder.lease.get(),
        });
        Ok(Response::new(CampaignResponse {
            header: store.header(holder.seen),
            leader,
        }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Reply<LeaderResponse> {
        let (store, LeaderRequest { name }) = self.split(request);
        let keys = store.read(&KeyQueue::of_election(&name)).await?;

        let revision = keys.revision();
        let oldest = store
            .search(keys, move |keys| keys.oldest_at(revision))
            .await?
            .map_err(Error::Read)?;

        Ok(Response::new(LeaderResponse {
            header: store.header(revision),
            kv: Some(oldest.ok_or(Error::NoLeader)?),
        }))
    }

    /// Changes the value of a leader. Fails if its key is gone.
    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Reply<ProclaimResponse> {
        let (store, ProclaimRequest { leader, value }) = self.split(request);
        let LeaderKey {
            key, rev, lease, ..
        } = leader.ok_or(Error::LeaderMissing)?;

        let put = store::put(&key, value, LeaseId::new(lease));
        let key_still_exists = store::created_at(&key, revision(rev));
        let proclaimed = store.write(Some(key_still_exists), put).await?;
        if !proclaimed.succeeded {
            return Err(Error::NotLeader.into());
        }

        Ok(Response::new(ProclaimResponse {
            header: store.header(proclaimed.revision),
        }))
    }

    /// Deletes the key of a leader. Also succeeds if the key is already gone.
    async fn resign(&self, request: Request<ResignRequest>) -> Reply<ResignResponse> {
        let (store, ResignRequest { leader }) = self.split(request);
        let LeaderKey { key, rev, .. } = leader.ok_or(Error::LeaderMissing)?;

        let key_still_exists = store::created_at(&key, revision(rev));
        let deleted = store
            .write(Some(key_still_exists), store::delete(key))
            .await?;
        Ok(Response::new(ResignResponse {
            header: store.header(deleted.revision),
        }))
    }

    type ObserveStream = Replies<LeaderResponse>;

    /// Returns the current leader, and then each proclamation and each new leader, in order. Waits while there is none.
    ///
    /// A slow observer misses nothing unless history is compacted. It then continues with the current leader.
    async fn observe(&self, request: Request<LeaderRequest>) -> Reply<Self::ObserveStream> {
        let (store, LeaderRequest { name }) = self.split(request);
        let queue = KeyQueue::of_election(&name);

        let leaders = try_stream! {
            let now = store.read_with_retries(&queue).await?.revision();
            let store = store.admitted();

            let mut search_at = Some(now);
            let mut last_sent = None;
            loop {
                let (leader, at) = find_leader(&store, &queue, search_at.take()).await?;
                let key = KeyInterval::key(leader.key.clone());

                // After a compaction, the search may find the leader that was already sent.
                let version = Some((leader.key.clone(), leader.mod_revision));
                if version != last_sent {
                    last_sent = version;
                    yield LeaderResponse { header: store.header(at), kv: Some(leader) };
                }

                // Send the leader's proclamations until its key is deleted, and then search for its successor.
                let mut changes = store.changes(&[&key], at, None);
                'leads: while let Some(events) = changes.next().await {
                    for event in events {
                        let is_deleted = event.r#type() == EventType::Delete;
                        let Some(leader) = event.kv else { continue };
                        let at = revision(leader.mod_revision);
                        if is_deleted {
                            search_at = Some(at);
                            break 'leads;
                        }

                        last_sent = Some((leader.key.clone(), leader.mod_revision));
                        yield LeaderResponse { header: store.header(at), kv: Some(leader) };
                    }
                }
            }
        };
        Ok(Response::new(Box::pin(leaders)))
    }
}

/// Returns the leader at revision `at`, or waits for the next leader if there was none. Also returns the revision at
/// which the leader was found. Starts at the current revision if `at` is `None` or compacted.
async fn find_leader(
    store: &CallerStore,
    queue: &KeyQueue,
    mut at: Option<Revision>,
) -> Result<(KeyValue, Revision), Error> {
    loop {
        // `at` comes from a local event or read, so this member has applied it and needs no linearizable read.
        let keys = if at.is_some() {
            store.applied(queue)?
        } else {
            store.read_with_retries(queue).await?
        };
        let from = at.unwrap_or_else(|| keys.revision());

        at = match store.search(keys, move |keys| keys.oldest_at(from)).await? {
            Ok(Some(leader)) => return Ok((leader, from)),
            Ok(None) => next_candidacy(store, queue, from).await,
            Err(stentor_mvcc::Error::Refused(EtcdError::Compacted)) => None,
            Err(error) => return Err(error.into()),
        };
    }
}

/// Waits for a candidate to join after a revision, and returns the revision at which it joined. Returns `None` if the
/// watch may have missed changes.
async fn next_candidacy(
    store: &CallerStore,
    queue: &KeyQueue,
    after: Revision,
) -> Option<Revision> {
    let mut puts = store.changes(&[queue.keys()], after, Some(FilterType::Nodelete));
    loop {
        let mut pairs = puts.next().await?.into_iter().filter_map(|event| event.kv);
        if let Some(candidate) = pairs.find(|pair| queue.contains(&pair.key)) {
            return Some(revision(candidate.mod_revision));
        }
    }
}

/// Converts a revision of the protocol. An invalid revision becomes 0, at which nothing has happened.
fn revision(revision: i64) -> Revision {
    Revision::new(revision).unwrap_or_default()
}
