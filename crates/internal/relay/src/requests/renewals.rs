//! Forwards streams of lease renewals, and bounds how many of them await a response.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use async_stream::stream;
use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::stream;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::BodyStream;
use parking_lot::Mutex;
use stentor_client::raw::Purpose;
use stentor_proto::etcdserverpb::LeaseKeepAliveRequest;
use stentor_proto::grpc::framing;
use stentor_transport::{Charge, MemoryAccount};
use tonic::Status;

use super::messages::{Received, trailers};
use super::{Requests, messages};

/// Maximum number of renewals of a stream that were forwarded, and whose responses the client hasn't taken. The source
/// therefore never waits for the client, and never leaves requests unread in the window of the shared connection.
/// 50,000 leases of 10 s need this many if a renewal takes two seconds.
const MAX_OPEN: usize = 32_768;

/// Maximum size of a forwarded renewal: a prefix, a tag and the id.
const RENEWAL_BYTES: usize = framing::PREFIX_BYTES + 11;

/// The client's side of a stream.
#[derive(Default)]
struct Incoming {
    body: Body,
    /// Requests that were not forwarded yet. The connection delivers only whole messages.
    received: Bytes,
    /// Number of forwarded requests whose responses the client hasn't taken.
    open: usize,
    /// Charge for the open requests, which may still be on their way to the source.
    charge: Option<Charge>,
    /// Woken when another request may be forwarded.
    forwarder: Option<Waker>,
    /// Reason why the requests have ended early.
    failure: Option<Status>,
}

impl Incoming {
    /// Returns the next requests for the source. A failure ends them, and is reported when the source has responded.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Received>> {
        let mut forwarded = BytesMut::new();
        while self.failure.is_none() {
            if self.open >= MAX_OPEN {
                self.forwarder = Some(cx.waker().clone());
                if forwarded.is_empty() {
                    return Poll::Pending;
                }
                break;
            }
            if let Some(message) = framing::split_first(&mut self.received) {
                match messages::plain::<LeaseKeepAliveRequest>(&message) {
                    Some(message) => {
                        forwarded.extend_from_slice(&message);
                        self.open += 1;
                    }
                    None => {
                        self.failure = Some(Status::internal(
                            "stentor: can't decode the renewal of a lease",
                        ))
                    }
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

    /// Records that the oldest open request has its response.
    fn complete_one(&mut self) {
        // A faulty source may send more responses than it got requests.
        self.open = self.open.saturating_sub(1);
        self.update_charge();
        self.forwarder.take().into_iter().for_each(Waker::wake);
    }

    fn update_charge(&mut self) {
        if let Some(charge) = &mut self.charge {
            charge.set(self.open * RENEWAL_BYTES);
        }
    }
}

impl Requests {
    /// Serves a stream of renewals. The headers are sent at once, since some clients wait for them before they renew.
    pub(super) fn renewals(self, request: Request<Body>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let charge = parts.extensions.get().map(MemoryAccount::for_request);
        let incoming = Arc::new(Mutex::new(Incoming {
            body,
            charge,
            ..Incoming::default()
        }));
        let shared = incoming.clone();
        let requests = messages::body(stream::poll_fn(move |cx| shared.lock().poll_next(cx)));
        messages::response(stream! {
            let response = self.forward(Request::from_parts(parts, requests), Purpose::Lease).await;
            let mut end = Status::from_header_map(response.headers()).map(|status| Ok(trailers(&status)));
            let mut partial = BytesMut::new();
            for await received in BodyStream::new(response.into_body()) {
                let Some(data) = received.as_ref().ok().and_then(Frame::data_ref) else {
                    end = Some(received);
                    break;
                };
                partial.extend_from_slice(data);
                let mut whole = BytesMut::new();
                while let Some(length) = framing::first_length(&partial) {
                    whole.unsplit(partial.split_to(length));
                    incoming.lock().complete_one();
                }
                if !whole.is_empty() {
                    yield Ok(Frame::data(whole.freeze()));
                }
            }
            let failure = incoming.lock().failure.take();
            if let Some(end) = failure.map(|failure| Ok(trailers(&failure))).or(end) {
                yield end;
            }
        })
    }
}
