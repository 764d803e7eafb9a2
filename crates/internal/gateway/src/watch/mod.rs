//! `GET /watch`: changes of keys as server-sent events, or one at a time by long polling.

mod changes;
mod query;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use bytes::Bytes;
use futures::Stream;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use stentor_invariants::bug;
use stentor_json::to_json::{base64, string};
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::error;
use crate::gateway::Gateway;

use changes::{Changes, ChangesItem};
use query::{Encoding, Query};

/// Interval of comments on an idle stream, which keep proxies from closing it.
const HEARTBEAT: Duration = Duration::from_secs(15);

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Handles a request for `/watch`.
pub(crate) async fn serve(State(gateway): State<Arc<Gateway>>, request: Request<Body>) -> Response<Body> {
    let (parts, _) = request.into_parts();
    if parts.method != Method::GET {
        return error::response(&Status::unimplemented("Method Not Allowed"));
    }
    let Some(grpc) = (gateway.find_grpc)(&parts.extensions) else {
        bug!("a request has no gRPC service");
        return error::response(&Status::internal("the gateway has no services"));
    };
    let query = match Query::parse(parts.uri.query().unwrap_or_default(), parts.headers.get(LAST_EVENT_ID)) {
        Ok(query) => query,
        Err(error) => return error::response(&Status::invalid_argument(error.to_string())),
    };
    let encoding = query.encoding;
    let mut changes = Changes::new(grpc, parts, query.range, query.start);
    if query.waits {
        return poll(changes, encoding).await.unwrap_or_else(|status| error::response(&status));
    }
    match changes.open().await {
        Ok(()) => event_stream(Body::from_stream(events(changes, encoding))),
        // Browsers reconnect after the end of a stream, but not after an error.
        Err(status) if status.code() == Code::Unavailable => event_stream(Body::from(comment(status.message()))),
        Err(status) => error::response(&status),
    }
}

fn event_stream(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // nginx would otherwise collect events before it passes them on.
    headers.insert(HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no"));
    response
}

/// Returns a comment, which browsers ignore.
fn comment(text: &str) -> String {
    format!(": {}\n\n", text.replace(['\r', '\n'], " "))
}

/// Waits for the first revision with changes.
async fn poll(mut changes: Changes, encoding: Encoding) -> Result<Response<Body>, Status> {
    loop {
        let (status, mut json) = match changes.next().await? {
            ChangesItem::Changed { revision, events } => (StatusCode::OK, changed(revision, &events, encoding)),
            ChangesItem::Compacted { wanted, available } => (StatusCode::GONE, compacted(wanted, available)),
            ChangesItem::Position(_) => continue,
        };
        json.push(b'\n');
        let mut response = Response::new(Body::from(json));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        return Ok(response);
    }
}

/// Returns a stream of server-sent events, one for each revision. The id of an event is its revision, where the browser
/// continues after an interruption. The stream ends with the first failure, so that the browser reconnects.
fn events(mut changes: Changes, encoding: Encoding) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    async_stream::stream! {
        loop {
            let event = match timeout(HEARTBEAT, changes.next()).await {
                Err(_) => comment("").into_bytes(),
                // An id alone is no event, but the browser remembers it.
                Ok(Ok(ChangesItem::Position(revision))) => format!("id: {revision}\n\n").into_bytes(),
                Ok(Ok(ChangesItem::Changed { revision, events })) => {
                    event(&format!("id: {revision}"), &changed(revision, &events, encoding))
                }
                Ok(Ok(ChangesItem::Compacted { wanted, available })) => {
                    let head = format!("id: {}\nevent: compacted", available - 1);
                    event(&head, &compacted(wanted, available))
                }
                Ok(Err(status)) => {
                    yield Ok(Bytes::from(comment(status.message())));
                    break;
                }
            };
            yield Ok(Bytes::from(event));
        }
    }
}

fn event(head: &str, json: &[u8]) -> Vec<u8> {
    [head.as_bytes(), b"\ndata: ", json, b"\n\n"].concat()
}

fn compacted(wanted: i64, available: i64) -> Vec<u8> {
    format!(r#"{{"compacted":true,"wanted_revision":{wanted},"available_revision":{available}}}"#).into_bytes()
}

/// Returns the changes of a revision as JSON.
fn changed(revision: i64, events: &[Event], encoding: Encoding) -> Vec<u8> {
    let mut json = format!(r#"{{"revision":{revision},"changes":["#).into_bytes();
    for (index, event) in events.iter().enumerate() {
        if index > 0 {
            json.push(b',');
        }
        let Some(pair) = &event.kv else { continue };
        let is_put = event.r#type() == EventType::Put;
        json.extend_from_slice(if is_put { br#"{"type":"put","# } else { br#"{"type":"delete","# });
        member("key", &pair.key, encoding, &mut json);
        if is_put {
            json.push(b',');
            member("value", &pair.value, encoding, &mut json);
            json.extend_from_slice(format!(r#","version":{}"#, pair.version).as_bytes());
        }
        json.push(b'}');
    }
    json.extend_from_slice(b"]}");
    json
}

/// Appends bytes as a member of an object. Bytes that are not text are in base64, under a name that says so.
fn member(name: &str, bytes: &[u8], encoding: Encoding, to: &mut Vec<u8>) {
    match (encoding, std::str::from_utf8(bytes)) {
        (Encoding::Text, Ok(text)) => {
            to.extend_from_slice(format!("\"{name}\":").as_bytes());
            string(text, to);
        }
        (Encoding::Text, Err(_)) => {
            to.extend_from_slice(format!("\"{name}_base64\":").as_bytes());
            base64(bytes, to);
        }
        (Encoding::Base64, _) => {
            to.extend_from_slice(format!("\"{name}\":").as_bytes());
            base64(bytes, to);
        }
    }
}
