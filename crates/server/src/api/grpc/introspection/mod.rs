//! Introspection service, which is specific to Stentor. It lists the slowest watchers, the largest prefixes, the
//! members, leases and locks, and reports facts for `stentorctl doctor`.
//!
//! Where a figure differs between members, all of them are asked, and the response names those that are missing.

mod leases;
mod read_access;
mod reporter;
mod top;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join, join_all};
use prost::Message;
use stentor_mvcc::history::Precision;
use stentor_node::{
    Consistency, FairThreads, Leadership, LocalState, Membership, Node, Reads, SMALL_BYTES, Writes,
    store_status,
};
use stentor_proto::EtcdError;
use stentor_proto::introspectionpb::introspection_server::Introspection;
use stentor_proto::introspectionpb::{self as pb, WatchersRequest, WatchersResponse};
use stentor_proto::peerpb::question::About;
use stentor_proto::peerpb::{LeaseIds, LeaseTimes, Question, WatchedRanges};
use stentor_transport::CertificateName;
use stentor_watch::engine::Hub;
use tokio::time::timeout;
use tonic::{Request, Response};

use self::reporter::Reporter;
use super::call::{Reply, split};
use super::diagnostics::Diagnostics;
use super::history;
use crate::ops::prefix_usage;
use crate::ops::watchers::{self, Query};

/// Timeout for another member. It is fixed, so that the caller gets the other responses before its deadline.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// gRPC service `Introspection`.
pub(crate) struct IntrospectionService {
    local: Arc<LocalState>,
    reads: Arc<Reads>,
    writes: Arc<Writes>,
    leadership: Arc<Leadership>,
    membership: Arc<Membership>,
    own: Arc<Reporter>,
    /// Serializes measurements of prefixes.
    measurements: FairThreads,
}

impl IntrospectionService {
    /// Creates the service, which from now on also serves the other members. `hub` must observe the store of `node`.
    pub(crate) fn new(
        node: &Node,
        hub: Arc<Hub>,
        diagnostics: Diagnostics,
    ) -> IntrospectionService {
        let own = Arc::new(Reporter {
            local: node.local.clone(),
            leases: node.leases.clone(),
            hub,
            diagnostics,
            surveys: FairThreads::new(1),
        });
        // A strong reference would let the node keep itself alive.
        let reporter = Arc::downgrade(&own);
        node.membership.set_query_handler(Box::new(move |question| {
            let reporter = reporter.upgrade();
            Box::pin(async move { reporter.ok_or(EtcdError::Stopped)?.respond(question).await })
        }));
        IntrospectionService {
            local: node.local.clone(),
            reads: node.reads.clone(),
            writes: node.writes.clone(),
            leadership: node.leadership.clone(),
            membership: node.membership.clone(),
            own,
            measurements: FairThreads::new(1),
        }
    }

    /// Asks any member, including this one. Returns the encoded response, or why there is none.
    fn ask(&self, member: u64, about: About) -> BoxFuture<'_, Result<Bytes, String>> {
        let question = Question { about: Some(about) }.encode_to_vec().into();
        let asking: BoxFuture<'_, _> = match member == self.local.identity.member_id {
            true => Box::pin(self.own.respond(question)),
            false => self.membership.ask(member, question),
        };
        Box::pin(async move {
            match timeout(MEMBER_TIMEOUT, asking).await {
                Ok(response) => {
                    response.map_err(|status| format!("no response: {}", status.message()))
                }
                Err(_) => Err(format!("no response within {MEMBER_TIMEOUT:?}")),
            }
        })
    }

    /// Returns all members, and the responses of the other ones if there is a question. Each has the index of its
    /// member.
    async fn ask_others(&self, about: Option<About>) -> (pb::Coverage, Vec<(usize, Bytes)>) {
        let (mut members, is_relay) = {
            let view = self.local.view();
            let covered = view.members().iter().map(|member| pb::CoveredMember {
                id: member.id,
                name: if member.name.is_empty() {
                    format!("{:x}", member.id)
                } else {
                    member.name.clone()
                },
                ..pb::CoveredMember::default()
            });
            (covered.collect::<Vec<_>>(), view.is_relay())
        };
        members.sort_by_cached_key(|member| member.name.clone());
        let others = members
            .iter_mut()
            .enumerate()
            .filter(|(_, member)| member.id != self.local.identity.member_id);
        let about = &about;
        let asking = others.map(|(index, member)| async move {
            let response = match about {
                Some(about) => self.ask(member.id, about.clone()).await,
                None => Err("not asked".to_owned()),
            };
            response
                .map(|response| (index, response))
                .map_err(|error| member.error = error)
                .ok()
        });
        let responses = join_all(asking.collect::<Vec<_>>())
            .await
            .into_iter()
            .flatten()
            .collect();
        (pb::Coverage { members, is_relay }, responses)
    }
}

