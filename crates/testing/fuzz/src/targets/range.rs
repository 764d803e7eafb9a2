//! Key ranges of requests.

use bytes::Bytes;
use prost::Message;
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::RangeRequest;

use crate::{Outcome, Target};

/// Input: a `RangeRequest`.
pub const KEY_RANGE: Target = Target {
    name: "key_range",
    decode,
    samples,
    refuses: true,
    cost: 1,
};

fn decode(bytes: &[u8]) -> Outcome {
    let Ok(request) = RangeRequest::decode(bytes) else {
        return Outcome::Refused;
    };

    let range = KeyInterval::from_wire(request.key.clone(), request.range_end.clone());
    let (key, range_end) = range.to_wire();
    assert_eq!(
        (&key, &range_end),
        (&request.key, &request.range_end),
        "the encoded range equals the input"
    );
    assert_eq!(KeyInterval::from_wire(key.clone(), range_end), range);
    assert_eq!(
        range.contains(&key),
        !range.is_empty(),
        "a range that is not empty must contain its start: {range:?}"
    );
    Outcome::Accepted
}

fn samples() -> Vec<Vec<u8>> {
    let ranges = [
        KeyInterval::key("hello"),
        KeyInterval::prefix("/registry/pods/"),
        KeyInterval::prefix(&b"\xff\xff"[..]),
        KeyInterval::interval("b", "a"),
        KeyInterval::from_key("k"),
        KeyInterval::all(),
    ];
    let requests = ranges.map(|range| {
        let (key, range_end) = range.to_wire();
        RangeRequest {
            key,
            range_end,
            revision: 7,
            limit: 100,
            ..RangeRequest::default()
        }
    });

    let lowest_key = RangeRequest {
        key: Bytes::from_static(b"\0"),
        ..RangeRequest::default()
    };
    requests
        .iter()
        .chain([&lowest_key])
        .map(Message::encode_to_vec)
        .collect()
}
