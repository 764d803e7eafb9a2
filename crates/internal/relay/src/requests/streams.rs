//! Forwards streams that stay open: lease renewals and observed elections. After a promotion, the local service
//! continues them with the requests that are still open.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use async_stream::stream;
use axum::body::Body;
use axum::middleware::Next;
use bytes::{Buf as _, Bytes, BytesMut};
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::BodyStream;
use parking_lot::Mutex;
use stentor_client::raw::Purpose;
use stentor_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use stentor_proto::grpc::framing;
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_transport::{Charge, MemoryAccount};
use tonic::Status;

use super::messages::{Received, trailers};
use super::{Requests, messages};

/// Size in bytes at which no more responses share a check for a promotion.
const BATCH_BYTES: usize = 256 << 10;

/// Maximum number of renewals of a stream that were forwarded, and whose responses the client hasn't taken. The source
/// therefore never waits for the client, and never leaves requests unread in the window of the shared connection.
/// 50,000 leases of 10 s need this many if a renewal takes two seconds.
const MAX_OPEN: usize = 32_768;

/// The client's side of a stream.
#[derive(Default)]
struct Incoming {
    body: Body,
    is_renewals: bool,
    /// Requests that were not forwarded yet. The connection delivers only whole messages.
    received: Bytes,
    /// Forwarded requests that the local service would have to answer.
    open: BytesMut,
    /// Number of requests in `open`.
    open_count: usize,
    /// Charge for `open`, and for its copy on the way to the source.
    charge: Option<Charge>,
    /// Woken when another request may be forwarded.
    forwarder: Option<Waker>,
    /// Reason why the requests have ended early.
    failure: Option<Status>,
}

impl Incoming {
    /// Returns the next requests for the source. A failure ends them, and is reported when the source has answered.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Received>> {
        let mut forwarded = BytesMut::new();
        while self.failure.is_none() {
            if self.open_count >= MAX_OPEN {
                self.forwarder = Some(cx.waker().clone());
                if forwarded.is_empty() {
                    return Poll::Pending;
                }
                break;
            }
            if let Some(message) = framing::split_first(&mut self.received) {
                match if self.is_renewals { messages::plain::<LeaseKeepAliveRequest>(&message) } else { Some(message) }
                {
                    Some(message) => {
                        forwarded.extend_from_slice(&message);
                        self.open.extend_from_slice(&message);
                        self.open_count += 1;
                    }
                    None => self.failure = Some(Status::internal("stentor: can't decode the renewal of a lease")),
                }
                continue;
            }
            // An empty slice would keep the buffer in memory.
            self.received = Bytes::new();
            if !forwarded.is_empty() {
                break;
            }
            match ready!(http_body::Body::poll_frame(Pin::new(&mut self.body), cx)) {
                Some(Ok(frame)) => self.received = frame.into_data().unwrap_or_default(),
                Some(Err(error)) => self.failure = Some(Status::from_error(error.into_inner())),
                None => {
                    self.body = Body::empty();
                    break;
                }
            }
        }
        self.update_charge();
        Poll::Ready((!forwarded.is_empty()).then(|| Ok(Frame::data(forwarded.freeze()))))
    }

    /// Records that the oldest open request was answered.
    fn answered(&mut self) {
        if let Some(length) = framing::first_length(&self.open) {
            self.open.advance(length);
            self.open_count -= 1;
        }
        if self.open.is_empty() {
            // Frees the buffer.
            self.open = BytesMut::new();
        }
        self.update_charge();
        self.forwarder.take().into_iter().for_each(Waker::wake);
    }

    fn update_charge(&mut self) {
        if let Some(charge) = &mut self.charge {
            charge.set(2 * self.open.len());
        }
    }

    /// Returns the open requests, followed by all later ones.
    fn into_body(self) -> Body {
        let known = [self.open.freeze(), self.received].into_iter().filter(|messages| !messages.is_empty());
        let known = stream::iter(known).map(|messages| Ok(Frame::data(messages)));
        let later = match self.failure {
            Some(failure) => stream::iter([Err(axum::Error::new(failure))]).left_stream(),
            None => BodyStream::new(self.body).right_stream(),
        };
        messages::body(known.chain(later))
    }
}

