//! Opens a gRPC watch stream and reports its responses.

use std::future::poll_fn;

use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::{WatchRequest, WatchResponse};
use stentor_proto::grpc::{SERVER_METADATA, WITH_EPOCH_METADATA};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Request;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tower::ServiceExt as _;

use crate::epochs::StoreState;
use crate::fault::Fault;
use crate::transport::{Core, LastActivity, PooledConnection, Purpose, require_leader, stub};
use crate::watch::buffer::WatchBuffer;
use crate::watch::resume::ServerVersion;
use crate::watch::split::split_large_responses;

/// An open stream.
pub(crate) struct StreamOpened {
    pub(crate) connection: PooledConnection,
    /// Sequence number of the authentication token with which the stream was opened.
    pub(crate) token: u64,
}

/// Report from a stream task.
pub(crate) enum TaskReport {
    Opened(StreamOpened),
    /// The response headers show that Stentor serves the stream.
    ServedByStentor,
    Response(WatchResponse),
    Broke(Fault),
    Version(Option<ServerVersion>),
    Read {
        number: u64,
        found: crate::error::Result<StoreState>,
    },
}

/// Everything that a task needs to open and read a stream.
pub(crate) struct StreamSetup {
    /// Endpoint where the previous stream ended.
    pub(crate) avoided_endpoint: Option<usize>,
    /// Sequence number of an authentication token that a server refused.
    pub(crate) refused_token: Option<u64>,
    pub(crate) requests: mpsc::UnboundedReceiver<WatchRequest>,
    pub(crate) activity: LastActivity,
    pub(crate) purpose: Purpose,
    /// After a response with events, the stream waits for room in this buffer.
    pub(crate) backpressure: Option<WatchBuffer>,
    /// True if the program wants the server's messages as they are.
    pub(crate) is_raw: bool,
}

/// Opens a stream and reports its responses, until the stream or `report` fails.
pub(crate) async fn run<E, Fut: Future<Output = Result<(), E>>>(
    core: &Core,
    setup: StreamSetup,
    report: impl Fn(TaskReport) -> Fut,
) -> Result<(), Fault> {
    let pool = &core.pool;
    let token = pool
        .unless_cluster_replaced(core.auth.token(setup.refused_token))
        .await??;
    let connection = pool
        .unless_cluster_replaced(pool.connection(setup.purpose, setup.avoided_endpoint))
        .await?;
    let mut moves = pool.moves();

    let mut request = Request::new(UnboundedReceiverStream::new(setup.requests));
    token.attach_to(&mut request);
    require_leader(&mut request);
    request
        .metadata_mut()
        .insert(WITH_EPOCH_METADATA, MetadataValue::from_static("true"));

    let limit_messages = if setup.is_raw {
        std::convert::identity
    } else {
        with_small_messages
    };
    let channel = setup.activity.track(&connection.channel);
    let mut stub = stub!(WatchClient<_>, channel.map_response(limit_messages));

    // Report the stream as open before the call returns. A server may send nothing, not even headers, until it has
    // received a request.
    let opened = StreamOpened {
        connection: connection.clone(),
        token: token.number,
    };
    if report(TaskReport::Opened(opened)).await.is_err() {
        return Ok(());
    }

    let state = &connection.state;
    let receive = async {
        let call = stub
            .watch(request)
            .await
            .map_err(|status| state.fault(&status))?;
        let is_stentor = call.metadata().contains_key(SERVER_METADATA);
        if is_stentor && report(TaskReport::ServedByStentor).await.is_err() {
            return Ok(());
        }

        let mut responses = call.into_inner();
        while let Some(response) = responses
            .message()
            .await
            .map_err(|status| state.fault(&status))?
        {
            let has_events = !response.events.is_empty();
            if report(TaskReport::Response(response)).await.is_err() {
                return Ok(());
            }
            if has_events && let Some(buffer) = &setup.backpressure {
                poll_fn(|cx| buffer.poll_room(cx)).await;
            }
        }
        Err(broken(&connection, "the server ended the stream"))
    };

    // The previous cluster may still serve. Its events must not go on as if they were those of the client's cluster.
    tokio::select! {
        biased;
        ended = receive => ended,
        Ok(()) = moves.changed() => Err(broken(&connection, "the client has moved to another cluster")),
    }
}

/// Splits the large responses of other servers than Stentor. Stentor limits its responses itself, and they may have a
/// field after their events.
fn with_small_messages(call: http::Response<Body>) -> http::Response<Body> {
    if call.headers().contains_key(SERVER_METADATA) {
        call
    } else {
        call.map(split_large_responses)
    }
}

fn broken(connection: &PooledConnection, reason: &'static str) -> Fault {
    Fault::Connection {
        endpoint: connection.endpoint.to_string(),
        reason: reason.into(),
    }
}
