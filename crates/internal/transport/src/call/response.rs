//! Bodies of responses: counts their messages and bytes, charges their memory, and ends them early.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use tokio::time::Sleep;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::Code;

use crate::budget::Charge;
use crate::call::cutter::MessageCutter;
use crate::call::intake::CALL_BYTES;
use crate::call::interceptor::Interruption;
use crate::call::style::WireStyle;
use crate::call::unsent::charged;
use crate::metrics::MeteredCall;
use crate::state::OpenRequest;
use crate::status;
use crate::usage::{Figure, Meter};
use crate::wake_filter::WakeFilter;
use crate::wire::frames::MessageScanner;

/// Memory that is charged for a frame of a stream, apart from its data.
const FRAME_OVERHEAD_BYTES: usize = 512;

/// A frame of this size is usually a part of something longer.
const FULL_FRAME_BYTES: usize = 16 << 10;
const _: () = assert!(FULL_FRAME_BYTES <= crate::wire::frames::MAX_FRAME_BYTES);

/// Memory that is charged after a full frame of a stream, for the rest that its service has prepared.
const PREPARED_BYTES: usize = 48 << 10;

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
            // The shutdown may have begun after the service was last polled. Poll it once more, since it may have final
            // messages to send.
            self.was_polled_since_stop = true;
            cx.waker().wake_by_ref();
        }

        match &mut self.interruption {
            Some(interruption) => interruption.as_mut().poll(cx),
            None => Poll::Pending,
        }
    }
}

/// Optional extension of a streaming response, which tells whether its service is waiting only for new events.
///
/// While memory is short, an idle stream is not polled until its client has read earlier responses. A stream that is
/// pending for another reason is still polled: it may be waiting in a queue, and would block others if it missed its
/// turn.
#[derive(Clone, Debug, Default)]
pub struct Idle(Arc<AtomicBool>);

impl Idle {
    /// Sets whether the stream is idle.
    pub fn set(&self, is_idle: bool) {
        self.0.store(is_idle, Relaxed);
    }
}

/// Determines whether a response waits while memory is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    /// A single response. It waits only in the middle of a message that is sent in slices; its service limits the
    /// memory of the rest.
    Whole,
    /// A response that is produced as the client reads it. It waits while the connection holds too much memory.
    Stream,
    /// A stream that never waits. Either it is urgent, or an HTTP handler reads it, and the handler's response waits
    /// instead.
    Unpaced,
}

/// Cuts a response for a client that gets [`WireStyle::LikeEtcd`].
struct ChargedCutter {
    cutter: MessageCutter,
    /// Charge for the bytes that the cutter holds, and for what the service has prepared after them.
    charge: Charge,
}

impl ChargedCutter {
    fn poll_frame(
        &mut self,
        body: &mut axum::body::Body,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = self.cutter.poll_frame(body, cx);

        // Unlike `ResponseBody::prepared`, this charge doesn't keep the stream from waiting for room. Sending wouldn't
        // free memory here, since small frames take many times the size of their data.
        let mut held_bytes = self.cutter.held_bytes();
        if held_bytes >= FULL_FRAME_BYTES {
            held_bytes += PREPARED_BYTES;
        }
        self.charge.set(held_bytes);
        polled
    }
}

/// Body of a response.
pub(crate) struct ResponseBody {
    /// `None` after the response was ended early.
    body: Option<axum::body::Body>,
    /// `None` if the frames of the service are sent as they are.
    cutter: Option<Box<ChargedCutter>>,
    call: Option<MeteredCall>,
    meter: Meter,
    messages: MessageScanner,
    end_conditions: EndConditions,
    end_filter: WakeFilter,
    pace: Pace,
    idle: Option<Idle>,
    /// True if the service had nothing to send when it was last polled.
    is_pending: bool,
    /// Set while the response waits for room in the memory budget.
    room_wait: Option<BoxFuture<'static, ()>>,
    /// Charge for what the service of a stream has prepared beyond the last frame.
    prepared: Option<Charge>,
    _request: Option<Charge>,
    open: OpenRequest,
}

impl ResponseBody {
    /// Creates a response body. `call` is `None` unless the request is for a known gRPC method.
    pub(crate) fn new(
        body: axum::body::Body,
        call: Option<MeteredCall>,
        end_conditions: EndConditions,
        pace: Pace,
        request: Option<Charge>,
        open: OpenRequest,
    ) -> Self {
        ResponseBody {
            body: Some(body),
            cutter: None,
            call,
            meter: Meter::default(),
            messages: MessageScanner::default(),
            end_conditions,
            end_filter: WakeFilter::default(),
            pace,
            idle: None,
            is_pending: false,
            room_wait: None,
            prepared: None,
            _request: request,
            open,
        }
    }

    /// Lets the response wait while its service is idle, and not only after a frame.
    pub(crate) fn with_idle(self, idle: Option<Idle>) -> Self {
        ResponseBody { idle, ..self }
    }

    /// Sets the style of a gRPC response.
    pub(super) fn with_style(self, style: WireStyle) -> Self {
        let cutter = (style == WireStyle::LikeEtcd).then(|| {
            Box::new(ChargedCutter {
                cutter: MessageCutter::default(),
                charge: self.open.account().for_response(),
            })
        });
        ResponseBody { cutter, ..self }
    }

