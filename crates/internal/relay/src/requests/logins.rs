//! Throttles logins before they are forwarded. The source sees only the relay's address, and etcd throttles nothing.

use axum::body::Body;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use stentor_client::raw::Purpose;
use stentor_node::{LoginClient, Outcome};
use stentor_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use tonic::{Code, Status};

use super::read::receive;
use super::takeover::with_status;
use super::{Requests, messages};

/// The only forwarded method that needs no token.
pub(super) const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

impl Requests {
    /// Forwards a login when it is its turn, and remembers the user of the new token.
    pub(super) async fn log_in(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (mut parts, message) = receive(request).await?;
        let client = LoginClient::of(&parts.headers, &parts.extensions);
        client.add_to(&mut parts.headers);
        // The source must see the same password as the throttle, or different guesses could pass as repetitions.
        let message = messages::plain::<AuthenticateRequest>(&message)
            .ok_or_else(|| Status::internal("stentor: can't decode the login"))?;
        let AuthenticateRequest { name: user, password } = messages::decode(&message).unwrap_or_default();
        // A repeated password is forwarded too, since only the source knows whether it is still wrong.
        let mut attempt = self.logins.start(client, &user, &password, self.permissions.changes()).await?;
        // A client that doesn't wait for the answer may have learned from the delay that its password is wrong.
        attempt.set_outcome(Outcome::Failed);
        let request = Request::from_parts(parts, Body::from(message));
        let (response, status) = with_status(self.forward(request, Purpose::Call).await).await;
        match status.as_ref().map_or(Code::Ok, Status::code) {
            Code::Ok => attempt.set_outcome(Outcome::Succeeded),
            // Authentication is disabled, or the source can't serve logins at the moment.
            Code::FailedPrecondition | Code::Unavailable | Code::ResourceExhausted | Code::DataLoss => {
                attempt.set_outcome(Outcome::Unchecked);
            }
            Code::InvalidArgument => attempt.reject(),
            _ => {}
        }
        let users = self.users.clone();
        let noted = move |frame: http_body::Frame<_>| {
            if let Some(AuthenticateResponse { token, .. }) = frame.data_ref().and_then(messages::decode)
                && !token.is_empty()
            {
                users.remember(&token, &user);
            }
            frame
        };
        Ok(response.map(|body| Body::new(body.map_frame(noted))))
    }
}