/// Decodes the response of a member, or notes that it is missing.
fn decode<A: Message + Default>(response: Bytes, member: &mut pb::CoveredMember) -> A {
    A::decode(response).unwrap_or_else(|error| {
        member.error = format!("unreadable response: {error}");
        A::default()
    })
}

#[tonic::async_trait]
impl Introspection for IntrospectionService {
    async fn descent(&self, request: Request<pb::DescentRequest>) -> Reply<pb::DescentResponse> {
        let pb::DescentRequest {
            cluster_id,
            ancestors,
        } = request.into_inner();
        let descends = cluster_id == self.local.identity.cluster_id
            && self
                .local
                .view()
                .ancestors()
                .iter()
                .any(|id| ancestors.contains(id));
        Ok(Response::new(pb::DescentResponse { descends }))
    }

    async fn read_access(
        &self,
        request: Request<pb::ReadAccessRequest>,
    ) -> Reply<pb::ReadAccessResponse> {
        let (caller, request) = split(request);
        if request.ranges.len() > self.local.settings.max_txn_ops {
            return Err(EtcdError::TooManyOps.into());
        }

        let view = self.reads.read(Consistency::Linearizable).await?;
        Ok(Response::new(pb::ReadAccessResponse {
            header: Some(self.local.header(view.revision())),
            ..read_access::check(&view, &caller, request)?
        }))
    }

    async fn watchers(&self, request: Request<WatchersRequest>) -> Reply<WatchersResponse> {
        let request = request.into_inner();
        let query = Query::new(&request)?;
        let about = request.cluster.then_some(About::Watchers(request));
        let (all, (mut coverage, responses)) =
            join(self.own.watchers(query.clone()), self.ask_others(about)).await;
        let mut all = all?;
        for (index, response) in responses {
            let member = &mut coverage.members[index];
            let other: WatchersResponse = decode(response, member);
            member.truncated = other
                .coverage
                .iter()
                .flat_map(|own| &own.members)
                .any(|own| own.truncated);
            watchers::merge(&mut all, other);
        }
        query.keep_slowest(&mut all, query.limit);
        Ok(Response::new(WatchersResponse {
            coverage: Some(coverage),
            ..all
        }))
    }

    async fn top(&self, request: Request<pb::TopRequest>) -> Reply<pb::TopResponse> {
        let request = request.into_inner();
        let precision = if request.exact {
            Precision::Exact
        } else {
            Precision::Sampled
        };
        let local = self.local.clone();
        let prefix = request.prefix.clone();
        let others = self.ask_others(Some(About::WatchedPrefix(prefix.clone())));
        let (own, (mut coverage, responses)) = join(self.own.watched(prefix.clone()), others).await;
        let mut watched: Vec<WatchedRanges> = vec![own?];
        watched.extend(
            responses
                .into_iter()
                .map(|(index, response)| decode(response, &mut coverage.members[index])),
        );
        let measure = move || prefix_usage::measure(&local, &prefix, precision, &watched);
        let measured = self
            .measurements
            .run(self.local.environment.workers, measure)
            .await?;
        let measured = measured.map_err(history::status)?;
        let are_members_missing = coverage
            .members
            .iter()
            .any(|member| !member.error.is_empty());
        Ok(Response::new(pb::TopResponse {
            header: Some(self.local.header(measured.revision)),
            refresh_ms: u64::try_from(measured.pause.as_millis()).unwrap_or(u64::MAX),
            used_bytes: measured.used_bytes,
            quota_bytes: self.writes.quota_bytes(),
            lease_bytes: measured.lease_bytes,
            coverage: Some(coverage),
            ..top::response(&request, measured.breakdown, are_members_missing)
        }))
    }

