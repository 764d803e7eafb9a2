//! Replaces large values by their beginning and a checksum before they are recorded, so that the checkers can judge a
//! store of any size.
//!
//! Everything else is copied, because a decoded field keeps the whole buffer of its message in memory.

use bytes::Bytes;
use stentor_checks::history::{ClientRequest, ClientResponse, Pairs};
use stentor_proto::mvccpb::Event;

/// Values up to this size stay as they are, which includes those of the workload.
const SMALL_BYTES: usize = 256;
/// Enough for the number of the operation, with which a value begins.
const KEPT_BYTES: usize = 12;

pub(super) fn value(value: &mut Bytes) {
    if value.len() <= SMALL_BYTES {
        *value = Bytes::copy_from_slice(value);
        return;
    }

    let mut crc = flate2::Crc::new();
    crc.update(value);
    *value = [
        &value[..KEPT_BYTES],
        &crc.amount().to_le_bytes(),
        &crc.sum().to_le_bytes(),
    ]
    .concat()
    .into();
}

pub(super) fn request(request: &ClientRequest) -> ClientRequest {
    let mut request = request.clone();
    match &mut request {
        ClientRequest::Put { value: put, .. } => value(put),
        ClientRequest::Txn { writes, .. } => {
            for put in writes.iter_mut().filter_map(|(_, put)| put.as_mut()) {
                value(put);
            }
        }
        ClientRequest::Delete(_) | ClientRequest::Read { .. } | ClientRequest::Revoke(_) => {}
    }
    request
}

pub(super) fn response(response: &mut ClientResponse) {
    if let ClientResponse::Read(read) | ClientResponse::Txn(Err(read)) = response {
        pairs(read);
    }
}

pub(super) fn pairs(pairs: &mut Pairs) {
    for pair in pairs.values_mut() {
        value(&mut pair.value);
    }
}

pub(super) fn events(events: &mut [Event]) {
    for kv in events
        .iter_mut()
        .flat_map(|event| [&mut event.kv, &mut event.prev_kv])
        .flatten()
    {
        kv.key = Bytes::copy_from_slice(&kv.key);
        value(&mut kv.value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(mut bytes: Bytes) -> Bytes {
        value(&mut bytes);
        bytes
    }

    #[test]
    fn a_digest_has_the_number_and_shows_any_change() {
        let large = stentor_checks::workload::value(7, 4_000);
        assert!(
            digest(large.clone()).starts_with(b"7.") && digest(large.clone()).len() < SMALL_BYTES
        );
        assert_ne!(
            digest(large.clone()),
            digest([&large[..3_999], b"x"].concat().into())
        );
        assert_eq!(digest(large.slice(..SMALL_BYTES)), large[..SMALL_BYTES]);
    }
}
