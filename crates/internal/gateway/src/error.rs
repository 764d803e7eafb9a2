//! Errors as JSON, in a form that clients of etcd 3.5 and 3.7 understand.

use axum::body::Body;
use http::header::{CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use http::{Response, StatusCode};
use stentor_json::to_json::string;
use tonic::{Code, Status};

/// Message of a call that exceeded its deadline: in gRPC, and in etcd's gateway.
const DEADLINE: (&str, &str) = ("etcdserver: context deadline exceeded", "context deadline exceeded");

/// Returns the HTTP status for a gRPC code, and its name.
fn http_status(code: Code) -> (StatusCode, &'static str) {
    let status = match code {
        Code::Ok => StatusCode::OK,
        // nginx introduced this status for clients that have left.
        Code::Cancelled => {
            return (StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST), "Client Closed Request");
        }
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (status, status.canonical_reason().unwrap_or_default())
}

fn message(status: &Status) -> &str {
    let message = status.message();
    if message == DEADLINE.0 { DEADLINE.1 } else { message }
}

/// Returns the response of a call that failed before its first answer.
pub(crate) fn response(status: &Status) -> Response<Body> {
    respond(status, json(status))
}

/// Returns the error of a call with one answer.
pub(crate) fn json(status: &Status) -> Vec<u8> {
    let mut body = br#"{"error":"#.to_vec();
    string(message(status), &mut body);
    body.extend_from_slice(format!(r#", "code":{}, "message":"#, status.code() as i32).as_bytes());
    string(message(status), &mut body);
    body.push(b'}');
    body
}

/// Returns the response of a stream that failed before its first answer.
pub(crate) fn stream_response(status: &Status) -> Response<Body> {
    let mut line = stream_json(status);
    line.push(b'\n');
    respond(status, line)
}

/// Returns the last object of a stream that failed.
pub(crate) fn stream_json(status: &Status) -> Vec<u8> {
    let code = status.code() as i32;
    let (http_status, name) = http_status(status.code());
    // etcd 3.7 sends only the first two fields; etcd 3.5 also sends the others.
    let mut line = format!(r#"{{"error":{{"code":{code},"message":"#).into_bytes();
    string(message(status), &mut line);
    let http_code = http_status.as_u16();
    let rest = format!(r#","grpc_code":{code},"http_code":{http_code},"http_status":"{name}"}}}}"#);
    line.extend_from_slice(rest.as_bytes());
    line
}

fn respond(status: &Status, body: Vec<u8>) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = http_status(status.code()).0;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if status.code() == Code::Unauthenticated
        && let Ok(reason) = HeaderValue::try_from(message(status))
    {
        headers.insert(WWW_AUTHENTICATE, reason);
    }
    response
}
