//! Serves calls without the generated stub: the response is encoded once, and the connection sends slices of this
//! buffer. With the stub, a large list would be in memory three times.
//!
//! A large answer holds its share of the memory budget ([`stentor_node::ReadAdmission`]) until the client has received it. Clients
//! that stop reading lose their answer after a while, or within seconds if others are waiting for that memory.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::stream::BoxStream;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use prost::Message;
use stentor_mvcc::Segments;
use stentor_proto::grpc::framing::{self, PREFIX_BYTES, Prefix};
use stentor_state::Caller;
use stentor_transport::{Reservation, STALL_TIME, interrupted};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::caller;

/// Maximum length of a message, which its prefix stores in 32 bits.
pub(crate) const MAX_MESSAGE_BYTES: u64 = u32::MAX as u64;

/// Size of the slices in which a large answer is sent. Each slice is created when the client has taken the previous
/// one.
const SLICE_BYTES: usize = 32 << 10;

/// An encoded response, with its share of the memory budget if it is large.
pub(crate) struct Answer {
    message: Segments,
    admitted: Option<Arc<Reservation>>,
}

impl Answer {
    pub(crate) fn new(message: impl Into<Segments>, admitted: Option<Reservation>) -> Answer {
        Answer { message: message.into(), admitted: admitted.map(Arc::new) }
    }
}

/// Responses of a streaming call. Each one is requested when the previous one was taken.
pub(crate) type Answers = BoxStream<'static, Result<Answer, Status>>;

/// Serves one call of a method with one request and a stream of answers.
pub(crate) async fn serve_stream<M: Message + Default>(
    request: Request<Body>,
    handle: impl AsyncFnOnce(Caller, M) -> Result<Answers, Status>,
) -> Result<AnswerBody, Status> {
    let answers = handle(caller(request.extensions()), read_message(request.into_body()).await?).await?;
    Ok(AnswerBody { current: None, answers: Some(answers), trailers: true })
}

/// Serves one call of a method with one request and one answer.
pub(crate) async fn serve<M: Message + Default>(
    request: Request<Body>,
    handle: impl AsyncFnOnce(Caller, M) -> Result<Answer, Status>,
) -> Result<AnswerBody, Status> {
    AnswerBody::new(handle(caller(request.extensions()), read_message(request.into_body()).await?).await?)
}

/// Middleware for generated stubs. If a unary method has put an `Arc<Reservation>` among the extensions of its response,
/// holds this share of the memory budget until the client has received the message, as for a large range.
pub async fn hold_share(mut response: Response<Body>) -> Response<Body> {
    let Some(share) = response.extensions_mut().remove::<Arc<Reservation>>() else { return response };
    let body = response.into_body().collect().await.map_err(|error| Status::from_error(error.into()));
    respond(body.and_then(|body| {
        let message = Vec::from(framing::unframe(body.to_bytes()));
        AnswerBody::new(Answer { message: message.into(), admitted: Some(share) })
    }))
}

/// Returns the response of a call that was accepted or refused.
pub(crate) fn respond(
    body: Result<impl http_body::Body<Data = Bytes, Error = h2::Error> + Send + 'static, Status>,
) -> Response<Body> {
    match body {
        Ok(body) => {
            let mut response = Response::new(Body::new(body));
            let headers = response.headers_mut();
            headers.insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
            response
        }
        Err(status) => status.into_http(),
    }
}

/// Decodes the message of a request, which the transport has received, checked and decompressed.
async fn read_message<M: Message + Default>(mut body: Body) -> Result<M, Status> {
    let mut framed = Bytes::new();
    while let Some(frame) = body.frame().await {
        framed = frame.map_err(|error| interrupted(error.into()))?.into_data().unwrap_or(framed);
    }
    take_message(&mut framed)
}

/// Removes the first of some framed messages, and decodes it.
pub(crate) fn take_message<M: Message + Default>(messages: &mut Bytes) -> Result<M, Status> {
    let framed = framing::split_first(messages).ok_or_else(|| Status::internal("the request has no message"))?;
    M::decode(framing::unframe(framed)).map_err(|e| Status::internal(format!("the request can't be read: {e}")))
}

