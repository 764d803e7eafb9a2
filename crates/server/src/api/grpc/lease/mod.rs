//! Lease service: grants, renews, revokes and lists leases.

mod renewals;

use std::sync::Arc;

use async_stream::try_stream;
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
use stentor_state::auth::Request as Access;
use stentor_state::{AlarmKind, Caller};
use stentor_transport::MemoryAccount;
use tokio::task::consume_budget;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use self::renewals::Renewals;
use super::call::{Replies, Reply, caller, split};

/// gRPC service `Lease`.
#[derive(Clone)]
pub(crate) struct LeaseService {
    pub(crate) local: Arc<LocalState>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) leases: Arc<Leases>,
    /// Ends the streams.
    pub(crate) stop: CancellationToken,
}

impl LeaseService {
    /// Returns the ids of the leases to renew, and fails at the first one that the caller may not renew.
    fn permitted(
        &self,
        caller: Caller,
        mut requests: Streaming<LeaseKeepAliveRequest>,
    ) -> BoxStream<'static, Result<i64, Status>> {
        let LeaseService { local, reads, .. } = self.clone();
        Box::pin(try_stream! {
            while let Some(LeaseKeepAliveRequest { id }) = requests.message().await? {
                local.ensure_unexpired(&caller)?;
                reads.authorize(&caller, &Access::ChangeLease(id)).await?;
                yield id;
                // Lets other tasks run, since the check visits every key of the lease.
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
        let charge = request
            .extensions()
            .get::<MemoryAccount>()
            .cloned()
            .unwrap_or_default()
            .for_request();
        let mut renewals = Renewals::new(self.permitted(caller, request.into_inner()), charge);
        let LeaseService {
            local,
            leases,
            stop,
            ..
        } = self.clone();
        let stopped = || Status::from(EtcdError::Stopped);
        let responses = try_stream! {
            while let Some(ids) = stop.run_until_cancelled(renewals.next_batch()).await.ok_or_else(stopped)?? {
                // The header is created before the renewal, so that its revision is never newer than the renewal.
                let header = Some(local.current_header());
                let renewed = stop.run_until_cancelled(renewals.gather_during(leases.renew(&ids))).await;
                for (id, ttl) in ids.into_iter().zip(renewed.ok_or_else(stopped)??) {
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
        let view = self.reads.read(Consistency::Linearizable).await?;
        if keys {
            view.authorize(&caller, &Access::ShowLease(id))?;
        }
        let header = Some(self.local.header(view.revision()));
        let lease = LeaseId::new(id).and_then(|id| Some((id, view.leases().get(id)?)));
        let remaining = self.leases.time_left(id).await?;
        // An expired lease stays while a CORRUPT alarm blocks its revocation. As in etcd, its TTL is then negative.
        let is_blocked = view
            .all_alarms()
            .any(|alarm| alarm.kind == AlarmKind::Corrupt);
        let response = match (lease, remaining) {
            (Some((lease_id, lease)), Some(remaining)) => LeaseTimeToLiveResponse {
                header,
                id,
                ttl: if is_blocked && remaining.is_zero() {
                    -1
                } else {
                    remaining.as_secs() as i64
                },
                granted_ttl: lease.ttl_seconds,
                keys: if keys {
                    let view = view.clone();
                    let list = move || {
                        work::add(view.attachments().count_of(lease_id) as u64 * work::LOOKUP);
                        view.attachments().keys_of(lease_id).cloned().collect()
                    };
                    self.reads.admission().run(SMALL_BYTES, list).await?
                } else {
                    Vec::new()
                },
            },
            _ => LeaseTimeToLiveResponse {
                header,
                id,
                ttl: -1,
                ..Default::default()
            },
        };
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Reply<LeaseLeasesResponse> {
        let caller = caller(request.extensions());
        let view = self.reads.read(Consistency::Linearizable).await?;
        let header = Some(self.local.header(view.revision()));
        let list = move || {
            work::add(view.leases().len() as u64 * work::LOOKUP);
            view.leases()
                .iter()
                .try_for_each(|(id, _)| view.authorize(&caller, &Access::ShowLease(id.get())))?;
            let mut leases: Vec<_> = view
                .leases()
                .iter()
                .map(|(id, _)| LeaseStatus { id: id.get() })
                .collect();
            leases.sort_unstable_by_key(|lease| lease.id);
            Ok::<_, EtcdError>(leases)
        };
        let leases = self.reads.admission().run(SMALL_BYTES, list).await??;
        Ok(Response::new(LeaseLeasesResponse { header, leases }))
    }
}
