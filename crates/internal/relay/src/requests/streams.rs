//! Forwards streams that stay open: lease renewals and observed elections. After a promotion, the local service
//! continues them with the requests that are still open.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use async_stream::stream;
use axum::body::Body;
use axum::middleware::Next;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _, future, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use stentor_client::raw::Purpose;
use stentor_grpc::{Handling, framing};
use stentor_proto::etcdserverpb::LeaseKeepAliveResponse;
use stentor_proto::storagepb::promotion_record::Phase;
use tonic::Status;

use super::{Requests, forward, messages};

/// Maximum number of responses that share a check for a promotion.
const BATCH: usize = 64;

type Received = Result<Frame<Bytes>, axum::Error>;

/// The client's side of a stream.
#[derive(Default)]
struct Incoming {
    body: Body,
    /// Forwarded requests that the local service would have to answer. Flow control limits their number.
    open: VecDeque<Bytes>,
}

impl Incoming {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Received>> {
        let received = ready!(http_body::Body::poll_frame(Pin::new(&mut self.body), cx));
        match &received {
            // The connection delivers only whole messages.
            Some(Ok(frame)) => {
                let mut data = frame.data_ref().cloned().unwrap_or_default();
                self.open.extend(std::iter::from_fn(|| framing::split_first(&mut data)));
            }
            _ => self.body = Body::empty(),
        }
        Poll::Ready(received)
    }

    /// Returns the open requests, followed by all later ones.
    fn into_body(self) -> Body {
        let open = stream::iter(self.open).map(|message| Ok(Frame::data(message)));
        Body::new(StreamBody::new(open.chain(BodyStream::new(self.body))))
    }
}

impl Requests {
    /// Serves a call with [`Handling::ForwardRenewals`] or [`Handling::ForwardStream`].
    pub(super) fn stream(&self, handling: Handling, request: Request<Body>, next: Next) -> Response<Body> {
        let (layer, (parts, body)) = (self.clone(), request.into_parts());
        let responses = stream! {
            let incoming = Arc::new(Mutex::new(Incoming { body, open: VecDeque::new() }));
            let shared = incoming.clone();
            let requests = Body::new(StreamBody::new(stream::poll_fn(move |cx| shared.lock().poll_next(cx))));
            let request = Request::from_parts(parts.clone(), requests);
            let forwarded = layer.until_promoted(handling, request, &incoming);
            for await received in forwarded {
                let is_last = !received.as_ref().is_ok_and(Frame::is_data);
                yield received;
                if is_last {
                    return;
                }
            }
            if layer.relay.promotion().is_promoted() {
                let requests = std::mem::take(&mut *incoming.lock()).into_body();
                for await received in frames(layer.as_promoted(Request::from_parts(parts, requests), next).await) {
                    yield received;
                }
            }
        };
        let mut response = Response::new(Body::new(StreamBody::new(responses)));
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
        handling: Handling,
        request: Request<Body>,
        incoming: &Mutex<Incoming>,
    ) -> impl Stream<Item = Received> {
        let is_renewals = handling == Handling::ForwardRenewals;
        let purpose = if is_renewals { Purpose::Lease } else { Purpose::Call };
        stream! {
            let forwarded = stream::once(forward::call(self.relay.source(), request, purpose)).flat_map(frames);
            // Responses that arrive together share a check.
            let mut forwarded = pin!(forwarded.take_until(self.relay.promotion().promoted()).ready_chunks(BATCH));
            let mut partial = BytesMut::new();
            while let Some(batch) = forwarded.next().await {
                // A renewal counts only if it happened before the promotion read the leases.
                match self.decided().await {
                    Ok(state) if state.phase() == Phase::Promoted => return,
                    Ok(_) => {}
                    Err(status) => {
                        yield trailers(&status);
                        return;
                    }
                }
                for received in batch {
                    match received.as_ref().ok().and_then(Frame::data_ref) {
                        Some(data) => partial.extend_from_slice(data),
                        None => yield received,
                    }
                    while let Some(length) = framing::first_length(&partial) {
                        let message = partial.split_to(length).freeze();
                        if is_renewals {
                            incoming.lock().open.pop_front();
                            self.note_lease(&message);
                        }
                        yield Ok(Frame::data(message));
                    }
                }
            }
        }
    }
}

/// Returns the frames of a response. A status in its headers becomes trailers.
fn frames(response: Response<Body>) -> impl Stream<Item = Received> {
    match Status::from_header_map(response.headers()) {
        Some(status) => stream::once(future::ready(trailers(&status))).left_stream(),
        None => BodyStream::new(response.into_body()).right_stream(),
    }
}

fn trailers(status: &Status) -> Received {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).map_err(axum::Error::new)?;
    Ok(Frame::trailers(trailers))
}
