//! Lets HTTP handlers call the gRPC services.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Buf as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::rt::Executor;
use stentor_metrics::GaugeGuard;
use tower::Service;

use crate::call::service::{Client, Entrance, Shared, answer_grpc};
use crate::client::WorkAccount;
use crate::state::{ConnectionState, OpenStream};

/// Calls the gRPC services of the same port, for the client of an HTTP request. Available as an extension of every HTTP
/// request.
///
/// The calls are subject to the same interceptor, metrics, limits and deadlines as those that arrive as gRPC. Pass on
/// the extensions of the HTTP request, which describe the client.
#[derive(Clone)]
pub struct LocalGrpc {
    shared: Arc<Shared>,
    connection: Arc<ConnectionState>,
    client: Client,
}

impl LocalGrpc {
    pub(crate) fn new(shared: Arc<Shared>, connection: Arc<ConnectionState>, client: Client) -> LocalGrpc {
        LocalGrpc { shared, connection, client }
    }
}

impl Service<Request<Body>> for LocalGrpc {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let answer = answer_grpc(
            self.shared.clone(),
            request,
            self.client.clone(),
            OpenStream::new(&self.connection),
            Entrance::Local,
        );
        Box::pin(async {
            let response = answer.await?;
            Ok(response.map(|body| {
                Body::new(body.map_frame(|frame| frame.map_data(|mut data| data.copy_to_bytes(data.remaining()))))
            }))
        })
    }
}

/// Runs tasks that serve an upgraded connection. They count as a connection, and end with the server, or when
/// the memory budget closes the connection.
impl<F> Executor<F> for LocalGrpc
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, task: F) {
        let open = GaugeGuard::increment(&self.shared.metrics.open_connections);
        let kill = self.connection.account.close_token().clone();
        self.shared.tasks.spawn(WorkAccount::scope(WorkAccount::client(), async move {
            let _open = open;
            kill.run_until_cancelled(task).await;
        }));
    }
}

impl fmt::Debug for LocalGrpc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalGrpc").field("client", &self.client).finish_non_exhaustive()
    }
}
