//! Writes a response to its stream.

use std::error::Error;
use std::future::poll_fn;
use std::iter::successors;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::SystemTime;

use bytes::Bytes;
use futures::future::BoxFuture;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::header::{CONNECTION, CONTENT_LENGTH, DATE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderValue, Response};
use http_body::{Body as _, Frame};

use crate::call::response::ResponseBody;
use crate::call::service::{Served, has_grpc_content};

/// Sends the response that `serving` returns. Drops the call as soon as the client resets its stream.
pub(super) async fn send(
    serving: BoxFuture<'static, Served>,
    responder: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let Some(mut sender) = send_head(serving, responder).await? else {
        return Ok(());
    };
    sender.run().await
}

/// Sends the status and the headers. Returns `None` if there is no body.
async fn send_head(
    serving: BoxFuture<'static, Served>,
    mut responder: SendResponse<Bytes>,
) -> Result<Option<BodySender>, h2::Error> {
    let Ok(response) = tokio::select! {
        biased;
        served = serving => served,
        reset = poll_fn(|cx| responder.poll_reset(cx)) => return Err(reset?.into()),
    };

    let (mut head, body) = response.into_parts();
    if !has_grpc_content(&head.headers) {
        complete_headers(&mut head.headers, &body);
    }

    let is_end = body.is_end_stream();
    let stream = responder.send_response(Response::from_parts(head, ()), is_end)?;
    Ok((!is_end).then_some(BodySender { body, stream }))
}

/// Adds the headers that HTTP handlers leave to the server, and removes those that only HTTP/1.1
/// allows (RFC 9113, section 8.2.2).
fn complete_headers(headers: &mut HeaderMap, body: &ResponseBody) {
    for name in [CONNECTION, TRANSFER_ENCODING, UPGRADE] {
        headers.remove(name);
    }

    if let Some(length @ 1..) = body.size_hint().exact() {
        headers.insert(CONTENT_LENGTH, length.into());
    }
    if let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())) {
        headers.insert(DATE, now);
    }
}

/// Sends a body as fast as its client reads.
struct BodySender {
    body: ResponseBody,
    stream: SendStream<Bytes>,
}

impl BodySender {
    async fn run(&mut self) -> Result<(), h2::Error> {
        loop {
            let data = match poll_fn(|cx| self.poll_frame(cx)).await? {
                Some(frame) => match frame.into_trailers() {
                    Ok(trailers) => return self.stream.send_trailers(trailers),
                    Err(frame) => frame.into_data().unwrap_or_default(),
                },
                None => return self.stream.send_data(Bytes::new(), true),
            };

            if !data.is_empty() {
                self.wait_for_room().await?;
            }
            if self.body.is_end_stream() {
                return self.stream.send_data(data, true);
            }
            self.stream.send_data(data, false)?;
        }
    }

    /// Returns the next frame of the body, or `None` at its end. Resets the stream if the body fails.
    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            let reason = ready!(self.stream.poll_reset(cx))?;
            return Poll::Ready(Err(reason.into()));
        };

        match frame.transpose() {
            Ok(frame) => Poll::Ready(Ok(frame)),
            Err(error) => {
                tracing::debug!(%error, "response failed");
                let reason = reason_of(&error);
                self.stream.send_reset(reason);
                Poll::Ready(Err(reason.into()))
            }
        }
    }

    /// Waits until the client has room for all earlier data and one more byte. h2 would buffer any amount.
    async fn wait_for_room(&mut self) -> Result<(), h2::Error> {
        self.stop_awaiting_reset()?;
        self.stream.reserve_capacity(1);
        while self.stream.capacity() == 0 {
            let capacity = poll_fn(|cx| self.stream.poll_capacity(cx)).await;
            capacity.ok_or(Reason::STREAM_CLOSED)??;
        }
        Ok(())
    }

    /// Unregisters the waker from `poll_reset`, by replacing it with a no-op. h2 also calls that waker whenever it
    /// grants capacity, so each event would cost a second poll of the whole call.
    fn stop_awaiting_reset(&mut self) -> Result<(), h2::Error> {
        let no_task = &mut Context::from_waker(Waker::noop());
        match self.stream.poll_reset(no_task)? {
            Poll::Ready(reason) => Err(reason.into()),
            Poll::Pending => Ok(()),
        }
    }
}

/// Returns the reason for the reset after a body has failed. A service can choose it with an error of h2.
fn reason_of(error: &(dyn Error + 'static)) -> Reason {
    successors(Some(error), |&error| error.source())
        .find_map(|error| error.downcast_ref::<h2::Error>()?.reason())
        .unwrap_or(Reason::INTERNAL_ERROR)
}
