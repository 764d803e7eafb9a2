//! Collects evidence that the cluster of a member without data has existed, and listens for calls from that cluster.

use std::fmt;
use std::sync::Arc;

use futures::stream::Empty as NoResponses;
use stentor_proto::peerpb::peer_server::{Peer, PeerServer};
use stentor_proto::peerpb::{
    CompareLogsRequest, CompareLogsResponse, MembersRequest, MembersResponse, MessagesRequest,
    MessagesResponse, PeerCall, PeerReply, RejoinRequest, RejoinResponse, SendStoreRequest,
    SendStoreResponse, SnapshotRequest, SnapshotResponse,
};
use stentor_proto::storagepb::MemberRecord;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::identity::initial_membership;
use super::join::{has_started, is_meant};
use crate::settings::NodeSettings;

/// Maximum number of peer URLs in a sighting, since a caller may name any number. A repair learns the rest from the
/// first member that responds.
const MAX_PEER_URLS: usize = 16;

/// End of the status message that an empty member sends if it knows of no cluster.
const IS_NEW: &str = "has no data yet";

/// End of the status message that an empty member sends if it knows that its cluster has existed.
const HAS_LOST_DATA: &str = "has lost all its data";

/// A cluster that counts a member without data among its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sighting {
    /// Id of the cluster.
    pub cluster_id: u64,
    /// The name that the member has there. Empty if it has never started, or if the name is unknown.
    pub name: String,
    /// Peer URLs of the other members.
    pub peer_urls: Vec<String>,
}

impl Sighting {
    /// Describes a cluster with these members. `own` is the one that stands for this member, if that is known.
    pub(super) fn new(
        cluster_id: u64,
        members: &[MemberRecord],
        own: Option<&MemberRecord>,
    ) -> Sighting {
        let others = members.iter().filter(|member| Some(*member) != own);
        let peer_urls = others.flat_map(|member| member.peer_urls.clone());
        Sighting {
            cluster_id,
            name: own.map(|own| own.name.clone()).unwrap_or_default(),
            peer_urls: peer_urls.take(MAX_PEER_URLS).collect(),
        }
    }

    /// Returns the URLs at which the member may ask for its data. There are none if it has another name in that cluster:
    /// it may just have inherited an address, and its clients must not get the data of strangers.
    pub fn urls_for(&self, settings: &NodeSettings) -> &[String] {
        if self.name.is_empty() || self.name == settings.name {
            &self.peer_urls
        } else {
            &[]
        }
    }
}

impl fmt::Display for Sighting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {:x} has a member", self.cluster_id)?;
        if !self.name.is_empty() {
            write!(f, " named {:?}", self.name)?;
        }
        write!(f, " at this peer URL")?;
        if !self.peer_urls.is_empty() {
            write!(f, ", and others at {:?}", self.peer_urls.join(","))?;
        }
        Ok(())
    }
}

/// Which members must report that they are new before a cluster is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Founders {
    /// All members in `--initial-cluster`.
    All,
    /// Those that respond. The others may be starting too.
    Responding,
}

/// All that a member without data knows about an earlier cluster.
pub struct Evidence {
    pub(super) settings: NodeSettings,
    pub(super) founders: Founders,
    /// What the member has found on its own disks, in words for its log.
    on_disk: Option<String>,
    pub(super) sighting: watch::Sender<Option<Sighting>>,
}

impl Evidence {
    /// Begins with what the member has found `on_disk`, and with the `sighting` of an earlier start.
    pub fn new(
        settings: &NodeSettings,
        founders: Founders,
        on_disk: Option<String>,
        sighting: Option<Sighting>,
    ) -> Arc<Evidence> {
        Arc::new(Evidence {
            settings: settings.clone(),
            founders,
            on_disk,
            sighting: watch::Sender::new(sighting),
        })
    }

    /// Returns the service for the peer port. It tells callers that this member has no data, and notes who they are.
    pub fn routes(self: &Arc<Self>) -> Routes {
        Routes::new(PeerServer::new(EmptyMember(self.clone())))
    }

    /// Returns why this member must not create a cluster, whatever the others say.
    pub fn objection(&self) -> Option<String> {
        if self.settings.starts_afresh {
            return None;
        }

        let sighting = self.sighting.borrow().as_ref().map(Sighting::to_string);
        let findings = Vec::from_iter(sighting.into_iter().chain(self.on_disk.clone()));
        (!findings.is_empty()).then(|| findings.join("; "))
    }

    /// Returns whether a member may still create the cluster that the others have begun without it. That yields the same
    /// ids as theirs, and they may need it for a majority.
    pub(super) fn may_start_late(&self, cluster_id: u64, members: &[MemberRecord]) -> bool {
        let (initial, _) = initial_membership(&self.settings);
        let is_awaited = members
            .iter()
            .any(|member| member.id == initial.member_id && !has_started(member));
        self.founders == Founders::Responding && cluster_id == initial.cluster_id && is_awaited
    }

    pub(super) fn add(&self, sighting: Sighting) {
        let sighting = Some(sighting);
        self.sighting.send_if_modified(|known| {
            let is_news = *known != sighting;
            *known = sighting;
            is_news
        });
    }

