//! Error codes and messages, and which error is returned if several apply.

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    CompactionRequest, HashKvRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};

use super::{always, delete, op, version_is};
use crate::harness::{TestMember, get, put, refused};

#[tokio::test(start_paused = true)]
async fn errors_of_puts_match_etcd() {
    let server = TestMember::start(&[]).await;
    let mut kv = server.kv();
    let value = |ignore_value, ignore_lease| PutRequest {
        lease: 5,
        ignore_value,
        ignore_lease,
        ..put("k", "v")
    };
    let bare = |ignore_value, ignore_lease| PutRequest {
        ignore_value,
        ignore_lease,
        ..put("k", "")
    };
    // The key is checked first, then the value, then the lease, and finally the data in the store.
    refused(
        kv.put(PutRequest {
            key: "".into(),
            ..value(true, true)
        })
        .await,
        EtcdError::EmptyKey,
    );
    refused(kv.put(value(true, true)).await, EtcdError::ValueProvided);
    refused(kv.put(value(false, true)).await, EtcdError::LeaseProvided);
    refused(kv.put(value(false, false)).await, EtcdError::LeaseNotFound);
    refused(
        kv.put(PutRequest {
            lease: 5,
            ..bare(true, false)
        })
        .await,
        EtcdError::LeaseNotFound,
    );
    refused(kv.put(bare(true, false)).await, EtcdError::KeyNotFound);
    refused(kv.put(bare(false, true)).await, EtcdError::KeyNotFound);
    assert_eq!(server.revision(), 1);
}

#[tokio::test(start_paused = true)]
async fn errors_of_ranges_and_deletes_match_etcd() {
    let server = TestMember::start(&[]).await;
    for n in 2..=5 {
        assert_eq!(server.put("k", format!("{n}")).await, n);
    }
    let mut kv = server.kv();
    kv.compact(CompactionRequest {
        revision: 4,
        physical: false,
    })
    .await
    .unwrap();
    refused(kv.delete_range(delete("")).await, EtcdError::EmptyKey);
    let unsorted = RangeRequest {
        sort_order: 7,
        revision: 99,
        ..get("")
    };
    refused(kv.range(unsorted.clone()).await, EtcdError::EmptyKey);
    refused(
        kv.range(RangeRequest {
            key: "k".into(),
            ..unsorted
        })
        .await,
        EtcdError::InvalidSortOption,
    );
    refused(
        kv.range(RangeRequest {
            sort_target: -1,
            ..get("k")
        })
        .await,
        EtcdError::InvalidSortOption,
    );
    for serializable in [false, true] {
        let at = |revision| RangeRequest {
            revision,
            serializable,
            ..get("k")
        };
        refused(kv.range(at(6)).await, EtcdError::FutureRev);
        refused(kv.range(at(3)).await, EtcdError::Compacted);
        assert_eq!(
            kv.range(at(4)).await.unwrap().into_inner().kvs[0].value,
            "4"
        );
        assert_eq!(
            kv.range(at(0)).await.unwrap().into_inner().kvs[0].value,
            "5"
        );
        assert_eq!(
            kv.range(at(-7)).await.unwrap().into_inner().kvs[0].value,
            "5"
        );
        let counted = RangeRequest {
            count_only: true,
            ..at(3)
        };
        refused(kv.range(counted).await, EtcdError::Compacted);
    }
}

