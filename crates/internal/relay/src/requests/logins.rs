//! Throttles logins before they are forwarded. The source sees only the relay's address, and etcd throttles nothing.

use axum::body::Body;
use stentor_client::raw::Purpose;
use stentor_node::{LoginClient, Outcome};
use stentor_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use tonic::{Code, Status};

use super::{Call, CallResult, Requests, messages};

/// The only forwarded method that needs no token.
pub(super) const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

impl Requests {
    /// Forwards a login when it is its turn, and remembers the user of the new token.
    pub(super) async fn log_in(&self, call: &Call) -> CallResult {
        let mut request = call.received.clone();
        let client = LoginClient::of(request.headers(), request.extensions());
        client.add_to(request.headers_mut());
        // The source must see the same password as the throttle, or different guesses could pass as repetitions.
        let message = messages::plain::<AuthenticateRequest>(request.body())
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
        // A client that doesn't wait for the response may have learned from the delay that its password is wrong.
        attempt.set_outcome(Outcome::Failed);
        let mut response = self
            .forward(request.map(|_| Body::from(message)), Purpose::Call)
            .await;
        match messages::status(&mut response)
            .await
            .as_ref()
            .map_or(Code::Ok, Status::code)
        {
            Code::Ok => attempt.set_outcome(Outcome::Succeeded),
            // Authentication is disabled, or the source can't serve logins at the moment.
            Code::FailedPrecondition
            | Code::Unavailable
            | Code::ResourceExhausted
            | Code::DataLoss => {
                attempt.set_outcome(Outcome::Unchecked);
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
