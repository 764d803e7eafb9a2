//! The beginning of a response, which contains the revision of a call and any id that the server chose.
//!
//! Only a fixed number of bytes is kept and decoded, so a large response costs the log no more than a small one.

use std::io::Write as _;

use prost::Message;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};
use stentor_proto::etcdserverpb::{CompactionResponse, RangeStreamResponse};
use stentor_proto::grpc::framing::{PREFIX_BYTES, Prefix};

/// Number of bytes kept of a response: enough for the header, and for the id of a new lease or member after it.
const START_BYTES: usize = 128;

/// A response that has nothing but a header. Decoding another response as this type skips its other fields.
type HeaderOnly = CompactionResponse;

/// Beginning of a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResponseStart {
    bytes: [u8; START_BYTES],
    length: usize,
}

impl Default for ResponseStart {
    fn default() -> ResponseStart {
        ResponseStart {
            bytes: [0; START_BYTES],
            length: 0,
        }
    }
}

impl ResponseStart {
    /// Appends received data, and discards what exceeds [`START_BYTES`].
    pub(super) fn push(&mut self, data: &[u8]) {
        // Writing to a slice stops at its end, and can't fail.
        self.length += (&mut self.bytes[self.length..]).write(data).unwrap_or(0);
    }

    /// Returns whether the first message has arrived completely, or has filled the buffer.
    pub(super) fn is_complete(&self) -> bool {
        let prefix = self.bytes.get(..self.length).and_then(Prefix::read);
        prefix.is_some_and(|prefix| self.length >= prefix.framed_length().min(START_BYTES))
    }

    /// Returns the revision in the header of a response to `method`, if it has one.
    pub(super) fn revision(&self, method: &str) -> Option<i64> {
        let header = match method {
            "RangeStream" => {
                self.decode::<RangeStreamResponse>()
                    .range_response?
                    .header?
            }
            _ => self.decode::<HeaderOnly>().header?,
        };
        (header.revision != 0).then_some(header.revision)
    }

    /// Decodes as much of the first message as was kept. Later fields have their default values.
    pub(super) fn decode<M: Message + Default>(&self) -> M {
        let kept = self
            .bytes
            .get(PREFIX_BYTES..self.length)
            .unwrap_or_default();

        // Merging fails at the truncated field, but keeps the fields before it. Then merge the rest of that field.
        let mut message = M::default();
        if message.merge(kept).is_err()
            && let Some(field) = reencode_truncated_field(kept)
        {
            let _ = message.merge(&field[..]);
        }
        message
    }
}

/// Finds the field in which `message` was truncated, and encodes it again with the length that actually remains.
///
/// prost decodes nothing of a nested message that is shorter than its length prefix says. Without this, a client could
/// keep the id of a new member out of the log by giving the member a long URL.
fn reencode_truncated_field(mut message: &[u8]) -> Option<Vec<u8>> {
    loop {
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        let mut content = message;
        if skip_field(wire_type, tag, &mut message, DecodeContext::default()).is_ok() {
            continue;
        }
        if wire_type != WireType::LengthDelimited {
            return None;
        }

        let _announced_length = decode_varint(&mut content).ok()?;
        let mut field = Vec::new();
        encode_key(tag, wire_type, &mut field);
        encode_varint(content.len() as u64, &mut field);
        field.extend_from_slice(content);
        return Some(field);
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::{
        DeleteRangeResponse, Member, MemberAddResponse, RangeResponse, ResponseHeader,
    };
    use stentor_proto::mvccpb::KeyValue;

    use super::*;

    const LONGEST_HEADER: Option<ResponseHeader> = Some(ResponseHeader {
        cluster_id: u64::MAX,
        member_id: u64::MAX,
        revision: i64::MAX,
        raft_term: u64::MAX,
        epoch: 0,
    });

    /// Receives a response in pieces of `piece_bytes`.
    fn receive(response: &impl Message, piece_bytes: usize) -> ResponseStart {
        let message = response.encode_to_vec();
        let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();

        let mut start = ResponseStart::default();
        for piece in framed.chunks(piece_bytes) {
            assert!(!start.is_complete() || start.length == START_BYTES);
            start.push(piece);
        }

        assert!(start.is_complete());
        start
    }

    #[test]
    fn no_url_hides_the_id_of_a_new_member() {
        for url_bytes in 0..2 * START_BYTES {
            let member = Member {
                id: u64::MAX,
                peer_ur_ls: vec!["u".repeat(url_bytes)],
                ..Member::default()
            };
            let response = MemberAddResponse {
                header: LONGEST_HEADER,
                members: vec![Member {
                    id: 1,
                    ..member.clone()
                }],
                member: Some(member),
            };

            for piece_bytes in [1, PREFIX_BYTES, usize::MAX] {
                let start = receive(&response, piece_bytes);
                let decoded: MemberAddResponse = start.decode();
                assert_eq!(decoded.member.unwrap().id, u64::MAX);
                assert_eq!(start.revision("MemberAdd"), Some(i64::MAX));
            }
        }
    }

    #[test]
    fn no_value_hides_the_fields_before_it() {
        for value_bytes in (0..2 * START_BYTES).chain([1 << 20]) {
            let pair = KeyValue {
                value: vec![0xff; value_bytes].into(),
                ..KeyValue::default()
            };

            let range_response = Some(RangeResponse {
                header: LONGEST_HEADER,
                kvs: vec![pair.clone()],
                ..RangeResponse::default()
            });
            let start = receive(&RangeStreamResponse { range_response }, usize::MAX);
            assert_eq!(start.revision("RangeStream"), Some(i64::MAX));

            let response = DeleteRangeResponse {
                header: LONGEST_HEADER,
                deleted: i64::MAX,
                prev_kvs: vec![pair],
            };
            let decoded: DeleteRangeResponse = receive(&response, usize::MAX).decode();
            assert_eq!(decoded.deleted, i64::MAX);
            assert!(decoded.encoded_len() <= START_BYTES);
        }
    }

    #[test]
    fn an_empty_response_is_complete() {
        assert_eq!(receive(&(), 1).revision("Defragment"), None);
    }
}
