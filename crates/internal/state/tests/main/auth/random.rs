//! For random permissions and requests, no response shows a key without permission to read it, and no request changes a
//! key without permission to write it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use stentor_harness::settings;
use stentor_mvcc::LogPosition;
use stentor_mvcc::engine::memory::Disk;
use stentor_proto::authpb::{Permission, permission::Type};
use stentor_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest, request_op::Request as Operation, response_op::Response,
};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_proto::{EtcdError, KeyInterval};
use stentor_state::auth::AccessRequest;
use stentor_state::{ApplyResponse, Caller, StateStore};

use super::{add_role, change, grant, grant_role, permission, store_on};

const KEYS: [&str; 7] = ["a", "a\0", "b", "c", "d", "d\0", "e"];
const ENDS: [&str; 9] = ["", "", "\0", "a\0", "b", "c", "d\0", "e", "f"];
const LEASES: [i64; 3] = [0, 1, 2];
const ROLES: [&str; 2] = ["app", "ops"];

/// The permissions of a user, checked key by key.
struct Granted(Vec<Permission>);

impl Granted {
    fn allow(&self, key: &[u8], without: Type) -> bool {
        let range = |p: &Permission| KeyInterval::from_wire(p.key.clone(), p.range_end.clone());
        self.0
            .iter()
            .any(|p| p.perm_type() != without && range(p).contains(key))
    }

    fn read(&self, key: &[u8]) -> bool {
        self.allow(key, Type::Write)
    }

    fn write(&self, key: &[u8]) -> bool {
        self.allow(key, Type::Read)
    }
}

fn any<T: Clone>(random: &mut StdRng, choices: &[T]) -> T {
    choices.choose(random).unwrap().clone()
}

fn range(random: &mut StdRng) -> (Bytes, Bytes) {
    (any(random, &KEYS).into(), any(random, &ENDS).into())
}

fn random_put(random: &mut StdRng) -> PutRequest {
    let key = any(random, &KEYS).into();
    let lease = any(random, &LEASES);
    PutRequest {
        key,
        value: "new".into(),
        lease,
        prev_kv: random.random(),
        ..Default::default()
    }
}

fn random_txn(random: &mut StdRng, depth: u32) -> TxnRequest {
    let mut txn = TxnRequest::default();
    if random.random_bool(0.4) {
        let (key, range_end) = range(random);
        txn.compare.push(Compare {
            key,
            range_end,
            ..Default::default()
        });
    }

    for branch in [&mut txn.success, &mut txn.failure] {
        for _ in 0..random.random_range(0..3) {
            let request = Some(random_operation(random, depth));
            branch.push(RequestOp { request });
        }
    }
    txn
}

/// Draws an operation of a transaction, with at most `depth` levels of nested transactions.
fn random_operation(random: &mut StdRng, depth: u32) -> Operation {
    let kinds = if depth == 0 { 3 } else { 4 };
    match random.random_range(0..kinds) {
        0 => {
            let (key, range_end) = range(random);
            Operation::RequestRange(RangeRequest {
                key,
                range_end,
                ..Default::default()
            })
        }
        1 => Operation::RequestPut(random_put(random)),
        2 => {
            let (key, range_end) = range(random);
            Operation::RequestDeleteRange(DeleteRangeRequest {
                key,
                range_end,
                prev_kv: random.random(),
            })
        }
        _ => Operation::RequestTxn(random_txn(random, depth - 1)),
    }
}

fn random_op(random: &mut StdRng) -> Op {
    match random.random_range(0..5) {
        0 | 1 => Op::Put(random_put(random)),
        2 => {
            let (key, range_end) = range(random);
            Op::DeleteRange(DeleteRangeRequest {
                key,
                range_end,
                prev_kv: random.random(),
            })
        }
        3 => Op::LeaseRevoke(LeaseRevokeRequest {
            id: any(random, &LEASES[1..]),
        }),
        _ => Op::Txn(random_txn(random, 2)),
    }
}

