//! Calls to other members, mostly the leader, and the other parts of Raft's [`Backend`].

use std::ops::Range;

use futures::future::BoxFuture;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::peer_reply::Response;
use stentor_proto::peerpb::{
    AskRequest, ChecksumRequest, Clocks, HashKvRequest, LeaseTimeLeftRequest, MembersRequest, MembersResponse,
    ProgressRequest, ReachesSourceRequest, RenewLeasesRequest, SlowDownRequest, SuspectRequest,
};
use stentor_raft::Follower;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::{Event, Link, Peers, lineage};
use crate::replication::Backend;

impl Peers {
    /// Asks another member for the membership.
    pub(super) async fn members(&self, of: u64) -> Result<MembersResponse, Status> {
        let answer = self.client(of)?.members(MembersRequest {}).await?.into_inner();
        let parts = &self.shared.parts;
        lineage::check(&parts.store.view(), of, answer.lineage)?;
        if answer.cluster_id == parts.identity.cluster_id && answer.removed.contains(&parts.identity.member_id) {
            // A removed member may never receive the log entry about its removal.
            parts.removed.send_if_modified(|removed| !std::mem::replace(removed, true));
        }
        Ok(answer)
    }

    pub(super) fn client(&self, id: u64) -> Result<PeerClient<Channel>, Status> {
        let channel = self.links.lock().get(&id).map(Link::channel);
        channel.unwrap_or_else(|| Err(Status::unavailable("not connected to this member"))).map(PeerClient::new)
    }

    /// Returns the queue of the driver.
    pub(crate) fn events(&self) -> &mpsc::Sender<Event> {
        &self.shared.parts.events
    }

    async fn send_event(&self, event: Event) -> Result<(), EtcdError> {
        self.events().send(event).await.map_err(|_| EtcdError::Stopped)
    }
}

impl Backend for Peers {
    fn call(&self, to: u64, request: Request) -> BoxFuture<'_, Result<Response, Status>> {
        Box::pin(async move {
            let (sender, mut client) = (Some(self.shared.sender(to)), self.client(to)?);
            Ok(match request {
                Request::Members(_) => Response::Members(self.members(to).await?),
                Request::RenewLeases(request) => Response::RenewLeases(
                    client.renew_leases(RenewLeasesRequest { sender, ..request }).await?.into_inner(),
                ),
                Request::LeaseTimeLeft(request) => {
                    let request = LeaseTimeLeftRequest { sender, ..request };
                    Response::LeaseTimeLeft(client.lease_time_left(request).await?.into_inner())
                }
                Request::Progress(_) => {
                    Response::Progress(client.progress(ProgressRequest { sender }).await?.into_inner())
                }
                Request::Checksum(request) => {
                    Response::Checksum(client.checksum(ChecksumRequest { sender, ..request }).await?.into_inner())
                }
                Request::Suspect(_) => Response::Suspect(client.suspect(SuspectRequest { sender }).await?.into_inner()),
                Request::HashKv(request) => {
                    Response::HashKv(client.hash_kv(HashKvRequest { sender, ..request }).await?.into_inner())
                }
                Request::ReachesSource(_) => {
                    Response::ReachesSource(client.reaches_source(ReachesSourceRequest { sender }).await?.into_inner())
                }
                Request::SlowDown(request) => {
                    Response::SlowDown(client.slow_down(SlowDownRequest { sender, ..request }).await?.into_inner())
                }
                Request::Ask(request) => {
                    Response::Ask(client.ask(AskRequest { sender, ..request }).await?.into_inner())
                }
            })
        })
    }

    fn is_active(&self, id: u64) -> bool {
        id == self.shared.parts.identity.member_id || self.links.lock().get(&id).is_some_and(Link::is_active)
    }

    fn clocks(&self, of: u64) -> BoxFuture<'_, Option<(Clocks, Range<Instant>)>> {
        Box::pin(async move {
            let (parts, begun) = (&self.shared.parts, Instant::now());
            // This call needs neither a disk nor another member. Failures show up in calls that do.
            let answer = self.members(of).await.ok()?;
            parts.metrics.network.answered(of, begun.elapsed());
            let is_expected = (answer.cluster_id, answer.member_id) == (parts.identity.cluster_id, of);
            Some((answer.clocks.filter(|_| is_expected)?, begun..Instant::now()))
        })
    }

    fn timekeepers(&self) -> Vec<u64> {
        self.shared.parts.store.view().members().voters().collect()
    }

    fn followers(&self) -> BoxFuture<'_, Result<(u64, Vec<Follower>), EtcdError>> {
        Box::pin(self.shared.ask(Event::Followers))
    }

    fn transfer_leadership(&self, to: u64) -> BoxFuture<'_, Result<(), EtcdError>> {
        Box::pin(self.send_event(Event::Transfer(to)))
    }

    fn decline_leadership(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // A driver that has ended can't take over anyway.
            let _ = self.send_event(Event::DeclineLeadership).await;
        })
    }

    fn flushed(&self) {
        // If the queue is full, the driver notices the flush at its next tick.
        let _ = self.events().try_send(Event::Flushed);
    }
}