/// Returns the length for the prefix of a response, which must not exceed [`MAX_MESSAGE_BYTES`].
fn frame_length(length: usize) -> Result<u32, Status> {
    u32::try_from(length).map_err(|_| unsendable())
}

/// Returns the error for a response that is too large for a frame.
pub(crate) fn unsendable() -> Status {
    Status::resource_exhausted(format!(
        "grpc: the response exceeds the maximum message size ({MAX_MESSAGE_BYTES} bytes)"
    ))
}

/// Returns the frame that ends a call, with an error or successfully.
pub(crate) fn trailers(status: Option<Status>) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    match status {
        None => {
            trailers.insert(const { HeaderName::from_static("grpc-status") }, HeaderValue::from_static("0"));
        }
        // This can't fail, since all statuses of the server are valid headers.
        Some(status) => drop(status.add_header(&mut trailers)),
    }
    Frame::trailers(trailers)
}

/// Response body: messages, each with its prefix, and trailers.
pub(crate) struct AnswerBody {
    current: Option<Outgoing>,
    /// Remaining messages.
    answers: Option<Answers>,
    trailers: bool,
}

/// A message that is being sent.
struct Outgoing {
    prefix: Option<[u8; PREFIX_BYTES]>,
    rest: Rest,
}

/// Unsent part of the current message.
enum Rest {
    Small(Segments),
    /// The task removes the message if its client stalls, since the body isn't polled then.
    Large {
        message: Arc<Mutex<Option<Large>>>,
        _watchdog: AbortOnDropHandle<()>,
    },
}

/// A large message with its share of the memory budget, which is released after it.
struct Large {
    rest: Segments,
    admitted: Arc<Reservation>,
}

impl AnswerBody {
    fn new(answer: Answer) -> Result<AnswerBody, Status> {
        Ok(AnswerBody { current: Some(Outgoing::new(answer)?), answers: None, trailers: true })
    }

    /// Returns the trailers, which contain the status of the call, unless they were already sent.
    fn end(&mut self, status: Option<Status>) -> Option<Frame<Bytes>> {
        self.answers = None;
        std::mem::take(&mut self.trailers).then(|| trailers(status))
    }
}

impl Outgoing {
    fn new(Answer { message, admitted }: Answer) -> Result<Outgoing, Status> {
        let prefix = Prefix::encode(frame_length(message.len())?);
        let rest = match admitted {
            None => Rest::Small(message),
            Some(admitted) => {
                let forfeited = admitted.forfeited(message.len(), STALL_TIME / 2);
                let message = Arc::new(Mutex::new(Some(Large { rest: message, admitted })));
                let watched = Arc::downgrade(&message);
                let watchdog = tokio::spawn(async move {
                    forfeited.await;
                    if let Some(message) = watched.upgrade() {
                        *message.lock() = None;
                    }
                });
                Rest::Large { message, _watchdog: AbortOnDropHandle::new(watchdog) }
            }
        };
        Ok(Outgoing { prefix: Some(prefix), rest })
    }

    /// Returns the next slice, or `None` at the end.
    fn next(&mut self) -> Result<Option<Bytes>, h2::Error> {
        let prefix = self.prefix.take();
        if let (Some(prefix), Rest::Small(rest)) = (&prefix, &mut self.rest) {
            // A small answer is sent in one frame, so that the transport charges all of it.
            let mut whole = BytesMut::with_capacity(PREFIX_BYTES + rest.len());
            whole.extend_from_slice(prefix);
            whole.put(std::mem::take(rest));
            return Ok(Some(whole.freeze()));
        }
        if let Some(prefix) = prefix {
            return Ok(Some(Bytes::copy_from_slice(&prefix)));
        }
        let Rest::Large { message, .. } = &self.rest else { return Ok(None) };
        let mut message = message.lock();
        // gRPC clients report this as "resource exhausted".
        let Large { rest, admitted } = message.as_mut().ok_or(h2::Reason::ENHANCE_YOUR_CALM)?;
        let length = rest.len().min(SLICE_BYTES);
        admitted.advance(length);
        // The slice is a copy: a reference that waits to be sent would keep more than itself in memory, even after a stall.
        Ok((!rest.is_empty()).then(|| rest.copy_to_bytes(length)))
    }
}

