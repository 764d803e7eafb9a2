//! Notes the calls of all services.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::extract::State;
use axum::middleware::Next;
use bytes::Bytes;
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use stentor_dataplane::WatchAudit;
use stentor_grpc::Audit;
use stentor_proto::{EtcdError, KeyRange};
use tonic::Status;

use super::entry::{self, Answer, Entry, Message, Outcome};
use super::{Recorder, audited, entry::Request::Watcher};

const WATCH: &str = "Watch";

/// Middleware that records a call.
pub(super) async fn record(State(recorder): State<Recorder>, mut request: Request<Body>, next: Next) -> Response<Body> {
    let Some(method) = audited(request.uri().path()) else { return next.run(request).await };
    if method.name == WATCH {
        let entry = Entry::new(method, request.extensions(), entry::Request::Unread);
        request.extensions_mut().insert::<Arc<dyn WatchAudit>>(Arc::new(Watchers { recorder, call: entry }));
        return next.run(request).await;
    }
    let message = Arc::<Message>::default();
    let entry = Entry::new(method, request.extensions(), entry::Request::Message(message.clone()));
    let mut call = Call { entry: Some(Box::new(entry)), answer: Answer::default(), recorder };
    let keeps_newest = method.audit == Audit::Refusals;
    let request = request.map(|body| Body::new(RequestBody { body, message, has_message: false, keeps_newest }));
    let response = next.run(request).await;
    if let Some(status) = Status::from_header_map(response.headers()) {
        call.end(status);
        return response;
    }
    response.map(|body| Body::new(ResponseBody { body, call }))
}

/// A call that has not been recorded yet. If it is dropped, for example because the client has left, it is recorded as
/// unanswered.
struct Call {
    /// `None` after the call was recorded.
    entry: Option<Box<Entry>>,
    answer: Answer,
    recorder: Recorder,
}

impl Call {
    /// Processes data of the response. Its first message means that the call has succeeded.
    fn answered(&mut self, data: &[u8]) {
        let Some(entry) = &self.entry else { return };
        // The calls of these methods can be refused later.
        if entry.method.audit != Audit::Refusals {
            self.answer.push(data);
            if self.answer.is_complete() {
                self.finish(Outcome::Answered(self.answer));
            }
        }
    }

    /// Processes the status with which the call ends.
    fn end(&mut self, status: Status) {
        self.finish(match status.code() {
            tonic::Code::Ok => Outcome::Answered(self.answer),
            _ => Outcome::Failed(Box::new(status)),
        });
    }

    fn finish(&mut self, outcome: Outcome) {
        if let Some(mut entry) = self.entry.take() {
            entry.outcome = outcome;
            self.recorder.record(entry);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.finish(Outcome::Unanswered);
    }
}

/// Body of a request, which keeps a message for the log. The connection delivers only whole messages.
struct RequestBody {
    body: Body,
    message: Arc<Message>,
    has_message: bool,
    /// Keeps the newest message instead of the first one.
    keeps_newest: bool,
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && (this.keeps_newest || !std::mem::replace(&mut this.has_message, true))
        {
            this.message.set(data);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Body of a response, from which the result of the call is taken.
struct ResponseBody {
    body: Body,
    call: Call,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && this.call.entry.is_some()
        {
            if let Some(data) = frame.data_ref() {
                this.call.answered(data);
            } else if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
                this.call.end(status);
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Records the watchers of a call.
struct Watchers {
    recorder: Recorder,
    call: Entry,
}

impl WatchAudit for Watchers {
    fn checked(&self, range: &KeyRange, result: &Result<(), EtcdError>) {
        let outcome = match result {
            Ok(()) if !self.recorder.reads => return,
            Ok(()) => Outcome::Answered(Answer::default()),
            Err(refusal) => Outcome::Failed(Box::new((*refusal).into())),
        };
        let Entry { method, user, certificate, remote, .. } = &self.call;
        self.recorder.record(Box::new(Entry {
            time: jiff::Timestamp::now(),
            method,
            user: user.clone(),
            certificate: certificate.clone(),
            remote: *remote,
            request: Watcher(range.clone()),
            outcome,
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;
    use std::time::Duration;

    use axum::Router;
    use axum::middleware::from_fn_with_state;
    use axum::routing::post;
    use futures::FutureExt as _;
    use prometheus_client::metrics::counter::Counter;
    use tower::ServiceExt as _;

    use super::super::queue::Queue;
    use super::*;

    /// Calls a method whose service receives the request but never responds. Returns the entry that is recorded when
    /// the client gives up.
    async fn abandoned(path: &str) -> Option<Box<Entry>> {
        let queue = Arc::new(Queue::new(usize::MAX, Counter::default()));
        let recorder = Recorder { queue: queue.clone(), reads: false };
        let service = |body: Body| async {
            axum::body::to_bytes(body, usize::MAX).await.unwrap();
            pending::<()>().await;
        };
        let router = Router::new().route(path, post(service)).layer(from_fn_with_state(recorder, record));
        let request = Request::post(path).body(Body::from(vec![0, 0, 0, 0, 1, 7])).unwrap();
        assert!(router.oneshot(request).now_or_never().is_none());
        queue.close(Duration::ZERO);
        queue.take()?.entries.pop()
    }

    #[tokio::test]
    async fn a_write_is_recorded_even_if_its_client_leaves() {
        let entry = abandoned("/etcdserverpb.KV/Put").await.unwrap();
        assert!(matches!(entry.outcome, Outcome::Unanswered));
        let entry::Request::Message(message) = &entry.request else { panic!("{entry:?}") };
        assert_eq!(message.messages().collect::<Vec<_>>(), [&[7][..]]);
        assert!(abandoned("/etcdserverpb.KV/Range").await.is_none());
    }
}