    /// Notes the call of another member, if it shows that this one has had a cluster.
    fn add_call(&self, call: &CompareLogsRequest) {
        let sender = call.sender.unwrap_or_default();
        let lineage = sender.lineage.unwrap_or_default();
        // Members that are creating the cluster together with this one call it too, and have no lineage yet.
        let has_history = lineage.id != 0 || lineage.is_restored;

        let called = call.members.iter().find(|member| member.id == sender.to);
        let is_misdirected = called.is_some_and(|member| !is_meant(&self.settings, member));

        if has_history && !is_misdirected && !self.may_start_late(sender.cluster_id, &call.members)
        {
            self.add(Sighting::new(sender.cluster_id, &call.members, called));
        }
    }

    /// Returns the status with which all calls fail.
    fn status(&self) -> Status {
        let (identity, _) = initial_membership(&self.settings);
        Status::unavailable(match self.objection() {
            Some(_) => lost_data_message(identity.cluster_id, identity.member_id),
            None => no_data_message(identity.cluster_id, identity.member_id),
        })
    }
}

/// Returns the status message of a new member. The ids show who has responded, since an outdated address may lead to
/// another member or cluster.
pub(super) fn no_data_message(cluster_id: u64, member_id: u64) -> String {
    format!("stentor: member {member_id:x} of cluster {cluster_id:x} {IS_NEW}")
}

/// Returns the status message of a member that has lost all its data. Unlike that of a new member, it doesn't allow a
/// new cluster.
pub(super) fn lost_data_message(cluster_id: u64, member_id: u64) -> String {
    format!("stentor: member {member_id:x} of cluster {cluster_id:x} {HAS_LOST_DATA}")
}

/// Returns whether `status` says that some member has lost all its data.
pub(super) fn says_lost_data(status: &Status) -> bool {
    status.message().ends_with(HAS_LOST_DATA)
}

/// Returns whether `status` comes from the member with these ids, and says that it has neither a store nor a log.
pub(crate) fn says_empty(status: &Status, cluster_id: u64, member_id: u64) -> bool {
    let message = status.message();
    message == no_data_message(cluster_id, member_id)
        || message == lost_data_message(cluster_id, member_id)
}

/// The gRPC service `Peer` of a member without data.
struct EmptyMember(Arc<Evidence>);

#[tonic::async_trait]
impl Peer for EmptyMember {
    type MessagesStream = NoResponses<Result<MessagesResponse, Status>>;

    /// Every link to this member begins with this call.
    async fn compare_logs(
        &self,
        request: Request<CompareLogsRequest>,
    ) -> Result<Response<CompareLogsResponse>, Status> {
        self.0.add_call(request.get_ref());
        Err(self.0.status())
    }

    async fn messages(
        &self,
        _: Request<Streaming<MessagesRequest>>,
    ) -> Result<Response<Self::MessagesStream>, Status> {
        Err(self.0.status())
    }

    async fn snapshot(
        &self,
        _: Request<Streaming<SnapshotRequest>>,
    ) -> Result<Response<SnapshotResponse>, Status> {
        Err(self.0.status())
    }

    async fn send_store(
        &self,
        _: Request<SendStoreRequest>,
    ) -> Result<Response<SendStoreResponse>, Status> {
        Err(self.0.status())
    }

    async fn members(
        &self,
        _: Request<MembersRequest>,
    ) -> Result<Response<MembersResponse>, Status> {
        Err(self.0.status())
    }

    async fn call(&self, _: Request<PeerCall>) -> Result<Response<PeerReply>, Status> {
        Err(self.0.status())
    }

    async fn rejoin(&self, _: Request<RejoinRequest>) -> Result<Response<RejoinResponse>, Status> {
        Err(self.0.status())
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::peerpb::{Lineage, Sender};

    use super::*;

    const OWN_URL: &str = "http://localhost:2380";

    /// Returns a call to member 1 of cluster 9, which has this name and this peer URL there.
    fn call(lineage: u64, name: &str, url: &str) -> CompareLogsRequest {
        let member = |id, name: &str, url: &str| MemberRecord {
            id,
            name: name.to_owned(),
            peer_urls: vec![url.to_owned()],
            ..MemberRecord::default()
        };
        CompareLogsRequest {
            sender: Some(Sender {
                cluster_id: 9,
                member_id: 2,
                to: 1,
                lineage: Some(Lineage {
                    id: lineage,
                    ..Lineage::default()
                }),
            }),
            members: vec![member(1, name, url), member(2, "b", "http://b:1")],
            ..CompareLogsRequest::default()
        }
    }

    #[test]
    fn a_call_is_evidence_only_if_a_cluster_with_history_means_this_member() {
        let without_members = CompareLogsRequest {
            members: Vec::new(),
            ..call(7, "default", OWN_URL)
        };

        for (call, expected_urls) in [
            (call(7, "default", OWN_URL), Some(&["http://b:1"][..])),
            (call(7, "", OWN_URL), Some(&["http://b:1"])),
            (call(7, "another", OWN_URL), Some(&[])),
            (without_members, Some(&[])),
            (call(0, "default", OWN_URL), None),
            (call(7, "default", "http://elsewhere:1"), None),
        ] {
            let settings = NodeSettings::default();
            let evidence = Evidence::new(&settings, Founders::All, None, None);
            evidence.add_call(&call);

            let sighting = evidence.sighting.borrow().clone();
            let urls = sighting.as_ref().map(|seen| seen.urls_for(&settings));
            let urls = urls.map(|urls| Vec::from_iter(urls.iter().map(String::as_str)));
            assert_eq!(urls.as_deref(), expected_urls, "{call:?}");
            assert_eq!(says_lost_data(&evidence.status()), urls.is_some());
        }
    }
}
