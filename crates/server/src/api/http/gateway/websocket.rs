//! Streams through WebSockets, which browsers can open: each text message is a request, or a response.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use axum::body::Body;
use axum::response::IntoResponse as _;
use bytes::Bytes;
use futures::channel::mpsc;
use futures::{Sink, SinkExt as _, Stream, StreamExt as _};
use http::header::{
    AUTHORIZATION, CONNECTION, HeaderMap, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use http::request::Parts;
use http::{Response, StatusCode};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt as _;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_util::io::InspectReader;
use tonic::Status;

use super::call::{self, Grpc};
use super::error;
use super::methods::{Gateway, Piece, Route, Splitting, messages};
use super::responses::CallResponses;

/// Subprotocol name that precedes a token. Browsers can't set any other header on a WebSocket request.
const BEARER: HeaderValue = HeaderValue::from_static("Bearer");

/// Maximum size of a frame that is sent, and initial size of the buffer for those that are received. The library's
/// buffers grow with the largest frame, and never shrink.
const FRAME_BYTES: usize = 16 << 10;

/// Size of the header of a control frame from a client.
const CONTROL_HEADER_BYTES: usize = 6;

/// Returns whether a request asks for a WebSocket.
pub(super) fn is_requested(headers: &HeaderMap) -> bool {
    headers
        .get(UPGRADE)
        .is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Accepts a WebSocket, and serves it in a task of the server. `route` is `None` for an unknown path.
pub(super) fn accept(
    gateway: Arc<Gateway>,
    grpc: Grpc,
    route: Option<Route>,
    mut request: Parts,
) -> Response<Body> {
    let key = request
        .headers
        .get(SEC_WEBSOCKET_KEY)
        .map(|key| derive_accept_key(key.as_bytes()));
    let (Some(key), Some(upgrade)) = (key, request.extensions.remove::<OnUpgrade>()) else {
        return error::response(&Status::invalid_argument(
            "the request can't be upgraded to a websocket",
        ));
    };

    let headers = [
        (UPGRADE, "websocket"),
        (CONNECTION, "Upgrade"),
        (SEC_WEBSOCKET_ACCEPT, &key),
    ];
    let mut response = (StatusCode::SWITCHING_PROTOCOLS, headers).into_response();
    if let Some(token) = token(&request.headers) {
        request.headers.insert(AUTHORIZATION, token);
        response
            .headers_mut()
            .insert(SEC_WEBSOCKET_PROTOCOL, BEARER);
    }

    let spawner = grpc.clone();
    spawner.spawn(Box::pin(async move {
        if let Ok(connection) = upgrade.await {
            serve_upgraded(&gateway, grpc, route, request, connection).await;
        }
    }));
    response
}

/// Serves a WebSocket on an upgraded connection, and charges the client for the buffer of its messages.
async fn serve_upgraded(
    gateway: &Arc<Gateway>,
    grpc: Grpc,
    route: Option<Route>,
    request: Parts,
    connection: Upgraded,
) {
    let unfinished = UnfinishedBytes::default();
    let mut charge = call::account(&request.extensions).for_request();
    let connection = InspectReader::new(TokioIo::new(connection), |read: &[u8]| {
        let bytes = unfinished.add(read.len());
        // Charge twice the peak size: the read buffer never shrinks, and a converted copy of the message may be waiting
        // for the service.
        charge.set(charge.bytes().max(bytes * 2));
    });

    let config = socket_config(gateway.max_body_bytes());
    let mut socket = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await;
    let metered = (&mut socket).inspect(|message| unfinished.remove(message));
    serve(gateway, grpc, route, request, metered).await;

    // Flush the reply to the client's close message, which the library has written but not flushed.
    let _ = socket.get_mut().shutdown().await;
}

fn socket_config(max_message_bytes: usize) -> WebSocketConfig {
    WebSocketConfig::default()
        .max_message_size(Some(max_message_bytes))
        .max_frame_size(Some(max_message_bytes))
        .read_buffer_size(FRAME_BYTES)
        .write_buffer_size(0)
        // This limits the pongs that pile up for a client that sends pings but never reads.
        .max_write_buffer_size(FRAME_BYTES * 4)
}

/// Number of bytes that were read since the last complete message.
#[derive(Default)]
struct UnfinishedBytes(AtomicUsize);

impl UnfinishedBytes {
    /// Counts bytes that were read, and returns the new total.
    fn add(&self, bytes: usize) -> usize {
        self.0.fetch_add(bytes, Relaxed) + bytes
    }

    /// Stops counting the bytes of a message that the library has completed.
    fn remove(&self, message: &Result<Message, Error>) {
        let still_unfinished = match message {
            // Pings and pongs may arrive between the frames of another message.
            Ok(Message::Ping(data) | Message::Pong(data)) => {
                let frame_bytes = CONTROL_HEADER_BYTES + data.len();
                self.0.load(Relaxed).saturating_sub(frame_bytes)
            }
            _ => 0,
        };
        self.0.store(still_unfinished, Relaxed);
    }
}

/// Returns the token that follows [`BEARER`] in the list of subprotocols.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let (first, token) = protocols.split_once(',')?;
    if first.trim().as_bytes() != BEARER.as_bytes() {
        return None;
    }

    HeaderValue::try_from(token.trim()).ok()
}

/// Serves a connection until the call ends or the client leaves.
async fn serve<S>(
    gateway: &Arc<Gateway>,
    grpc: Grpc,
    route: Option<Route>,
    request: Parts,
    socket: S,
) where
    S: Stream<Item = Result<Message, Error>> + Sink<Message, Error = Error> + Send,
{
    let (mut to_client, from_client) = socket.split();
    let error_message = match route {
        None => Some(error::json(&Status::not_found("Not Found"))),
        Some(route) if !route.method.client_streams => Some(error::json(&Status::unimplemented(
            "only streams are available through a websocket: use POST",
        ))),
        Some(route) => {
            let (requests, body) = mpsc::channel(0);
            tokio::select! {
                () = receive(route, from_client, requests) => None,
                result = respond(gateway, grpc, route, request, Body::from_stream(body), &mut to_client) => {
                    result.err().map(|status| error::stream_json(&status))
                }
            }
        }
    };

    if let Some(text) = error_message {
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

/// Makes the call, and sends each response as a text message, in fragments if it is large.
///
/// # Errors
/// Returns the status of a failed call, provided that it can still be sent to the client.
async fn respond(
    gateway: &Arc<Gateway>,
    grpc: Grpc,
    route: Route,
    request: Parts,
    requests: Body,
    to_client: &mut (impl Sink<Message, Error = Error> + Unpin),
) -> Result<(), Status> {
    let request = call::request(request, route.grpc_path, requests)?;
    let responses = CallResponses::of(grpc, request).await?;
    let mut pieces = gateway
        .clone()
        .results(route.method.output, responses, Splitting::Always);

    let mut frame_kind = Data::Text;
    while let Some(piece) = pieces.next().await {
        let Piece {
            json,
            is_last,
            charge: _charge,
        } = match piece {
            // An error message can't be sent between the fragments of another message (RFC 6455, section 5.4).
            Err(_) if frame_kind == Data::Continue => break,
            piece => piece?,
        };

        let mut json = Bytes::from(json);
        while !json.is_empty() {
            let data = json.split_to(json.len().min(FRAME_BYTES));
            let is_final = is_last && json.is_empty();
            let frame = Frame::message(data, OpCode::Data(frame_kind), is_final);
            if to_client.send(Message::Frame(frame)).await.is_err() {
                return Ok(());
            }
            frame_kind = if is_final { Data::Text } else { Data::Continue };
        }
    }
    Ok(())
}
