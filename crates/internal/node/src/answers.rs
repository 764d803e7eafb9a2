//! Answers the calls of other members, whether they arrive by gRPC or as letters. The sender was checked before.

use std::time::Duration;

use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::peer_reply::Response;
use stentor_proto::peerpb::{
    AskRequest, AskResponse, ChecksumRequest, ChecksumResponse, FollowerProgress, HashKvRequest, HashKvResponse,
    LeaseTimeLeftRequest, LeaseTimeLeftResponse, MembersResponse, ProgressResponse, ReachesSourceResponse,
    RenewLeasesRequest, RenewLeasesResponse, SlowDownRequest, SlowDownResponse, SuspectResponse,
};
use stentor_proto::{EtcdError, Revision};
use tonic::Status;

use crate::backpressure::Backlog;
use crate::corruption;
use crate::node::Node;
use crate::peers::lineage;
use crate::proposals::ProposeError;
use crate::status::store_status;

/// Answers any request.
pub(crate) async fn answer(node: &Node, request: Request) -> Result<Response, Status> {
    node.integrity.check().map_err(ProposeError::from)?;
    Ok(match request {
        Request::Members(_) => Response::Members(members(node)),
        Request::RenewLeases(request) => Response::RenewLeases(renew_leases(node, request).await?),
        Request::LeaseTimeLeft(request) => Response::LeaseTimeLeft(lease_time_left(node, request).await?),
        Request::Progress(_) => Response::Progress(progress(node).await?),
        Request::Checksum(request) => Response::Checksum(checksum(node, request).await),
        Request::Suspect(_) => Response::Suspect(suspect(node)),
        Request::HashKv(request) => Response::HashKv(hash_kv(node, request).await?),
        Request::ReachesSource(_) => Response::ReachesSource(reaches_source(node)),
        Request::Ask(request) => Response::Ask(ask(node, request).await?),
        Request::SlowDown(request) => Response::SlowDown(slow_down(node, &request)),
    })
}

pub(crate) fn members(node: &Node) -> MembersResponse {
    let (view, identity) = (node.view(), node.identity());
    MembersResponse {
        cluster_id: identity.cluster_id,
        members: view.members().iter().cloned().collect(),
        removed: view.members().removed().collect(),
        member_id: identity.member_id,
        lineage: Some(lineage::describe(&view, 0)),
        version: view.version(),
        term: node.leadership.term(),
        clocks: Some(node.local.clock.report()),
    }
}

pub(crate) async fn renew_leases(node: &Node, request: RenewLeasesRequest) -> Result<RenewLeasesResponse, Status> {
    Ok(RenewLeasesResponse { ttls: node.leases.renew_here(&request.ids).await? })
}

pub(crate) async fn lease_time_left(
    node: &Node,
    request: LeaseTimeLeftRequest,
) -> Result<LeaseTimeLeftResponse, Status> {
    let left = node.leases.time_left_here(request.id).await?;
    // Rounded up, since zero means that the lease has expired.
    let rounded = |left: Duration| i64::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX);
    Ok(LeaseTimeLeftResponse { milliseconds: left.map_or(-1, rounded) })
}

pub(crate) async fn progress(node: &Node) -> Result<ProgressResponse, Status> {
    if !node.leadership.is_leader() {
        return Err(EtcdError::NotLeader.into());
    }
    let (committed, followers) = node.leadership.followers().await?;
    let followers = followers.into_iter().map(|f| FollowerProgress { id: f.id, matched: f.matched, recent: f.recent });
    Ok(ProgressResponse { committed, followers: followers.collect() })
}

pub(crate) async fn checksum(node: &Node, request: ChecksumRequest) -> ChecksumResponse {
    ChecksumResponse { checksum: corruption::checksum_after(node, request.index).await }
}

pub(crate) fn suspect(node: &Node) -> SuspectResponse {
    node.maintenance.suspected.notify_one();
    SuspectResponse {}
}

pub(crate) async fn hash_kv(node: &Node, request: HashKvRequest) -> Result<HashKvResponse, Status> {
    let at = Revision::new(request.revision).filter(|at| *at > Revision::ZERO);
    let at = at.ok_or_else(|| Status::invalid_argument("stentor: the revision is missing"))?;
    let held = corruption::hash_after(node, at, request.applied).await.map_err(store_status)?;
    Ok(HashKvResponse { hash: held.hash, compact_revision: held.compacted.map_or(-1, Revision::get) })
}

pub(crate) fn reaches_source(node: &Node) -> ReachesSourceResponse {
    let Some(source) = node.local.source.get() else { return ReachesSourceResponse::default() };
    ReachesSourceResponse { reaches: source.is_reachable(), forwarded_leases: source.forwarded_leases() }
}

pub(crate) async fn ask(node: &Node, request: AskRequest) -> Result<AskResponse, Status> {
    Ok(AskResponse { answer: node.membership.answer(request.question).await? })
}

pub(crate) fn slow_down(node: &Node, request: &SlowDownRequest) -> SlowDownResponse {
    node.local.backpressure.report(Backlog::OtherMember, request.revisions_per_second as f64);
    SlowDownResponse {}
}
