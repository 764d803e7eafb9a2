//! Reads and writes gRPC status codes in headers and trailers.

use std::fmt::Display;
use std::time::Duration;

use axum::BoxError;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use tonic::{Code, Status};

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The names of the status codes, indexed by their numbers.
pub(crate) const CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Returns the name of a status code, as in the metrics and in Go.
pub fn code_name(code: Code) -> &'static str {
    CODE_NAMES.get(code as usize).copied().unwrap_or("Unknown")
}

/// The client's deadline has passed.
pub(crate) const DEADLINE: (Code, &str) = (
    Code::DeadlineExceeded,
    "etcdserver: context deadline exceeded",
);
/// The server is shutting down. Clients switch to another member only for this code.
pub(crate) const STOPPED: (Code, &str) = (Code::Unavailable, "etcdserver: server stopped");
/// The memory budget has no room for a request. Clients retry it after a pause.
const TOO_MANY_REQUESTS: (Code, &str) = (Code::ResourceExhausted, "etcdserver: too many requests");

/// Prefix of tonic's message for a request above the size limit, and its code.
const TONIC_TOO_LARGE: &str = "Error, decoded message length too large";
const TONIC_TOO_LARGE_CODE: Code = Code::OutOfRange;

/// Returns the status of a call after its request was interrupted: the error of the connection, or Canceled if the
/// client aborted the call.
pub fn body_error_status(error: BoxError) -> Status {
    Status::try_from_error(error).unwrap_or_else(|error| Status::cancelled(error.to_string()))
}

/// Returns the status of a call for which there is no memory. The client may try again.
pub(crate) fn too_many_requests() -> Status {
    Status::new(TOO_MANY_REQUESTS.0, TOO_MANY_REQUESTS.1)
}

/// Returns the status for a request message of `length` bytes, which is above the limit.
pub(crate) fn message_too_large(length: usize, limit: usize) -> Status {
    Status::resource_exhausted(too_large_text(length, limit))
}

/// Formats the message as the Go server does.
fn too_large_text(length: impl Display, limit: impl Display) -> String {
    format!("grpc: received message larger than max ({length} vs. {limit})")
}

/// Writes a status. `message` must be ASCII without percent signs.
pub(crate) fn write(headers: &mut HeaderMap, code: Code, message: &'static str) {
    headers.insert(STATUS, HeaderValue::from(code as i32));
    headers.insert(MESSAGE, HeaderValue::from_static(message));
}

/// Returns the gRPC status in `headers`, if present. Replaces tonic's error for a message above the size limit by the
/// error that etcd returns.
pub(crate) fn normalize_code(headers: &mut HeaderMap) -> Option<Code> {
    let code = Code::from_bytes(headers.get(STATUS)?.as_bytes());

    if code == TONIC_TOO_LARGE_CODE
        && let Some(message) = headers.get(MESSAGE).and_then(rewrite_too_large)
    {
        headers.insert(STATUS, HeaderValue::from(Code::ResourceExhausted as i32));
        headers.insert(MESSAGE, message);
        return Some(Code::ResourceExhausted);
    }
    Some(code)
}

fn rewrite_too_large(message: &HeaderValue) -> Option<HeaderValue> {
    let text = message.to_str().ok()?.replace("%20", " ");
    let mut numbers = text
        .strip_prefix(TONIC_TOO_LARGE)?
        .split(|c: char| !c.is_ascii_digit())
        .filter(|digits| !digits.is_empty());

    let found = numbers.next()?;
    let limit = numbers.next()?;
    HeaderValue::try_from(too_large_text(found, limit)).ok()
}

/// Returns the timeout that the client has set for the call.
pub(crate) fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(TIMEOUT)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;

    // gRPC allows at most eight digits, so the conversions below can't overflow.
    if digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use stentor_proto::EtcdError;

    use super::*;

    #[test]
    fn call_failures_map_to_etcds_errors() {
        for ((code, text), error) in [
            (DEADLINE, EtcdError::DeadlineExceeded),
            (STOPPED, EtcdError::Stopped),
            (TOO_MANY_REQUESTS, EtcdError::RequestTooManyRequests),
        ] {
            assert_eq!(
                (code, text),
                (tonic::Status::from(error).code(), error.text())
            );
        }
    }

    #[test]
    fn parses_client_timeouts() {
        for (text, want) in [
            ("5S", Some(Duration::from_secs(5))),
            ("4999998u", Some(Duration::from_micros(4_999_998))),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3600))),
            ("100m", Some(Duration::from_millis(100))),
            ("", None),
            ("S", None),
            ("5", None),
            ("5s", None),
            ("123456789n", None),
            ("-1S", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(TIMEOUT, HeaderValue::from_static(text));
            assert_eq!(timeout(&headers), want, "{text:?}");
        }
    }

    #[test]
    fn oversized_messages_have_the_error_of_the_go_server() {
        for text in [
            "Error, decoded message length too large: found 9 bytes, the limit is: 4 bytes",
            "Error,%20decoded%20message%20length%20too%20large:%20found%209%20bytes,%20the%20limit%20is:%204%20bytes",
        ] {
            let mut headers = HeaderMap::new();
            write(&mut headers, Code::OutOfRange, text);
            assert_eq!(normalize_code(&mut headers), Some(Code::ResourceExhausted));
            assert_eq!(headers[STATUS], "8");
            assert_eq!(
                headers[MESSAGE],
                "grpc: received message larger than max (9 vs. 4)"
            );
        }

        let mut headers = HeaderMap::new();
        write(
            &mut headers,
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        );
        assert_eq!(normalize_code(&mut headers), Some(Code::OutOfRange));
        assert_eq!(normalize_code(&mut HeaderMap::new()), None);
    }
}
