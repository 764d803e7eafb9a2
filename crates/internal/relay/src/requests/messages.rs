//! Reads the messages of calls that pass through, and rebuilds their bodies.

use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use prost::Message;
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::ResponseHeader;
use stentor_proto::grpc::framing::{self, PREFIX_BYTES};
use tonic::{Code, Status};

/// Tag of field 1, the header of every response.
const HEADER_TAG: u8 = 1 << 3 | 2;

/// An item of a body.
pub(super) type Received = Result<Frame<Bytes>, axum::Error>;

/// Decodes a message with its prefix. `None` if it is invalid.
pub(super) fn decode<M: Message + Default>(framed: &Bytes) -> Option<M> {
    M::decode(framing::unframe(framed.clone())).ok()
}

/// Decodes a framed message and encodes it again. That drops unknown fields, which could make it arbitrarily large.
/// `None` if it is invalid.
pub(super) fn reencode<M: Message + Default>(framed: &Bytes) -> Option<Bytes> {
    encode(&decode::<M>(framed)?)
}

/// Encodes a message with its prefix. `None` if it is too large for gRPC.
fn encode(message: &impl Message) -> Option<Bytes> {
    let mut framed = Vec::new();
    framing::append(&mut framed, |to| message.encode(to)).ok()?;
    Some(framed.into())
}

/// Returns a successful response with one small message.
pub(super) fn respond(message: &impl Message) -> Response<Body> {
    let data = encode(message).map(Frame::data);
    let frames = data.into_iter().chain([trailers(&Status::ok(""))]);
    response(stream::iter(frames.map(Ok)))
}

/// Returns a response whose status is the last of these frames.
pub(super) fn response(frames: impl Stream<Item = Received> + Send + 'static) -> Response<Body> {
    let mut response = Response::new(body(frames));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// Returns the revision in the header of a response. `response` needn't be complete after the header.
pub(super) fn header_revision(response: &[u8]) -> Option<Revision> {
    let rest = response.get(PREFIX_BYTES..)?.strip_prefix(&[HEADER_TAG])?;
    let header = ResponseHeader::decode_length_delimited(rest).ok()?;
    Revision::new(header.revision)
}

pub(super) fn body(frames: impl Stream<Item = Received> + Send + 'static) -> Body {
    Body::new(StreamBody::new(frames))
}

/// Returns the frame that ends a call with `status`.
pub(super) fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    // Only the text of the status can fail to encode, and its code is written first.
    let _ = status.add_header(&mut trailers);
    Frame::trailers(trailers)
}

/// Passes the first frame of a response to `look`, and puts it back. Returns `None` if the headers have already ended
/// the call.
pub(super) async fn peek<T>(
    response: &mut Response<Body>,
    look: fn(&Frame<Bytes>) -> Option<T>,
) -> Option<T> {
    if Status::from_header_map(response.headers()).is_some() {
        return None;
    }

    let mut rest = std::mem::take(response.body_mut());
    let first = rest.frame().await;
    let seen = match &first {
        Some(Ok(frame)) => look(frame),
        _ => None,
    };

    *response.body_mut() = body(stream::iter(first).chain(BodyStream::new(rest)));
    seen
}

/// Returns the status code of a response, which is `Ok` if it has a message. With TLS, etcd sends an error after the
/// headers instead of in them.
pub(super) async fn code(response: &mut Response<Body>) -> Code {
    let in_trailers = peek(response, |frame| {
        Status::from_header_map(frame.trailers_ref()?)
    })
    .await;
    let status = in_trailers.or(Status::from_header_map(response.headers()));
    status.map_or(Code::Ok, |status| status.code())
}

/// Calls `look` with each data frame of a response as it passes through.
pub(super) fn inspect(
    response: Response<Body>,
    look: impl Fn(&Bytes) + Send + 'static,
) -> Response<Body> {
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            if let Some(data) = frame.data_ref() {
                look(data);
            }
            frame
        }))
    })
}

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::PutResponse;
    use stentor_proto::mvccpb::KeyValue;

    use super::*;

    fn response() -> PutResponse {
        let header = ResponseHeader {
            cluster_id: u64::MAX,
            member_id: u64::MAX,
            revision: 7,
            raft_term: u64::MAX,
            epoch: 0,
        };
        let pair = KeyValue {
            value: vec![1; 300].into(),
            ..KeyValue::default()
        };
        PutResponse {
            header: Some(header),
            prev_kv: Some(pair),
        }
    }

    #[test]
    fn a_framed_message_is_decoded() {
        assert_eq!(decode(&encode(&response()).unwrap()), Some(response()));
    }

    #[test]
    fn the_revision_is_read_from_the_start_of_a_response() {
        let bytes = encode(&response()).unwrap();
        assert_eq!(header_revision(&bytes), Revision::new(7));
        assert_eq!(header_revision(&bytes[..60]), Revision::new(7));
        assert_eq!(header_revision(&bytes[..20]), None);
        assert_eq!(
            header_revision(&encode(&PutResponse::default()).unwrap()),
            None
        );
    }
}
