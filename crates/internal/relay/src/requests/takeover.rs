//! Moves calls from the source to the local services during a promotion.
//!
//! The fence decides about each write of keys or leases: either the source has applied it, and it is copied, or the
//! source has refused it, and it is repeated here. The source keeps answering all other calls, so these first check in
//! the local log that no promotion has begun.

use axum::body::Body;
use axum::middleware::Next;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use stentor_proto::EtcdError;
use stentor_proto::grpc::Handling;
use stentor_proto::storagepb::PromotionRecord;
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_state::Caller;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::logins::AUTHENTICATE;
use super::{Answer, Call, Requests, messages};

impl Requests {
    /// Answers a call with one request, and repeats it if a promotion has kept it from taking effect.
    pub(super) async fn across_promotion(&self, handling: Handling, request: Request<Body>, next: Next) -> Answer {
        let node = self.relay.node();
        let (parts, body) = request.into_parts();
        // The transport limits the size of the message, and refuses a second one.
        let message = body.collect().await.map_err(|error| Status::from_error(error.into()))?.to_bytes();
        let call = Call { received: Request::from_parts(parts, message), next };
        let is_over = |phase| !matches!(phase, Phase::Promoting | Phase::Aborting);
        loop {
            let before = match handling {
                Handling::Forward
                | Handling::ForwardRead
                | Handling::ForwardLarge
                | Handling::Grant
                | Handling::Hash => self.decided().await?,
                // Older versions of etcd don't check the caller of these methods while they are fenced.
                Handling::AccountChange => self.wait_for_phase(is_over).await?,
                _ => node.promotion.state(),
            };
            if before.phase() == Phase::Promoted {
                return Ok(self.as_promoted(call.request(), call.next).await);
            }
            let answer = || async {
                let mut response = self.as_relay(handling, &call).await.unwrap_or_else(Status::into_http);
                (messages::status(&mut response).await, response)
            };
            let (status, response) = tokio::select! {
                biased;
                answered = answer() => answered,
                // The caller's key was copied, so it keeps its place in the queue.
                () = node.promotion.promoted(), if handling == Handling::WaitingWrite => continue,
            };
            // After an unknown outcome, which any client can cause, the periodic check notices the change.
            if handling == Handling::AccountChange && status.as_ref().is_none_or(|status| status.code() == Code::Ok) {
                self.permissions.accounts_changed().await;
            }
            let is = |error: EtcdError| status.as_ref().is_some_and(|status| status.message() == error.text());
            if is(EtcdError::Corrupt) {
                // The source has refused the call, so it is safe to repeat. But if no promotion has moved on since, the
                // alarm isn't ours, and the source would refuse it forever.
                if self.wait_for_phase(is_over).await? != before {
                    continue;
                }
            } else if is(EtcdError::UserEmpty) && node.promotion.is_promoted() {
                continue;
            } else if handling == Handling::AccountChange
                && !self.decided().await.is_ok_and(|state| state.phase() != Phase::Promoted)
            {
                // The users may have been read before or after this change.
                return Err(EtcdError::Timeout.into());
            }
            return Ok(response);
        }
    }

    /// Passes a call to the local services after a promotion.
    pub(super) async fn as_promoted(&self, request: Request<Body>, next: Next) -> Response<Body> {
        // Nothing has checked the caller of a call that arrived before the users were imported.
        let is_unchecked = request.extensions().get::<Caller>().is_none() && request.uri().path() != AUTHENTICATE;
        if is_unchecked && self.has_own_users() {
            return Status::from(EtcdError::InvalidAuthToken).into_http();
        }
        next.run(request).await
    }

    /// Returns whether the local member requires authentication, which it can do only after a promotion.
    pub(super) fn has_own_users(&self) -> bool {
        let node = self.relay.node();
        node.promotion.is_promoted() && node.view().auth().is_enabled()
    }

    /// Waits until no promotion is in progress, and returns the state of the local cluster.
    pub(super) async fn decided(&self) -> Result<PromotionRecord, Status> {
        self.wait_for_phase(|phase| phase != Phase::Promoting).await
    }

    async fn wait_for_phase(&self, is_wanted: impl Fn(Phase) -> bool) -> Result<PromotionRecord, Status> {
        let node = self.relay.node();
        // Another member may have begun a promotion.
        node.reads.catch_up().await?;
        let state = node.promotion.wait_for(|state| is_wanted(state.phase()));
        timeout(node.local.settings.time_limit(), state).await.map_err(|_| EtcdError::NoLeader.into())
    }
}