/// Collects the keys that a response shows.
fn shown(response: Option<Response>, keys: &mut BTreeSet<Bytes>) {
    let pairs: Vec<KeyValue> = match response {
        Some(Response::ResponseRange(range)) => range.kvs,
        Some(Response::ResponsePut(put)) => put.prev_kv.into_iter().collect(),
        Some(Response::ResponseDeleteRange(delete)) => delete.prev_kvs,
        Some(Response::ResponseTxn(txn)) => {
            txn.responses
                .into_iter()
                .for_each(|op| shown(op.response, keys));
            Vec::new()
        }
        None => Vec::new(),
    };
    keys.extend(pairs.into_iter().map(|pair| pair.key));
}

/// Collects the existing keys in the compares of a transaction, which decide what its response is.
fn compared(txn: &TxnRequest, store: &BTreeMap<Bytes, KeyValue>, keys: &mut BTreeSet<Bytes>) {
    for compare in &txn.compare {
        let range = KeyInterval::from_wire(compare.key.clone(), compare.range_end.clone());
        keys.extend(store.keys().filter(|key| range.contains(key)).cloned());
    }
    for op in txn.success.iter().chain(&txn.failure) {
        if let Some(Operation::RequestTxn(nested)) = &op.request {
            compared(nested, store, keys);
        }
    }
}

fn content(store: &StateStore) -> BTreeMap<Bytes, KeyValue> {
    let (key, range_end) = KeyInterval::all().to_wire();
    let range = store
        .view()
        .range(&RangeRequest {
            key,
            range_end,
            ..Default::default()
        })
        .unwrap();
    range
        .kvs
        .into_iter()
        .map(|pair| (pair.key.clone(), pair))
        .collect()
}

/// Creates a store with all keys, some of them attached to leases, and random permissions for `alice`.
fn begin(random: &mut StdRng) -> (StateStore, Granted) {
    let store = store_on(&Disk::new());
    change(&store, add_role("ops")).unwrap();
    change(&store, grant_role("alice", "ops")).unwrap();

    for id in &LEASES[1..] {
        store
            .execute(Op::LeaseGrant(LeaseGrantRequest { id: *id, ttl: 60 }))
            .unwrap();
    }
    for key in KEYS {
        let lease = any(random, &LEASES);
        store
            .execute(Op::Put(PutRequest {
                key: key.into(),
                value: "old".into(),
                lease,
                ..Default::default()
            }))
            .unwrap();
    }

    let mut granted: Vec<(_, Permission)> = Vec::new();
    for _ in 0..random.random_range(0..6) {
        let kind = any(random, &[Type::Read, Type::Write, Type::Readwrite]);
        let role = any(random, &ROLES);
        let key = any(random, &KEYS);
        let end = any(random, &ENDS);
        let perm = permission(kind, key, end);
        if change(&store, grant(role, perm.clone())).is_ok() {
            // A second grant of a role for the same range replaces the first one.
            granted.retain(|(earlier_role, earlier)| {
                *earlier_role != role
                    || earlier.key != perm.key
                    || earlier.range_end != perm.range_end
            });
            granted.push((role, perm));
        }
    }

    let permissions = granted.into_iter().map(|(_, perm)| perm).collect();
    (store, Granted(permissions))
}

