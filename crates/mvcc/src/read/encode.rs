//! Encodes the response of a range read directly: key-value pairs are copied from history without decoding them.

use prost::Message;
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};

use super::limits::Cancellable;
use super::pairs::append_pairs;
use super::range::range;
use super::source::Source;
use crate::{EncodedPairs, Error, ReadLimits, Segments, View, work};

/// Initial buffer size of an answer, enough for a typical pair.
const SMALL_ANSWER: usize = 512;

/// Number of changes of a key, at about one unit of work each, above which a read is assumed to take no longer. Revisions
/// can jump, so their distance alone says little.
const MAX_CHANGES: u64 = 16 << 20;

impl View {
    /// Like [`View::range`], but returns the `RangeResponse` encoded as protobuf, with `header` and this view's
    /// revision. Returns `None` as soon as the answer exceeds the limit. Memory use stays close to the limit, unless the
    /// request sorts, filters or asks for keys only.
    ///
    /// # Errors
    /// Returns the errors of [`View::range`], or `Canceled` if the read was cancelled.
    pub fn range_encoded_within(
        &self,
        request: &RangeRequest,
        header: &ResponseHeader,
        limits: ReadLimits<'_>,
    ) -> Result<Option<Segments>, Error> {
        let header = ResponseHeader { revision: self.revision().get(), ..*header };
        let source = Cancellable { state: self.state(), limits };
        encode_range(source, request, header, limits.max_bytes)
    }

    /// Returns the first pairs of a range in key order, up to the request's limit and `max_bytes`, but at least one.
    /// Ignores all other options of the request.
    ///
    /// # Errors
    /// Returns the errors of [`View::range`].
    pub fn first_pairs_encoded(&self, request: &RangeRequest, max_bytes: usize) -> Result<EncodedPairs, Error> {
        let mut out = EncodedPairs::default();
        let source = Cancellable { state: self.state(), limits: ReadLimits::bytes(max_bytes) };
        append_pairs(source, request, max_bytes, &mut out)?;
        Ok(out)
    }
}

/// Returns whether the response consists of complete pairs in key order.
pub(crate) fn is_plain(request: &RangeRequest) -> bool {
    let wanted = RangeRequest {
        key: request.key.clone(),
        range_end: request.range_end.clone(),
        limit: request.limit,
        revision: request.revision,
        serializable: request.serializable,
        ..RangeRequest::default()
    };
    *request == wanted
}

/// Fails with `Canceled` if searching the index for a range could exceed the work limit. A search can't be interrupted.
pub(crate) fn check_work(source: &impl Source, request: &RangeRequest) -> Result<(), Error> {
    let age = source.current().get().abs_diff(source.readable(request.revision)?.get());
    // At an old revision, a key may have to be followed through all later revisions, and a range may have to pass keys
    // that didn't exist then.
    let keys = if age > 0 && !request.range_end.is_empty() { source.index().keys() } else { 0 };
    Ok(work::check(age.min(MAX_CHANGES) + keys * work::KEY)?)
}

/// Returns the answer to a range as an encoded `RangeResponse`, or `None` if it would exceed `max_bytes`.
pub(crate) fn encode_range(
    source: Cancellable<'_>,
    request: &RangeRequest,
    header: ResponseHeader,
    max_bytes: usize,
) -> Result<Option<Segments>, Error> {
    check_work(&source, request)?;
    if !is_plain(request) {
        let response = RangeResponse { header: Some(header), ..range(&source, request)?.into() };
        return Ok((response.encoded_len() <= max_bytes).then(|| response.encode_to_vec().into()));
    }
    let mut out = Vec::with_capacity(SMALL_ANSWER);
    encode(&RangeResponse { header: Some(header), ..RangeResponse::default() }, &mut out);
    let mut pairs = EncodedPairs { bytes: out.into(), ..EncodedPairs::default() };
    append_pairs(source, request, max_bytes, &mut pairs)?;
    let is_cut = pairs.more && (request.limit <= 0 || pairs.keys as i64 != request.limit);
    if is_cut || pairs.bytes.len() > max_bytes {
        return Ok(None);
    }
    let count = if pairs.more {
        let range = KeyInterval::from_wire(request.key.clone(), request.range_end.clone());
        source.index().count(&range, source.readable(request.revision)?) as i64
    } else {
        pairs.keys as i64
    };
    encode(&RangeResponse { more: pairs.more, count, ..RangeResponse::default() }, pairs.bytes.tail());
    Ok(Some(pairs.bytes))
}

