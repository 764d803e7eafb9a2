use bytes::Bytes;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader,
};

use crate::engine::memory::MemoryEngine;
use crate::internal::{FirstPairs, TwoPassEncoder};
use crate::{CompactionStep, Options, Store, work};

fn key(n: u32) -> Bytes {
    format!("k{n:04}").into()
}

fn all() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    }
}

fn put(store: &Store, n: u32, value: Vec<u8>) {
    store
        .put(PutRequest {
            key: key(n),
            value: value.into(),
            ..Default::default()
        })
        .unwrap();
}

fn filled(keys: u32, cache_bytes: usize) -> Store {
    let options = Options {
        cache_bytes,
        ..Options::default()
    };
    let store = Store::open(MemoryEngine::default(), options).unwrap();
    (0..keys).for_each(|n| put(&store, n, vec![b'v'; 100]));
    store
}

fn encoder(store: &Store, request: &RangeRequest) -> TwoPassEncoder {
    TwoPassEncoder::range(&store.view(), request, &ResponseHeader::default()).unwrap()
}

fn list(store: &Store, request: &RangeRequest) -> RangeResponse {
    RangeResponse::decode(&encoder(store, request).into_vec().unwrap()[..]).unwrap()
}

#[test]
fn a_response_is_the_same_in_any_memory_whatever_happens_meanwhile() {
    let mut rng = StdRng::seed_from_u64(22);
    let store = filled(300, 1 << 20);
    let mut overtaken = 0;
    let mut whole = 0;

    for _ in 0..1_000 {
        let request = any_range(&store, &mut rng);
        let expected = RangeResponse::from(store.view().range(&request).unwrap()).encode_to_vec();
        let room = 1 << rng.random_range(10..19);
        let mut encoder = encoder(&store, &request);
        let mut message = Vec::new();

        while !encoder.is_measured() || encoder.remaining() > 0 {
            if encoder.is_measured() {
                encoder.take(usize::MAX, &mut message);
                if encoder.remaining() > 0 {
                    encoder.read_ahead(room / 2).unwrap();
                }
            } else {
                encoder.measure(room).unwrap();
                encoder.shrink_to(room);
                whole += usize::from(encoder.is_measured() && encoder.memory_bytes() > 0);
            }

            encoder.shrink_order_to(room);
            assert!(encoder.memory_bytes() <= 2 * room);
            overtaken += usize::from(!encoder.follow(&store.view()).indexes.is_empty());
            maybe_write(&store, &mut rng);
        }

        assert!(message == expected, "{request:?} in {room} bytes");
    }

    assert!(
        overtaken > 1_000 && whole > 100 && store.cache_bytes() > 0,
        "{overtaken}, {whole}"
    );
}

/// Returns a request with a few random options.
fn any_range(store: &Store, rng: &mut StdRng) -> RangeRequest {
    let view = store.view();
    let newest = view.revision().get();
    let oldest = view.compacted().map_or(1, |compacted| compacted.get());

    RangeRequest {
        key: key(sometimes(rng, 0, 300) as u32),
        limit: sometimes(rng, 1, 200),
        revision: sometimes(rng, oldest, newest),
        sort_order: sometimes(rng, 1, 2) as i32,
        sort_target: sometimes(rng, 1, 4) as i32,
        keys_only: sometimes(rng, 1, 1) == 1,
        min_mod_revision: sometimes(rng, 1, newest),
        max_create_revision: sometimes(rng, 1, newest),
        ..all()
    }
}

/// Returns a number from `min` to `max` in one of five calls, and otherwise 0.
fn sometimes(rng: &mut StdRng, min: i64, max: i64) -> i64 {
    if rng.random_ratio(1, 5) {
        rng.random_range(min..=max)
    } else {
        0
    }
}

/// Now and then compacts the store, or changes a key.
fn maybe_write(store: &Store, rng: &mut StdRng) {
    let n = rng.random_range(0..300);
    match rng.random_range(0..100) {
        // This would never end if the encoder had a view.
        0 if store.compact(store.view().revision()).is_ok() => store.finish_compactions().unwrap(),
        1..4 => {
            let delete = DeleteRangeRequest {
                key: key(n),
                ..Default::default()
            };
            store.delete_range(delete).unwrap();
        }
        4..15 => put(store, n, vec![rng.random(); 1 << rng.random_range(0..12)]),
        _ => {}
    }
}