    async fn replication(
        &self,
        request: Request<pb::ReplicationRequest>,
    ) -> Reply<pb::ReplicationResponse> {
        let wants_details = request.into_inner().details;
        let members = self
            .membership
            .progress()
            .await
            .into_iter()
            .map(|member| async move {
                let details = match wants_details && member.is_reachable {
                    true => self.ask(member.id, About::Details(true)).await.ok(),
                    false => None,
                };
                let view = self.local.view();
                pb::MemberProgress {
                    id: member.id,
                    name: member.name,
                    is_leader: member.is_leader,
                    is_learner: member.is_learner,
                    reachable: member.is_reachable,
                    lag_entries: member.lag_entries.unwrap_or(0),
                    lag_unknown: member.lag_entries.is_none(),
                    client_urls: view
                        .members()
                        .get(member.id)
                        .map(|known| known.client_urls.clone())
                        .unwrap_or_default(),
                    details: details.and_then(|details| pb::MemberDetails::decode(details).ok()),
                }
            });
        let members = join_all(members.collect::<Vec<_>>()).await;
        let header = Some(self.local.current_header());
        let view = self.local.view();
        let lineage_id = view.lineage().id;
        let cluster_version = view.version();
        Ok(Response::new(pb::ReplicationResponse {
            header,
            members,
            lineage_id,
            cluster_version,
        }))
    }

    async fn diagnostics(
        &self,
        request: Request<pb::DiagnosticsRequest>,
    ) -> Reply<pb::DiagnosticsResponse> {
        // The certificate of a proxy doesn't identify its caller.
        let is_forwarded = request.metadata().contains_key("grpcgateway-accept");
        let certificate = request
            .extensions()
            .get()
            .filter(|_| !is_forwarded)
            .map(|CertificateName(name)| name.clone());
        Ok(Response::new(
            self.own
                .run(|own| own.diagnostics.collect(certificate))
                .await?,
        ))
    }

    async fn leases(&self, request: Request<pb::LeasesRequest>) -> Reply<pb::LeasesResponse> {
        let (caller, request) = split(request);
        let view = self.reads.read(Consistency::Linearizable).await?;
        let header = Some(self.local.header(view.revision()));
        let mut page = self
            .reads
            .admission()
            .run(SMALL_BYTES, move || {
                leases::leases(&view, &caller, &request)
            })
            .await?;
        if let Some(leader) = self.leadership.leader().filter(|_| !page.leases.is_empty()) {
            let ids = page.leases.iter().map(|lease| lease.id).collect();
            // Without a response, the times remain unknown.
            let encoded = self
                .ask(leader, About::LeaseTimes(LeaseIds { ids }))
                .await
                .unwrap_or_default();
            let times = LeaseTimes::decode(encoded).unwrap_or_default();
            for (lease, remaining_ms) in page.leases.iter_mut().zip(times.remaining_ms) {
                lease.remaining_ms = i64::try_from(remaining_ms).unwrap_or(i64::MAX);
            }
        }
        Ok(Response::new(pb::LeasesResponse { header, ..page }))
    }

    async fn queues(&self, request: Request<pb::QueuesRequest>) -> Reply<pb::QueuesResponse> {
        let (caller, request) = split(request);
        let view = self.reads.read(Consistency::Linearizable).await?;
        let header = Some(self.local.header(view.revision()));
        let page = self
            .reads
            .admission()
            .run(SMALL_BYTES, move || {
                leases::queues(&view, &caller, &request)
            })
            .await?;
        Ok(Response::new(pb::QueuesResponse {
            header,
            ..page.map_err(store_status)?
        }))
    }
}
