//! Throttles logins before they are forwarded. The source sees only the relay's address, and etcd throttles nothing.

use axum::body::Body;
use stentor_client::raw::Purpose;
use stentor_node::{LoginClient, LoginOutcome};
use stentor_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use tonic::{Code, Status};

use super::{CallResult, RelayLayer, UnaryCall, messages};

/// The only forwarded method that needs no token.
pub(super) const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

impl RelayLayer {
    /// Forwards a login once the throttle admits it, and remembers the user of the new token.
    pub(super) async fn log_in(&self, call: &UnaryCall) -> CallResult {
        let mut request = call.received.clone();
        let client = LoginClient::of(request.headers(), request.extensions());
        client.add_to(request.headers_mut());

        // Forward a re-encoded message, so that the source sees the same password as the throttle. Otherwise different
        // guesses could pass as repetitions.
        let message = messages::reencode::<AuthenticateRequest>(request.body())
            .ok_or_else(|| Status::internal("stentor: can't decode the login"))?;
        let AuthenticateRequest {
            name: user,
            password,
        } = messages::decode(&message).unwrap_or_default();

        // A repeated password is forwarded too, since only the source knows whether it is still wrong.
        let mut attempt = self
            .logins
            .start(client, &user, &password, self.permissions.changes())
            .await?;

        // Count the attempt as failed until the response arrives. A client that disconnects early may have inferred
        // from the delay that its password is wrong.
        attempt.set_outcome(LoginOutcome::Failed);
        let mut response = self
            .forward(request.map(|_| Body::from(message)), Purpose::Call)
            .await;
        match messages::code(&mut response).await {
            Code::Ok => attempt.set_outcome(LoginOutcome::Succeeded),
            // Authentication is disabled, or the source can't serve logins at the moment.
            Code::FailedPrecondition
            | Code::Unavailable
            | Code::ResourceExhausted
            | Code::DataLoss => {
                attempt.set_outcome(LoginOutcome::Unchecked);
            }
            Code::InvalidArgument => attempt.reject(),
            _ => {}
        }

        let users = self.users.clone();
        Ok(messages::inspect(response, move |message| {
            if let Some(AuthenticateResponse { token, .. }) = messages::decode(message)
                && !token.is_empty()
            {
                users.remember(&token, &user);
            }
        }))
    }
}
