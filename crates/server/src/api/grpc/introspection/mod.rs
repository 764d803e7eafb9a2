//! Introspection service, which is specific to Stentor. It lists the slowest watchers, the largest prefixes, the
//! busiest clients, the members, leases and locks, and reports facts for `stentorctl doctor`.
//!
//! For figures that differ between members, the service asks all members. The response's `coverage` names the members
//! that didn't respond.

mod clients;
mod leases;
mod read_access;
mod reporter;
mod retention;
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
use stentor_proto::etcdserverpb::ResponseHeader;
use stentor_proto::introspectionpb::introspection_server::Introspection;
use stentor_proto::introspectionpb::{self as pb, WatchersRequest, WatchersResponse};
use stentor_proto::peerpb::question::About;
use stentor_proto::peerpb::{LeaseIds, LeaseTimes, Question, WatchedRanges};
use stentor_proto::{EtcdError, Revision};
use stentor_transport::{CertificateName, UsageTable};
use stentor_watch::engine::Hub;
use tokio::time::timeout;
use tonic::{Request, Response};

use self::reporter::Reporter;
use super::call::{Reply, split};
use super::diagnostics::Diagnostics;
use super::history;
use crate::ops::prefix_usage;
use crate::ops::watchers::{self, Query};

/// Timeout for asking a member. It is short, so that the caller still gets the other members' responses before its own
/// deadline.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// gRPC service `Introspection`.
pub(crate) struct IntrospectionService {
    local: Arc<LocalState>,
    reads: Arc<Reads>,
    writes: Arc<Writes>,
    leadership: Arc<Leadership>,
    membership: Arc<Membership>,
    reporter: Arc<Reporter>,
    /// Serializes measurements of prefixes.
    measurements: FairThreads,
}

impl IntrospectionService {
    /// Creates the service, and registers it to answer the questions of other members. `hub` must observe the store of
    /// `node`.
    pub(crate) fn new(
        node: &Node,
        hub: Arc<Hub>,
        diagnostics: Diagnostics,
        usage: Arc<UsageTable>,
    ) -> IntrospectionService {
        let reporter = Arc::new(Reporter {
            local: node.local.clone(),
            leases: node.leases.clone(),
            hub,
            diagnostics,
            usage,
            surveys: FairThreads::new(1),
        });

        // The node owns the handler, so a strong reference would form a cycle.
        let weak_reporter = Arc::downgrade(&reporter);
        node.membership.set_query_handler(Box::new(move |question| {
            let reporter = weak_reporter.upgrade();
            Box::pin(async move { reporter.ok_or(EtcdError::Stopped)?.respond(question).await })
        }));

        IntrospectionService {
            local: node.local.clone(),
            reads: node.reads.clone(),
            writes: node.writes.clone(),
            leadership: node.leadership.clone(),
            membership: node.membership.clone(),
            reporter,
            measurements: FairThreads::new(1),
        }
    }