#[test]
fn first_pairs_continue_where_they_ended() {
    let store = filled(100, 0);
    for (limit, max_bytes) in [(0, 0), (7, 3_000), (0, 3_000), (100, 1 << 30)] {
        let mut rest = RangeRequest { limit, ..all() };
        let mut pairs = Vec::new();
        loop {
            let first = FirstPairs::read(&store.view(), &rest, max_bytes).unwrap();
            assert!(first.keys == 1 || first.encoder.remaining() <= max_bytes as u64);
            pairs.extend(
                RangeResponse::decode(&first.encoder.into_vec().unwrap()[..])
                    .unwrap()
                    .kvs,
            );
            let Some(last) = first.continues_after else {
                break;
            };
            rest.key = [&last[..], b"\0"].concat().into();
        }
        assert_eq!(pairs, list(&store, &all()).kvs);
    }
}

#[test]
fn values_that_exceed_the_memory_for_sorting_are_sorted() {
    let mut rng = StdRng::seed_from_u64(77);
    let store = filled(0, 0);
    for n in 0..100 {
        let mut value = vec![1; 100_000 * rng.random_range(1..4)];
        let at = (45_000 * rng.random_range(0..7)).min(value.len() - 1);
        value[at] = rng.random_range(0..3);
        put(&store, n, value);
    }
    let mut expected = list(&store, &all()).kvs;
    expected.sort_by(|a, b| b.value.cmp(&a.value));
    let sorted = RangeRequest {
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Descend.into(),
        ..all()
    };
    for limit in [40, 100] {
        assert!(
            list(
                &store,
                &RangeRequest {
                    limit,
                    ..sorted.clone()
                }
            )
            .kvs == expected[..limit as usize]
        );
    }
}

#[test]
fn a_filter_skips_the_subtrees_without_recent_changes() {
    let store = filled(9_000, 0);
    put(&store, 4_000, Vec::new());
    let recent = RangeRequest {
        min_mod_revision: store.view().revision().get(),
        ..all()
    };
    let (found, work) = work::measure(|| list(&store, &recent));
    assert_eq!((found.kvs.len(), found.count), (1, 9_000));
    assert!(work < 500 * work::KEY, "{work}");
}

#[test]
fn the_cache_keeps_only_what_is_read_again_and_again() {
    let pages = (0..10).map(|page| RangeRequest {
        key: key(page * 100),
        limit: 100,
        ..all()
    });
    let gets = (0..1_000).map(|n| RangeRequest {
        key: key(n),
        ..Default::default()
    });

    for (requests, max_bytes) in [
        (Vec::from_iter(pages), 20_000),
        (Vec::from_iter(gets), 150_000),
    ] {
        let store = filled(1_000, 1 << 20);

        let uncached = work_of(&store, &requests);
        assert!(
            store.cache_bytes() < max_bytes,
            "a scan has left {} bytes",
            store.cache_bytes()
        );

        work_of(&store, &requests);
        assert!(work_of(&store, &requests) < uncached / 4);

        store.expire_cache();
        assert!(store.cache_bytes() > 100_000);
        store.expire_cache();
        assert_eq!(store.cache_bytes(), 0);
    }
}

/// Serves the requests, and returns the work that this took.
fn work_of(store: &Store, requests: &[RangeRequest]) -> u64 {
    let ((), work) = work::measure(|| {
        for request in requests {
            list(store, request);
        }
    });
    work
}

#[test]
fn the_cache_is_bounded() {
    let store = filled(2_000, 64 << 10);
    (0..3).for_each(|_| drop(list(&store, &all())));
    assert!(
        (32 << 10..=64 << 10).contains(&store.cache_bytes()),
        "{}",
        store.cache_bytes()
    );
}

#[test]
fn the_second_pass_has_an_estimate_only_if_it_must_sort_again() {
    let store = filled(300, 0);
    for (target, must_sort) in [(SortTarget::Key, false), (SortTarget::Mod, true)] {
        let request = RangeRequest {
            sort_order: SortOrder::Descend as i32,
            sort_target: target as i32,
            ..all()
        };
        let mut encoder = encoder(&store, &request);
        while !encoder.is_measured() {
            encoder.measure(1_000).unwrap();
            encoder.shrink_to(0);
        }
        encoder.shrink_order_to(0);
        encoder.take(usize::MAX, &mut Vec::new());

        assert_eq!(encoder.estimate() > 0, must_sort, "{target:?}");
    }
}

