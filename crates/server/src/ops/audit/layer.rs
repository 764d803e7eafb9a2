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
use stentor_relay::requests::Requests;
use stentor_transport::interrupted;
use tonic::{Code, Status};

use super::entry::{Entry, Outcome, ResponseStart};
use super::{LineSync, Recorder, audited};

/// Maximum size of a message that is copied. A reference to a small message would keep the buffer in memory in which it
/// was received, which may be much larger.
const COPIED_BYTES: usize = 16 << 10;

/// Maximum size of the renewals of leases that a stream keeps, in case they are refused.
const RENEWAL_BYTES: usize = 256;

/// Middleware that records a call.
pub(super) async fn record(
    State((recorder, relay)): State<(Arc<Recorder>, Option<Requests>)>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    let Some(method) = audited(request.uri().path()) else {
        return next.run(request).await;
    };
    let (mut parts, mut body) = request.into_parts();
    let at_source = if let Some(relay) = &relay {
        relay.caller(&parts.headers).await
    } else {
        None
    };
    let entry = Entry::new(
        method,
        &parts.extensions,
        at_source.as_ref().or(parts.extensions.get()),
    );
    let is_selected = recorder.selection.has_method(method);
    if method.relay == Handling::Watch {
        let watchers = Arc::new(Watchers {
            recorder,
            call: entry,
        });
        if is_selected {
            body = watchers.clone().pace(body);
        }
        parts.extensions.insert::<Arc<dyn WatchAudit>>(watchers);
        return next.run(Request::from_parts(parts, body)).await;
    }
    let mut call = Call {
        entry: Some(Box::new(entry)),
        response: ResponseStart::default(),
        renewals: None,
        sync: LineSync::Skipped,
        recorder,
    };
    let response = match call.receive(body).await {
        Ok(body) => next.run(Request::from_parts(parts, body)).await,
        Err(status) => status.into_http(),
    };
    if let Some(status) = Status::from_header_map(response.headers()) {
        call.end(&status);
        return response;
    }
    if !is_selected || method.relay == Handling::ForwardStream {
        return response.map(|body| Body::new(body.map_frame(move |frame| call.observe(frame))));
    }
    // The result is read here. A client that takes no data could otherwise put off its record forever.
    let (parts, body) = response.into_parts();
    let mut start = Vec::new();
    let mut rest = futures::StreamExt::fuse(BodyStream::new(body));
    while call.entry.is_some()
        && let Some(frame) = rest.next().await
    {
        start.push(
            frame
                .map(|frame| call.observe(frame))
                .inspect_err(|_| call.finish(Outcome::Interrupted)),
        );
    }
    if let Err(status) = call.recorder.sync(call.sync).await {
        return status.into_http();
    }
    Response::from_parts(
        parts,
        Body::new(StreamBody::new(stream::iter(start).chain(rest))),
    )
}

/// A call that has not been recorded yet. If it is dropped, for example because the client has left, it is recorded as
/// interrupted.
struct Call {
    /// `None` after the call was recorded.
    entry: Option<Box<Entry>>,
    response: ResponseStart,
    /// The newest messages of a stream that renews leases, which can be refused at any time.
    renewals: Option<Arc<Mutex<Bytes>>>,
    /// Set when the call is recorded.
    sync: LineSync,
    recorder: Arc<Recorder>,
}

impl Call {
    /// Keeps the request for the log, and returns it when the call may be served.
    async fn receive(&mut self, body: Body) -> Result<Body, Status> {
        let Some(entry) = &mut self.entry else {
            return Ok(body);
        };
        if entry.method.kind.client_streams() {
            let newest = self.renewals.insert(Arc::default()).clone();
            return Ok(Body::new(body.map_frame(move |frame| {
                if let Some(data) = frame.data_ref() {
                    *newest.lock() = Bytes::copy_from_slice(if data.len() <= RENEWAL_BYTES {
                        &data[..]
                    } else {
                        &[]
                    });
                }
                frame
            })));
        }
        // Room is reserved only for a complete request, so that a slow client can't keep it.
        let request = body
            .collect()
            .await
            .map_err(|error| interrupted(error.into()))?
            .to_bytes();
        entry.request = if request.len() <= COPIED_BYTES {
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

    /// Processes a frame of the response. The first message means that the call has succeeded.
    fn observe(&mut self, frame: Frame<Bytes>) -> Frame<Bytes> {
        if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
            self.end(&status);
        } else if let Some(data) = frame
            .data_ref()
            .filter(|_| self.entry.is_some() && self.renewals.is_none())
        {
            self.response.push(data);
            if self.response.is_complete() {
                self.finish(Outcome::Succeeded(self.response));
            }
        }
        frame
    }

    /// Processes the status with which the call ends.
    fn end(&mut self, status: &Status) {
        self.finish(if status.code() == Code::Ok {
            Outcome::Succeeded(self.response)
        } else {
            Outcome::failed(status)
        });
    }

    fn finish(&mut self, outcome: Outcome) {
        if let Some(mut entry) = self.entry.take() {
            if let Some(newest) = &self.renewals {
                entry.request = newest.lock().clone();
            }
            entry.outcome = outcome;
            self.sync = self.recorder.sync_for(&entry);
            self.recorder.record(entry);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.finish(Outcome::Interrupted);
    }
}

/// Records the watchers of a call.
struct Watchers {
    recorder: Arc<Recorder>,
    call: Entry,
}

impl Watchers {
    /// Passes each request on when there is room for the entry of a watcher. The connection delivers whole messages.
    fn pace(self: Arc<Self>, body: Body) -> Body {
        Body::from_stream(stream! {
            for await data in body.into_data_stream() {
                match data {
                    Ok(mut data) => {
                        while let Some(message) = framing::split_first(&mut data) {
                            let admitted = Box::pin(async { self.recorder.admit(&mut self.call.clone()).await }).await;
                            yield admitted.map(|()| message);
                        }
                    }
                    Err(error) => yield Err(interrupted(error.into())),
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
            Ok(()) => Outcome::Succeeded(ResponseStart::default()),
            Err(refusal) => Outcome::failed(&(*refusal).into()),
        };
        // A copy, since the range may refer to a much larger request.
        let (key, range_end) = range.to_wire();
        let mut request = Vec::new();
        // A vector takes all data.
        let _ = framing::append(&mut request, |to| {
            RangeRequest {
                key,
                range_end,
                ..Default::default()
            }
            .encode(to)
        });
        let time = jiff::Timestamp::now();
        let request = request.into();
        self.recorder.record(Box::new(Entry {
            time,
            request,
            was_served: true,
            outcome,
            ..self.call.clone()
        }));
    }
}
