//! Request and response bodies: counts messages and bytes, and enforces time limits.

use std::error::Error;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::Sleep;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Code, Status};

use crate::call::interceptor::Interruption;
use crate::call::messages::Messages;
use crate::call::status;
use crate::call::unsent::UnsentBytes;
use crate::metrics::{Call, MethodMetrics};
use crate::state::OpenStream;
use crate::wire::frames::MessageScanner;

/// Maximum time to receive the body of a unary request, or one message of a stream from its first to its last byte. The
/// largest message that can be configured takes 20 s at 100 kB/s.
const MESSAGE_TIME: Duration = Duration::from_secs(60);

/// Counters for the received part of a gRPC request.
#[derive(Debug)]
pub(crate) struct Received {
    pub(crate) method: Arc<MethodMetrics>,
    pub(crate) bytes: Counter,
    pub(crate) client_left: Arc<AtomicBool>,
}

/// Body of a request, which comes from a connection or from this process.
#[derive(Debug)]
pub(crate) struct RequestBody<B = Incoming> {
    body: B,
    grpc: Option<Received>,
    /// Assembles messages, so that the service receives only complete ones.
    messages: Option<Messages>,
    is_stream: bool,
    /// Deadline for the body, or for the current message of a stream. Set when the connection first waits for data.
    due: Option<Pin<Box<Sleep>>>,
}

impl<B> RequestBody<B> {
    /// Creates the body of a plain HTTP request.
    pub(crate) fn http(body: B) -> Self {
        RequestBody { body, grpc: None, messages: None, is_stream: false, due: None }
    }

    /// Creates the body of a gRPC request. Without `messages`, the service receives data in pieces of any size. A
    /// stream has no time limit.
    pub(crate) fn grpc(body: B, grpc: Option<Received>, messages: Option<Messages>, is_stream: bool) -> Self {
        RequestBody { body, grpc, messages, is_stream, due: None }
    }

    /// Ready with an error after the deadline.
    fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        if self.is_stream && !self.messages.as_ref().is_some_and(Messages::is_unfinished) {
            return Poll::Pending;
        }
        let due = self.due.get_or_insert_with(|| Box::pin(tokio::time::sleep(MESSAGE_TIME)));
        ready!(due.as_mut().poll(cx));
        Poll::Ready(Status::deadline_exceeded("timed out waiting for the request body"))
    }

    /// Processes received data, and returns the part that the service can receive now.
    fn take_data(&mut self, data: Bytes) -> Result<Bytes, Status> {
        if let Some(received) = &self.grpc {
            received.bytes.inc_by(data.len() as u64);
        }
        let Some(messages) = &mut self.messages else { return Ok(data) };
        let complete = messages.push(data)?;
        if complete.count > 0 && self.is_stream {
            self.due = None;
        }
        if let Some(received) = &self.grpc {
            received.method.received.inc_by(complete.count);
        }
        Ok(complete.bytes)
    }

    /// Returns whether the client ended the request in the middle of a message. Returns true only once.
    fn is_cut(&mut self) -> bool {
        self.messages.take().is_some_and(|messages| messages.is_unfinished())
    }
}

impl<B> Body for RequestBody<B>
where
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin,
{
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        loop {
            let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
                return this.poll_due(cx).map(|late| Some(Err(late.into())));
            };
            let frame = match frame {
                Some(Ok(frame)) => frame,
                Some(Err(error)) => {
                    if let Some(received) = &this.grpc {
                        received.client_left.store(true, Relaxed);
                    }
                    return Poll::Ready(Some(Err(error.into())));
                }
                None if this.is_cut() => {
                    let cut = Status::internal("the request ends within a message");
                    return Poll::Ready(Some(Err(cut.into())));
                }
                None => return Poll::Ready(None),
            };
            match frame.into_data() {
                Ok(data) => match this.take_data(data) {
                    Ok(data) if data.is_empty() => {}
                    data => return Poll::Ready(Some(data.map(Frame::data).map_err(Into::into))),
                },
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream() && !self.messages.as_ref().is_some_and(Messages::is_unfinished)
    }

    fn size_hint(&self) -> SizeHint {
        // The client's size hint is wrong for compressed bodies.
        if self.messages.is_some() { SizeHint::default() } else { self.body.size_hint() }
    }
}

/// Conditions that end a response before the service does.
#[derive(Default)]
pub(crate) struct EndConditions {
    /// The client's deadline.
    pub(crate) deadline: Option<Pin<Box<Sleep>>>,
    /// Shutdown of the server, for response streams without an end of their own.
    pub(crate) stop: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// True if the service was polled since the shutdown began.
    pub(crate) was_polled_since_stop: bool,
    /// Set by the [`Interceptor`](crate::Interceptor).
    pub(crate) interruption: Option<Interruption>,
}