impl Requests {
    /// Serves a stream. With [`Purpose::Lease`], its requests are renewals.
    pub(super) fn stream(&self, purpose: Purpose, request: Request<Body>, next: Next) -> Response<Body> {
        let layer = self.clone();
        let (parts, body) = request.into_parts();
        let responses = stream! {
            let is_renewals = matches!(purpose, Purpose::Lease);
            let charge = parts.extensions.get().filter(|_| is_renewals).map(MemoryAccount::for_request);
            let incoming = Arc::new(Mutex::new(Incoming { body, is_renewals, charge, ..Incoming::default() }));
            let shared = incoming.clone();
            let requests = messages::body(stream::poll_fn(move |cx| shared.lock().poll_next(cx)));
            let request = Request::from_parts(parts.clone(), requests);
            let forwarded = layer.until_promoted(purpose, request, &incoming);
            for await received in forwarded {
                if !received.as_ref().is_ok_and(Frame::is_data) {
                    let failure = incoming.lock().failure.take();
                    yield failure.map_or(received, |failure| Ok(trailers(&failure)));
                    return;
                }
                yield received;
            }
            if layer.relay.promotion().is_promoted() {
                let requests = std::mem::take(&mut *incoming.lock()).into_body();
                for await received in frames(layer.as_promoted(Request::from_parts(parts, requests), next).await) {
                    yield received;
                }
            }
        };
        let mut response = Response::new(messages::body(responses));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response
    }

    /// Notes the lease in the response to a renewal or a grant, which have the same fields. Ignores a partial message.
    pub(super) fn note_lease(&self, response: &Bytes) {
        if framing::first_length(response) == Some(response.len())
            && let Some(LeaseKeepAliveResponse { id, ttl, .. }) = messages::decode(response)
        {
            self.relay.contact.saw_lease(id, ttl);
        }
    }

    /// Returns the responses of the source as whole messages. Ends without trailers at a promotion.
    fn until_promoted(
        &self,
        purpose: Purpose,
        request: Request<Body>,
        incoming: &Mutex<Incoming>,
    ) -> impl Stream<Item = Received> {
        stream! {
            let forwarded = stream::once(self.forward(request, purpose)).flat_map(frames);
            let mut forwarded = pin!(forwarded.take_until(self.relay.promotion().promoted()).fuse());
            let mut partial = BytesMut::new();
            while let Some(first) = forwarded.next().await {
                // Responses that arrive together share a check.
                let arrived = std::iter::from_fn(|| forwarded.next().now_or_never().flatten());
                let end = gather(std::iter::once(first).chain(arrived), &mut partial);
                // A renewal counts only if it happened before the promotion read the leases.
                match self.decided().await {
                    Ok(state) if state.phase() == Phase::Promoted => return,
                    Ok(_) => {}
                    Err(status) => {
                        yield Ok(trailers(&status));
                        return;
                    }
                }
                let mut whole = BytesMut::new();
                while let Some(length) = framing::first_length(&partial) {
                    let message = partial.split_to(length).freeze();
                    if matches!(purpose, Purpose::Lease) {
                        incoming.lock().answered();
                        self.note_lease(&message);
                    }
                    whole.extend_from_slice(&message);
                }
                if !whole.is_empty() {
                    yield Ok(Frame::data(whole.freeze()));
                }
                if let Some(end) = end {
                    yield end;
                }
            }
        }
    }
}

/// Appends about [`BATCH_BYTES`] of data at most. Returns the trailers or the error, if the response ends within them.
fn gather(frames: impl Iterator<Item = Received>, data: &mut BytesMut) -> Option<Received> {
    let limit = data.len() + BATCH_BYTES;
    for received in frames {
        let Some(more) = received.as_ref().ok().and_then(Frame::data_ref) else { return Some(received) };
        data.extend_from_slice(more);
        if data.len() >= limit {
            break;
        }
    }
    None
}

/// Returns the frames of a response. A status in its headers becomes trailers.
fn frames(response: Response<Body>) -> impl Stream<Item = Received> {
    match Status::from_header_map(response.headers()) {
        Some(status) => stream::iter([Ok(trailers(&status))]).left_stream(),
        None => BodyStream::new(response.into_body()).right_stream(),
    }
}
