//! Streams through WebSockets, which browsers can open: each text message is a request, or an answer.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::response::IntoResponse as _;
use bytes::Bytes;
use futures::channel::mpsc;
use futures::{Sink, SinkExt as _, Stream, StreamExt as _};
use http::header::{
    AUTHORIZATION, CONNECTION, HeaderMap, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    UPGRADE,
};
use http::request::Parts;
use http::{Response, StatusCode};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use stentor_transport::Charge;
use tokio::io::{AsyncRead, AsyncWriteExt as _, ReadBuf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tonic::Status;

use crate::gateway::answers::Answers;
use crate::gateway::call::{self, Grpc};
use crate::gateway::error;
use crate::gateway::methods::{Gateway, Piece, Route, Splitting, messages};

/// Subprotocol that announces a token. Browsers can't set other headers.
const BEARER: HeaderValue = HeaderValue::from_static("Bearer");

/// Maximum size of a frame that is sent, and initial size of the buffer for those that are received. The library's
/// buffers grow with the largest frame, and never shrink.
const FRAME_BYTES: usize = 16 << 10;

/// Size of the header of a control frame from a client.
const CONTROL_HEADER_BYTES: usize = 6;

/// Charges the memory of the messages that a WebSocket receives.
struct Metered<R> {
    reader: R,
    /// Number of bytes that were read since the last complete message.
    unfinished: Arc<AtomicUsize>,
    charge: Charge,
}

impl<R: AsyncRead + Unpin> AsyncRead for Metered<R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(cx, buffer))?;
        let read = buffer.filled().len() - before;
        let unfinished = self.unfinished.fetch_add(read, Relaxed) + read;
        // The buffer keeps the size of the largest message, and a converted copy may wait for the service.
        let bytes = self.charge.bytes().max(unfinished * 2);
        self.charge.set(bytes);
        Poll::Ready(Ok(()))
    }
}

/// Returns whether a request asks for a WebSocket.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Accepts a WebSocket, and serves it in a task of the server. `route` is `None` for an unknown path.
pub(crate) fn accept(gateway: Arc<Gateway>, grpc: Grpc, route: Option<Route>, mut request: Parts) -> Response<Body> {
    let key = request.headers.get(SEC_WEBSOCKET_KEY).map(|key| derive_accept_key(key.as_bytes()));
    let (Some(key), Some(upgrade)) = (key, request.extensions.remove::<OnUpgrade>()) else {
        return error::response(&Status::invalid_argument("the request can't be upgraded to a websocket"));
    };
    let headers = [(UPGRADE, "websocket"), (CONNECTION, "Upgrade"), (SEC_WEBSOCKET_ACCEPT, &key)];
    let mut response = (StatusCode::SWITCHING_PROTOCOLS, headers).into_response();
    if let Some(token) = token(&request.headers) {
        request.headers.insert(AUTHORIZATION, token);
        response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, BEARER);
    }
    let spawner = grpc.clone();
    spawner.spawn(Box::pin(async move {
        if let Ok(connection) = upgrade.await {
            let limit = Some(gateway.max_body_bytes());
            let config = WebSocketConfig::default()
                .max_message_size(limit)
                .max_frame_size(limit)
                .read_buffer_size(FRAME_BYTES)
                .write_buffer_size(0)
                // Bounds the answers to the pings of a client that reads nothing.
                .max_write_buffer_size(FRAME_BYTES * 4);
            let (reader, writer) = tokio::io::split(TokioIo::new(connection));
            let unfinished = Arc::<AtomicUsize>::default();
            let charge = call::account(&request.extensions).for_request();
            let connection = tokio::io::join(Metered { reader, unfinished: unfinished.clone(), charge }, writer);
            let mut socket = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await;
            let metered = (&mut socket).inspect(|message| match message {
                // These may arrive between the frames of a message.
                Ok(Message::Ping(data) | Message::Pong(data)) => {
                    unfinished
                        .store(unfinished.load(Relaxed).saturating_sub(CONTROL_HEADER_BYTES + data.len()), Relaxed);
                }
                _ => unfinished.store(0, Relaxed),
            });
            serve(&gateway, grpc, route, request, metered).await;
            // The answer to a close message has been written, but not flushed.
            let _ = socket.get_mut().shutdown().await;
        }
    }));
    response
}

/// Returns the token that follows [`BEARER`] in the list of subprotocols.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let (bearer, token) = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?.split_once(',')?;
    let is_bearer = bearer.trim().as_bytes() == BEARER.as_bytes();
    HeaderValue::try_from(token.trim()).ok().filter(|_| is_bearer)
}

/// Serves a connection until the call ends or the client leaves.
async fn serve<S>(gateway: &Arc<Gateway>, grpc: Grpc, route: Option<Route>, request: Parts, socket: S)
where
    S: Stream<Item = Result<Message, Error>> + Sink<Message, Error = Error> + Send,
{
    let (mut to_client, from_client) = socket.split();
    let last = match route {
        None => Some(error::json(&Status::not_found("Not Found"))),
        Some(route) if !route.method.client_streams => {
            Some(error::json(&Status::unimplemented("only streams are available through a websocket: use POST")))
        }
        Some(route) => {
            let (requests, body) = mpsc::channel(0);
            tokio::select! {
                () = receive(route, from_client, requests) => None,
                result = answer(gateway, grpc, route, request, Body::from_stream(body), &mut to_client) => {
                    result.err().map(|status| error::stream_json(&status))
                }
            }
        }
    };
    if let Some(text) = last {
        // The client may have left.
        let _ = to_client.send(Message::text(text)).await;
    }
    let _ = to_client.close().await;
}

/// Passes requests to the call until the client closes the connection. A malformed request ends the call.
async fn receive(
    route: Route,
    mut from_client: impl Stream<Item = Result<Message, Error>> + Unpin,
    mut requests: mpsc::Sender<Result<Bytes, Status>>,
) {
    while let Some(Ok(message)) = from_client.next().await {
        if let Message::Text(_) | Message::Binary(_) = message {
            let messages = messages(route.method.input, &message.into_data()).map(Bytes::from);
            // The call may have ended.
            let _ = requests.send(messages).await;
        }
    }
}

/// Sends the answers of a call, and returns its status unless the client can't be told.
async fn answer(
    gateway: &Arc<Gateway>,
    grpc: Grpc,
    route: Route,
    request: Parts,
    requests: Body,
    to_client: &mut (impl Sink<Message, Error = Error> + Unpin),
) -> Result<(), Status> {
    let answers = Answers::of(grpc, call::request(request, route.grpc_path, requests)?).await?;
    let mut pieces = gateway.clone().results(route.method.output, answers, Splitting::Freely);
    let mut kind = Data::Text;
    while let Some(piece) = pieces.next().await {
        let Piece { json, is_last, charge: _charge } = match piece {
            // An error message can't be sent between the fragments of another message (RFC 6455, section 5.4).
            Err(_) if kind == Data::Continue => break,
            piece => piece?,
        };
        let mut json = Bytes::from(json);
        while !json.is_empty() {
            let data = json.split_to(json.len().min(FRAME_BYTES));
            let is_final = is_last && json.is_empty();
            if to_client.send(Message::Frame(Frame::message(data, OpCode::Data(kind), is_final))).await.is_err() {
                return Ok(());
            }
            kind = if is_final { Data::Text } else { Data::Continue };
        }
    }
    Ok(())
}
