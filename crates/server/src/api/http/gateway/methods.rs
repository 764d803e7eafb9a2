//! Serves the paths below `/v3/`, each of which maps to a gRPC method.

use std::collections::HashMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue, LOCATION};
use http::request::Parts;
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt as _;
use percent_encoding::percent_decode_str;
use stentor_conventions::{bug, text};
use stentor_proto::grpc::methods::METHODS;
use stentor_proto::grpc::{Audit, framing};
use stentor_proto::json::from_json;
use stentor_proto::json::schema::{self, MessageId};
use stentor_proto::json::to_json::{PieceWriter, Style};
use stentor_transport::{Charge, JSON_FACTOR};
use tonic::{Code, Status};

use super::call::{self, FindGrpc, Grpc};
use super::responses::{CallResponses, PIECE_BYTES};
use super::{error, websocket};

/// Maximum size of a unary response that is converted completely before it is sent. Larger responses are streamed to
/// save memory, and so have no Content-Length. While memory is short, the limit is [`PIECE_BYTES`] instead.
const MAX_BUFFERED_BYTES: usize = 1 << 20;
const _: () = assert!(PIECE_BYTES <= MAX_BUFFERED_BYTES);

/// HTTP clients receive errors of these services without their codes, as in etcd.
const SERVICES_WITHOUT_CODES: [&str; 2] = ["/v3lockpb.Lock/", "/v3electionpb.Election/"];

/// Converts between HTTP requests and gRPC calls.
#[derive(Debug)]
pub(super) struct Gateway {
    /// Methods by their path below `/v3/`.
    routes: HashMap<&'static str, Route>,
    max_message_bytes: usize,
    find_grpc: FindGrpc,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) grpc_path: &'static str,
    pub(super) method: schema::MethodSchema,
    /// True if a call may change the store or the cluster.
    is_change: bool,
}

/// A part of the JSON for a response of a stream.
pub(super) struct Piece {
    pub(super) json: Vec<u8>,
    pub(super) is_last: bool,
    /// Charges the client for the memory of `json`.
    pub(super) charge: Charge,
}

impl Gateway {
    pub(super) fn new(max_message_bytes: usize, find_grpc: FindGrpc) -> Gateway {
        let mut routes = HashMap::new();
        for row in METHODS {
            for json_path in row.json_paths {
                let Some(method) = schema::MethodSchema::at(row.path) else {
                    panic!("{} is not declared", row.path)
                };
                let route = Route {
                    grpc_path: row.path,
                    method,
                    is_change: row.audit == Audit::Always,
                };
                routes.insert(*json_path, route);
            }
        }

        Gateway {
            routes,
            max_message_bytes,
            find_grpc,
        }
    }

    /// Returns the services for a request.
    pub(super) fn grpc(&self, request: &Parts) -> Result<Grpc, Status> {
        (self.find_grpc)(&request.extensions)
            .ok_or_else(|| Status::internal(bug!("a request has no gRPC service").to_string()))
    }

    /// Returns the route for a path, which may be percent-encoded.
    fn route(&self, path: &str) -> Option<Route> {
        let path = percent_decode_str(path).decode_utf8().ok()?;
        let method = path
            .strip_prefix("/v3/")
            .or_else(|| path.strip_prefix("/v3beta/"))?;
        self.routes.get(method).copied()
    }

    /// Converts each response of a stream to `{"result":...}` as it arrives. The returned stream ends after its first
    /// error.
    ///
    /// Some clients take each chunk or frame for a whole response. So a response is split only if it exceeds the maximum
    /// request size while memory is short.
    pub(super) fn results(
        self: Arc<Self>,
        message: MessageId,
        mut responses: CallResponses,
    ) -> BoxStream<'static, Result<Piece, Status>> {
        Box::pin(async_stream::try_stream! {
            let account = responses.account.clone();
            while let Some(length) = responses.begin().await? {
                let mut json = json_buffer(length);
                let mut charge = account.for_response();
                json.extend_from_slice(br#"{"result":"#);
                let mut writer = PieceWriter::new(message, length, Style::Compact, &mut json);

                // Collect the JSON in a single piece while that is allowed. After the first split, send each piece as
                // soon as it is converted.
                let mut keeps_whole = true;
                while !responses.convert(&mut writer, &mut json).await? {
                    charge.set(json.len());
                    keeps_whole &= length <= self.max_message_bytes || account.has_plenty();
                    if !keeps_whole {
                        let charge = std::mem::replace(&mut charge, account.for_response());
                        yield Piece { json: std::mem::take(&mut json), is_last: false, charge };
                    }
                }

                json.push(b'}');
                charge.set(json.len());
                yield Piece { json, is_last: true, charge };
            }
        })
    }

