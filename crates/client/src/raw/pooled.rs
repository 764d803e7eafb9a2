use futures_core::future::BoxFuture;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::{WatchRequest, WatchResponse};
use tonic::transport::Channel;
use tonic::{Request, Streaming};

use crate::Endpoint;
use crate::fault::Fault;
use crate::transport::{Pool, PooledConnection, Purpose, Unary, WriteCount, require_leader, stub};

/// A gRPC connection to a healthy endpoint, for proxies that forward calls with the credentials of their callers.
///
/// It carries no token. The caller reports the outcome of each call, so that the client avoids failed endpoints.
#[derive(Clone, Debug)]
pub struct PooledChannel {
    /// Sends requests to the endpoint.
    pub channel: Channel,
    connection: PooledConnection,
    pool: Pool,
    /// Writes on the connection before it was handed out.
    writes: WriteCount,
}

impl crate::Client {
    /// Returns a connection to a healthy endpoint, and opens it if necessary. Waits while no endpoint is healthy, so
    /// callers need a deadline. Cancel safe.
    pub fn pooled_channel(&self, purpose: Purpose) -> BoxFuture<'_, PooledChannel> {
        Box::pin(async move {
            let pool = self.core.pool.clone();
            let connection = pool.connection(purpose, None).await;
            let writes = connection.state.writes();
            PooledChannel {
                channel: connection.channel.clone(),
                connection,
                pool,
                writes,
            }
        })
    }

    /// Calls a unary method with this client's own credentials. The call may be repeated, so it must change nothing.
    ///
    /// # Errors
    /// Returns the refusal of the server, or the reason why none has responded in time.
    pub async fn raw_read<Q: Unary>(&self, request: Q) -> crate::Result<Q::Response> {
        self.read(request).await
    }

    /// Opens a watch stream with this client's own credentials, and sends these requests. Nothing is retried or resumed.
    /// Waits while no endpoint is healthy. Cancel safe.
    ///
    /// # Errors
    /// Returns the refusal of the server, or the failure of the login or the connection.
    pub async fn raw_watch(
        &self,
        requests: Vec<WatchRequest>,
    ) -> Result<Streaming<WatchResponse>, Fault> {
        let token = self.core.auth.token(None).await?;
        let connection = self.core.pool.connection(Purpose::PacedWatch, None).await;

        let mut request = Request::new(tokio_stream::iter(requests));
        token.attach_to(&mut request);
        require_leader(&mut request);

        let mut stub = stub!(WatchClient<_>, connection.channel.clone());
        match stub.watch(request).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(connection.state.fault(&status)),
        }
    }
}

impl PooledChannel {
    /// Returns the endpoint.
    pub fn endpoint(&self) -> &Endpoint {
        &self.connection.endpoint
    }

    /// Returns the id of the cluster that the client uses by now; 0 if no response has named one.
    pub fn cluster_id(&self) -> u64 {
        self.pool.identity().own().id
    }

    /// Returns the server's limit for the concurrent calls on this connection, if it has one. Further calls wait.
    pub fn max_streams(&self) -> Option<u32> {
        self.connection.state.max_streams()
    }

    /// Returns whether the connection has ended before anything from this channel was sent. A failed call is then safe
    /// to repeat.
    pub fn has_ended_unused(&self) -> bool {
        self.connection.state.has_ended_at(self.writes)
    }

    /// Returns whether the connection or its endpoint has proved unhealthy, while another endpoint is usable.
    pub fn has_better_alternative(&self) -> bool {
        self.pool.has_better_than(&self.connection)
    }

    /// Records that the endpoint has responded to a call.
    pub fn succeeded(&self) {
        self.pool.mark_healthy(&self.connection);
    }

    /// Classifies the failure of a call, and stops using the endpoint if it is the cause. An exceeded deadline doesn't
    /// count against the endpoint, since the caller may have set a short one.
    pub fn failed(&self, status: &tonic::Status) -> Fault {
        let fault = self.connection.state.fault(status);
        self.pool.report_fault(&self.connection, &fault);
        fault
    }
}
