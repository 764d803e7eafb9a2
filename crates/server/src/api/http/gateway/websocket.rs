//! Streams through WebSockets, which browsers can open: each text message is a request, or a response.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use axum::body::Body;
use axum::response::IntoResponse as _;
use bytes::{Buf as _, Bytes};
use futures::channel::mpsc;
use futures::{SinkExt as _, Stream, StreamExt as _};
use http::header::{
    AUTHORIZATION, CONNECTION, HeaderMap, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use http::request::Parts;
use http::{Response, StatusCode};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{self, AsyncWriteExt as _, WriteHalf};
use tokio::sync::Mutex;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_util::io::InspectReader;
use tonic::Status;

use super::call::{self, Grpc};
use super::error;
use super::methods::{Gateway, Piece, Route, messages};
use super::responses::CallResponses;

/// Subprotocol name that precedes a token. Browsers can't set any other header on a WebSocket request.
const BEARER: HeaderValue = HeaderValue::from_static("Bearer");

/// Initial size of the buffer for received frames. It grows with the largest frame, and never shrinks.
const READ_BUFFER_BYTES: usize = 16 << 10;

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
    let (reader, writer) = io::split(TokioIo::new(connection));
    let reader = InspectReader::new(reader, |read: &[u8]| {
        let bytes = unfinished.add(read.len());
        // Charge twice the peak size: the read buffer never shrinks, and a converted copy of the message may be waiting
        // for the service.
        charge.set(charge.bytes().max(bytes * 2));
    });

    let config = socket_config(gateway.max_body_bytes());
    let only_reading = io::join(reader, io::sink());
    let socket = WebSocketStream::from_raw_socket(only_reading, Role::Server, Some(config)).await;
    let metered = socket.inspect(|message| unfinished.remove(message));

    let to_client = FrameWriter(Mutex::new(Some(writer)));
    serve(gateway, grpc, route, request, metered, &to_client).await;
    to_client.shut_down().await;
}

/// Writes frames without copying them. The library would keep a buffer of the size of the largest frame for as long as
/// the connection lasts. The writer is gone after a write has failed or was cancelled in the middle of a frame.
struct FrameWriter(Mutex<Option<WriteHalf<TokioIo<Upgraded>>>>);

impl FrameWriter {
    /// Returns `None` if the client has left.
    async fn send(&self, frame: Frame) -> Option<()> {
        let mut slot = self.0.lock().await;
        let mut writer = slot.take()?;

        let mut head = Vec::new();
        let payload = frame.payload();
        frame
            .header()
            .format(payload.len() as u64, &mut head)
            .ok()?;
        writer
            .write_all_buf(&mut head.as_slice().chain(payload))
            .await
            .ok()?;
        writer.flush().await.ok()?;

        *slot = Some(writer);
        Some(())
    }

    async fn shut_down(self) {
        if let Some(mut writer) = self.0.into_inner() {
            // The client may have left.
            let _ = writer.shutdown().await;
        }
    }
}

fn socket_config(max_message_bytes: usize) -> WebSocketConfig {
    WebSocketConfig::default()
        .max_message_size(Some(max_message_bytes))
        .max_frame_size(Some(max_message_bytes))
        .read_buffer_size(READ_BUFFER_BYTES)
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
async fn serve(
    gateway: &Arc<Gateway>,
    grpc: Grpc,
    route: Option<Route>,
    request: Parts,
    from_client: impl Stream<Item = Result<Message, Error>> + Unpin,
    to_client: &FrameWriter,
) {
    let mut close_of_client = None;
    let error_message = match route {
        None => Some(error::json(&Status::not_found("Not Found"))),
        Some(route) if !route.method.client_streams => Some(error::json(&Status::unimplemented(
            "only streams are available through a websocket: use POST",
        ))),
        Some(route) => {
            let (requests, body) = mpsc::channel(0);
            tokio::select! {
                close = receive(route, from_client, requests, to_client) => {
                    close_of_client = close;
                    None
                }
                result = respond(gateway, grpc, route, request, Body::from_stream(body), to_client) => {
                    result.err().map(|status| error::stream_json(&status))
                }
            }
        }
    };

    if let Some(text) = error_message {
        let kind = OpCode::Data(Data::Text);
        to_client.send(Frame::message(text, kind, true)).await;
    }
    to_client.send(Frame::close(close_of_client)).await;
}

/// Passes requests to the call until the client closes the connection, and returns the client's reason. A malformed
/// request ends the call.
async fn receive(
    route: Route,
    mut from_client: impl Stream<Item = Result<Message, Error>> + Unpin,
    mut requests: mpsc::Sender<Result<Bytes, Status>>,
    to_client: &FrameWriter,
) -> Option<CloseFrame> {
    loop {
        match from_client.next().await?.ok()? {
            Message::Close(reason) => return reason,
            Message::Ping(data) => to_client.send(Frame::pong(data)).await?,
            Message::Pong(_) | Message::Frame(_) => {}
            message @ (Message::Text(_) | Message::Binary(_)) => {
                let messages = messages(route.method.input, &message.into_data()).map(Bytes::from);
                // The call may have ended.
                let _ = requests.send(messages).await;
            }
        }
    }
}

/// Makes the call, and sends each response as a text message, with a frame for each piece.
///
/// # Errors
/// Returns the status of a failed call, provided that it can still be sent to the client.
async fn respond(
    gateway: &Arc<Gateway>,
    grpc: Grpc,
    route: Route,
    request: Parts,
    requests: Body,
    to_client: &FrameWriter,
) -> Result<(), Status> {
    let request = call::request(request, route.grpc_path, requests)?;
    let responses = CallResponses::of(grpc, request).await?;
    let mut pieces = gateway.clone().results(route.method.output, responses);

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

        let frame = Frame::message(json, OpCode::Data(frame_kind), is_last);
        if to_client.send(frame).await.is_none() {
            break;
        }
        frame_kind = if is_last { Data::Text } else { Data::Continue };
    }
    Ok(())
}
