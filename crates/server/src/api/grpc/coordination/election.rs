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

use super::queue::Queue;
use super::store::{self, Store};
use super::{Coordination, Error, Holder};
use crate::api::grpc::call::{Replies, Reply};

#[tonic::async_trait]
impl Election for Coordination {
    /// Waits until the candidate leads. If its lease already has a candidate, this one takes its place and changes the
    /// value.
    async fn campaign(&self, request: Request<CampaignRequest>) -> Reply<CampaignResponse> {
        let (store, CampaignRequest { name, lease, value }) = self.split(request);
        let Holder {
            key,
            created,
            lease,
            seen,
        } = self
            .acquire(&store, &name, lease, value)
            .await?
            .ok_or(Error::NotLeader)?;
        let leader = Some(LeaderKey {
            name,
            key,
            rev: created.get(),
            lease: lease.get(),
        });
        Ok(Response::new(CampaignResponse {
            header: store.header(seen),
            leader,
        }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Reply<LeaderResponse> {
        let (store, LeaderRequest { name }) = self.split(request);
        let keys = store.read(Queue::named(&name).keys()).await?;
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
        let proclaimed = store
            .write(Some(store::created_at(&key, revision(rev))), put)
            .await?;
        if !proclaimed.succeeded {
            return Err(Error::NotLeader.into());
        }
        Ok(Response::new(ProclaimResponse {
            header: store.header(proclaimed.revision),
        }))
    }

    /// Deletes the key of a leader. Succeeds if it is gone.
    async fn resign(&self, request: Request<ResignRequest>) -> Reply<ResignResponse> {
        let (store, ResignRequest { leader }) = self.split(request);
        let LeaderKey { key, rev, .. } = leader.ok_or(Error::LeaderMissing)?;
        let is_same = store::created_at(&key, revision(rev));
        let deleted = store.write(Some(is_same), store::delete(key)).await?;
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
        let queue = Queue::named(&name);
        let leaders = try_stream! {
            let now = store.read_with_retries(queue.keys()).await?.revision();
            let store = store.admitted();

            let mut search_at = Some(now);
            let mut last = None;
            loop {
                let (leader, at) = find_leader(&store, &queue, search_at.take()).await?;
                let key = KeyInterval::key(leader.key.clone());
                // This may be the same leader as before, after a compaction.
                let version = Some((leader.key.clone(), leader.mod_revision));
                if version != last {
                    last = version;
                    yield LeaderResponse { header: store.header(at), kv: Some(leader) };
                }
                let mut changes = store.changes(&[&key], at, None);
                'leads: while let Some(events) = changes.next().await {
                    for event in events {
                        let is_end = event.r#type() == EventType::Delete;
                        let Some(leader) = event.kv else { continue };
                        let at = revision(leader.mod_revision);
                        if is_end {
                            search_at = Some(at);
                            break 'leads;
                        }
                        last = Some((leader.key.clone(), leader.mod_revision));
                        yield LeaderResponse { header: store.header(at), kv: Some(leader) };
                    }
                }
            }
        };
        Ok(Response::new(Box::pin(leaders)))
    }
}

/// Returns the leader at revision `at`, or the next one if there was none. Without a revision, or if it is compacted,
/// begins with the current one.
async fn find_leader(
    store: &Store,
    queue: &Queue,
    mut at: Option<Revision>,
) -> Result<(KeyValue, Revision), Error> {
    loop {
        // The revision is that of an event or a read, so this member has applied it and needn't ask the others.
        let keys = if at.is_some() {
            store.applied(queue.keys())?
        } else {
            store.read_with_retries(queue.keys()).await?
        };
        let from = at.unwrap_or_else(|| keys.revision());
        at = match store.search(keys, move |keys| keys.oldest_at(from)).await? {
            Ok(Some(leader)) => return Ok((leader, from)),
            Ok(None) => {
                let candidates = store
                    .changes(&[queue.keys()], from, Some(FilterType::Nodelete))
                    .next()
                    .await;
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
