//! Streams through WebSockets, which browsers can open: each text message is a request, or an answer.

use std::sync::Arc;

use axum::body::Body;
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
use tokio::io::AsyncWriteExt as _;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tonic::Status;

use crate::call::{self, Answers, Grpc};
use crate::error;
use crate::gateway::{Gateway, Route};

/// Subprotocol that announces a token. Browsers can't set other headers.
const BEARER: HeaderValue = HeaderValue::from_static("Bearer");

/// Returns whether a request asks for a WebSocket.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Accepts a WebSocket, and serves it in a task of the server. `route` is `None` for an unknown path.
pub(crate) fn accept(gateway: Arc<Gateway>, grpc: Grpc, route: Option<Route>, mut request: Parts) -> Response<Body> {
    let key = request.headers.get(SEC_WEBSOCKET_KEY).map(|key| derive_accept_key(key.as_bytes()));
    let key = key.and_then(|key| HeaderValue::try_from(key).ok());
    let (Some(key), Some(upgrade)) = (key, request.extensions.remove::<OnUpgrade>()) else {
        return error::response(&Status::invalid_argument("the request can't be upgraded to a websocket"));
    };
    let mut response = Response::default();
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(SEC_WEBSOCKET_ACCEPT, key);
    if let Some(token) = token(&request.headers) {
        request.headers.insert(AUTHORIZATION, token);
        headers.insert(SEC_WEBSOCKET_PROTOCOL, BEARER);
    }
    let spawner = grpc.clone();
    spawner.spawn(Box::pin(async move {
        if let Ok(connection) = upgrade.await {
            let limit = Some(gateway.max_body_bytes());
            let config = WebSocketConfig::default().max_message_size(limit).max_frame_size(limit);
            let mut socket =
                WebSocketStream::from_raw_socket(TokioIo::new(connection), Role::Server, Some(config)).await;
            serve(&gateway, grpc, route, request, &mut socket).await;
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
async fn serve<S>(gateway: &Gateway, grpc: Grpc, route: Option<Route>, request: Parts, socket: S)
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
                () = receive(gateway, route, from_client, requests) => None,
                result = answer(gateway, grpc, route, request, Body::from_stream(body), &mut to_client) => {
                    result.err().map(|status| error::stream_json(&status))
                }
            }
        }
    };
    if let Some(text) = last {
        // The client may have left.
        let _ = to_client.send(message(text)).await;
    }
    let _ = to_client.close().await;
}

/// Passes requests to the call until the client closes the connection. A malformed request ends the call.
async fn receive(
    gateway: &Gateway,
    route: Route,
    mut from_client: impl Stream<Item = Result<Message, Error>> + Unpin,
    mut requests: mpsc::Sender<Result<Bytes, Status>>,
) {
    while let Some(Ok(message)) = from_client.next().await {
        if let Message::Text(_) | Message::Binary(_) = message {
            let messages = gateway.messages(route.method.input, &message.into_data()).map(Bytes::from);
            // The call may have ended.
            let _ = requests.send(messages).await;
        }
    }
}

/// Sends the answers of a call.
async fn answer(
    gateway: &Gateway,
    grpc: Grpc,
    route: Route,
    request: Parts,
    requests: Body,
    to_client: &mut (impl Sink<Message, Error = Error> + Unpin),
) -> Result<(), Status> {
    let mut answers = Answers::of(grpc, call::request(request, route.grpc_path, requests)?).await?;
    while let Some(answer) = answers.next().await? {
        if to_client.send(message(gateway.result(route.method.output, &answer)?)).await.is_err() {
            break;
        }
    }
    Ok(())
}

fn message(json: Vec<u8>) -> Message {
    // JSON is UTF-8.
    Message::text(String::from_utf8_lossy(&json).into_owned())
}
