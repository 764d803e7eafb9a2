//! gRPC calls to members. Each is a single attempt, so errors leave the outcome unknown.

use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};
use turmoil::net::TcpStream;

use crate::member;

/// Time limit of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// A channel for each member.
#[derive(Clone)]
pub(crate) struct MemberChannels(BTreeMap<usize, Channel>);

impl MemberChannels {
    pub(crate) fn new(members: usize) -> turmoil::Result<MemberChannels> {
        MemberChannels::with_window(members, None)
    }

    /// Like [`MemberChannels::new`], but may limit how many unread bytes a call accepts.
    pub(crate) fn with_window(
        members: usize,
        window_bytes: Option<u32>,
    ) -> turmoil::Result<MemberChannels> {
        let channel = |number: usize| {
            let endpoint = Endpoint::from_shared(format!("http://{}", member::endpoint(number)))?
                .initial_stream_window_size(window_bytes)
                .connect_timeout(Duration::from_secs(1))
                .http2_keep_alive_interval(Duration::from_secs(5))
                .keep_alive_timeout(Duration::from_secs(2));
            let connect = tower::service_fn(move |_| async move {
                TcpStream::connect(member::endpoint(number))
                    .await
                    .map(TokioIo::new)
            });
            turmoil::Result::Ok((number, endpoint.connect_with_connector_lazy(connect)))
        };
        Ok(MemberChannels(
            (0..members).map(channel).collect::<turmoil::Result<_>>()?,
        ))
    }

    /// Number of members.
    pub(crate) fn members(&self) -> usize {
        self.0.len()
    }

    /// Returns the channel to a member.
    ///
    /// # Errors
    /// There is no such member.
    pub(crate) fn to(&self, member: usize) -> Result<Channel, Status> {
        self.0
            .get(&member)
            .cloned()
            .ok_or_else(|| Status::not_found("no such member"))
    }
}

/// Waits for the response of a unary call.
///
/// # Errors
/// The call failed or timed out.
pub(crate) async fn unary<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    in_time(call).await.map(Response::into_inner)
}

/// Waits for the result of a call.
///
/// # Errors
/// The call failed or timed out.
pub(crate) async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(CALL_TIMEOUT, call)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))
}