    /// Asks any member, including this one. Returns the encoded response, or why there is none.
    fn ask(&self, member: u64, about: About) -> BoxFuture<'_, Result<Bytes, String>> {
        let question = Question { about: Some(about) }.encode_to_vec().into();
        let asking: BoxFuture<'_, _> = if member == self.local.identity.member_id {
            Box::pin(self.reporter.respond(question))
        } else {
            self.membership.ask(member, question)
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

    /// Asks all other members concurrently. If `about` is `None`, marks them as "not asked" instead.
    ///
    /// Returns the list of all members, with an error for each one that didn't respond, and the encoded responses. Each
    /// response comes with the index of its member in that list.
    async fn ask_others(&self, about: Option<About>) -> (pb::Coverage, Vec<(usize, Bytes)>) {
        let mut coverage = self.all_members();

        let mut asking = Vec::new();
        for (index, member) in coverage.members.iter_mut().enumerate() {
            if member.id == self.local.identity.member_id {
                continue;
            }
            match &about {
                Some(about) => {
                    let response = self.ask(member.id, about.clone());
                    asking.push(async move { (index, response.await) });
                }
                None => member.error = "not asked".to_owned(),
            }
        }

        let mut responses = Vec::new();
        for (index, response) in join_all(asking).await {
            match response {
                Ok(encoded) => responses.push((index, encoded)),
                Err(error) => coverage.members[index].error = error,
            }
        }
        (coverage, responses)
    }

    /// Lists the members, ordered by name.
    fn all_members(&self) -> pb::Coverage {
        let view = self.local.view();

        let mut members = Vec::new();
        for member in view.members().iter() {
            let name = if member.name.is_empty() {
                format!("{:x}", member.id)
            } else {
                member.name.clone()
            };
            members.push(pb::CoveredMember {
                id: member.id,
                name,
                ..pb::CoveredMember::default()
            });
        }
        members.sort_by(|a, b| a.name.cmp(&b.name));

        pb::Coverage {
            members,
            is_relay: view.is_relay(),
        }
    }

    async fn details_of(&self, member: u64) -> Option<pb::MemberDetails> {
        let encoded = self.ask(member, About::Details(true)).await.ok()?;
        pb::MemberDetails::decode(encoded).ok()
    }

    fn client_urls_of(&self, member: u64) -> Vec<String> {
        match self.local.view().members().get(member) {
            Some(member) => member.client_urls.clone(),
            None => Vec::new(),
        }
    }

    /// Asks the leader how long the leases have left. Without a response, the times remain unknown.
    async fn add_remaining_times(&self, leases: &mut [pb::Lease]) {
        let Some(leader) = self.leadership.leader() else {
            return;
        };
        if leases.is_empty() {
            return;
        }

        let ids = leases.iter().map(|lease| lease.id).collect();
        let encoded = self.ask(leader, About::LeaseTimes(LeaseIds { ids })).await;
        let times = LeaseTimes::decode(encoded.unwrap_or_default()).unwrap_or_default();

        for (lease, remaining_ms) in leases.iter_mut().zip(times.remaining_ms) {
            lease.remaining_ms = i64::try_from(remaining_ms).unwrap_or(i64::MAX);
        }
    }
}

/// Decodes the response of a member. If it is malformed, records the error in `member` and returns an empty message.
fn decode<A: Message + Default>(response: Bytes, member: &mut pb::CoveredMember) -> A {
    A::decode(response).unwrap_or_else(|error| {
        member.error = format!("unreadable response: {error}");
        A::default()
    })
}

/// Returns whether a member had to shorten its response, which it says in that response's coverage.
fn is_truncated(coverage: Option<&pb::Coverage>) -> bool {
    coverage.is_some_and(|coverage| coverage.members.iter().any(|member| member.truncated))
}

#[tonic::async_trait]
impl Introspection for IntrospectionService {
    async fn origin(&self, request: Request<pb::OriginRequest>) -> Reply<pb::OriginResponse> {
        let cluster_id = self.local.identity.cluster_id;
        if request.into_inner().cluster_id != cluster_id {
            return Ok(Response::new(pb::OriginResponse::default()));
        }

        let view = self.local.view();
        let predecessor = view.predecessor().unwrap_or_default();
        Ok(Response::new(pb::OriginResponse {
            origin: view.origin(cluster_id),
            predecessor: predecessor.cluster_id,
            predecessor_revision: predecessor.revision,
        }))
    }

    async fn epochs(&self, request: Request<pb::EpochsRequest>) -> Reply<pb::EpochsResponse> {
        let from = Revision::new(request.into_inner().revision).unwrap_or_default();
        let view = self.reads.read(Consistency::Linearizable).await?;

        let header = ResponseHeader {
            epoch: view.epoch(),
            ..self.local.header(view.revision())
        };
        Ok(Response::new(pb::EpochsResponse {
            header: Some(header),
            ..view.epochs_from(from)
        }))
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
        let (local_watchers, (mut coverage, responses)) = join(
            self.reporter.watchers(query.clone()),
            self.ask_others(about),
        )
        .await;

        let mut merged = local_watchers?;
        for (index, response) in responses {
            let member = &mut coverage.members[index];
            let other: WatchersResponse = decode(response, member);
            member.truncated = is_truncated(other.coverage.as_ref());
            watchers::merge(&mut merged, other);
        }

        query.keep_slowest(&mut merged, query.limit);
        Ok(Response::new(WatchersResponse {
            coverage: Some(coverage),
            ..merged
        }))
    }

