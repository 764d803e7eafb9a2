//! Unusual requests, which the property test doesn't generate.

use prost::Message as _;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_mvcc::internal::{cost, txn};
use stentor_mvcc::{Options, Store, check};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::mvccpb::{Event, KeyValue};

use crate::model::revision;

/// A number that no enum of the protocol has.
const UNKNOWN: i32 = 99;

/// Returns a store with keys from `0000` on, each in a revision of its own.
fn with_keys(keys: usize) -> Store {
    let store = Store::open(MemoryEngine::default(), Options::default()).unwrap();
    let put = |n| PutRequest {
        key: format!("{n:04}").into(),
        ..Default::default()
    };
    let written = store.write(|group| (0..keys).try_for_each(|n| group.put(&put(n)).map(drop)));
    written.unwrap();
    store
}

fn range(serializable: bool) -> RequestOp {
    let range = RangeRequest {
        key: "0000".into(),
        serializable,
        ..Default::default()
    };
    RequestOp {
        request: Some(Request::RequestRange(range)),
    }
}

#[test]
fn unknown_targets_and_results_of_compares_are_treated_as_in_etcd() {
    let store = with_keys(1);
    for (target, result, expected) in [
        (UNKNOWN, CompareResult::Equal.into(), true),
        (UNKNOWN, CompareResult::Greater.into(), false),
        (CompareTarget::Version.into(), UNKNOWN, true),
    ] {
        let compare = Compare {
            key: "0000".into(),
            target,
            result,
            target_union: Some(TargetUnion::Version(7)),
            ..Default::default()
        };
        let txn = TxnRequest {
            compare: vec![compare],
            ..Default::default()
        };

        let response = store.write(|group| group.txn(&txn)).unwrap();
        assert_eq!(response.known().succeeded, expected, "{target}, {result}");
    }
}

#[test]
fn unknown_operations_are_skipped_and_cost_nothing() {
    let store = with_keys(1);
    let [plain, extended] =
        [vec![range(false)], vec![RequestOp::default(), range(false)]].map(|success| TxnRequest {
            success,
            ..Default::default()
        });

    let written = store.write(|group| group.txn(&extended)).unwrap();
    assert_eq!(written.known().responses.len(), 1);

    let view = store.view();
    let read = view.txn_deferred(&extended).unwrap();
    assert_eq!(read.known().responses.len(), 1);
    assert_eq!(cost::of_txn(&view, &extended), cost::of_txn(&view, &plain));
}

#[test]
fn a_transaction_is_serializable_only_if_all_its_ranges_are() {
    for (success, failure, expected) in [
        (vec![range(true)], vec![range(true)], true),
        (vec![range(true), range(false)], vec![], false),
        (vec![range(true)], vec![range(false)], false),
        (vec![], vec![], false),
    ] {
        let request = TxnRequest {
            success,
            failure,
            ..Default::default()
        };
        assert_eq!(txn::is_serializable(&request), expected, "{request:?}");
    }
}

#[test]
fn unknown_fields_hide_no_operations_from_the_count() {
    let txn = TxnRequest {
        success: vec![range(false); 3],
        ..Default::default()
    };
    // Field 9 with a number, and field 10 with a string.
    let unknown = [9 << 3, 1, 10 << 3 | 2, 1, b'x'];
    let message = [&unknown[..], &txn.encode_to_vec()].concat();

    assert_eq!(check::encoded_txn(&message, 3), Ok(3));
    assert_eq!(check::encoded_txn(&message, 2), Err(EtcdError::TooManyOps));
}

#[test]
fn a_small_limit_finds_the_first_of_thousands_of_sorted_keys() {
    let store = with_keys(2_500);
    for (order, expected) in [
        (SortOrder::Ascend, ["0000", "0001"]),
        (SortOrder::Descend, ["2499", "2498"]),
    ] {
        let request = RangeRequest {
            key: "0".into(),
            range_end: "9".into(),
            limit: 2,
            sort_target: SortTarget::Mod.into(),
            sort_order: order.into(),
            ..Default::default()
        };

        let found = store.view().range(&request).unwrap();
        let keys: Vec<_> = found.kvs.iter().map(|pair| pair.key.clone()).collect();
        assert_eq!(keys, expected);
        assert_eq!((found.count, found.more), (2_500, true));
    }
}

#[test]
fn changes_that_are_copied_again_are_not_repeated() {
    let store = with_keys(0);
    let events = [2, 3, 4].map(|at| Event {
        kv: Some(KeyValue {
            key: "k".into(),
            create_revision: 2,
            mod_revision: at,
            version: at - 1,
            ..Default::default()
        }),
        ..Default::default()
    });

    for (events, newest) in [(&events[..2], 3), (&events[..], 4), (&events[..1], 2)] {
        let copied = store.write(|group| group.copy_changes(events, revision(newest)));
        copied.unwrap();
    }

    let view = store.view();
    let history = view.history(revision(2), revision(4)).unwrap();
    let copied: Vec<_> = history.map(|record| record.unwrap().pair().ok()).collect();
    assert_eq!(copied, events.map(|event| event.kv));
    assert_eq!(view.revision(), revision(4));
}

#[test]
fn impossible_changes_are_not_copied() {
    let store = with_keys(0);
    for (key, create_revision, version) in [
        ("k", 2, 0),
        ("k", 2, -1),
        ("k", 3, 1),
        ("k", -1, 1),
        ("", 2, 1),
    ] {
        let event = Event {
            kv: Some(KeyValue {
                key: key.into(),
                create_revision,
                mod_revision: 2,
                version,
                ..Default::default()
            }),
            ..Default::default()
        };

        let copied = store.write(|group| group.copy_changes(&[event], revision(2)));
        assert!(
            matches!(copied, Err(stentor_mvcc::Error::Inconsistent { .. })),
            "{key:?}, created at {create_revision}, version {version}: {copied:?}"
        );
        assert_eq!(store.view().revision(), revision(1));
    }
}

#[test]
fn changes_that_are_out_of_order_are_not_copied() {
    let store = with_keys(0);
    let delete = |mod_revision| Event {
        r#type: EventType::Delete.into(),
        kv: Some(KeyValue {
            key: "k".into(),
            mod_revision,
            ..Default::default()
        }),
        ..Default::default()
    };

    for revisions in [[3, 2], [2, 4], [2, -1]] {
        let events = revisions.map(delete);
        let copied = store.write(|group| group.copy_changes(&events, revision(3)));
        assert!(
            matches!(copied, Err(stentor_mvcc::Error::Inconsistent { .. })),
            "{revisions:?}: {copied:?}"
        );
        assert_eq!(store.view().revision(), revision(1));
    }
}

#[test]
fn comparing_leases_costs_more_than_comparing_revisions() {
    let view = with_keys(1).view();
    let [lease, revision] = [CompareTarget::Lease, CompareTarget::Mod].map(|target| {
        let compare = Compare {
            key: "0000".into(),
            target: target.into(),
            ..Default::default()
        };
        let txn = TxnRequest {
            compare: vec![compare],
            ..Default::default()
        };
        cost::of_txn(&view, &txn)
    });
    assert!(lease > revision, "{lease}, {revision}");
}
