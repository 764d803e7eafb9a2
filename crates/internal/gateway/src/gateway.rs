//! Serves the paths below `/v3/`, each of which maps to a gRPC method.

use std::collections::HashMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use bytes::Bytes;
use futures::Stream;
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue, LOCATION};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use percent_encoding::percent_decode_str;
use stentor_grpc::framing;
use stentor_grpc::methods::METHODS;
use stentor_invariants::bug;
use stentor_json::from_json::{self, JsonError};
use stentor_json::schema::{self, MessageId, Schema, SchemaError};
use stentor_json::to_json::{self, Malformed, ObjectWriter, Style};
use stentor_proto::FILE_DESCRIPTORS;
use tonic::{Code, Status};

use crate::bodies::BodyLimits;
use crate::call::{self, Answers, FindGrpc, Grpc};
use crate::error;
use crate::websocket;

/// Answers above this size in bytes are converted while they are sent, so that they take little memory. Their length
/// isn't known in advance.
const WHOLE_BYTES: usize = 1 << 20;

/// Approximate size in bytes of the pieces of large answers.
const PIECE_BYTES: usize = 64 << 10;

/// HTTP clients receive errors of these services without their codes, as in etcd.
const WITHOUT_CODES: [&str; 2] = ["/v3lockpb.Lock/", "/v3electionpb.Election/"];

/// Converts between HTTP requests and gRPC calls.
#[derive(Debug)]
pub(crate) struct Gateway {
    schema: Arc<Schema>,
    /// Methods by their path below `/v3/`.
    routes: HashMap<&'static str, Route>,
    bodies: BodyLimits,
    pub(crate) find_grpc: FindGrpc,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) grpc_path: &'static str,
    pub(crate) method: schema::Method,
}

impl Gateway {
    pub(crate) fn new(max_message_bytes: usize, find_grpc: FindGrpc) -> Result<Gateway, SchemaError> {
        let schema = Schema::new(FILE_DESCRIPTORS)?;
        let mut routes = HashMap::new();
        for row in METHODS {
            for json_path in row.json_paths {
                let unknown = || SchemaError::Unsupported(format!("{} is not declared", row.path));
                let method = schema.method(row.path).ok_or_else(unknown)?;
                routes.insert(*json_path, Route { grpc_path: row.path, method });
            }
        }
        Ok(Gateway { schema: Arc::new(schema), routes, bodies: BodyLimits::new(max_message_bytes), find_grpc })
    }

    /// Returns the method of a path, with or without escapes.
    fn route(&self, path: &str) -> Option<Route> {
        let path = percent_decode_str(path).decode_utf8().ok()?;
        let method = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
        self.routes.get(method).copied()
    }

    /// Converts the first object in `json` to a framed message. Empty input is treated as an empty object.
    fn message(&self, id: MessageId, json: &[u8]) -> Result<Vec<u8>, Status> {
        let mut framed = Vec::with_capacity(json.len());
        framing::append(&mut framed, |to| {
            if json.trim_ascii().is_empty() {
                return Ok(());
            }
            from_json::convert(&self.schema, id, json, to).map(|_| ())
        })
        .map_err(malformed_request)?;
        Ok(framed)
    }

    /// Converts all objects in `json` to framed messages.
    pub(crate) fn messages(&self, id: MessageId, mut json: &[u8]) -> Result<Vec<u8>, Status> {
        let mut framed = Vec::with_capacity(json.len());
        while !json.trim_ascii().is_empty() {
            let used = framing::append(&mut framed, |to| from_json::convert(&self.schema, id, json, to))
                .map_err(malformed_request)?;
            json = json.get(used..).unwrap_or_default();
        }
        Ok(framed)
    }

