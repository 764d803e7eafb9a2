//! Lease service: grants, renews, revokes and lists leases.

mod renewals;

use std::sync::Arc;
use std::time::Duration;

use async_stream::try_stream;
use bytes::Bytes;
use futures::stream::BoxStream;
use stentor_mvcc::LeaseId;
use stentor_mvcc::internal::work;
use stentor_node::{Consistency, Granted, Leases, LocalState, Reads, SMALL_BYTES};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::lease_server::Lease;
use stentor_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use stentor_state::auth::AccessRequest;
use stentor_state::{AlarmKind, Caller, StateView};
use tokio::task::consume_budget;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use self::renewals::Renewals;
use super::call::{Replies, Reply, account, caller, split};

/// gRPC service `Lease`.
#[derive(Clone)]
pub(crate) struct LeaseService {
    pub(crate) local: Arc<LocalState>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) leases: Arc<Leases>,
    /// Cancelled at shutdown, to end the keep-alive streams.
    pub(crate) stop: CancellationToken,
}

impl LeaseService {
    /// Returns the ids of the leases to renew, and fails at the first one that the caller may not renew.
    fn authorized_ids(
        &self,
        caller: Caller,
        mut requests: Streaming<LeaseKeepAliveRequest>,
    ) -> BoxStream<'static, Result<i64, Status>> {
        let LeaseService { local, reads, .. } = self.clone();
        Box::pin(try_stream! {
            while let Some(LeaseKeepAliveRequest { id }) = requests.message().await? {
                local.ensure_unexpired(&caller)?;
                reads.authorize(&caller, &AccessRequest::ChangeLease(id)).await?;
                yield id;
                // Yield to other tasks now and then, since the permission check visits every key of the lease.
                consume_budget().await;
            }
        })
    }
}

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Reply<LeaseGrantResponse> {
        let (caller, LeaseGrantRequest { id, ttl }) = split(request);
        let Granted {
            id,
            ttl_seconds,
            revision,
        } = self.leases.grant(&caller, id, ttl).await?;

        let header = Some(self.local.header(revision));
        Ok(Response::new(LeaseGrantResponse {
            header,
            id: id.get(),
            ttl: ttl_seconds,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Reply<LeaseRevokeResponse> {
        let caller = caller(request.extensions());
        let revision = self.leases.revoke(&caller, request.into_inner().id).await?;
        Ok(Response::new(LeaseRevokeResponse {
            header: Some(self.local.header(revision)),
        }))
    }

    type LeaseKeepAliveStream = Replies<LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Reply<Self::LeaseKeepAliveStream> {
        let caller = caller(request.extensions());
        let charge = account(&request).for_request();
        let mut renewals = Renewals::new(self.authorized_ids(caller, request.into_inner()), charge);

        let LeaseService {
            local,
            leases,
            stop,
            ..
        } = self.clone();
        let responses = try_stream! {
            loop {
                let batch = stop.run_until_cancelled(renewals.next_batch()).await.ok_or_else(stopped)?;
                let Some(ids) = batch? else { break };

                // The header is created before the renewal, so that its revision is never newer than the renewal.
                let header = Some(local.current_header());
                let renewed = stop.run_until_cancelled(renewals.gather_during(leases.renew(&ids))).await;
                let ttls = renewed.ok_or_else(stopped)??;
                for (id, ttl) in ids.into_iter().zip(ttls) {
                    yield LeaseKeepAliveResponse { header, id, ttl };
                }
            }
        };
        Ok(Response::new(Box::pin(responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Reply<LeaseTimeToLiveResponse> {
        let (caller, LeaseTimeToLiveRequest { id, keys }) = split(request);
        // Both have the leader confirmed. Begun together, they share the messages for that.
        let (view, remaining) = futures::try_join!(
            self.reads.read(Consistency::Linearizable),
            self.leases.time_left(id),
        )?;
        if keys {
            view.authorize(&caller, &AccessRequest::ShowLease(id))?;
        }

        let header = Some(self.local.header(view.revision()));
        let lease = LeaseId::new(id).and_then(|id| Some((id, view.leases().get(id)?)));
        let (Some((lease_id, lease)), Some(remaining)) = (lease, remaining) else {
            // As in etcd, a TTL of -1 means that the lease doesn't exist.
            return Ok(Response::new(LeaseTimeToLiveResponse {
                header,
                id,
                ttl: -1,
                ..Default::default()
            }));
        };

        let keys = if keys {
            let view = view.clone();
            self.reads
                .admission()
                .run(SMALL_BYTES, move || attached_keys(&view, lease_id))
                .await?
        } else {
            Vec::new()
        };

        Ok(Response::new(LeaseTimeToLiveResponse {
            header,
            id,
            ttl: reported_ttl(&view, remaining),
            granted_ttl: lease.ttl_seconds,
            keys,
        }))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Reply<LeaseLeasesResponse> {
        let caller = caller(request.extensions());
        let view = self.reads.read(Consistency::Linearizable).await?;
        let header = Some(self.local.header(view.revision()));

        let leases = self
            .reads
            .admission()
            .run(SMALL_BYTES, move || all_leases(&view, &caller))
            .await??;
        Ok(Response::new(LeaseLeasesResponse { header, leases }))
    }
}

fn stopped() -> Status {
    EtcdError::Stopped.into()
}

/// Converts the time that a lease has left to the TTL of a response.
fn reported_ttl(view: &StateView, remaining: Duration) -> i64 {
    // An expired lease stays while a CORRUPT alarm blocks its revocation. As in etcd, its TTL is then negative.
    let is_blocked = view
        .all_alarms()
        .any(|alarm| alarm.kind == AlarmKind::Corrupt);
    if is_blocked && remaining.is_zero() {
        -1
    } else {
        remaining.as_secs() as i64
    }
}

fn attached_keys(view: &StateView, lease: LeaseId) -> Vec<Bytes> {
    work::add(view.attachments().count_of(lease) as u64 * work::LOOKUP);
    view.attachments().keys_of(lease).cloned().collect()
}

/// Lists all leases, sorted by id. Fails unless the caller may see all of them.
fn all_leases(view: &StateView, caller: &Caller) -> Result<Vec<LeaseStatus>, EtcdError> {
    work::add(view.leases().len() as u64 * work::LOOKUP);
    for (id, _) in view.leases().iter() {
        view.authorize(caller, &AccessRequest::ShowLease(id.get()))?;
    }

    let mut leases: Vec<_> = view
        .leases()
        .iter()
        .map(|(id, _)| LeaseStatus { id: id.get() })
        .collect();
    leases.sort_unstable_by_key(|lease| lease.id);
    Ok(leases)
}
