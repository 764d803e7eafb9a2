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
use super::{RelayLayer, messages};

/// Maximum number of renewals of a stream that are *in flight*: forwarded, but their responses not yet taken by the
/// client. With this bound, the relay can buffer all responses, so the source never waits for the client and never
/// leaves requests unread on the shared connection. 50,000 leases of 10 s need this many if a renewal takes two
/// seconds.
const MAX_IN_FLIGHT: usize = 32_768;

/// Maximum size of a forwarded renewal: a prefix, a tag and the id.
const RENEWAL_BYTES: usize = framing::PREFIX_BYTES + 11;

/// The client's side of a stream.
#[derive(Default)]
struct IncomingRenewals {
    body: Body,
    /// Requests that were not forwarded yet. The connection delivers only whole messages.
    received: Bytes,
    /// Number of forwarded requests whose responses the client hasn't taken.
    in_flight: usize,
    /// Charge for the requests in flight, which may still be on their way to the source.
    charge: Option<Charge>,
    /// Woken when another request may be forwarded.
    forwarder: Option<Waker>,
    /// Reason why the requests have ended early.
    failure: Option<Status>,
}

impl IncomingRenewals {
    /// Returns the next requests for the source, in one frame. An error ends the requests. It is stored in `failure`,
    /// and reported after the source's last response.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Received>> {
        let mut forwarded = BytesMut::new();
        while self.failure.is_none() {
            if self.in_flight >= MAX_IN_FLIGHT {
                self.forwarder = Some(cx.waker().clone());
                if forwarded.is_empty() {
                    return Poll::Pending;
                }
                break;
            }

            if let Some(message) = framing::split_first(&mut self.received) {
                self.forward_one(&message, &mut forwarded);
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
        if forwarded.is_empty() {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(Ok(Frame::data(forwarded.freeze()))))
    }

    /// Appends a request to `forwarded`, or ends the requests if it is invalid.
    fn forward_one(&mut self, message: &Bytes, forwarded: &mut BytesMut) {
        let Some(message) = messages::reencode::<LeaseKeepAliveRequest>(message) else {
            self.failure = Some(Status::internal(
                "stentor: can't decode the renewal of a lease",
            ));
            return;
        };

        forwarded.extend_from_slice(&message);
        self.in_flight += 1;
    }

    /// Records that the oldest request in flight has its response.
    fn complete_one(&mut self) {
        // A faulty source may send more responses than it got requests.
        self.in_flight = self.in_flight.saturating_sub(1);
        self.update_charge();

        if let Some(forwarder) = self.forwarder.take() {
            forwarder.wake();
        }
    }

    fn update_charge(&mut self) {
        if let Some(charge) = &mut self.charge {
            charge.set(self.in_flight * RENEWAL_BYTES);
        }
    }
}

impl RelayLayer {
    /// Serves a stream of renewals. The headers are sent at once, since some clients wait for them before they renew.
    pub(super) fn renewals(self, request: Request<Body>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let charge = parts.extensions.get().map(MemoryAccount::for_request);
        let incoming = Arc::new(Mutex::new(IncomingRenewals {
            body,
            charge,
            ..IncomingRenewals::default()
        }));

        let shared = incoming.clone();
        let requests = messages::body(stream::poll_fn(move |cx| shared.lock().poll_next(cx)));

        messages::response(stream! {
            let response = self.forward(Request::from_parts(parts, requests), Purpose::Lease).await;
            let mut final_frame = Status::from_header_map(response.headers()).map(|status| Ok(trailers(&status)));

            let mut partial = BytesMut::new();
            for await received in BodyStream::new(response.into_body()) {
                let Some(data) = received.as_ref().ok().and_then(Frame::data_ref) else {
                    final_frame = Some(received);
                    break;
                };

                partial.extend_from_slice(data);
                let responses = take_whole_responses(&mut partial, &incoming);
                if !responses.is_empty() {
                    yield Ok(Frame::data(responses.freeze()));
                }
            }

            let failure = incoming.lock().failure.take();
            if let Some(failure) = failure {
                yield Ok(trailers(&failure));
            } else if let Some(final_frame) = final_frame {
                yield final_frame;
            }
        })
    }
}

/// Removes the complete messages from the received data, and counts each as the response to a request in flight.
fn take_whole_responses(received: &mut BytesMut, incoming: &Mutex<IncomingRenewals>) -> BytesMut {
    let mut responses = BytesMut::new();
    while let Some(length) = framing::first_length(received) {
        responses.unsplit(received.split_to(length));
        incoming.lock().complete_one();
    }
    responses
}