    /// Converts an answer of a stream.
    pub(crate) fn result(&self, id: MessageId, answer: &[u8]) -> Result<Vec<u8>, Status> {
        let mut json = Vec::with_capacity(answer.len() * 2 + 128);
        json.extend_from_slice(br#"{"result":"#);
        to_json::convert(&self.schema, id, answer, Style::Compact, &mut json).map_err(malformed_answer)?;
        json.push(b'}');
        Ok(json)
    }

    /// Returns the maximum size of a request in JSON.
    pub(crate) fn max_body_bytes(&self) -> usize {
        self.bodies.max_bytes
    }

    /// Converts an HTTP request to a gRPC request.
    async fn request(&self, route: Route, parts: Parts, body: Body) -> Result<Request<Body>, Status> {
        let json = self.bodies.read(body).await?;
        let messages = match route.method.client_streams {
            true => self.messages(route.method.input, &json)?,
            false => self.message(route.method.input, &json)?,
        };
        call::request(parts, route.grpc_path, Body::from(messages))
    }

    /// Makes a call with one answer.
    async fn unary(&self, grpc: Grpc, route: Route, request: Request<Body>) -> Result<Response<Body>, Status> {
        let mut answers = Answers::of(grpc, request).await?;
        let output = route.method.output;
        if let Some(length) = answers.next_length().await?
            && length > WHOLE_BYTES
        {
            let pieces = large_answer(self.schema.clone(), output, answers, length);
            return Ok(json_response(Body::from_stream(pieces)));
        }
        let Some(answer) = answers.next().await? else { return Err(Status::internal("the service sent no answer")) };
        // The status follows the answer.
        answers.next().await?;
        let mut json = Vec::with_capacity(answer.len() * 2 + 128);
        to_json::convert(&self.schema, output, &answer, Style::Spaced, &mut json).map_err(malformed_answer)?;
        Ok(json_response(Body::from(json)))
    }

    /// Makes a call with any number of answers. The headers are sent with the first one.
    async fn stream(
        self: Arc<Self>,
        grpc: Grpc,
        route: Route,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let mut answers = Answers::of(grpc, request).await?;
        let Some(first) = answers.next().await? else { return Ok(Response::default()) };
        Ok(json_response(Body::from_stream(lines(self, route.method.output, first, answers))))
    }
}

/// Handles a request below `/v3/`.
pub(crate) async fn serve(State(gateway): State<Arc<Gateway>>, request: Request<Body>) -> Response<Body> {
    let (parts, body) = request.into_parts();
    if let Some(location) = redirect(parts.uri.path()) {
        return location;
    }
    let Some(grpc) = (gateway.find_grpc)(&parts.extensions) else {
        bug!("a request has no gRPC service");
        return error::response(&Status::internal("the gateway has no services"));
    };
    let route = gateway.route(parts.uri.path());
    if websocket::is_requested(&parts.headers) {
        return websocket::accept(gateway, grpc, route, parts);
    }
    let Some(route) = route else {
        return error::response(&Status::not_found("Not Found"));
    };
    if parts.method != Method::POST {
        return error::response(&Status::unimplemented("Method Not Allowed"));
    }
    let request = match gateway.request(route, parts, body).await {
        Ok(request) => request,
        Err(status) => return error::response(&status),
    };
    if route.method.client_streams || route.method.server_streams {
        let response = gateway.stream(grpc, route, request).await;
        response.unwrap_or_else(|status| error::stream_response(&without_code(route, status)))
    } else {
        let response = gateway.unary(grpc, route, request).await;
        response.unwrap_or_else(|status| error::response(&without_code(route, status)))
    }
}

/// Replaces the code of an error by Unknown if etcd's service has no codes. Clients need some codes nevertheless: they
/// try another member if one is unavailable.
fn without_code(route: Route, status: Status) -> Status {
    let is_kept = matches!(status.code(), Code::DeadlineExceeded | Code::Unavailable | Code::Unimplemented);
    let has_codes = !WITHOUT_CODES.iter().any(|service| route.grpc_path.starts_with(service));
    if is_kept || has_codes { status } else { Status::unknown(status.message()) }
}

/// Redirects a path with superfluous slashes, or without the last one, as Go's HTTP server does.
fn redirect(path: &str) -> Option<Response<Body>> {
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
    let mut response = Response::default();
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(LOCATION, HeaderValue::try_from(clean).ok()?);
    Some(response)
}

fn json_response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let grpc_type = HeaderName::from_static("grpc-metadata-content-type");
    headers.insert(grpc_type, HeaderValue::from_static("application/grpc"));
    response
}

fn malformed_request(error: JsonError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn malformed_answer(_: Malformed) -> Status {
    Status::internal("the service returned an invalid response")
}

/// Converts an answer of `length` bytes as it arrives.
fn large_answer(
    schema: Arc<Schema>,
    message: MessageId,
    mut answers: Answers,
    length: usize,
) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    async_stream::try_stream! {
        let mut json = Vec::with_capacity(PIECE_BYTES * 2);
        let mut object = ObjectWriter::new(&schema, message, Style::Spaced, &mut json);
        answers.skip_prefix();
        let mut rest = length;
        while rest > 0 {
            let received = answers.received();
            let available = received.get(..rest.min(received.len())).unwrap_or_default();
            let used = object.push(available, &mut json).map_err(malformed_answer)?;
            bytes::Buf::advance(received, used);
            rest -= used;
            if json.len() >= PIECE_BYTES {
                yield Bytes::from(std::mem::replace(&mut json, Vec::with_capacity(PIECE_BYTES * 2)));
            }
            if rest > 0 {
                answers.receive_more().await?;
            }
        }
        object.end(&mut json);
        // The status follows the answer.
        answers.next().await?;
        yield Bytes::from(json);
    }
}

/// Converts the answers of a stream to lines. Each line is one item, and so one chunk in HTTP/1.1, since some clients
/// parse each chunk as one object.
fn lines(
    gateway: Arc<Gateway>,
    message: MessageId,
    first: Bytes,
    mut answers: Answers,
) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    async_stream::stream! {
        let mut next = Ok(Some(first));
        loop {
            let result = match next {
                Ok(Some(answer)) => gateway.result(message, &answer),
                Ok(None) => break,
                Err(status) => Err(status),
            };
            let has_failed = result.is_err();
            let mut line = result.unwrap_or_else(|status| error::stream_json(&status));
            line.push(b'\n');
            yield Ok(Bytes::from(line));
            if has_failed {
                break;
            }
            next = answers.next().await;
        }
    }
}