/// etcd 21681, 21682 and 21685: previous values, leases and nested transactions bypassed the check.
#[test]
fn requests_reach_only_permitted_keys() {
    let mut permitted = BTreeMap::new();
    let mut refused = BTreeMap::new();
    for case in 0..settings::count("STENTOR_AUTH_CASES", 3_000_u64) {
        let random = &mut StdRng::seed_from_u64(case);
        let (store, granted) = begin(random);

        for _ in 0..8 {
            let before = content(&store);
            let op = random_op(random);
            let name = format!("{op:?}")
                .split('(')
                .next()
                .unwrap_or_default()
                .to_owned();
            let context = || format!("case {case}: {op:?} with {:?}", granted.0);

            let entry = LogEntry {
                user: "alice".to_owned(),
                op: Some(op.clone()),
                ..LogEntry::default()
            };
            let last = LogPosition {
                term: 1,
                index: store.view().applied().index + 1,
            };
            let outcome = store.apply(&[entry], last).unwrap().remove(0);
            let after = content(&store);

            let response = match outcome {
                Err(EtcdError::PermissionDenied) => {
                    assert_eq!(before, after, "{}", context());
                    // A lone put has few reasons to be refused, so each refusal can be verified.
                    if let Op::Put(put) = &op {
                        let leased = before
                            .values()
                            .filter(|pair| put.lease != 0 && pair.lease == put.lease);
                        let may_write = granted.write(&put.key)
                            && leased.into_iter().all(|p| granted.write(&p.key));
                        let may_read = !put.prev_kv || granted.read(&put.key);
                        assert!(
                            !(may_write && may_read),
                            "refused without a reason: {}",
                            context()
                        );
                    }
                    *refused.entry(name).or_insert(0) += 1;
                    continue;
                }
                // Refused for another reason, such as a missing lease.
                Err(_) => continue,
                Ok(response) => response,
            };
            *permitted.entry(name).or_insert(0) += 1;

            let changed = KEYS
                .iter()
                .filter(|key| before.get(key.as_bytes()) != after.get(key.as_bytes()));
            for key in changed {
                assert!(
                    granted.write(key.as_bytes()),
                    "{key:?} was changed: {}",
                    context()
                );
            }

            let mut seen = BTreeSet::new();
            shown(as_txn_response(response), &mut seen);
            if let Op::Txn(txn) = &op {
                compared(txn, &before, &mut seen);
            }
            for key in seen {
                assert!(granted.read(&key), "{key:?} was shown: {}", context());
            }
        }
    }

    for reached in [&permitted, &refused] {
        for name in ["Put", "DeleteRange", "LeaseRevoke", "Txn"] {
            assert!(
                reached.get(name).is_some_and(|times| *times > 100),
                "{name}: {permitted:?}, {refused:?}"
            );
        }
    }
}

/// Converts a response that may contain pairs to the form that it has in a transaction.
fn as_txn_response(response: ApplyResponse) -> Option<Response> {
    match response {
        ApplyResponse::Put(put) => Some(Response::ResponsePut(put.into_known())),
        ApplyResponse::DeleteRange(delete) => {
            Some(Response::ResponseDeleteRange(delete.into_known()))
        }
        ApplyResponse::Txn(txn) => Some(Response::ResponseTxn(txn.into_known())),
        _ => None,
    }
}

#[test]
fn reads_show_only_permitted_keys() {
    let mut permitted = 0;
    let mut refused = 0;
    for case in 0..settings::count("STENTOR_AUTH_CASES", 3_000_u64) {
        let random = &mut StdRng::seed_from_u64(case);
        let (store, granted) = begin(random);
        let view = store.view();

        for _ in 0..8 {
            let (key, range_end) = range(random);
            let request = RangeRequest {
                key,
                range_end,
                ..Default::default()
            };
            let keys: Vec<_> = view
                .range(&request)
                .unwrap()
                .kvs
                .into_iter()
                .map(|pair| pair.key)
                .collect();

            match view.authorize(&Caller::named("alice"), &AccessRequest::Range(&request)) {
                Ok(()) => {
                    assert!(
                        keys.iter().all(|key| granted.read(key)),
                        "case {case}: {request:?}, {:?}",
                        granted.0
                    );
                    permitted += 1;
                }
                Err(error) => {
                    assert_eq!(error, EtcdError::PermissionDenied);
                    refused += 1;
                }
            }
        }
    }

    assert!(
        permitted > 1_000 && refused > 1_000,
        "{permitted} {refused}"
    );
}