    /// Returns whether the headers of the response must wait for its first frame.
    pub(crate) fn delays_headers(&self) -> bool {
        self.cutter.is_some()
    }

    /// Counts the bytes of the response, and whatever its service does for them, with `meter`.
    pub(crate) fn with_meter(self, meter: Meter) -> Self {
        // The service has had its chance to name a user, and a stream may last for days.
        meter.attribute(None);
        ResponseBody { meter, ..self }
    }

    /// Ready when the memory budget allows polling the service for another frame.
    fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let account = self.open.account();
        if self.room_wait.is_none() && self.may_wait() && account.must_wait() {
            self.room_wait = Some(account.wait_for_room());
        }

        if let Some(room_wait) = &mut self.room_wait {
            ready!(self.meter.sync_scope(|| room_wait.as_mut().poll(cx)));
            self.room_wait = None;
        }
        Poll::Ready(())
    }

    /// Returns whether the response is at a point where it can wait for memory.
    fn may_wait(&self) -> bool {
        match self.pace {
            Pace::Whole => !self.messages.at_boundary(),
            Pace::Stream => {
                let is_idle = self.idle.as_ref().is_some_and(|idle| idle.0.load(Relaxed));
                let is_busy = self.is_pending && !is_idle;
                // A stream that has prepared data continues, since sending frees that data.
                self.prepared.is_none() && !is_busy
            }
            Pace::Unpaced => false,
        }
    }

    /// Counts a frame for its client, and charges it to the memory budget until it is sent.
    fn charge(&mut self, bytes: Bytes) -> Bytes {
        self.meter.add(Figure::SentBytes, bytes.len() as u64);

        let account = self.open.account();
        if self.pace == Pace::Whole {
            // Also charge the state of the call, which stays in memory until this frame is sent.
            return charged(bytes, CALL_BYTES, account);
        }

        if bytes.len() >= FULL_FRAME_BYTES {
            self.prepared
                .get_or_insert_with(|| account.for_response())
                .set(PREPARED_BYTES);
        } else {
            self.prepared = None;
        }
        charged(bytes, FRAME_OVERHEAD_BYTES, account)
    }

    /// Counts the data of a frame, or records the status in its trailers.
    fn record(&mut self, frame: &mut Frame<Bytes>) {
        let Some(call) = &mut self.call else { return };

        if let Some(data) = frame.data_ref() {
            call.traffic.method.sent_bytes.inc_by(data.len() as u64);
            call.traffic.method.sent.inc_by(self.messages.count(data));
            if let Some(observer) = &mut call.observer {
                observer.response_bytes += data.len() as u64;
            }
        } else if let Some(trailers) = frame.trailers_mut() {
            call.code = status::normalize_code(trailers).unwrap_or(Code::Unknown);
        }
    }

    /// Drops the service's body, and returns the trailers that end the response with this status.
    fn end_early(&mut self, (code, message): (Code, &'static str)) -> Frame<Bytes> {
        self.body = None;
        self.cutter = None;
        self.room_wait = None;
        if let Some(call) = &mut self.call {
            call.code = code;
        }

        let mut trailers = HeaderMap::with_capacity(2);
        status::write(&mut trailers, code, message);
        Frame::trailers(trailers)
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        if this.open.account().is_closed() {
            // Fail now, so that no more memory is used before the connection's task ends.
            return Poll::Ready(Some(Err(axum::Error::new(
                "the connection is being closed",
            ))));
        }

        let has_room = this.body.is_none() || this.poll_room(cx).is_ready();
        let Some(body) = &mut this.body else {
            return Poll::Ready(None);
        };
        let polled = if has_room {
            this.meter.sync_scope(|| match &mut this.cutter {
                Some(cutter) => cutter.poll_frame(body, cx),
                None => Pin::new(body).poll_frame(cx),
            })
        } else {
            Poll::Pending
        };
        this.is_pending = polled.is_pending();

        let Poll::Ready(frame) = polled else {
            this.prepared = None;
            // Only a response that has nothing to send now is ended early, so that ready messages are not lost.
            let end = ready!(this.end_filter.poll(cx, |cx| this.end_conditions.poll(cx)));
            return Poll::Ready(Some(Ok(this.end_early(end))));
        };

        Poll::Ready(match frame {
            Some(Ok(mut frame)) => {
                this.record(&mut frame);
                Some(Ok(frame.map_data(|bytes| this.charge(bytes))))
            }
            Some(Err(error)) => {
                if let Some(call) = &mut this.call {
                    call.code = Code::Internal;
                }
                Some(Err(error))
            }
            None => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
            && self
                .cutter
                .as_ref()
                .is_none_or(|held| held.cutter.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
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
        let ends = EndConditions {
            stop: Some(Box::pin(stop.clone().cancelled_owned())),
            ..EndConditions::default()
        };
        let body = axum::body::Body::new(Last {
            stop,
            has_said: false,
        });
        let open = OpenRequest::new(&Arc::new(ConnectionState::default()));
        let mut body = ResponseBody::new(body, None, ends, Pace::Stream, None, open);

        let last = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(last.remaining(), 4);
        assert!(body.frame().await.unwrap().unwrap().is_trailers());
        assert!(body.frame().now_or_never().unwrap().is_none());
    }
}