impl http_body::Body for AnswerBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let this = self.get_mut();
        loop {
            if let Some(current) = &mut this.current {
                match current.next()? {
                    Some(piece) => return Poll::Ready(Some(Ok(Frame::data(piece)))),
                    // Releases the share before waiting for the next message.
                    None => this.current = None,
                }
            }
            let next = match &mut this.answers {
                Some(answers) => ready!(answers.as_mut().poll_next(cx)),
                None => None,
            };
            match next.map(|answer| Outgoing::new(answer?)) {
                Some(Ok(outgoing)) => this.current = Some(outgoing),
                ended => return Poll::Ready(this.end(ended.and_then(Result::err)).map(Ok)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stentor_mvcc::EvictedBytes;
    use stentor_node::{ReadAdmission, Workers};
    use tokio::time::sleep;

    async fn large(reads: &ReadAdmission, bytes: usize) -> AnswerBody {
        AnswerBody::new(Answer::new(vec![7; bytes], Some(reads.admit(bytes as u64).await))).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn answers_are_complete_and_release_their_memory() {
        let reads = ReadAdmission::new(Workers::Tasks, 1 << 30, &EvictedBytes::default());
        let body = large(&reads, 1 << 20).await;
        assert_eq!(reads.in_flight_bytes(), 1 << 20);
        let bytes = body.collect().await.unwrap().to_bytes();
        assert_eq!(bytes.len(), PREFIX_BYTES + (1 << 20));
        assert_eq!(reads.in_flight_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_clients_are_disconnected_but_slow_ones_are_not() {
        let reads = ReadAdmission::new(Workers::Tasks, 1 << 30, &EvictedBytes::default());
        let mut slow = large(&reads, 1 << 20).await;
        let mut stalled = large(&reads, 1 << 20).await;
        for _ in 0..4 {
            assert!(slow.frame().await.unwrap().is_ok());
            sleep(STALL_TIME / 2).await;
        }
        assert!(slow.frame().await.unwrap().is_ok());
        assert_eq!(reads.in_flight_bytes(), 1 << 20);
        assert!(stalled.frame().await.unwrap().is_ok(), "the prefix");
        assert!(stalled.frame().await.unwrap().is_err());
        drop(slow);
        assert_eq!(reads.in_flight_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn responses_of_generated_stubs_hold_their_share_until_they_are_sent() {
        let reads = ReadAdmission::new(Workers::Tasks, 1 << 30, &EvictedBytes::default());
        let framed = [&Prefix::encode(1 << 20)[..], &vec![7; 1 << 20]].concat();
        let mut response = Response::new(Body::from(framed.clone()));
        response.extensions_mut().insert(Arc::new(reads.admit(1 << 20).await));
        let body = hold_share(response).await.into_body();
        assert_eq!(reads.in_flight_bytes(), 1 << 20);
        assert!(body.collect().await.unwrap().to_bytes() == framed);
        assert_eq!(reads.in_flight_bytes(), 0);
    }

    #[test]
    fn answers_above_the_message_limit_are_refused() {
        assert_eq!(frame_length(0).unwrap(), 0);
        assert_eq!(frame_length(MAX_MESSAGE_BYTES as usize).unwrap(), u32::MAX);
        let refused = frame_length(MAX_MESSAGE_BYTES as usize + 1).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
    }

    #[tokio::test]
    async fn slices_in_flight_do_not_hold_the_whole_message() {
        let reads = ReadAdmission::new(Workers::Tasks, 1 << 30, &EvictedBytes::default());
        let mut body = large(&reads, 1 << 20).await;
        body.frame().await.unwrap().unwrap();
        let slice = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert!(slice.len() == SLICE_BYTES && slice.is_unique());
    }
}