    async fn top(&self, request: Request<pb::TopRequest>) -> Reply<pb::TopResponse> {
        let request = request.into_inner();
        let precision = if request.exact {
            Precision::Exact
        } else {
            Precision::Sampled
        };

        // Each member knows only its own watchers.
        let prefix = request.prefix.clone();
        let others = self.ask_others(Some(About::WatchedPrefix(prefix.clone())));
        let (local_ranges, (mut coverage, responses)) =
            join(self.reporter.watched(prefix.clone()), others).await;
        let mut watched: Vec<WatchedRanges> = vec![local_ranges?];
        for (index, response) in responses {
            watched.push(decode(response, &mut coverage.members[index]));
        }

        let local = self.local.clone();
        let measured = self
            .measurements
            .run(self.local.environment.workers, move || {
                prefix_usage::measure(&local, &prefix, precision, &watched)
            })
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
            account_bytes: measured.account_bytes,
            coverage: Some(coverage),
            ..top::response(&request, measured.breakdown, are_members_missing)
        }))
    }

    async fn clients(&self, request: Request<pb::ClientsRequest>) -> Reply<pb::ClientsResponse> {
        let request = request.into_inner();

        let others = self.ask_others(Some(About::Clients(request)));
        let (loads, (mut coverage, responses)) = join(self.reporter.clients(), others).await;
        let mut loads = loads?;
        for (index, response) in responses {
            let member = &mut coverage.members[index];
            let other: pb::ClientsResponse = decode(response, member);
            member.truncated = is_truncated(other.coverage.as_ref());
            loads.merge(&member.name, other);
        }

        // Sorting takes milliseconds if there are many clients.
        let limit = clients::ROWS.limit(request.limit);
        let sorting = self
            .reporter
            .run(move |_| loads.into_response(request.order(), limit));
        Ok(Response::new(pb::ClientsResponse {
            header: Some(self.local.current_header()),
            coverage: Some(coverage),
            ..sorting.await?
        }))
    }

    async fn replication(
        &self,
        request: Request<pb::ReplicationRequest>,
    ) -> Reply<pb::ReplicationResponse> {
        let wants_details = request.into_inner().details;

        let mut members = Vec::new();
        for member in self.membership.progress().await {
            members.push(async move {
                let details = if wants_details && member.is_reachable {
                    self.details_of(member.id).await
                } else {
                    None
                };
                pb::MemberProgress {
                    id: member.id,
                    name: member.name,
                    is_leader: member.is_leader,
                    is_learner: member.is_learner,
                    reachable: member.is_reachable,
                    lag_entries: member.lag_entries.unwrap_or(0),
                    lag_unknown: member.lag_entries.is_none(),
                    client_urls: self.client_urls_of(member.id),
                    details,
                    lacks_history: false,
                }
            });
        }
        let mut members = join_all(members).await;
        retention::mark_short_histories(&mut members, (self.local.environment.wall_unix_ms)());

        let header = Some(self.local.current_header());
        let view = self.local.view();
        Ok(Response::new(pb::ReplicationResponse {
            header,
            members,
            lineage_id: view.lineage().id,
            cluster_version: view.version(),
        }))
    }

    async fn diagnostics(
        &self,
        request: Request<pb::DiagnosticsRequest>,
    ) -> Reply<pb::DiagnosticsResponse> {
        // The certificate of a proxy doesn't identify its caller.
        let is_forwarded = request.metadata().contains_key("grpcgateway-accept");
        let certificate = match request.extensions().get() {
            Some(CertificateName(name)) if !is_forwarded => Some(name.clone()),
            _ => None,
        };

        let collecting = self
            .reporter
            .run(|reporter| reporter.diagnostics.collect(certificate));
        Ok(Response::new(collecting.await?))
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
        self.add_remaining_times(&mut page.leases).await;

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
