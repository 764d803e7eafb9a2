//! Answers the calls of other members, whether they arrive by gRPC or as letters. The sender was checked before.

use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::peer_reply::Response;
use stentor_proto::peerpb::{ChecksumResponse, Empty, HashKvRequest, MembersResponse, PeerReply, RenewLeasesResponse};
use tonic::Status;

use crate::integrity::Integrity;
use crate::node::Node;
use crate::peers::lineage;
use crate::proposals::ProposeError;
use crate::status::store_status;

/// Answers any request. It is `None` if only a newer version knows it.
pub(crate) async fn answer(node: &Node, request: Option<Request>) -> Result<PeerReply, Status> {
    let request = request.ok_or_else(|| Status::unimplemented("stentor: this member doesn't know the request"))?;
    node.integrity.check().map_err(ProposeError::from)?;
    let response = match request {
        Request::Members(_) => Response::Members(members(node)),
        Request::RenewLeases(leases) => {
            Response::RenewLeases(RenewLeasesResponse { ttls: node.leases.renew_here(&leases.ids).await? })
        }
        Request::LeaseTimeLeft(id) => {
            // Rounded up, since zero means that the lease has expired.
            let rounded = |left: Duration| i64::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX);
            Response::LeaseTimeLeft(node.leases.time_left_here(id).await?.map_or(-1, rounded))
        }
        Request::Progress(_) if !node.local.is_leader() => return Err(EtcdError::NotLeader.into()),
        Request::Progress(_) => Response::Progress(node.replication.backend.followers().await?),
        Request::Checksum(index) => {
            let checksums = &node.local.checksums;
            if checksums.applied() < index {
                // If the barrier fails, there is no checksum.
                let _ = node.replication.barrier.pass().await;
            }
            Response::Checksum(ChecksumResponse { checksum: checksums.at(index) })
        }
        Request::Suspect(_) => {
            node.maintenance.suspected.notify_one();
            Response::Done(Empty {})
        }
        Request::HashKv(HashKvRequest { revision: ..=0, .. }) => {
            // The caller relies on this store having all acknowledged writes.
            node.replication.barrier.pass().await?;
            if node.integrity.is_disputed() {
                return Err(Status::new(Integrity::DISPUTE.0, Integrity::DISPUTE.1));
            }
            Response::HashKv(node.maintenance.hash_report(node.view().revision().get()).await.map_err(store_status)?)
        }
        Request::HashKv(HashKvRequest { revision, applied }) => {
            if node.view().applied().index < applied {
                // If the barrier fails, there is no hash.
                let _ = node.replication.barrier.pass().await;
            }
            Response::HashKv(node.maintenance.hash_report(revision).await.map_err(store_status)?)
        }
        Request::Ask(question) => Response::Ask(node.membership.answer(question).await?),
        Request::Backlogs(backlogs) => {
            node.local.backpressure.receive(backlogs);
            Response::Done(Empty {})
        }
    };
    Ok(PeerReply { response: Some(response), ..PeerReply::default() })
}

pub(crate) fn members(node: &Node) -> MembersResponse {
    let view = node.view();
    let identity = node.identity();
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
