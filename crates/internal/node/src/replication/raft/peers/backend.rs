//! Calls to other members, mostly the leader, and the other parts of Raft's [`Backend`].

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::stream::{self, BoxStream, StreamExt as _};
use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::peer_reply::Response;
use stentor_proto::peerpb::{Clocks, MembersRequest, MembersResponse, PeerCall, ProgressResponse};
use stentor_state::version;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::{Event, PeerLink, Peers, lineage};
use crate::error::Halt;
use crate::local_state::WriteTarget;
use crate::log_backend::Backend;

impl Peers {
    /// Asks another member for the membership, and stops this member if the response shows that it was removed or is
    /// too old.
    pub(super) async fn members(&self, member: u64) -> Result<MembersResponse, Status> {
        let response = self
            .client(member)?
            .members(MembersRequest {})
            .await?
            .into_inner();

        let local = &self.local;
        lineage::check(&local.view(), member, response.lineage)?;
        if response.cluster_id != local.identity.cluster_id {
            return Ok(response);
        }

        if response.removed.contains(&local.id()) {
            // A removed member may never receive the log entry about its removal.
            local.removed.cancel();
        }
        if let Err(error) = version::check(response.version, local.settings.supported_version) {
            // This member may never apply the entry that raised the version, since it rejects any message or snapshot
            // that it can't read completely.
            local.health.fail(WriteTarget::Store, &Halt::Store(error));
        }
        Ok(response)
    }

    pub(super) fn client(&self, id: u64) -> Result<PeerClient<Channel>, Status> {
        let Some(channel) = self.links.lock().get(&id).map(PeerLink::channel) else {
            return Err(Status::unavailable("not connected to this member"));
        };
        Ok(PeerClient::new(channel?))
    }
}

#[tonic::async_trait]
impl Backend for Peers {
    async fn call(&self, to: u64, request: Request) -> Result<Response, Status> {
        if let Request::Members(_) = request {
            // This request has an RPC of its own that doesn't check the sender, since a removed member must get a
            // response too.
            return self.members(to).await.map(Response::Members);
        }

        // A member that runs on an older copy of its data has forgotten terms. It finds that out when a link opens and
        // the logs are compared, so it must not be a witness before then.
        let witness_term = if self.is_active(to) {
            self.witness_term.load(Ordering::SeqCst)
        } else {
            0
        };
        let call = PeerCall {
            sender: Some(self.context.sender(to)),
            witness_term,
            request: Some(request),
        };
        let reply = self.client(to)?.call(call).await?.into_inner();
        reply
            .response
            .ok_or_else(|| Status::unknown("stentor: this member doesn't know the response"))
    }

    fn is_active(&self, id: u64) -> bool {
        id == self.local.id() || self.links.lock().get(&id).is_some_and(PeerLink::is_active)
    }

    fn is_log_stalled(&self, id: u64) -> bool {
        if id == self.local.id() {
            return *self.local.progress.is_log_stalled.borrow();
        }
        self.links
            .lock()
            .get(&id)
            .is_some_and(PeerLink::is_log_stalled)
    }

    async fn clocks(&self, member: u64) -> Option<(Clocks, Range<Instant>)> {
        let local = &self.local;
        let begun = Instant::now();
        // This call measures only the round trip, since it needs neither a disk nor a third member. Other calls report
        // failures.
        let response = self.members(member).await.ok()?;
        local.metrics.network.round_trip(member, begun.elapsed());

        if response.cluster_id != local.identity.cluster_id || response.member_id != member {
            return None;
        }
        Some((response.clocks?, begun..Instant::now()))
    }

    fn timekeepers(&self) -> Vec<u64> {
        self.local.view().members().voters().collect()
    }

    async fn followers(&self) -> Result<ProgressResponse, EtcdError> {
        self.context.ask(Event::Followers).await
    }

    async fn transfer_leadership(&self, to: u64) -> Result<(), EtcdError> {
        self.context.send(Event::Transfer(to)).await
    }

    async fn decline_leadership(&self) -> Result<(), EtcdError> {
        self.context.send(Event::DeclineLeadership).await
    }

    fn peer_urls(self: Arc<Self>) -> BoxStream<'static, String> {
        let known = stream::iter(self.urls());
        let asked = stream::once(async move {
            // No member has this id, so all are asked.
            self.look_up(0).await;
            stream::iter(self.urls())
        });
        known.chain(asked.flatten()).boxed()
    }

    fn purge_log(&self) {
        // If the queue is full, the driver checks the log at its next tick.
        let _ = self.context.events.try_send(Event::Purge);
    }
}
