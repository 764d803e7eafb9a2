//! Messages of gRPC calls with their prefixes.

use bytes::Bytes;
use prost::Message;
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::ResponseHeader;

/// Length of the prefix of a message: a flag for compression, and the length of the rest in 32 bits.
pub(super) const PREFIX_BYTES: usize = 5;

/// Tag of field 1, the header of every response.
const HEADER_TAG: u8 = 1 << 3 | 2;

/// Returns the length of the first message in `bytes` including its prefix, or `None` if the prefix is incomplete.
pub(super) fn first_length(bytes: &[u8]) -> Option<usize> {
    let [_, length @ ..] = bytes.first_chunk::<PREFIX_BYTES>()?;
    Some(PREFIX_BYTES.saturating_add(u32::from_be_bytes(*length) as usize))
}

/// Removes the first message from `bytes` and returns it with its prefix, or `None` if it is incomplete.
pub(super) fn split_first(bytes: &mut Bytes) -> Option<Bytes> {
    let length = first_length(bytes).filter(|length| *length <= bytes.len())?;
    Some(bytes.split_to(length))
}

/// Decodes a message with its prefix. `None` if it is invalid.
pub(super) fn decode<M: Message + Default>(framed: &Bytes) -> Option<M> {
    M::decode(framed.slice(framed.len().min(PREFIX_BYTES)..)).ok()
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
    fn messages_are_split_at_their_boundaries() {
        let mut bytes = Bytes::from([encode(&response()), encode(&PutResponse::default())].concat());
        let whole = bytes.clone();
        assert_eq!(decode(&split_first(&mut bytes).unwrap()), Some(response()));
        assert_eq!(decode(&split_first(&mut bytes).unwrap()), Some(PutResponse::default()));
        assert!(bytes.is_empty() && split_first(&mut bytes).is_none());
        assert!(split_first(&mut whole.slice(..encode(&response()).len() - 1)).is_none());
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