/// Appends fields of a message. Concatenating encoded protobuf messages merges them.
pub(crate) fn encode(part: &impl Message, out: &mut Vec<u8>) {
    let encoded = part.encode(out);
    debug_assert!(encoded.is_ok(), "a vector grows as needed");
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
    use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

    use super::*;
    use crate::Store;
    use crate::engine::memory::{Disk, MemoryEngine};

    impl View {
        pub(crate) fn range_encoded(&self, request: &RangeRequest, header: &ResponseHeader) -> Result<Segments, Error> {
            self.range_encoded_within(request, header, ReadLimits::bytes(usize::MAX)).map(Option::unwrap)
        }
    }

    #[test]
    fn encoded_ranges_equal_decoded_ones() {
        let store = Store::open(MemoryEngine::open(&Disk::new()).unwrap(), Default::default()).unwrap();
        for n in 0..1300 {
            let key = format!("k{n:04}").into();
            let value = vec![b'v'; n % 300].into();
            store.put(PutRequest { key, value, ..Default::default() }).unwrap();
        }
        store.delete_range(DeleteRangeRequest { key: "k0007".into(), ..Default::default() }).unwrap();
        let header = ResponseHeader { cluster_id: 1, member_id: 2, revision: 0, raft_term: 3 };
        let view = store.view();
        let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let requests = [
            all.clone(),
            RangeRequest { limit: 10, ..all.clone() },
            RangeRequest { limit: 1299, ..all.clone() },
            RangeRequest { limit: 5, revision: 20, ..all.clone() },
            RangeRequest { keys_only: true, ..all.clone() },
            RangeRequest { sort_order: 2, limit: 3, ..all.clone() },
            RangeRequest { count_only: true, ..all.clone() },
            RangeRequest { range_end: "".into(), key: "k0001".into(), ..all.clone() },
            RangeRequest { range_end: "".into(), key: "none".into(), ..all.clone() },
        ];
        for request in requests {
            let encoded = view.range_encoded(&request, &header).unwrap();
            let mut expected = RangeResponse::from(view.range(&request).unwrap());
            expected.header = Some(ResponseHeader { revision: view.revision().get(), ..header });
            assert_eq!(RangeResponse::decode(encoded).unwrap(), expected, "{request:?}");
        }
    }

    /// Compares cached lists with uncached reads while keys change.
    #[test]
    fn cached_lists_equal_uncached_ones() {
        let mut rng = StdRng::seed_from_u64(22);
        let store = Store::open(MemoryEngine::open(&Disk::new()).unwrap(), Default::default()).unwrap();
        let key = |n: u32| Bytes::from(format!("k{n:04}"));
        let all = KeyInterval::all();
        let mut cached = 0;
        let mut cut = 0;
        let mut old = 0;
        for round in 0..3_000 {
            let n = rng.random_range(0..500);
            if rng.random_range(0..4) == 0 {
                store.delete_range(DeleteRangeRequest { key: key(n), ..Default::default() }).unwrap();
            } else {
                let value = vec![b'v'; rng.random_range(0..300)].into();
                store.put(PutRequest { key: key(n), value, ..Default::default() }).unwrap();
            }
            let view = store.view();
            let revision = if rng.random() { 0 } else { rng.random_range(1..=view.revision().get()) };
            let request = RangeRequest {
                key: key(rng.random_range(0..500)),
                range_end: key(rng.random_range(0..500)),
                limit: if rng.random() { 0 } else { rng.random_range(1..200) },
                revision,
                ..Default::default()
            };
            let lists = &view.state().lists;
            let leaves = view.state().index().leaves(&all, view.revision());
            cached += leaves.filter(|leaf| lists.get(leaf.leaf_id()).is_some()).count();
            let expected = view.range(&request).unwrap();
            let encoded = view.range_encoded(&request, &ResponseHeader::default()).unwrap();
            let response = RangeResponse::decode(encoded).unwrap();
            assert_eq!((&response.kvs, response.more, response.count), (&expected.kvs, expected.more, expected.count));
            let part = view.first_pairs_encoded(&request, rng.random_range(0..20_000)).unwrap();
            let pairs = RangeResponse::decode(part.bytes).unwrap().kvs;
            assert_eq!(pairs, expected.kvs[..part.keys], "round {round}");
            assert_eq!(part.more, part.keys < expected.kvs.len() || expected.more);
            assert_eq!(part.last_key.as_ref(), pairs.last().map(|pair| &pair.key));
            cut += usize::from(part.keys < expected.kvs.len());
            old += usize::from(revision > 0 && !pairs.is_empty());
        }
        assert!(cached > 1_000 && cut > 100 && old > 100, "{cached} leaves were cached, {cut} lists cut, {old} old");
    }

    #[test]
    fn encoding_stops_at_the_size_limit() {
        let store = Store::open(MemoryEngine::open(&Disk::new()).unwrap(), Default::default()).unwrap();
        for n in 0..100 {
            let key = format!("k{n:03}").into();
            let value = vec![b'v'; 1000 * (n % 10)].into();
            store.put(PutRequest { key, value, ..Default::default() }).unwrap();
        }
        let view = store.view();
        let header = ResponseHeader::default();
        let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        for request in
            [all.clone(), RangeRequest { limit: 50, ..all.clone() }, RangeRequest { sort_order: 2, ..all.clone() }]
        {
            let whole = view.range_encoded(&request, &header).unwrap().to_vec();
            let within = |max| {
                let encoded = view.range_encoded_within(&request, &header, ReadLimits::bytes(max)).unwrap();
                encoded.map(|encoded| encoded.to_vec())
            };
            assert_eq!(within(whole.len()).unwrap(), whole);
            assert_eq!((within(whole.len() / 2), within(0)), (None, None));
        }
        let expected = view.range(&all).unwrap().kvs;
        for (limit, max_bytes) in [(0, 0), (7, 30_000), (0, 30_000), (100, 1 << 30), (1000, 1 << 30)] {
            let mut rest = RangeRequest { limit, ..all.clone() };
            let mut pairs = Vec::new();
            loop {
                let part = view.first_pairs_encoded(&rest, max_bytes).unwrap();
                assert!(part.keys > 0 && (part.keys == 1 || part.bytes.len() <= max_bytes + 10));
                assert!(limit == 0 || part.keys as i64 <= limit);
                pairs.extend(RangeResponse::decode(part.bytes).unwrap().kvs);
                assert_eq!(pairs.last().map(|pair| &pair.key), part.last_key.as_ref());
                if !part.more {
                    break;
                }
                rest.key = [&part.last_key.unwrap()[..], b"\0"].concat().into();
            }
            assert_eq!(pairs, expected);
        }
    }
}
