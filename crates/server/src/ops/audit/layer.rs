//! The middleware that creates an entry for each call.

use std::sync::Arc;

use async_stream::stream;
use axum::body::Body;
use axum::extract::State;
use axum::middleware::Next;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use parking_lot::Mutex;
use prost::Message as _;
use stentor_kv_watch::WatchAudit;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::grpc::{Handling, framing};
use stentor_proto::{EtcdError, KeyInterval};
use stentor_relay::requests::RelayLayer;
use stentor_transport::body_error_status;
use tonic::{Code, Status};

use super::entry::{AuditEntry, AuditOutcome};
use super::response::ResponseStart;
use super::{LineSync, Recorder, audited};

/// Requests up to this size are copied into their entry. A reference would keep the whole receive buffer alive, which
/// may be much larger.
const MAX_COPIED_BYTES: usize = 16 << 10;

/// Maximum size of the lease renewals that a keep-alive stream retains, to name the lease if one is refused.
const MAX_RENEWAL_BYTES: usize = 256;

/// Middleware that records a call.
pub(super) async fn record(
    State((recorder, relay)): State<(Arc<Recorder>, Option<RelayLayer>)>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    let Some(method) = audited(request.uri().path()) else {
        return next.run(request).await;
    };

    let (mut parts, mut body) = request.into_parts();
    // A relay forwards calls to another cluster, its source. Prefer the caller as the source knows it.
    let caller_at_source = match &relay {
        Some(relay) => relay.caller(&parts.headers).await,
        None => None,
    };
    let caller = caller_at_source.as_ref().or(parts.extensions.get());
    let entry = AuditEntry::new(method, &parts.extensions, caller);
    // Calls of a method that isn't selected must still be observed, because refusals are always recorded.
    let is_selected = recorder.selection.has_method(method);

    // A watch call gets an entry for each of its watchers, instead of one for the call.
    if method.relay_handling == Handling::Watch {
        let watchers = Arc::new(Watchers {
            recorder,
            call: entry,
        });
        if is_selected {
            // Delay each request until the audit queue has room for its entry.
            body = watchers.clone().wait_for_room_per_request(body);
        }
        parts.extensions.insert::<Arc<dyn WatchAudit>>(watchers);
        return next.run(Request::from_parts(parts, body)).await;
    }

    let mut call = UnrecordedCall::new(entry, recorder);
    let response = match call.receive(body).await {
        Ok(body) => next.run(Request::from_parts(parts, body)).await,
        Err(status) => status.into_http(),
    };

    // A call that fails before its first message has its status in the headers.
    if let Some(status) = Status::from_header_map(response.headers()) {
        call.end(&status);
        return response;
    }
    // These responses aren't held back. They are observed while the client reads them.
    if !is_selected || method.relay_handling == Handling::ForwardStream {
        return response.map(|body| Body::new(body.map_frame(move |frame| call.observe(frame))));
    }
    // Record first, or a client could stay out of the log by never reading the response.
    call.record_before_sending(response).await
}

/// A call that has not been recorded yet. If it is dropped, for example because the client has left, it is recorded as
/// interrupted.
struct UnrecordedCall {
    /// `None` after the call was recorded.
    entry: Option<Box<AuditEntry>>,
    response: ResponseStart,
    /// The newest messages of a stream that renews leases, which can be refused at any time.
    renewals: Option<Arc<Mutex<Bytes>>>,
    /// Whether the response must wait for the line to be on disk. Set when the call is recorded.
    sync: LineSync,
    recorder: Arc<Recorder>,
}

impl UnrecordedCall {
    fn new(entry: AuditEntry, recorder: Arc<Recorder>) -> UnrecordedCall {
        UnrecordedCall {
            entry: Some(Box::new(entry)),
            response: ResponseStart::default(),
            renewals: None,
            sync: LineSync::Skipped,
            recorder,
        }
    }

    /// Reads the request into the entry, and waits for room in the audit queue. Returns the body to pass to the
    /// service.
    async fn receive(&mut self, body: Body) -> Result<Body, Status> {
        let Some(entry) = &mut self.entry else {
            return Ok(body);
        };
        if entry.method.kind.client_streams() {
            return Ok(self.keep_newest_renewals(body));
        }

        // Read the whole request before reserving room, so that a slow client can't tie up the queue.
        let request = body
            .collect()
            .await
            .map_err(|error| body_error_status(error.into()))?
            .to_bytes();
        entry.request = if request.len() <= MAX_COPIED_BYTES {
            Bytes::copy_from_slice(&request)
        } else {
            request.clone()
        };

        if self.recorder.selection.has_method(entry.method) {
            self.recorder.admit(entry).await?;
        }
        entry.was_served = true;
        Ok(request.into())
    }

