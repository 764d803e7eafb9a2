//! Parses the requests of a call from the body, which may arrive in pieces of any size.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body::Body as _;
use parking_lot::Mutex;
use prost::Message;
use stentor_grpc::framing::{self, Prefix};
use stentor_proto::etcdserverpb::WatchRequest;
use stentor_transport::{interrupted, message_too_large};
use tonic::Status;

/// Reads requests. Holds no memory between requests, except for the body.
pub(super) struct Requests {
    /// Body of the call, or `None` after the client has half-closed the stream.
    body: Option<Body>,
    /// Received bytes that have not been parsed.
    rest: Bytes,
    limit: usize,
    waker: Arc<BodyWaker>,
}

/// Records whether the body has new data, so that it need not be polled for each event that is sent: polling takes a
/// lock of the whole connection.
struct BodyWaker(Mutex<WakeState>);

struct WakeState {
    was_woken: bool,
    /// Task to wake.
    task: Option<Waker>,
}

impl BodyWaker {
    /// Returns whether it was triggered since the last call. If not, the current task is woken when it is.
    fn was_woken(&self, cx: &Context<'_>) -> bool {
        let mut state = self.0.lock();
        if state.task.as_ref().is_none_or(|task| !task.will_wake(cx.waker())) {
            state.task = Some(cx.waker().clone());
        }
        std::mem::take(&mut state.was_woken)
    }
}

impl Wake for BodyWaker {
    fn wake(self: Arc<Self>) {
        let mut state = self.0.lock();
        state.was_woken = true;
        let task = state.task.take();
        drop(state);
        if let Some(task) = task {
            task.wake();
        }
    }
}

impl Requests {
    /// Reads the requests of `body`, each of at most `limit` bytes.
    pub(super) fn new(body: Body, limit: usize) -> Requests {
        let waker = Arc::new(BodyWaker(Mutex::new(WakeState { was_woken: true, task: None })));
        Requests { body: Some(body), rest: Bytes::new(), limit, waker }
    }

