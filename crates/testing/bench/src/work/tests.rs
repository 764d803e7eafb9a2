use std::slice;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::Message;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::response_op;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use stentor_proto::mvccpb::KeyValue;

use super::*;
use crate::clients::Work;
use crate::scan::Answer;
use crate::wire::Keys;

fn turn(number: u64) -> WorkUnit {
    WorkUnit { number, client: number as usize % 3, start: 0x0102_0304_0506_0708 }
}

fn decoded<M: Message + Default>(work: &impl Work, turn: WorkUnit) -> M {
    decoded_bytes(&work.request(turn))
}

fn decoded_bytes<M: Message + Default>(bytes: &[u8]) -> M {
    assert_eq!(bytes[0], 0, "not compressed");
    assert_eq!(u32::from_be_bytes(bytes[1..5].try_into().unwrap()) as usize, bytes.len() - 5);
    M::decode(&bytes[5..]).unwrap()
}

fn answer(work: &impl Work, messages: &[impl Message]) -> Answer {
    let mut answer = Answer::default();
    for message in messages {
        answer.calls += 1;
        work.read(&message.encode_to_vec(), &mut answer).unwrap();
    }
    answer
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

fn range(pairs: usize, count: i64) -> RangeResponse {
    RangeResponse { header: header(7), kvs: vec![KeyValue::default(); pairs], more: pairs as i64 != count, count }
}

fn keys() -> Keys {
    Keys::new("k/", 1_050, 16)
}

#[test]
fn puts_contain_their_key_and_due_time() {
    let work = Puts::in_turn(keys(), 64).unwrap();
    let put: PutRequest = decoded(&work, turn(1_051));
    assert_eq!(put.key, keys().get(1), "the order repeats");
    assert_eq!((put.value.len(), &put.value[..8]), (64, &[8, 7, 6, 5, 4, 3, 2, 1][..]));
    assert!(work.is_right(turn(0), &answer(&work, &[PutResponse { header: header(2), prev_kv: None }])));
    assert!(!work.is_right(turn(0), &Answer::default()), "no revision");
    let random = Puts::random(keys(), 64).unwrap();
    let at = |n| decoded::<PutRequest>(&random, turn(n)).key;
    assert_eq!(at(5), at(5), "every run has the same sequence");
    let distinct: std::collections::BTreeSet<_> = (0..1_000).map(at).collect();
    assert!(distinct.len() > 500, "{}", distinct.len());
}

#[test]
fn deletes_must_delete_exactly_one_key() {
    let work = Deletes::new(&keys()).unwrap();
    let delete: DeleteRangeRequest = decoded(&work, turn(12));
    assert_eq!((delete.key.to_vec(), delete.range_end.is_empty()), (keys().get(12), true));
    let deleted = |deleted| answer(&work, &[DeleteRangeResponse { header: header(9), deleted, prev_kvs: Vec::new() }]);
    assert!(work.is_right(turn(12), &deleted(1)));
    assert!(!work.is_right(turn(12), &deleted(0)));
    assert!(work.is_right(turn(1_062), &deleted(0)), "all are gone in the second turn");
}

#[test]
fn gets_must_find_their_key() {
    for serializable in [false, true] {
        let work = Gets::new(&keys(), serializable).unwrap();
        let get: RangeRequest = decoded(&work, turn(3));
        assert_eq!((get.serializable, get.range_end.is_empty()), (serializable, true));
        assert!(get.key.starts_with(b"k/") && get.key.len() == 16, "{:?}", get.key);
        assert!(work.is_right(turn(3), &answer(&work, &[range(1, 1)])));
        assert!(!work.is_right(turn(3), &answer(&work, &[range(0, 0)])));
    }
}

#[test]
fn pages_must_be_full_except_at_the_end() {
    let work = Pages::new(&keys(), 1_000).unwrap();
    let (mut whole, mut short) = (0, 0);
    for number in 0..200 {
        let page: RangeRequest = decoded(&work, turn(number));
        let first: u64 = std::str::from_utf8(&page.key[2..]).unwrap().parse().unwrap();
        assert_eq!((page.limit, page.range_end.to_vec()), (1_000, b"k0".to_vec()));
        let left = 1_050 - first;
        let right = range(left.min(1_000) as usize, left as i64);
        assert!(work.is_right(turn(number), &answer(&work, &[right])));
        assert!(!work.is_right(turn(number), &answer(&work, &[range(999, left as i64)])) || left == 999);
        *(if left >= 1_000 { &mut whole } else { &mut short }) += 1;
    }
    assert!(whole > 0 && short > 0, "{whole}, {short}");
}

#[test]
fn counts_must_include_all_keys() {
    let work = Counts::new(&keys());
    let count: RangeRequest = decoded(&work, turn(0));
    assert!(count.count_only && count.key == b"k/"[..] && count.range_end == b"k0"[..]);
    assert!(work.is_right(turn(0), &answer(&work, &[range(0, 1_050)])));
    assert!(!work.is_right(turn(0), &answer(&work, &[range(0, 1_049)])));
}

#[test]
fn pagination_reads_everything_at_the_first_revision() {
    let work = Paginate::new(keys(), 500);
    let first: RangeRequest = decoded(&work, turn(0));
    assert_eq!((first.revision, first.limit, first.key.to_vec()), (0, 500, keys().get(0)));
    let mut pages = vec![range(500, 1_050)];
    let next: RangeRequest = decoded_bytes(&work.more(turn(0), &answer(&work, &pages)).unwrap());
    assert_eq!((next.revision, next.key.to_vec()), (7, keys().get(500)));
    pages.push(range(500, 550));
    let last: RangeRequest = decoded_bytes(&work.more(turn(0), &answer(&work, &pages)).unwrap());
    assert_eq!(last.key, keys().get(1_000));
    let mut lost = pages.clone();
    pages.push(range(50, 50));
    assert!(work.more(turn(0), &answer(&work, &pages)).is_none());
    assert!(work.is_right(turn(0), &answer(&work, &pages)));
    lost.push(range(49, 50));
    assert!(work.more(turn(0), &answer(&work, &lost)).is_none(), "the loop must end even if the server loses keys");
    assert!(!work.is_right(turn(0), &answer(&work, &lost)));
}

#[test]
fn streamed_ranges_sum_up_their_messages() {
    let work = Streamed::new(&keys());
    let whole: RangeRequest = decoded(&work, turn(0));
    assert_eq!((whole.key.to_vec(), whole.limit), (b"k/".to_vec(), 0));
    let part = |pairs| RangeStreamResponse { range_response: Some(range(pairs, 1_050)) };
    assert!(work.is_right(turn(0), &answer(&work, &[part(1_000), part(50)])));
    assert!(!work.is_right(turn(0), &answer(&work, &[part(1_000), part(49)])));
}

#[test]
fn compare_and_swap_uses_the_clients_last_revision() {
    let work = CompareAndSwap::new("cas/", 3, 32).unwrap();
    let revision = |number| {
        let txn: TxnRequest = decoded(&work, turn(number));
        let Some(Request::RequestPut(put)) = &txn.success[0].request else { panic!("no put") };
        let Some(Request::RequestRange(get)) = &txn.failure[0].request else { panic!("no get") };
        assert!(put.key == txn.compare[0].key && get.key == put.key);
        txn.compare[0].target_union.clone()
    };
    use stentor_proto::etcdserverpb::compare::TargetUnion::ModRevision;
    assert_eq!(revision(1), Some(ModRevision(0)), "the key doesn't exist yet");
    let done = |succeeded| answer(&work, &[TxnResponse { header: header(8), succeeded, responses: Vec::new() }]);
    assert!(work.is_right(turn(1), &done(true)));
    assert_eq!(revision(4), Some(ModRevision(8)), "the same client");
    assert_eq!(revision(2), Some(ModRevision(0)), "another");
    let pair = KeyValue { mod_revision: 6, ..Default::default() };
    let range = RangeResponse { kvs: vec![pair], count: 1, ..Default::default() };
    let found = ResponseOp { response: Some(response_op::Response::ResponseRange(range)) };
    let failed = TxnResponse { header: header(9), succeeded: false, responses: vec![found] };
    assert!(!work.is_right(turn(4), &answer(&work, &[failed])));
    assert_eq!(revision(7), Some(ModRevision(6)), "the revision of the found key, not of the store");
}

fn put_keys(txn: &TxnRequest) -> Vec<Vec<u8>> {
    let key = |op: &stentor_proto::etcdserverpb::RequestOp| match &op.request {
        Some(Request::RequestPut(put)) => put.key.to_vec(),
        other => panic!("{other:?}"),
    };
    txn.success.iter().map(key).collect()
}

#[test]
fn transactions_contain_each_key_once() {
    let work = Multi::new(&keys(), 10, 32).unwrap();
    for number in 0..500 {
        let keys = put_keys(&decoded(&work, turn(number)));
        assert_eq!(keys.iter().collect::<std::collections::BTreeSet<_>>().len(), 10, "{number}");
    }
    assert!(Multi::new(&Keys::new("k", 5, 8), 10, 32).is_err());
}

#[test]
fn filling_puts_every_key_once() {
    for count in [1, 99, 100, 101, 1_050] {
        let keys = Keys::new("k/", count, 16);
        let work = Fill::new(&keys, 16).unwrap();
        let filled: Vec<_> = (0..work.transactions()).flat_map(|n| put_keys(&decoded(&work, turn(n)))).collect();
        assert_eq!(filled, (0..count).map(|n| keys.get(n)).collect::<Vec<_>>(), "{count}");
    }
}

#[test]
fn leases_are_granted_and_renewed_by_id() {
    let grants = Grants::from(1_000);
    let grant: LeaseGrantRequest = decoded(&grants, turn(5));
    assert_eq!(grant.id, 1_005);
    let granted = |id, ttl| LeaseGrantResponse { header: header(1), id, ttl, error: String::new() };
    assert!(grants.is_right(turn(5), &answer(&grants, &[granted(1_005, grant.ttl)])));
    assert!(!grants.is_right(turn(5), &answer(&grants, &[granted(1_006, grant.ttl)])));
    let keep = KeepAlive::of(1_000, 4);
    let kept: LeaseKeepAliveRequest = decoded(&keep, turn(5));
    assert_eq!(kept.id, 1_001, "the order repeats");
    assert!(keep.is_right(turn(5), &answer(&keep, &[granted(1_001, grant.ttl)])));
    assert!(!keep.is_right(turn(5), &answer(&keep, &[granted(1_001, 0)])), "the lease has expired");
}

#[test]
fn gateway_puts_are_json_with_base64() {
    let work = JsonPuts::random(keys(), 16).unwrap();
    let request: serde_json::Value = serde_json::from_slice(&work.request(turn(5))).unwrap();
    let decoded = |name: &str| BASE64_STANDARD.decode(request[name].as_str().unwrap()).unwrap();
    assert!(decoded("key").starts_with(b"k/") && decoded("key").len() == 16);
    assert_eq!((decoded("value").len(), &decoded("value")[..8]), (16, &[8, 7, 6, 5, 4, 3, 2, 1][..]));
    let mut answer = Answer::default();
    work.read(br#"{"header":{"cluster_id":"1","revision":"12"}}"#, &mut answer).unwrap();
    assert_eq!((answer.revision, work.is_right(turn(5), &answer)), (12, true));
    assert!(work.read(b"{}", &mut answer).is_err());
}

/// Writes to object 1 of two types, of which the second expires.
fn object_writes() -> ObjectWrites {
    let pods = Objects::new("/registry/pods/", 3, 100..=200);
    let events = Objects::new("/registry/events/", 3, 50..=50).with_leases(40, 2);
    ObjectWrites::new(vec![Arc::new(pods), Arc::new(events)], vec![(0, 1), (1, 2), (0, 1)], Arc::default())
}

#[test]
fn objects_are_created_and_then_updated_at_their_known_revision() {
    use stentor_proto::etcdserverpb::compare::TargetUnion::ModRevision;
    let work = object_writes();
    let write = |number| {
        let txn: TxnRequest = decoded(&work, turn(number));
        let Some(Request::RequestPut(put)) = txn.success[0].request.clone() else { panic!("no put") };
        assert_eq!(put.key, txn.compare[0].key);
        (put, txn.compare[0].target_union.clone())
    };
    let (pod, revision) = write(0);
    assert_eq!((&pod.key[..], pod.lease, revision), (&b"/registry/pods/00000001"[..], 0, Some(ModRevision(0))));
    assert!((100..=200).contains(&pod.value.len()) && pod.value[..8] == [8, 7, 6, 5, 4, 3, 2, 1]);
    let (event, _) = write(1);
    assert_eq!((event.lease, event.value.len()), (41, 50), "two events share a lease");
    let done = answer(&work, &[TxnResponse { header: header(8), succeeded: true, responses: Vec::new() }]);
    assert!(work.more(turn(0), &done).is_none() && work.is_right(turn(0), &done));
    assert_eq!(write(2).1, Some(ModRevision(8)));
}

#[test]
fn conflicting_updates_are_repeated_with_the_revision_found() {
    use stentor_proto::etcdserverpb::compare::TargetUnion::ModRevision;
    let work = object_writes();
    let pair = KeyValue { mod_revision: 6, ..Default::default() };
    let range = RangeResponse { kvs: vec![pair], count: 1, ..Default::default() };
    let found = ResponseOp { response: Some(response_op::Response::ResponseRange(range)) };
    let conflict = TxnResponse { header: header(9), succeeded: false, responses: vec![found] };
    let again: TxnRequest = decoded_bytes(&work.more(turn(0), &answer(&work, slice::from_ref(&conflict))).unwrap());
    assert_eq!(again.compare[0].target_union, Some(ModRevision(6)));
    let always = answer(&work, &vec![conflict; 5]);
    assert!(work.more(turn(0), &always).is_none() && !work.is_right(turn(0), &always), "it must end");
}

#[test]
fn object_lists_must_be_complete() {
    let read = |limit, count_only, count| {
        let range = RangeRequest { key: "a".into(), range_end: "b".into(), limit, count_only, ..Default::default() };
        let newest = Arc::new(AtomicI64::new(70));
        ObjectReads::new(vec![ObjectRead { range, pinned: limit > 0, count }], newest)
    };
    let page = read(10, false, Some(30));
    assert_eq!(decoded::<RangeRequest>(&page, turn(0)).revision, 70);
    assert!(page.is_right(turn(0), &answer(&page, &[range(10, 30)])));
    assert!(!page.is_right(turn(0), &answer(&page, &[range(9, 30)])));
    assert!(!page.is_right(turn(0), &answer(&page, &[range(10, 29)])));
    let counted = read(0, true, Some(30));
    assert_eq!(decoded::<RangeRequest>(&counted, turn(0)).revision, 0);
    assert!(counted.is_right(turn(0), &answer(&counted, &[range(0, 30)])));
    let growing = read(10, false, None);
    assert!(growing.is_right(turn(0), &answer(&growing, &[range(7, 7)])));
    assert!(!growing.is_right(turn(0), &answer(&growing, &[range(7, 8)])));
}
