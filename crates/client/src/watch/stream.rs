//! Opens a gRPC watch stream and reports its responses.

use std::future::poll_fn;

use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::{WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Request;

use crate::Revision;
use crate::fault::Fault;
use crate::transport::{Activity, Connection, Core, Purpose, require_leader, stub};
use crate::watch::buffer::Buffer;
use crate::watch::resume::ServerVersion;

/// An open stream.
pub(crate) struct Opened {
    pub(crate) connection: Connection,
    /// Number of the token with which it was opened.
    pub(crate) token: u64,
}

/// Report from a stream task.
pub(crate) enum Report {
    Opened(Opened),
    Response(WatchResponse),
    Broke(Fault),
    Version(Option<ServerVersion>),
    Read {
        number: u64,
        found: crate::error::Result<(Revision, u64)>,
    },
}

/// Opens a stream and reports responses until it fails or the receiver is dropped. The request channel needs room for
/// two requests per watcher. After events, the stream waits for room in `backpressure`.
pub(crate) async fn run<E, Fut: Future<Output = Result<(), E>>>(
    core: &Core,
    avoid: Option<usize>,
    refused: Option<u64>,
    requests: mpsc::UnboundedReceiver<WatchRequest>,
    activity: &Activity,
    backpressure: Option<(Buffer, Purpose)>,
    report: impl Fn(Report) -> Fut,
) -> Result<(), Fault> {
    let token = core
        .pool
        .unless_replaced(core.auth.token(refused))
        .await??;
    let purpose = backpressure
        .as_ref()
        .map_or(Purpose::Watch, |(_, purpose)| *purpose);
    let connection = core
        .pool
        .unless_replaced(core.pool.connection(purpose, avoid))
        .await?;
    let called = connection.clone();
    let fault = |status| called.state.fault(&status);
    let mut request = Request::new(UnboundedReceiverStream::new(requests));
    token.sign(&mut request);
    require_leader(&mut request);
    let mut stub = stub!(WatchClient<_>, activity.track(&connection.channel));
    // Reported before the response, because a server may send nothing, not even headers, before it receives a request.
    if report(Report::Opened(Opened {
        connection,
        token: token.number,
    }))
    .await
    .is_err()
    {
        return Ok(());
    }
    let mut responses = stub.watch(request).await.map_err(fault)?.into_inner();
    while let Some(response) = responses.message().await.map_err(fault)? {
        let has_events = !response.events.is_empty();
        if report(Report::Response(response)).await.is_err() {
            return Ok(());
        }
        if has_events && let Some((buffer, _)) = &backpressure {
            poll_fn(|cx| buffer.poll_room(cx)).await;
        }
    }
    Err(Fault::Connection {
        endpoint: called.endpoint.to_string(),
        reason: "the server ended the stream".into(),
    })
}
