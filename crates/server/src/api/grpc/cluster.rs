//! Cluster service: lists and changes the members.

use std::sync::Arc;

use stentor_node::{Consistency, LocalState, Membership, Reads};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::cluster_server::Cluster;
use stentor_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};
use stentor_proto::storagepb::MemberRecord;
use stentor_transport::Url;
use tonic::{Request, Response};

use super::call::{Reply, split};

/// gRPC service `Cluster`.
pub(crate) struct ClusterService {
    pub(crate) local: Arc<LocalState>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) membership: Arc<Membership>,
}

/// Converts a member to the message of the protocol.
fn to_wire(member: MemberRecord) -> Member {
    Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.is_learner,
    }
}

fn all_to_wire(members: Vec<MemberRecord>) -> Vec<Member> {
    members.into_iter().map(to_wire).collect()
}

/// Returns normalized peer URLs.
///
/// # Errors
/// Returns `MemberBadURLs` if there is no URL, or if one is malformed.
fn check_peer_urls(urls: Vec<String>) -> Result<Vec<String>, EtcdError> {
    let parsed: Result<Vec<_>, _> = urls
        .iter()
        .map(|url| Url::parse_peer(url).map(|url| url.to_string()))
        .collect();

    match parsed {
        Ok(urls) if !urls.is_empty() => Ok(urls),
        _ => Err(EtcdError::MemberBadURLs),
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_list(&self, request: Request<MemberListRequest>) -> Reply<MemberListResponse> {
        let consistency = Consistency::from_serializable(!request.into_inner().linearizable);
        let view = self.reads.read(consistency).await?;

        let members = all_to_wire(view.members().iter().cloned().collect());
        Ok(Response::new(MemberListResponse {
            header: Some(self.local.header_without_revision()),
            members,
        }))
    }

    async fn member_add(&self, request: Request<MemberAddRequest>) -> Reply<MemberAddResponse> {
        let (caller, request) = split(request);
        let peer_urls = check_peer_urls(request.peer_ur_ls)?;
        let is_learner = request.is_learner;
        let (member, members) = self.membership.add(&caller, peer_urls, is_learner).await?;

        let header = Some(self.local.header_without_revision());
        Ok(Response::new(MemberAddResponse {
            header,
            member: Some(to_wire(member)),
            members: all_to_wire(members),
        }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Reply<MemberRemoveResponse> {
        let (caller, MemberRemoveRequest { id }) = split(request);
        let members = self.membership.remove(&caller, id).await?;

        Ok(Response::new(MemberRemoveResponse {
            header: Some(self.local.header_without_revision()),
            members: all_to_wire(members),
        }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Reply<MemberUpdateResponse> {
        let (caller, MemberUpdateRequest { id, peer_ur_ls }) = split(request);
        let peer_urls = check_peer_urls(peer_ur_ls)?;
        let members = self.membership.update(&caller, id, peer_urls).await?;

        Ok(Response::new(MemberUpdateResponse {
            header: Some(self.local.header_without_revision()),
            members: all_to_wire(members),
        }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Reply<MemberPromoteResponse> {
        let (caller, MemberPromoteRequest { id }) = split(request);
        let members = self.membership.promote(&caller, id).await?;

        Ok(Response::new(MemberPromoteResponse {
            header: Some(self.local.header_without_revision()),
            members: all_to_wire(members),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_need_at_least_one_peer_url() {
        let checked =
            |urls: &[&str]| check_peer_urls(urls.iter().map(|url| (*url).to_owned()).collect());
        assert_eq!(
            checked(&["http://a:1", "http://b:2/"]),
            Ok(vec!["http://a:1".to_owned(), "http://b:2".to_owned()])
        );
        for bad in [&[][..], &["http://a:1", "a:1"], &["http://a:1/path"]] {
            assert_eq!(checked(bad), Err(EtcdError::MemberBadURLs));
        }
    }
}
