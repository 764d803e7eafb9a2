//! Serves the calls of other members, whether they arrive by gRPC or through the database. The caller has already
//! checked the sender.

use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::peer_reply::Response;
use stentor_proto::peerpb::{
    ChecksumResponse, Empty, HashKvRequest, HashKvResponse, Lineage, MembersResponse, PeerReply,
    RenewLeasesResponse,
};
use stentor_raft::Witness;
use stentor_state::StateView;
use tonic::Status;

use crate::bootstrap::has_started;
use crate::error::ProposeError;
use crate::grpc_status::store_status;
use crate::node::Node;

/// Serves one request. `request` is `None` if only a newer version knows it. `witness` is the caller, if it can
/// be one.
pub(super) async fn serve(
    node: &Node,
    request: Option<Request>,
    witness: Option<Witness>,
) -> Result<PeerReply, Status> {
    let request = request
        .ok_or_else(|| Status::unimplemented("stentor: this member doesn't know the request"))?;
    node.integrity.check().map_err(ProposeError::from)?;

    let response = match request {
        Request::Members(_) => Response::Members(members(node)),
        Request::RenewLeases(leases) => Response::RenewLeases(RenewLeasesResponse {
            ttls: node.leases.renew_here(&leases.ids, witness).await?,
        }),
        Request::LeaseTimeLeft(id) => {
            Response::LeaseTimeLeft(lease_ms_left(node, id, witness).await?)
        }
        Request::Progress(_) if !node.local.is_leader() => return Err(EtcdError::NotLeader.into()),
        Request::Progress(_) => Response::Progress(node.replication.backend.followers().await?),
        Request::Checksum(index) => Response::Checksum(checksum(node, index).await),
        Request::Suspect(_) => {
            node.integrity.suspected.notify_one();
            Response::Done(Empty {})
        }
        Request::HashKv(request) => Response::HashKv(hash_kv(node, request).await?),
        Request::Ask(question) => Response::Ask(node.membership.handle_query(question).await?),
    };

    Ok(PeerReply {
        response: Some(response),
        ..PeerReply::default()
    })
}

/// Returns the remaining time of a lease in milliseconds, or -1 if it doesn't exist.
async fn lease_ms_left(
    node: &Node,
    id: i64,
    witness: Option<Witness>,
) -> Result<i64, ProposeError> {
    let Some(left) = node.leases.time_left_here(id, witness).await? else {
        return Ok(-1);
    };

    // Round up, since zero means that the lease has expired.
    let left_ms = left.as_nanos().div_ceil(1_000_000);
    Ok(i64::try_from(left_ms).unwrap_or(i64::MAX))
}

/// Returns the running checksum after an entry. Catches up first if that entry isn't applied yet.
async fn checksum(node: &Node, index: u64) -> ChecksumResponse {
    let checksums = &node.integrity.checksums;
    if checksums.applied() < index {
        // If the barrier fails, there is no checksum.
        let _ = node.replication.barrier.pass().await;
    }

    ChecksumResponse {
        checksum: checksums.at(index),
    }
}

/// Hashes the history up to a revision. Catches up first if the caller has applied more entries.
async fn hash_kv(node: &Node, request: HashKvRequest) -> Result<HashKvResponse, Status> {
    if request.revision <= 0 {
        return Err(Status::invalid_argument("stentor: the revision is missing"));
    }

    if node.view().applied().index < request.applied {
        // If the barrier fails, there is no hash.
        let _ = node.replication.barrier.pass().await;
    }

    let report = node.maintenance.hash_report(request.revision).await;
    report.map_err(store_status)
}

/// Returns the members of the cluster, and the identity and clocks of this one.
pub(super) fn members(node: &Node) -> MembersResponse {
    let view = node.view();
    let identity = node.identity();
    MembersResponse {
        cluster_id: identity.cluster_id,
        members: view.members().iter().cloned().collect(),
        removed: view.members().removed().collect(),
        member_id: identity.member_id,
        lineage: Some(describe_lineage(&view, 0)),
        version: view.version(),
        term: node.leadership.term(),
        clocks: Some(node.local.clock.report()),
    }
}

/// Returns the lineage of a store, as it is reported to member `to`.
pub(super) fn describe_lineage(view: &StateView, to: u64) -> Lineage {
    let lineage = view.lineage();
    let is_restored = lineage.restore_id != 0;
    let knows_receiver = is_restored && view.members().get(to).is_some_and(has_started);
    Lineage {
        id: lineage.id,
        parent: lineage.parent,
        is_restored,
        knows_receiver,
    }
}
