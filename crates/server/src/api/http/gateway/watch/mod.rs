//! `GET /watch`: changes of keys as server-sent events, or one at a time by long polling.

mod changes;
mod query;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, stream};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Method, Request, StatusCode};
use stentor_proto::json::to_json::{base64, string};
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::api::http::gateway::error;
use crate::api::http::gateway::methods::Gateway;
use crate::api::http::gateway::responses::PIECE_BYTES;

use changes::{Changes, ChangesItem};
use query::{Encoding, Query};

/// Interval of comments on an idle stream, which keep proxies from closing it.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// Handles a request for `/watch`.
pub(super) async fn serve(State(gateway): State<Arc<Gateway>>, request: Request<Body>) -> Response {
    handle(&gateway, request.into_parts().0)
        .await
        .unwrap_or_else(|status| error::response(&status))
}

async fn handle(gateway: &Gateway, request: Parts) -> Result<Response, Status> {
    if request.method != Method::GET {
        return Err(Status::unimplemented("Method Not Allowed"));
    }
    let query = Query::parse(
        request.uri.query().unwrap_or_default(),
        request.headers.get("last-event-id"),
    )
    .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut changes = Changes::new(gateway.grpc(&request)?, request, query.range, query.start);
    if query.waits {
        return poll(changes, query.encoding).await;
    }
    let body = match changes.open().await {
        Ok(()) => Body::from_stream(events(changes, query.encoding)),
        // Browsers reconnect after the end of a stream, but not after an error.
        Err(status) if status.code() == Code::Unavailable => Body::from(comment(status.message())),
        Err(status) => return Err(status),
    };
    let headers = [
        ("content-type", "text/event-stream"),
        ("cache-control", "no-cache"),
        // nginx would otherwise collect events before it passes them on.
        ("x-accel-buffering", "no"),
    ];
    Ok((headers, body).into_response())
}

/// Returns a comment, which browsers ignore.
fn comment(text: &str) -> String {
    format!(": {}\n\n", text.replace(['\r', '\n'], " "))
}

/// Waits for the first revision with changes.
async fn poll(mut changes: Changes, encoding: Encoding) -> Result<Response, Status> {
    let (status, body) = loop {
        match changes.next().await? {
            ChangesItem::Changed(revision) => {
                let mut writer = RevisionWriter::new("", revision, "\n", encoding);
                let first = writer.piece(&mut changes).await?;
                let body = match writer.is_complete {
                    true => Body::from(first),
                    false => {
                        Body::from_stream(stream::iter([Ok(first)]).chain(writer.rest(changes)))
                    }
                };
                break (StatusCode::OK, body);
            }
            ChangesItem::Compacted { wanted, available } => {
                break (
                    StatusCode::GONE,
                    Body::from(compacted(wanted, available) + "\n"),
                );
            }
            ChangesItem::Position(_) => {}
        }
    };
    Ok((status, [(CONTENT_TYPE, "application/json")], body).into_response())
}

/// Returns a stream of server-sent events, one for each revision. The id of an event is its revision, where the browser
/// continues after an interruption. The stream ends with the first failure, so that the browser reconnects.
fn events(
    mut changes: Changes,
    encoding: Encoding,
) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    async_stream::stream! {
        loop {
            let text = match timeout(HEARTBEAT, changes.next()).await {
                Err(_) => comment(""),
                // An id alone is no event, but the browser remembers it.
                Ok(Ok(ChangesItem::Position(revision))) => format!("id: {revision}\n\n"),
                Ok(Ok(ChangesItem::Changed(revision))) => {
                    let mut writer = RevisionWriter::new(&format!("id: {revision}\ndata: "), revision, "\n\n", encoding);
                    while !writer.is_complete {
                        // Browsers discard an unfinished event, and its id. A comment would finish it.
                        let Ok(piece) = writer.piece(&mut changes).await else { return };
                        yield Ok(Bytes::from(piece));
                    }
                    continue;
                }
                Ok(Ok(ChangesItem::Compacted { wanted, available })) => {
                    format!("id: {}\nevent: compacted\ndata: {}\n\n", available - 1, compacted(wanted, available))
                }
                Ok(Err(status)) => {
                    yield Ok(Bytes::from(comment(status.message())));
                    break;
                }
            };
            yield Ok(Bytes::from(text));
        }
    }
}

fn compacted(wanted: i64, available: i64) -> String {
    format!(r#"{{"compacted":true,"wanted_revision":{wanted},"available_revision":{available}}}"#)
}

/// Converts the changes of a revision to JSON, while they arrive.
struct RevisionWriter {
    /// Text before the first change. `None` after the first piece.
    head: Option<Vec<u8>>,
    tail: &'static str,
    encoding: Encoding,
    is_complete: bool,
}

impl RevisionWriter {
    /// Creates a writer that puts the JSON between `head` and `tail`.
    fn new(head: &str, revision: i64, tail: &'static str, encoding: Encoding) -> RevisionWriter {
        let head = format!(r#"{head}{{"revision":{revision},"changes":["#).into_bytes();
        RevisionWriter {
            head: Some(head),
            tail,
            encoding,
            is_complete: false,
        }
    }

    /// Returns the next piece.
    async fn piece(&mut self, changes: &mut Changes) -> Result<Vec<u8>, Status> {
        let mut is_first = self.head.is_some();
        let mut json = self.head.take().unwrap_or_default();
        while json.len() < PIECE_BYTES {
            let Some(event) = changes.event().await? else {
                json.extend_from_slice(b"]}");
                json.extend_from_slice(self.tail.as_bytes());
                self.is_complete = true;
                break;
            };
            if !std::mem::take(&mut is_first) {
                json.push(b',');
            }
            change(&event, self.encoding, &mut json);
        }
        Ok(json)
    }

    /// Returns the remaining pieces.
    fn rest(mut self, mut changes: Changes) -> BoxStream<'static, Result<Vec<u8>, Status>> {
        Box::pin(async_stream::try_stream! {
            while !self.is_complete {
                let piece = self.piece(&mut changes).await?;
                yield piece;
            }
        })
    }
}

/// Appends a change as an object.
fn change(event: &Event, encoding: Encoding, json: &mut Vec<u8>) {
    let Some(pair) = &event.kv else { return };
    let is_put = event.r#type() == EventType::Put;
    json.extend_from_slice(if is_put {
        br#"{"type":"put","#
    } else {
        br#"{"type":"delete","#
    });
    member("key", &pair.key, encoding, json);
    if is_put {
        json.push(b',');
        member("value", &pair.value, encoding, json);
        json.extend_from_slice(format!(r#","version":{}"#, pair.version).as_bytes());
    }
    json.push(b'}');
}

/// Appends bytes as a member of an object. Bytes that are not text are in base64, under a name that says so.
fn member(name: &str, bytes: &[u8], encoding: Encoding, to: &mut Vec<u8>) {
    let (suffix, text) = match (encoding, str::from_utf8(bytes)) {
        (Encoding::Text, Ok(text)) => ("", Some(text)),
        (Encoding::Text, Err(_)) => ("_base64", None),
        (Encoding::Base64, _) => ("", None),
    };
    to.extend_from_slice(format!("\"{name}{suffix}\":").as_bytes());
    match text {
        Some(text) => string(text, to),
        None => base64(bytes, to),
    }
}