    /// Returns the maximum size of a request in JSON.
    pub(super) fn max_body_bytes(&self) -> usize {
        self.max_message_bytes.saturating_mul(JSON_FACTOR)
    }

    /// Makes a streaming call. The HTTP headers are delayed until the first response arrives, so that a refused call
    /// gets the HTTP status of its error.
    async fn stream(
        self: Arc<Self>,
        grpc: Grpc,
        route: Route,
        request: Request<Body>,
    ) -> Result<Response, Status> {
        let mut responses = CallResponses::of(grpc, request).await?;
        if responses.next_length().await?.is_none() {
            return Ok(Response::default());
        }

        let pieces = self.results(route.method.output, responses);
        Ok(json_response(Body::from_stream(lines(pieces))))
    }
}

/// Handles a request below `/v3/`.
pub(super) async fn serve(State(gateway): State<Arc<Gateway>>, request: Request<Body>) -> Response {
    handle(gateway, request)
        .await
        .unwrap_or_else(|status| error::response(&status))
}

async fn handle(gateway: Arc<Gateway>, request: Request<Body>) -> Result<Response, Status> {
    let (parts, body) = request.into_parts();
    if let Some(location) = redirect(parts.uri.path()) {
        return Ok(location);
    }

    let grpc = gateway.grpc(&parts)?;
    let route = gateway.route(parts.uri.path());
    // A WebSocket skips the checks below: it begins with GET, and gets its errors as messages.
    if websocket::is_requested(&parts.headers) {
        return Ok(websocket::accept(gateway, grpc, route, parts));
    }

    let route = route.ok_or_else(|| Status::not_found("Not Found"))?;
    if parts.method != Method::POST {
        return Err(Status::unimplemented("Method Not Allowed"));
    }

    let request = grpc_request(route, parts, body).await?;
    if route.method.client_streams || route.method.server_streams {
        let response = gateway.stream(grpc, route, request).await;
        Ok(response.unwrap_or_else(|status| error::stream_response(&without_code(route, status))))
    } else {
        unary(grpc, route, request)
            .await
            .map_err(|status| without_code(route, status))
    }
}

/// Converts the first object in `json` to a framed message. Empty input is treated as an empty object.
fn frame_first_message(route: Route, json: &[u8]) -> Result<Vec<u8>, Status> {
    let text = text::decode(json).map_err(malformed_request)?;
    let json = text.as_bytes();

    let mut framed = Vec::with_capacity(json.len());
    framing::append(&mut framed, |to| {
        if json.trim_ascii().is_empty() {
            Ok(())
        } else if route.is_change {
            from_json::convert_change(route.method.input, json, to)
        } else {
            from_json::convert(route.method.input, json, to).map(|_| ())
        }
    })
    .map_err(malformed_request)?;
    Ok(framed)
}

/// Converts all objects in `json` to framed messages.
pub(super) fn messages(id: MessageId, json: &[u8]) -> Result<Vec<u8>, Status> {
    let text = text::decode(json).map_err(malformed_request)?;
    let mut json = text.as_bytes();

    let mut framed = Vec::with_capacity(json.len());
    while !json.trim_ascii().is_empty() {
        let consumed_bytes = framing::append(&mut framed, |to| from_json::convert(id, json, to))
            .map_err(malformed_request)?;
        json = json.get(consumed_bytes..).unwrap_or_default();
    }
    Ok(framed)
}

/// Converts an HTTP request to a gRPC request.
async fn grpc_request(route: Route, parts: Parts, body: Body) -> Result<Request<Body>, Status> {
    // The transport has already received the body and enforced its size limit.
    let json = body
        .collect()
        .await
        .map_err(|error| Status::from_error(error.into()))?
        .to_bytes();

    let messages = if route.method.client_streams {
        messages(route.method.input, &json)?
    } else {
        frame_first_message(route, &json)?
    };
    call::request(parts, route.grpc_path, Body::from(messages))
}

