//! Serves the calls of other members, whether they arrive by gRPC or through the database. The caller has already
//! checked the sender.

use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::peer_reply::Response;
use stentor_proto::peerpb::{
    ChecksumResponse, Empty, HashKvRequest, Lineage, MembersResponse, PeerReply,
    RenewLeasesResponse,
};
use stentor_state::View;
use tonic::Status;

use crate::cluster::has_started;
use crate::error::ProposeError;
use crate::node::Node;
use crate::status::store_status;

/// Serves one request. `request` is `None` if only a newer version knows it.
pub(super) async fn serve(node: &Node, request: Option<Request>) -> Result<PeerReply, Status> {
    let request = request
        .ok_or_else(|| Status::unimplemented("stentor: this member doesn't know the request"))?;
    node.integrity.check().map_err(ProposeError::from)?;
    let response = match request {
        Request::Members(_) => Response::Members(members(node)),
        Request::RenewLeases(leases) => Response::RenewLeases(RenewLeasesResponse {
            ttls: node.leases.renew_here(&leases.ids).await?,
        }),
        Request::LeaseTimeLeft(id) => {
            // Round up, since zero means that the lease has expired.
            let rounded = |left: Duration| {
                i64::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX)
            };
            Response::LeaseTimeLeft(node.leases.time_left_here(id).await?.map_or(-1, rounded))
        }
        Request::Progress(_) if !node.local.is_leader() => return Err(EtcdError::NotLeader.into()),
        Request::Progress(_) => Response::Progress(node.replication.backend.followers().await?),
        Request::Checksum(index) => {
            let checksums = &node.integrity.checksums;
            if checksums.applied() < index {
                // If the barrier fails, there is no checksum.
                let _ = node.replication.barrier.pass().await;
            }
            Response::Checksum(ChecksumResponse {
                checksum: checksums.at(index),
            })
        }
        Request::Suspect(_) => {
            node.integrity.suspected.notify_one();
            Response::Done(Empty {})
        }
        Request::HashKv(HashKvRequest { revision: ..=0, .. }) => {
            return Err(Status::invalid_argument("stentor: the revision is missing"));
        }
        Request::HashKv(HashKvRequest { revision, applied }) => {
            if node.view().applied().index < applied {
                // If the barrier fails, there is no hash.
                let _ = node.replication.barrier.pass().await;
            }
            Response::HashKv(
                node.maintenance
                    .hash_report(revision)
                    .await
                    .map_err(store_status)?,
            )
        }
        Request::Ask(question) => Response::Ask(node.membership.handle_query(question).await?),
    };
    Ok(PeerReply {
        response: Some(response),
        ..PeerReply::default()
    })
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
pub(super) fn describe_lineage(view: &View, to: u64) -> Lineage {
    let own = view.lineage();
    let is_restored = own.restore_id != 0;
    let knows_receiver = is_restored && view.members().get(to).is_some_and(has_started);
    Lineage {
        id: own.id,
        parent: own.parent,
        is_restored,
        knows_receiver,
    }
}