#[tokio::test(start_paused = true)]
async fn errors_of_transactions_match_etcd() {
    let server = TestMember::start(&["--max-txn-ops=4"]).await;
    server.put("k", "v").await;
    server.put("l", "v").await;
    server
        .kv()
        .compact(CompactionRequest {
            revision: 3,
            physical: false,
        })
        .await
        .unwrap();
    let mut kv = server.kv();
    let range = |revision| {
        Request::RequestRange(RangeRequest {
            revision,
            ..get("k")
        })
    };
    let put_of = |key: &str| Request::RequestPut(put(key, "v"));
    let empty = RequestOp { request: None };

    // The number of operations is checked first, at each level and in both branches. The maximum number is accepted.
    let many = |n: usize| {
        (0..n)
            .map(|n| op(put_of(&format!("{n}"))))
            .collect::<Vec<_>>()
    };
    refused(
        kv.txn(TxnRequest {
            success: vec![empty.clone(); 5],
            ..TxnRequest::default()
        })
        .await,
        EtcdError::TooManyOps,
    );
    refused(
        kv.txn(TxnRequest {
            failure: many(5),
            ..TxnRequest::default()
        })
        .await,
        EtcdError::TooManyOps,
    );
    refused(
        kv.txn(TxnRequest {
            compare: vec![version_is("", 0); 5],
            ..TxnRequest::default()
        })
        .await,
        EtcdError::TooManyOps,
    );
    // A nested transaction may use only what the outer one has left of the limit.
    let nested = |n| {
        Request::RequestTxn(TxnRequest {
            success: many(n),
            ..TxnRequest::default()
        })
    };
    refused(
        kv.txn(always(vec![put_of("x"), nested(3)])).await,
        EtcdError::TooManyOps,
    );
    kv.txn(always(vec![put_of("x"), nested(2)])).await.unwrap();
    let four = TxnRequest {
        compare: vec![version_is("none", 0); 4],
        success: many(4),
        failure: many(4),
    };
    kv.txn(four).await.unwrap();

    // The keys of the compares are checked next, then each operation, and finally overlapping keys.
    let wrong = TxnRequest {
        compare: vec![version_is("", 0)],
        success: vec![empty.clone()],
        failure: vec![],
    };
    refused(kv.txn(wrong).await, EtcdError::EmptyKey);
    refused(
        kv.txn(TxnRequest {
            success: vec![empty],
            ..TxnRequest::default()
        })
        .await,
        EtcdError::KeyNotFound,
    );
    refused(
        kv.txn(always(vec![put_of("x"), put_of("x"), put_of("")]))
            .await,
        EtcdError::EmptyKey,
    );
    refused(
        kv.txn(always(vec![put_of("x"), put_of("x")])).await,
        EtcdError::DuplicateKey,
    );
    refused(
        kv.txn(always(vec![
            Request::RequestDeleteRange(delete("x")),
            put_of("x"),
        ]))
        .await,
        EtcdError::DuplicateKey,
    );
    let ignoring = Request::RequestPut(PutRequest {
        ignore_value: true,
        ..put("k", "v")
    });
    refused(
        kv.txn(always(vec![ignoring])).await,
        EtcdError::ValueProvided,
    );

    // Errors that depend on the store: only the executed branch matters, and a failed transaction has no effect.
    let before = server.revision();
    let later = |request| always(vec![put_of("trace"), request]);
    refused(kv.txn(later(range(before + 9))).await, EtcdError::FutureRev);
    refused(kv.txn(later(range(2))).await, EtcdError::Compacted);
    refused(kv.txn(later(range(-1))).await, EtcdError::Compacted);
    let leased = Request::RequestPut(PutRequest {
        lease: 9,
        ..put("m", "v")
    });
    refused(
        kv.txn(later(leased.clone())).await,
        EtcdError::LeaseNotFound,
    );
    let missing = Request::RequestPut(PutRequest {
        ignore_lease: true,
        ..put("none", "")
    });
    refused(kv.txn(later(missing)).await, EtcdError::KeyNotFound);
    refused(kv.txn(always(vec![range(2)])).await, EtcdError::Compacted);
    // The first operation that fails determines the error, even if it is in a nested transaction.
    refused(
        kv.txn(always(vec![range(2), leased.clone()])).await,
        EtcdError::Compacted,
    );
    refused(
        kv.txn(always(vec![leased.clone(), range(2)])).await,
        EtcdError::LeaseNotFound,
    );
    let nested = Request::RequestTxn(always(vec![range(before + 9)]));
    refused(
        kv.txn(always(vec![nested, leased.clone()])).await,
        EtcdError::FutureRev,
    );
    assert_eq!(
        (server.revision(), server.list("trace").await.count),
        (before, 0)
    );
    let other_branch = TxnRequest {
        failure: vec![op(leased), op(range(2))],
        ..later(range(0))
    };
    assert_eq!(
        kv.txn(other_branch)
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision,
        before + 1
    );
}

#[tokio::test(start_paused = true)]
async fn errors_of_compactions_hashes_and_leases_match_etcd() {
    let server = TestMember::start(&[]).await;
    let mut kv = server.kv();
    let compact = |revision| CompactionRequest {
        revision,
        physical: false,
    };
    refused(kv.compact(compact(-1)).await, EtcdError::Compacted);
    refused(kv.compact(compact(2)).await, EtcdError::FutureRev);
    for n in 2..=4 {
        assert_eq!(server.put("k", "").await, n);
    }
    // A store that was never compacted can be compacted at 0 once.
    assert_eq!(
        kv.compact(compact(0))
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision,
        4
    );
    refused(kv.compact(compact(0)).await, EtcdError::Compacted);
    kv.compact(compact(3)).await.unwrap();
    refused(kv.compact(compact(3)).await, EtcdError::Compacted);
    refused(kv.compact(compact(2)).await, EtcdError::Compacted);
    kv.compact(compact(4)).await.unwrap();
    refused(kv.compact(compact(5)).await, EtcdError::FutureRev);
    let mut maintenance = server.maintenance();
    refused(
        maintenance.hash_kv(HashKvRequest { revision: 5 }).await,
        EtcdError::FutureRev,
    );
    refused(
        maintenance.hash_kv(HashKvRequest { revision: 3 }).await,
        EtcdError::Compacted,
    );
    refused(
        server
            .lease()
            .lease_revoke(LeaseRevokeRequest { id: 1 })
            .await,
        EtcdError::LeaseNotFound,
    );
}
