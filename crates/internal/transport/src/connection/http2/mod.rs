//! Serves HTTP/2 with h2.
//!
//! hyper would do this too, but it can't change the [`window`] of an open connection.

mod keepalive;
mod request;
mod resets;
mod response;
mod window;

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream};
use http::Request;
use tokio::time::Instant;

use self::keepalive::Keepalive;
use self::request::Incoming;
use self::resets::EarlyResets;
use self::window::Window;
use super::ConnectionError;
use crate::call::executor::RequestExecutor;
use crate::call::service::ConnectedClient;
use crate::settings::TransportSettings;
use crate::wire::frames::MAX_FRAME_BYTES;
use crate::wire::io::{CALLS_PER_POLL, ServerIo};

/// Maximum number of bytes that h2 buffers per stream before it applies backpressure. The default of 400 KiB would
/// add up to a lot of untracked memory with many slow readers.
const STREAM_SEND_BUFFER: usize = 64 << 10;
/// Maximum size of a request's decoded headers in bytes. A token and some metadata take a few hundred.
const HEADER_LIST_SIZE: u32 = 64 << 10;
/// Maximum number of streams that a client may reset before the server has accepted them. It leaves room for the read
/// that exceeds [`CALLS_PER_POLL`], since [`EarlyResets`] decides what is a flood.
const PENDING_RESET_STREAMS: usize = 8 * CALLS_PER_POLL;
/// Maximum number of streams that the server resets because of client errors before it closes the connection.
const LOCAL_ERROR_RESET_STREAMS: usize = 1024;

type H2Connection = h2::server::Connection<ServerIo, Bytes>;

/// An HTTP/2 connection of a client.
pub(super) struct Http2Connection {
    h2: H2Connection,
    keepalive: Option<Keepalive>,
    window: Window,
    early_resets: EarlyResets,
    client: Arc<ConnectedClient>,
    executor: RequestExecutor,
}

impl Http2Connection {
    /// Exchanges the prefaces. The connection's requests will run on `executor`.
    pub(super) async fn handshake(
        io: ServerIo,
        client: Arc<ConnectedClient>,
        executor: RequestExecutor,
    ) -> Result<Http2Connection, h2::Error> {
        let settings = &client.server.settings;
        let mut h2 = builder(settings).handshake(io).await?;
        Ok(Http2Connection {
            keepalive: Keepalive::new(&mut h2, settings),
            window: Window::new(client.clone()),
            early_resets: EarlyResets::default(),
            h2,
            client,
            executor,
        })
    }

    /// Tells the client to begin no more requests. The connection ends after the running ones.
    pub(super) fn graceful_shutdown(&mut self) {
        self.h2.graceful_shutdown();
    }

    /// Reads and writes frames, and starts requests. Ready when the connection has ended.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionError>> {
        while let Poll::Ready(accepted) = self.h2.poll_accept(cx) {
            let Some((request, mut responder)) = accepted.transpose()? else {
                return Poll::Ready(Ok(()));
            };

            let reset = responder.poll_reset(&mut Context::from_waker(Waker::noop()));
            if reset.is_pending() {
                self.start(request, responder);
            } else if self.early_resets.is_too_many(Instant::now()) {
                self.h2.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
            }
        }

        self.window.adjust(&mut self.h2, cx);
        match &mut self.keepalive {
            Some(keepalive) => keepalive.poll(&self.client.connection, cx).map(Err),
            None => Poll::Pending,
        }
    }

    fn start(&self, request: Request<RecvStream>, responder: SendResponse<Bytes>) {
        let (head, stream) = request.into_parts();
        let body = Incoming::new(&head.headers, stream, self.window.long_streams());
        let request = Request::from_parts(head, body);

        let serving = self.client.serve(request, &self.executor);
        self.executor.execute(response::send(serving, responder));
    }
}

fn builder(settings: &TransportSettings) -> Builder {
    let mut builder = Builder::new();
    builder
        .initial_window_size(settings.stream_window_bytes)
        .initial_connection_window_size(settings.connection_window_bytes())
        .max_frame_size(MAX_FRAME_BYTES as u32)
        .max_send_buffer_size(STREAM_SEND_BUFFER)
        .max_header_list_size(HEADER_LIST_SIZE)
        .max_pending_accept_reset_streams(PENDING_RESET_STREAMS)
        .max_local_error_reset_streams(Some(LOCAL_ERROR_RESET_STREAMS));
    if let Some(streams) = settings.max_concurrent_streams {
        builder.max_concurrent_streams(streams);
    }
    builder
}
