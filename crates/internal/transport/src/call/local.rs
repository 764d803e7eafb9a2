//! Lets HTTP handlers call the gRPC services.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::rt::Executor;
use tower::Service;

use crate::call::service::{Client, Entrance, answer_grpc};
use crate::client::WorkAccount;
use crate::state::OpenStream;

/// Calls the gRPC services of the same port, for the client of an HTTP request. Available as an extension of every HTTP
/// request.
///
/// The calls are subject to the same interceptor, metrics, limits and deadlines as those that arrive as gRPC. Pass on
/// the extensions of the HTTP request, which describe the client.
#[derive(Clone, Debug)]
pub struct LocalGrpc(pub(super) Arc<Client>);

impl Service<Request<Body>> for LocalGrpc {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let answer = answer_grpc(self.0.clone(), request, OpenStream::new(&self.0.connection), Entrance::Local);
        Box::pin(async { Ok(answer.await?.map(Body::new)) })
    }
}

/// Runs tasks that serve an upgraded connection. They count as a connection, and end with the server, or when
/// the memory budget closes the connection.
impl<F> Executor<F> for LocalGrpc
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, task: F) {
        let kill = self.0.connection.account.close_token().clone();
        self.0.server.spawn(WorkAccount::client(), kill.run_until_cancelled_owned(task));
    }
}
