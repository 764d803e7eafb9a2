//! Serves calls without the generated stub, with which a large list would be in memory three times.

use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost::Message;
use stentor_proto::grpc::framing;
use stentor_state::Caller;
use stentor_transport::{MemoryAccount, body_error_status};
use tonic::{Code, Status};

use super::caller;
use super::response::Slices;

/// Serves one call of a method with one request.
pub(crate) async fn serve<M: Message + Default>(
    mut request: Request<Body>,
    handle: impl AsyncFnOnce(Caller, MemoryAccount, M) -> Result<Slices, Status>,
) -> Response<Body> {
    let caller = caller(request.extensions());
    let account = request.extensions_mut().remove().unwrap_or_default();

    let slices = async { handle(caller, account, read_message(request.into_body()).await?).await };
    respond(slices.await.map(|slices| StreamBody::new(frames(slices))))
}

/// Converts slices to the frames of a response body, followed by the status of the call.
fn frames(slices: Slices) -> impl Stream<Item = Result<Frame<Bytes>, h2::Error>> {
    stream::unfold(Some(slices), async |slices| {
        let mut slices = slices?;
        let last_frame = match slices.next().await {
            Some(Ok(slice)) => return Some((Ok(Frame::data(slice)), Some(slices))),
            // Reset the HTTP/2 stream. Clients ignore trailers in the middle of a message, but they report this reset
            // as `ResourceExhausted`.
            Some(Err(status)) if status.code() == Code::ResourceExhausted => {
                Err(h2::Reason::ENHANCE_YOUR_CALM.into())
            }
            Some(Err(status)) => Ok(trailers(Some(status))),
            None => Ok(trailers(None)),
        };
        Some((last_frame, None))
    })
    .fuse()
}

/// Returns the response of a call that was accepted or refused.
pub(crate) fn respond(
    body: Result<impl http_body::Body<Data = Bytes, Error = h2::Error> + Send + 'static, Status>,
) -> Response<Body> {
    match body {
        Ok(body) => {
            let mut response = Response::new(Body::new(body));
            let headers = response.headers_mut();
            headers.insert(
                http::header::CONTENT_TYPE,
                HeaderValue::from_static("application/grpc"),
            );
            response
        }
        Err(status) => status.into_http(),
    }
}

/// Decodes the message of a request, which the transport has received, checked and decompressed.
async fn read_message<M: Message + Default>(mut body: Body) -> Result<M, Status> {
    let mut framed = Bytes::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| body_error_status(error.into()))?;
        if let Ok(data) = frame.into_data() {
            framed = data;
        }
    }
    take_message(&mut framed)
}

/// Removes the first of some framed messages, and decodes it.
pub(crate) fn take_message<M: Message + Default>(messages: &mut Bytes) -> Result<M, Status> {
    let framed = framing::split_first(messages)
        .ok_or_else(|| Status::internal("the request has no message"))?;
    M::decode(framing::unframe(framed))
        .map_err(|e| Status::internal(format!("the request can't be read: {e}")))
}

/// Returns the frame that ends a call, with an error or successfully.
pub(crate) fn trailers(status: Option<Status>) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    match status {
        None => {
            trailers.insert(
                const { HeaderName::from_static("grpc-status") },
                HeaderValue::from_static("0"),
            );
        }
        // This can't fail, since all statuses of the server are valid headers.
        Some(status) => drop(status.add_header(&mut trailers)),
    }
    Frame::trailers(trailers)
}
