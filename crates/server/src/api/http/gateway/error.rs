//! Errors as JSON, in a form that clients of etcd 3.5 and 3.7 understand.

use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::header::{CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use serde_json::Value;
use tonic::{Code, Status};

/// Returns the HTTP status for a gRPC code, and its name.
fn http_status(code: Code) -> (StatusCode, &'static str) {
    let status = match code {
        Code::Ok => StatusCode::OK,
        // nginx introduced this status for clients that have left.
        Code::Cancelled => {
            return (
                StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
                "Client Closed Request",
            );
        }
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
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

/// Returns the message of a status. etcd's gateway reports an exceeded deadline without the usual prefix.
fn message(status: &Status) -> &str {
    match status.message() {
        "etcdserver: context deadline exceeded" => "context deadline exceeded",
        message => message,
    }
}

/// Returns the HTTP response for a call that failed before its first message.
pub(super) fn response(status: &Status) -> Response {
    respond(status, json(status))
}

/// Returns the error of a unary call.
pub(super) fn json(status: &Status) -> String {
    let message = Value::from(message(status));
    format!(
        r#"{{"error":{message}, "code":{}, "message":{message}}}"#,
        status.code() as i32
    )
}

/// Returns the HTTP response for a stream that failed before its first message.
pub(super) fn stream_response(status: &Status) -> Response {
    respond(status, stream_json(status) + "\n")
}

/// Returns the last object of a stream that failed.
pub(super) fn stream_json(status: &Status) -> String {
    let code = status.code() as i32;
    let (http_status, name) = http_status(status.code());
    let http_code = http_status.as_u16();
    let message = Value::from(message(status));

    // etcd 3.7 sends only the first two fields; etcd 3.5 also sends the others.
    let legacy_fields =
        format!(r#""grpc_code":{code},"http_code":{http_code},"http_status":"{name}""#);
    format!(r#"{{"error":{{"code":{code},"message":{message},{legacy_fields}}}}}"#)
}

/// Returns the HTTP response for a failed call, with this JSON.
pub(super) fn respond(status: &Status, body: String) -> Response {
    let (http_status, _) = http_status(status.code());
    let mut response = (http_status, [(CONTENT_TYPE, "application/json")], body).into_response();

    if status.code() == Code::Unauthenticated
        && let Ok(reason) = HeaderValue::try_from(message(status))
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, reason);
    }
    response
}