/// Makes a call with one response.
async fn unary(grpc: Grpc, route: Route, request: Request<Body>) -> Result<Response, Status> {
    let mut responses = CallResponses::of(grpc, request).await?;
    let Some(length) = responses.begin().await? else {
        return Err(Status::internal("the service sent no response"));
    };

    let mut charge = responses.account.for_response();
    let is_buffered =
        length <= PIECE_BYTES || (length <= MAX_BUFFERED_BYTES && responses.account.has_plenty());
    let mut pieces = convert_unary_response(route.method.output, responses, length);
    if !is_buffered {
        return Ok(json_response(Body::from_stream(pieces)));
    }

    charge.set(length);
    let mut json = pieces.next().await.transpose()?.unwrap_or_default();
    while let Some(piece) = pieces.next().await {
        json.append(&mut piece?);
        charge.set(json.len().max(length));
    }
    Ok(json_response(Body::from(json)))
}

/// Replaces the code of an error with Unknown for the [`SERVICES_WITHOUT_CODES`]. Codes that clients act on are kept:
/// for example, Unavailable makes them try another member.
fn without_code(route: Route, status: Status) -> Status {
    let is_essential = matches!(
        status.code(),
        Code::DeadlineExceeded | Code::Unavailable | Code::Unimplemented
    );
    let has_codes = !SERVICES_WITHOUT_CODES
        .iter()
        .any(|service| route.grpc_path.starts_with(service));

    if is_essential || has_codes {
        status
    } else {
        Status::unknown(status.message())
    }
}

/// Redirects a path with repeated slashes to its clean form, and `/v3` to `/v3/`, as Go's HTTP server does.
fn redirect(path: &str) -> Option<Response> {
    if path != "/v3" && !path.contains("//") {
        return None;
    }

    let mut clean = path.to_owned();
    while clean.contains("//") {
        clean = clean.replace("//", "/");
    }
    if clean == "/v3" {
        clean.push('/');
    }

    Some((StatusCode::TEMPORARY_REDIRECT, [(LOCATION, clean)]).into_response())
}

fn json_response(body: Body) -> Response {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let grpc_type = HeaderName::from_static("grpc-metadata-content-type");
    headers.insert(grpc_type, HeaderValue::from_static("application/grpc"));
    response
}

fn malformed_request(error: impl std::error::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Returns a buffer for the first piece of a response of `length` bytes.
fn json_buffer(length: usize) -> Vec<u8> {
    Vec::with_capacity(length.min(PIECE_BYTES) * 2 + 128)
}

/// Converts the response of a unary call to pieces of JSON as it arrives. `length` is its encoded size in bytes.
fn convert_unary_response(
    message: MessageId,
    mut responses: CallResponses,
    length: usize,
) -> BoxStream<'static, Result<Vec<u8>, Status>> {
    Box::pin(async_stream::try_stream! {
        let mut json = json_buffer(length);
        let mut writer = PieceWriter::new(message, length, Style::Spaced, &mut json);
        while !responses.convert(&mut writer, &mut json).await? {
            yield std::mem::take(&mut json);
        }

        // Hold back the last piece until the call's status has arrived. Otherwise the client of a failed call would
        // receive complete JSON.
        responses.begin().await?;
        yield json;
    })
}

/// Converts the responses of a stream to lines. Each piece is one chunk in HTTP/1.1, and some clients parse each chunk
/// as one object.
fn lines(
    mut pieces: BoxStream<'static, Result<Piece, Status>>,
) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    async_stream::stream! {
        let mut is_within_line = false;
        while let Some(piece) = pieces.next().await {
            let mut json = match piece {
                Ok(piece) => {
                    is_within_line = !piece.is_last;
                    piece.json
                }
                Err(status) if is_within_line => {
                    // Abort the connection, so that the client doesn't mistake the partial line for a complete one.
                    yield Err(status);
                    break;
                }
                Err(status) => error::stream_json(&status).into(),
            };

            if !is_within_line {
                json.push(b'\n');
            }
            yield Ok(Bytes::from(json));
        }
    }
}