    /// Returns the next request, or `None` after the client has half-closed the stream.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<WatchRequest, Status>>> {
        loop {
            match self.take_message() {
                Ok(Some(message)) => {
                    let request = WatchRequest::decode(message);
                    return Poll::Ready(Some(
                        request.map_err(|e| Status::internal(format!("the request can't be read: {e}"))),
                    ));
                }
                Err(status) => return Poll::Ready(Some(Err(status))),
                Ok(None) => {}
            }
            let Some(body) = &mut self.body else { return Poll::Ready(None) };
            if !self.waker.was_woken(cx) {
                return Poll::Pending;
            }
            let waker = Waker::from(self.waker.clone());
            let frame = ready!(Pin::new(body).poll_frame(&mut Context::from_waker(&waker)));
            // The body may have more than one frame, so it is polled again.
            self.waker.0.lock().was_woken = true;
            match frame {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.append(data);
                    }
                }
                Some(Err(error)) => {
                    self.body = None;
                    return Poll::Ready(Some(Err(interrupted(error.into()))));
                }
                None => {
                    self.body = None;
                    if !self.rest.is_empty() {
                        self.rest = Bytes::new();
                        let cut = Status::internal("the last request is incomplete");
                        return Poll::Ready(Some(Err(cut)));
                    }
                }
            }
        }
    }

    fn append(&mut self, data: Bytes) {
        if self.rest.is_empty() {
            self.rest = data;
        } else {
            let mut joined = BytesMut::from(std::mem::take(&mut self.rest));
            joined.extend_from_slice(&data);
            self.rest = joined.freeze();
        }
    }

    /// Returns the next message if it has arrived completely. A message that is too long is refused based on its
    /// prefix.
    fn take_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(prefix) = Prefix::read(&self.rest) else { return Ok(None) };
        if prefix.flag != 0 {
            return Err(Status::unimplemented("grpc: compressed messages are not supported"));
        }
        if prefix.length > self.limit {
            return Err(message_too_large(prefix.length, self.limit));
        }
        let message = framing::split_first(&mut self.rest).map(framing::unframe);
        if self.rest.is_empty() {
            // An empty slice would still keep the received buffer in memory.
            self.rest = Bytes::new();
        }
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use stentor_proto::etcdserverpb::watch_request::RequestUnion;
    use stentor_proto::etcdserverpb::{WatchCancelRequest, WatchProgressRequest};

    use super::*;

    fn framed(request: &WatchRequest) -> Vec<u8> {
        let message = request.encode_to_vec();
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
    }

    fn requests() -> Vec<WatchRequest> {
        let cancel = |watch_id| RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
        let unions = [
            Some(cancel(5)),
            None,
            Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
            Some(cancel(i64::MIN)),
            Some(cancel(0)),
        ];
        unions.into_iter().map(|request_union| WatchRequest { request_union }).collect()
    }

    async fn read(pieces: Vec<Vec<u8>>, limit: usize) -> Vec<Result<WatchRequest, Status>> {
        let frames = pieces.into_iter().map(|piece| Ok::<_, std::io::Error>(Frame::data(Bytes::from(piece))));
        let mut requests = Requests::new(Body::new(StreamBody::new(stream::iter(frames))), limit);
        let all = stream::poll_fn(move |cx| requests.poll_next(cx)).take(100);
        // A call ends with its first error.
        let mut ended = false;
        all.take_while(|request| {
            let goes_on = !ended;
            ended |= request.is_err();
            std::future::ready(goes_on)
        })
        .collect()
        .await
    }

    #[tokio::test]
    async fn requests_are_parsed_for_any_packet_boundaries() {
        let bytes: Vec<u8> = requests().iter().flat_map(framed).collect();
        for size in 1..=bytes.len() {
            let read = read(bytes.chunks(size).map(<[u8]>::to_vec).collect(), 100).await;
            let read: Vec<WatchRequest> = read.into_iter().map(Result::unwrap).collect();
            assert_eq!(read, requests(), "in pieces of {size}");
        }
    }

    #[tokio::test]
    async fn invalid_requests_end_the_call_with_an_error() {
        let good = framed(&requests()[0]);
        let cases = [
            (vec![1, 0, 0, 0, 0], tonic::Code::Unimplemented, "compressed"),
            (vec![0, 0, 0, 0, 101], tonic::Code::ResourceExhausted, "larger than max (101 vs. 100)"),
            (vec![0, 0, 0, 0, 3, 1], tonic::Code::Internal, "incomplete"),
            (vec![0, 0, 0, 0, 1, 0xff], tonic::Code::Internal, "can't be read"),
        ];
        for (bad, code, text) in cases {
            let read = read(vec![good.clone(), bad], 100).await;
            assert!(read.len() == 2 && read[0].is_ok(), "{read:?}");
            let status = read[1].as_ref().unwrap_err();
            assert!(status.code() == code && status.message().contains(text), "{status:?}");
        }
    }

    #[derive(Default)]
    struct Woken(std::sync::atomic::AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        }
    }

    #[test]
    fn an_idle_request_body_is_polled_only_after_a_wakeup() {
        // Number of polls, and the waker to use.
        let asked = Arc::<Mutex<(usize, Option<Waker>)>>::default();
        let silent = stream::poll_fn({
            let asked = asked.clone();
            move |cx| {
                let mut asked = asked.lock();
                *asked = (asked.0 + 1, Some(cx.waker().clone()));
                Poll::<Option<std::io::Result<Frame<Bytes>>>>::Pending
            }
        });
        let mut requests = Requests::new(Body::new(StreamBody::new(silent)), 100);
        let woken = Arc::<Woken>::default();
        let waker = Waker::from(woken.clone());
        for round in 1..=3 {
            for _ in 0..5 {
                assert!(requests.poll_next(&mut Context::from_waker(&waker)).is_pending());
                assert_eq!(asked.lock().0, round);
            }
            let waker = asked.lock().1.take().unwrap();
            waker.wake();
            assert_eq!(woken.0.load(std::sync::atomic::Ordering::SeqCst), round);
        }
    }

    #[tokio::test]
    async fn no_buffer_is_held_between_requests() {
        let bytes: Vec<u8> = requests().iter().flat_map(framed).collect();
        let frame = stream::iter([Ok::<_, std::io::Error>(Frame::data(Bytes::from(bytes)))]);
        let body = Body::new(StreamBody::new(frame.chain(stream::pending())));
        let mut read = Requests::new(body, 100);
        for expected in requests() {
            let got = std::future::poll_fn(|cx| read.poll_next(cx)).await;
            assert_eq!(got.unwrap().unwrap(), expected);
        }
        assert!(std::future::poll_fn(|cx| Poll::Ready(read.poll_next(cx).is_pending())).await);
        assert!(read.rest.is_empty());
    }
}