    /// Returns the same stream, and keeps a copy of the last messages that the service has read from it.
    fn keep_newest_renewals(&mut self, body: Body) -> Body {
        let newest = self.renewals.insert(Arc::default()).clone();
        Body::new(body.map_frame(move |frame| {
            if let Some(data) = frame.data_ref() {
                *newest.lock() = if data.len() <= MAX_RENEWAL_BYTES {
                    Bytes::copy_from_slice(data)
                } else {
                    Bytes::new()
                };
            }
            frame
        }))
    }

    /// Buffers a response until the call's outcome is known and recorded, and then returns the whole response. If the
    /// outcome were observed as the client reads, a client could avoid being recorded by never reading.
    async fn record_before_sending(&mut self, response: Response<Body>) -> Response<Body> {
        let (parts, body) = response.into_parts();
        let mut buffered_frames = Vec::new();
        let mut remaining_frames = futures::StreamExt::fuse(BodyStream::new(body));
        while self.entry.is_some()
            && let Some(frame) = remaining_frames.next().await
        {
            match frame {
                Ok(frame) => buffered_frames.push(Ok(self.observe(frame))),
                Err(error) => {
                    self.finish(AuditOutcome::Interrupted);
                    buffered_frames.push(Err(error));
                }
            }
        }

        if let Err(status) = self.recorder.sync(self.sync).await {
            return status.into_http();
        }

        let frames = stream::iter(buffered_frames).chain(remaining_frames);
        Response::from_parts(parts, Body::new(StreamBody::new(frames)))
    }

    /// Processes a frame of the response. The first message means that the call has succeeded.
    fn observe(&mut self, frame: Frame<Bytes>) -> Frame<Bytes> {
        if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
            self.end(&status);
        } else if self.entry.is_some()
            && self.renewals.is_none()
            && let Some(data) = frame.data_ref()
        {
            self.response.push(data);
            if self.response.is_complete() {
                self.finish(AuditOutcome::Succeeded(self.response));
            }
        }
        frame
    }

    /// Processes the status with which the call ends.
    fn end(&mut self, status: &Status) {
        let outcome = match status.code() {
            Code::Ok => AuditOutcome::Succeeded(self.response),
            _ => AuditOutcome::failed(status),
        };
        self.finish(outcome);
    }

    fn finish(&mut self, outcome: AuditOutcome) {
        let Some(mut entry) = self.entry.take() else {
            return;
        };

        if let Some(newest) = &self.renewals {
            entry.request = newest.lock().clone();
        }
        entry.outcome = outcome;

        self.sync = self.recorder.sync_for(&entry);
        self.recorder.record(entry);
    }
}

impl Drop for UnrecordedCall {
    fn drop(&mut self) {
        self.finish(AuditOutcome::Interrupted);
    }
}

/// Records the watchers of a call.
struct Watchers {
    recorder: Arc<Recorder>,
    call: AuditEntry,
}

impl Watchers {
    /// Delays each request of the stream until the audit queue has room for a watcher's entry. This relies on the
    /// transport delivering only whole messages.
    fn wait_for_room_per_request(self: Arc<Self>, body: Body) -> Body {
        Body::from_stream(stream! {
            for await data in body.into_data_stream() {
                match data {
                    Ok(mut data) => {
                        while let Some(message) = framing::split_first(&mut data) {
                            let admitted = Box::pin(async { self.recorder.admit(&mut self.call.clone()).await }).await;
                            yield admitted.map(|()| message);
                        }
                    }
                    Err(error) => yield Err(body_error_status(error.into())),
                }
            }
        })
    }
}

impl WatchAudit for Watchers {
    fn checked(&self, range: &KeyInterval, result: &Result<(), EtcdError>) {
        let outcome = match result {
            Ok(()) if range.is_empty() || !self.recorder.selection.has_method(self.call.method) => {
                return;
            }
            Ok(()) => AuditOutcome::Succeeded(ResponseStart::default()),
            Err(refusal) => AuditOutcome::failed(&(*refusal).into()),
        };

        self.recorder.record(Box::new(AuditEntry {
            time: jiff::Timestamp::now(),
            request: framed_range(range),
            was_served: true,
            outcome,
            ..self.call.clone()
        }));
    }
}

/// Encodes the keys of a watcher as a framed `RangeRequest`, for its entry. Encoding copies the keys, so that the entry
/// doesn't keep a much larger request alive.
fn framed_range(range: &KeyInterval) -> Bytes {
    let (key, range_end) = range.to_wire();
    let request = RangeRequest {
        key,
        range_end,
        ..Default::default()
    };

    let mut framed = Vec::new();
    // Encoding into a vector can't fail.
    let _ = framing::append(&mut framed, |to| request.encode(to));
    framed.into()
}
