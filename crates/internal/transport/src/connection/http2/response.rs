//! Writes a response to its stream.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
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
    let Some((mut body, mut stream)) = send_head(serving, responder).await? else {
        return Ok(());
    };

    loop {
        let data = match poll_fn(|cx| poll_frame(&mut body, &mut stream, cx)).await? {
            Some(frame) => match frame.into_trailers() {
                Ok(trailers) => return stream.send_trailers(trailers),
                Err(frame) => frame.into_data().unwrap_or_default(),
            },
            None => return stream.send_data(Bytes::new(), true),
        };

        // h2 would buffer any amount. Room for one byte shows that the client keeps up.
        if !data.is_empty() {
            stream.reserve_capacity(1);
            poll_fn(|cx| poll_room(&mut stream, cx)).await?;
        }
        if body.is_end_stream() {
            return stream.send_data(data, true);
        }
        stream.send_data(data, false)?;
    }
}

/// Sends the status and the headers. Returns the body and its stream, if there is a body.
async fn send_head(
    serving: BoxFuture<'static, Served>,
    mut responder: SendResponse<Bytes>,
) -> Result<Option<(ResponseBody, SendStream<Bytes>)>, h2::Error> {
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
    Ok((!is_end).then_some((body, stream)))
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

/// Returns the next frame of the body, or `None` at its end. Resets the stream if the body fails.
fn poll_frame(
    body: &mut ResponseBody,
    stream: &mut SendStream<Bytes>,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
    match Pin::new(body).poll_frame(cx).map(Option::transpose) {
        Poll::Ready(Ok(frame)) => Poll::Ready(Ok(frame)),
        Poll::Ready(Err(error)) => {
            tracing::debug!(%error, "response failed");
            stream.send_reset(Reason::INTERNAL_ERROR);
            Poll::Ready(Err(Reason::INTERNAL_ERROR.into()))
        }
        Poll::Pending => stream.poll_reset(cx).map(|reset| Err(reset?.into())),
    }
}

/// Ready when the stream may send data.
fn poll_room(stream: &mut SendStream<Bytes>, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
    while stream.capacity() == 0 {
        ready!(stream.poll_capacity(cx)?).ok_or(Reason::STREAM_CLOSED)?;
    }
    Poll::Ready(Ok(()))
}