#[test]
fn a_response_that_starts_to_follow_after_a_compaction_does_not_delay_it() {
    let store = filled(3, 0);
    let expected = list(&store, &all());
    let mut encoder = encoder(&store, &all());
    for n in 0..3 {
        put(&store, n, Vec::new());
    }
    store.compact(store.view().revision()).unwrap();

    assert_eq!(encoder.follow(&store.view()).indexes.len(), 1);
    loop {
        match store.compact_step(1_000).unwrap() {
            CompactionStep::Idle => break,
            step => assert_ne!(step, CompactionStep::Waiting),
        }
    }

    let message = encoder.into_vec().unwrap();
    assert_eq!(RangeResponse::decode(&message[..]).unwrap(), expected);
}

#[test]
fn a_key_that_is_created_again_has_no_previous_pair() {
    for cache_bytes in [0, 1 << 20] {
        let store = filled(1, cache_bytes);
        let delete = DeleteRangeRequest {
            key: key(0),
            ..Default::default()
        };
        store.delete_range(delete).unwrap();
        put(&store, 0, Vec::new());

        let view = store.view();
        let created = view.record(view.revision().into()).unwrap();
        let tombstone = view.record(created.previous.unwrap()).unwrap();
        view.state().cache.offer(&tombstone);

        assert_eq!(view.pairs_before(&[&created], usize::MAX).unwrap(), [None]);
        assert_eq!(view.pair_before(&created).unwrap(), None);
    }
}

#[test]
fn reads_between_the_puts_of_a_transaction_keep_no_index_of_their_own() {
    use stentor_proto::etcdserverpb::request_op::Request;
    use stentor_proto::etcdserverpb::response_op::Response;
    use stentor_proto::etcdserverpb::{RequestOp, TxnRequest};

    let store = filled(0, 0);
    let ops = (0..50).flat_map(|n| {
        let put = PutRequest {
            key: key(n),
            ..Default::default()
        };
        [Request::RequestPut(put), Request::RequestRange(all())]
    });
    let txn = TxnRequest {
        success: ops.map(|op| RequestOp { request: Some(op) }).collect(),
        ..Default::default()
    };
    let deferred = store.write(|group| group.txn(&txn)).unwrap();

    let mut encoder = TwoPassEncoder::deferred(deferred.clone(), &ResponseHeader::default());
    assert!(encoder.follow(&store.view()).indexes.is_empty());

    let responses = deferred.read().unwrap().responses;
    let found = responses.iter().filter_map(|op| match &op.response {
        Some(Response::ResponseRange(range)) => Some((range.kvs.len() as i64, range.count)),
        _ => None,
    });
    assert!(found.eq((1..=50).map(|n| (n, n))));
}

fn by_value() -> RangeRequest {
    RangeRequest {
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Ascend.into(),
        ..all()
    }
}

#[test]
fn sorting_similar_values_takes_work_in_proportion_to_their_number() {
    const VALUE_BYTES: usize = 20_000;

    let [few, many] = [200, 2_000].map(|keys| {
        let store = filled(0, 0);
        let mut random = StdRng::seed_from_u64(1);
        for n in 0..keys {
            let mut value = vec![1; VALUE_BYTES];
            value[random.random_range(0..VALUE_BYTES)] = random.random_range(0..3);
            put(&store, n, value);
        }

        let (sorted, work) = work::measure(|| store.view().range(&by_value()).unwrap().kvs);
        assert!(sorted.is_sorted_by_key(|pair| (&pair.value, &pair.key)));
        assert_eq!(sorted.len(), keys as usize);
        work
    });
    assert!(many < 20 * few, "{few}, {many}");
}

#[test]
fn a_read_ends_when_its_caller_is_gone() {
    let store = filled(100, 0);
    let caller = std::sync::Arc::new(());
    let weak = std::sync::Arc::downgrade(&caller);
    let read = || work::on_behalf_of(weak.clone(), || store.view().range(&by_value()));

    assert!(read().is_ok());
    drop(caller);
    assert!(matches!(
        read(),
        Err(crate::Error::Refused(stentor_proto::EtcdError::Canceled))
    ));
    assert!(store.view().range(&by_value()).is_ok());
}
