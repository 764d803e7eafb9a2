//! The life of a connection, from its handshake to its end.

pub(crate) mod busy;
mod http1;
mod http2;
pub(crate) mod requests;

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::time::sleep;

use self::busy::BusyHandle;
use self::http1::Http1Connection;
use self::http2::Http2Connection;
use self::requests::{RequestExecutor, Requests};
use crate::budget::{Charge, Purpose};
use crate::call::service::Client;
use crate::listener::ByteStream;
use crate::settings::Settings;
use crate::state::ConnectionState;
use crate::wake_filter::filtered;
use crate::wire::io::{Protocol, ServerIo};
use crate::wire::pings::PingRule;

/// Maximum time until a client has sent its HTTP/2 preface and settings, or the head of its first HTTP/1.1 request.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);

/// Reasons for the early end of a connection.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("the handshake timed out")]
    HandshakeTimeout,
    #[error("the client didn't respond to a ping")]
    Silent,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http1(#[from] hyper::Error),
    #[error(transparent)]
    Http2(#[from] h2::Error),
}

/// Serves a connection until the client disconnects or violates the protocol, or until it is closed for lack of memory
/// or aborted. When the server stops, the connection finishes its requests and accepts no new ones.
pub(crate) async fn run(stream: Box<dyn ByteStream>, client: Arc<Client>, busy: BusyHandle) {
    tokio::select! {
        biased;
        () = filtered(client.connection.account.close_token().cancelled()) => {}
        result = serve(stream, &client, busy) => if let Err(error) = result {
            tracing::debug!(%error, "connection ended");
        },
    }
}

async fn serve(
    stream: Box<dyn ByteStream>,
    client: &Arc<Client>,
    busy: BusyHandle,
) -> Result<(), ConnectionError> {
    let server = &client.server;
    let state = &client.connection;
    let executor = RequestExecutor::default();
    let mut handshake = Some(Box::pin(sleep(HANDSHAKE_TIME)));

    // The handshake is boxed, so that an open connection doesn't keep its memory.
    let opening = Box::pin(Connection::open(stream, client.clone(), executor.clone()));
    let mut connection = tokio::select! {
        biased;
        opened = opening => opened?,
        () = server.stop.cancelled() => return Ok(()),
        Some(()) = OptionFuture::from(handshake.as_mut()) => return Err(ConnectionError::HandshakeTimeout),
    };

    let mut requests = Requests::new(executor, busy);
    let mut unread = UnreadCharges::new(state, &server.settings);
    let mut is_stopping = false;
    loop {
        let mut metered = poll_fn(|cx| {
            // The calls were polled before the connection, so frames that are still counted were discarded, unless a
            // stream is parked.
            state.unread.settle();
            state.polls.fetch_add(1, Relaxed);
            let polled = connection.poll(cx);
            unread.update();
            polled
        });
        tokio::select! {
            biased;
            result = poll_fn(|cx| requests.poll_with(Pin::new(&mut metered), cx)) => return result,
            () = filtered(server.stop.cancelled()), if !is_stopping => {
                is_stopping = true;
                connection.graceful_shutdown();
                requests.wake_connection();
            }
            Some(()) = OptionFuture::from(handshake.as_mut()) => {
                handshake = None;
                if !state.is_established() {
                    return Err(ConnectionError::HandshakeTimeout);
                }
            }
        }
    }
}

/// A connection whose protocol is known.
enum Connection {
    Http1(Pin<Box<Http1Connection>>),
    Http2(Box<Http2Connection>),
}

impl Connection {
    async fn open(
        stream: Box<dyn ByteStream>,
        client: Arc<Client>,
        executor: RequestExecutor,
    ) -> Result<Connection, ConnectionError> {
        let pings = PingRule::new(client.server.settings.keepalive.min_time);
        let io = ServerIo::open(stream, pings, client.connection.clone()).await?;
        Ok(match io.protocol() {
            Protocol::Http1 => Connection::Http1(Box::pin(http1::serve(io, client, executor))),
            Protocol::Http2 => {
                let connection = Http2Connection::handshake(io, client, executor).await?;
                Connection::Http2(Box::new(connection))
            }
        })
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionError>> {
        match self {
            Connection::Http1(connection) => connection.as_mut().poll(cx).map_err(Into::into),
            Connection::Http2(connection) => connection.poll(cx),
        }
    }

    fn graceful_shutdown(&mut self) {
        match self {
            Connection::Http1(connection) => connection.as_mut().graceful_shutdown(),
            Connection::Http2(connection) => connection.graceful_shutdown(),
        }
    }
}

/// Charges a connection for the data that waits in the HTTP/2 library.
struct UnreadCharges<'a> {
    state: &'a ConnectionState,
    stream_window_bytes: usize,
    /// The data of uploads that wait for their turn.
    uploads: Charge,
    /// Streamed requests that their services haven't read yet, and the overhead of all frames. Also what
    /// uploads have sent beyond a narrow window, so that it doesn't keep others from waiting.
    others: Charge,
}

impl<'a> UnreadCharges<'a> {
    fn new(state: &'a ConnectionState, settings: &Settings) -> Self {
        UnreadCharges {
            state,
            stream_window_bytes: settings.stream_window_bytes as usize,
            uploads: state.account.for_request(),
            others: state.account.for_request(),
        }
    }

    fn update(&mut self) {
        let ConnectionState {
            account, unread, ..
        } = self.state;

        // The payload includes frames that the library has discarded. But uploads can't hold more than
        // they have announced, and no other stream more than its window, unless that was wide.
        let payload_bytes = unread.payload_bytes();
        let upload_bytes = payload_bytes.min(account.announced().load(Relaxed));
        let mut max_other_bytes = unread.parked_streams() * self.stream_window_bytes;
        if unread.parked_uploads() + unread.parked_streams() > 0 {
            max_other_bytes += unread.wide_bytes();
        }
        let other_bytes = (payload_bytes - upload_bytes).min(max_other_bytes);

        self.uploads.set_waiting(Purpose::Parked, upload_bytes);
        self.others.set(unread.bytes() + other_bytes);
        let has_overrun = unread.wide_bytes() > 0 && other_bytes > 0;
        if self.uploads.endangers_connection() || has_overrun && self.others.endangers_connection()
        {
            self.state.refuse_uploads.notify_waiters();
        }
    }
}
