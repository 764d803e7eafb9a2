//! Reads the framed messages of calls that pass through.

use bytes::Bytes;
use prost::Message;
use stentor_grpc::framing::{self, PREFIX_BYTES};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::ResponseHeader;

/// Tag of field 1, the header of every response.
const HEADER_TAG: u8 = 1 << 3 | 2;

/// Decodes a message with its prefix. `None` if it is invalid.
pub(super) fn decode<M: Message + Default>(framed: &Bytes) -> Option<M> {
    M::decode(framing::unframe(framed.clone())).ok()
}

/// Returns a framed message without unknown fields, which could make it as large as any request. `None` if it is invalid.
pub(super) fn plain<M: Message + Default>(framed: &Bytes) -> Option<Bytes> {
    let message = decode::<M>(framed)?;
    let mut plain = Vec::new();
    framing::append(&mut plain, |to| message.encode(to)).ok()?;
    Some(plain.into())
}

/// Returns the revision in the header of a response. `response` needn't be complete after the header.
pub(super) fn header_revision(response: &[u8]) -> Option<Revision> {
    let rest = response.get(PREFIX_BYTES..)?.strip_prefix(&[HEADER_TAG])?;
    Revision::new(ResponseHeader::decode_length_delimited(rest).ok()?.revision)
}

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::PutResponse;
    use stentor_proto::mvccpb::KeyValue;

    use super::*;

    fn encode(message: &impl Message) -> Bytes {
        let message = message.encode_to_vec();
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()
    }

    fn response() -> PutResponse {
        let header = ResponseHeader { cluster_id: u64::MAX, member_id: u64::MAX, revision: 7, raft_term: u64::MAX };
        let pair = KeyValue { value: vec![1; 300].into(), ..KeyValue::default() };
        PutResponse { header: Some(header), prev_kv: Some(pair) }
    }

    #[test]
    fn a_framed_message_is_decoded() {
        assert_eq!(decode(&encode(&response())), Some(response()));
    }

    #[test]
    fn the_revision_is_read_from_the_start_of_a_response() {
        let bytes = encode(&response());
        assert_eq!(header_revision(&bytes), Revision::new(7));
        assert_eq!(header_revision(&bytes[..60]), Revision::new(7));
        assert_eq!(header_revision(&bytes[..20]), None);
        assert_eq!(header_revision(&encode(&PutResponse::default())), None);
    }
}