impl fmt::Debug for EndConditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EndConditions").finish_non_exhaustive()
    }
}

impl EndConditions {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(Code, &'static str)> {
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(status::DEADLINE);
        }
        if let Some(stop) = &mut self.stop
            && stop.as_mut().poll(cx).is_ready()
        {
            if self.was_polled_since_stop {
                return Poll::Ready(status::STOPPED);
            }
            // The shutdown may have begun after the service was last polled. Polls it again, since it may have more to
            // send.
            self.was_polled_since_stop = true;
            cx.waker().wake_by_ref();
        }
        match &mut self.interruption {
            Some(interruption) => interruption.as_mut().poll(cx),
            None => Poll::Pending,
        }
    }
}

/// Body of a response.
#[derive(Debug)]
pub(crate) struct ResponseBody {
    /// `None` after the response was ended early.
    body: Option<axum::body::Body>,
    grpc: Option<(Call, Counter)>,
    messages: MessageScanner,
    ends: EndConditions,
    /// Bytes buffered by the HTTP/2 library, for all responses together.
    unsent: Gauge,
    _open: OpenStream,
}

impl ResponseBody {
    /// Creates a response body. For gRPC, `grpc` has the call and the counter of sent bytes.
    pub(crate) fn new(
        body: axum::body::Body,
        grpc: Option<(Call, Counter)>,
        ends: EndConditions,
        unsent: &Gauge,
        open: OpenStream,
    ) -> Self {
        let (messages, unsent) = (MessageScanner::default(), unsent.clone());
        ResponseBody { body: Some(body), grpc, messages, ends, unsent, _open: open }
    }

    fn note(&mut self, frame: &mut Frame<Bytes>) {
        let Some((call, bytes)) = &mut self.grpc else { return };
        if let Some(data) = frame.data_ref() {
            bytes.inc_by(data.len() as u64);
            call.method().sent.inc_by(self.messages.count(data));
        } else if let Some(trailers) = frame.trailers_mut() {
            call.set_code(status::settle(trailers).unwrap_or(Code::Unknown));
        }
    }

    fn cut(&mut self, (code, message): (Code, &'static str)) -> Frame<UnsentBytes> {
        self.body = None;
        if let Some((call, _)) = &mut self.grpc {
            call.set_code(code);
        }
        let mut trailers = HeaderMap::with_capacity(2);
        status::write(&mut trailers, code, message);
        Frame::trailers(trailers)
    }
}

impl Body for ResponseBody {
    type Data = UnsentBytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<UnsentBytes>, axum::Error>>> {
        let this = self.get_mut();
        let Some(body) = &mut this.body else { return Poll::Ready(None) };
        let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) else {
            let end = ready!(this.ends.poll(cx));
            return Poll::Ready(Some(Ok(this.cut(end))));
        };
        Poll::Ready(match frame {
            Some(Ok(mut frame)) => {
                this.note(&mut frame);
                Some(Ok(frame.map_data(|bytes| UnsentBytes::new(bytes, &this.unsent))))
            }
            Some(Err(error)) => {
                if let Some((call, _)) = &mut this.grpc {
                    call.set_code(Code::Internal);
                }
                Some(Err(error))
            }
            None => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;
    use futures::FutureExt as _;
    use http_body_util::BodyExt as _;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::state::ConnectionState;

    /// Response body that has a last message after the shutdown, which begins while the body is polled.
    struct Last {
        stop: CancellationToken,
        has_said: bool,
    }

    impl Body for Last {
        type Data = Bytes;
        type Error = std::convert::Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
            if !self.stop.is_cancelled() {
                self.stop.cancel();
                return Poll::Pending;
            }
            if std::mem::replace(&mut self.has_said, true) {
                return Poll::Pending;
            }
            Poll::Ready(Some(Ok(Frame::data("last".into()))))
        }
    }

    #[tokio::test]
    async fn a_service_is_polled_once_more_at_shutdown() {
        let stop = CancellationToken::new();
        let ends = EndConditions { stop: Some(Box::pin(stop.clone().cancelled_owned())), ..EndConditions::default() };
        let body = axum::body::Body::new(Last { stop, has_said: false });
        let open = OpenStream::new(&Arc::new(ConnectionState::default()));
        let mut body = ResponseBody::new(body, None, ends, &Gauge::default(), open);
        let last = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(last.remaining(), 4);
        assert!(body.frame().await.unwrap().unwrap().is_trailers());
        assert!(body.frame().now_or_never().unwrap().is_none());
    }
}
