//! Lifecycle of a connection, and its HTTP/2 flow control: window sizes, concurrent streams and keepalive pings.

pub(crate) mod busy;
pub(crate) mod requests;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;

use crate::budget::{Charge, Purpose};
use crate::call::service::Client;
use crate::connection::busy::BusyHandle;
use crate::connection::requests::{RequestExecutor, Requests};
use crate::listener::ByteStream;
use crate::settings::Settings;
use crate::state::ConnectionState;
use crate::wire::io::ServerIo;
use crate::wire::pings::PingRule;

/// Maximum time until a client has sent its HTTP/2 preface and settings, or the head of its first HTTP/1.1 request.
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);
/// Buffer size of an HTTP/1.1 connection in bytes. It also limits the request line and headers.
const HTTP1_BUFFER: usize = 64 << 10;
const HTTP1_HEADERS: usize = 64;
/// Maximum number of bytes that hyper buffers per stream before it applies backpressure. The default of 400 KiB would
/// add up to a lot of untracked memory with many slow readers.
const STREAM_SEND_BUFFER: usize = 64 << 10;
/// Maximum size of a request's decoded headers in bytes. A token and some metadata take a few hundred.
const HEADER_LIST_SIZE: u32 = 64 << 10;
/// Maximum number of streams that a client may reset before the server has accepted them. With the default of 20, a
/// client that opens and drops many watches at once would lose its connection.
const PENDING_RESET_STREAMS: usize = 1024;
/// Maximum number of streams that the server resets because of client errors before it closes the connection.
const LOCAL_ERROR_RESET_STREAMS: usize = 1024;

fn builder(settings: &Settings, executor: RequestExecutor) -> auto::Builder<RequestExecutor> {
    // Waiting uploads take less than half of the budget, so they can't fill this window and block other calls. h2 also
    // derives from it how many small unread frames it accepts: 16 MiB allow over 30,000.
    let connection_window = (settings.budget_bytes() / 2).clamp(16 << 20, i32::MAX as usize) as u32;
    let mut builder = auto::Builder::new(executor);
    builder
        .http1()
        // This timeout would include idle time. The connection limit replaces idle connections when it needs to.
        .header_read_timeout(None)
        .max_buf_size(HTTP1_BUFFER)
        .max_headers(HTTP1_HEADERS)
        // Otherwise hyper copies each frame into a buffer that never shrinks, where the memory budget can't count it.
        .writev(true)
        .keep_alive(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .adaptive_window(false)
        .initial_stream_window_size(settings.stream_window_bytes)
        .initial_connection_window_size(connection_window)
        .max_send_buf_size(STREAM_SEND_BUFFER)
        .max_header_list_size(HEADER_LIST_SIZE)
        .max_pending_accept_reset_streams(PENDING_RESET_STREAMS)
        .max_local_error_reset_streams(LOCAL_ERROR_RESET_STREAMS)
        .max_concurrent_streams(settings.max_concurrent_streams)
        .keep_alive_interval(settings.keepalive.interval)
        .keep_alive_timeout(settings.keepalive.timeout);
    builder
}

/// Serves a connection until the client disconnects or violates the protocol, or until it is closed for lack of memory
/// or aborted. When the server stops, the connection finishes its requests and accepts no new ones.
pub(crate) async fn run(stream: Box<dyn ByteStream>, client: Arc<Client>, busy: BusyHandle) {
    let Client {
        server,
        connection: state,
        ..
    } = &*client;
    let io = TokioIo::new(ServerIo::new(
        stream,
        PingRule::new(server.settings.keepalive.min_time),
        state.clone(),
    ));
    let executor = RequestExecutor::default();
    let service = service_fn(|request| client.serve(request, &executor));
    let builder = builder(&server.settings, executor.clone());
    let mut connection = std::pin::pin!(builder.serve_connection_with_upgrades(io, service));
    let mut requests = Requests::new(executor.clone(), busy);
    let mut stopping = false;
    let mut handshake = Some(Box::pin(tokio::time::sleep(HANDSHAKE_TIME)));
    let mut unread = UnreadCharges::new(state, &server.settings);
    loop {
        let mut metered = poll_fn(|cx| {
            // The calls were polled before the connection, so frames that are still counted were discarded, unless a
            // stream is parked.
            state.unread.settle();
            state.polls.fetch_add(1, Relaxed);
            let polled = connection.as_mut().poll(cx);
            unread.update();
            polled
        });
        tokio::select! {
            biased;
            () = state.account.close_token().cancelled() => return,
            result = poll_fn(|cx| requests.poll_with(std::pin::Pin::new(&mut metered), cx)) => {
                if let Err(error) = result {
                    tracing::debug!(%error, "connection ended");
                }
                return;
            }
            () = server.stop.cancelled(), if !stopping => {
                stopping = true;
                connection.as_mut().graceful_shutdown();
                requests.wake_connection();
            }
            () = async { if let Some(due) = &mut handshake { due.await } }, if handshake.is_some() => {
                handshake = None;
                if !state.is_established() {
                    tracing::debug!("connection closed: handshake timed out");
                    return;
                }
            }
        }
    }
}

/// Charges a connection for the data that waits in the HTTP/2 library.
struct UnreadCharges<'a> {
    state: &'a ConnectionState,
    stream_window_bytes: usize,
    /// The data of uploads that wait for their turn.
    uploads: Charge,
    /// Streamed requests that their services haven't read yet, and the overhead of all frames.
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
        // they have announced, and no other stream more than its window.
        let payload_bytes = unread.payload_bytes();
        let upload_bytes = payload_bytes.min(account.announced().load(Relaxed));
        let max_other_bytes = unread.parked_streams() * self.stream_window_bytes;
        let other_bytes = (payload_bytes - upload_bytes).min(max_other_bytes);

        self.uploads.set_waiting(Purpose::Parked, upload_bytes);
        self.others.set(unread.bytes() + other_bytes);
        if self.uploads.endangers_connection() {
            self.state.refuse_uploads.notify_waiters();
        }
    }
}
