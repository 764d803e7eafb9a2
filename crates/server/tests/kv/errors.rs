//! Error codes and messages, and which error is returned if several apply.

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    HashKvRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::{always, op, version_is};
use crate::harness::{
    TestMember, compact_at, delete, get, get_at, put, put_with_lease, refused, revision,
};

#[tokio::test(start_paused = true)]
async fn errors_of_puts_match_etcd() {
    let server = TestMember::start(&[]).await;
    let mut kv = server.kv();

    // The key is checked first, then the value, then the lease, and finally the data in the store.
    let mut request = PutRequest {
        ignore_value: true,
        ignore_lease: true,
        ..put_with_lease("", "v", 5)
    };
    refused(kv.put(request.clone()).await, EtcdError::EmptyKey);
    request.key = "k".into();
    refused(kv.put(request.clone()).await, EtcdError::ValueProvided);
    request.ignore_value = false;
    refused(kv.put(request.clone()).await, EtcdError::LeaseProvided);
    request.ignore_lease = false;
    refused(kv.put(request).await, EtcdError::LeaseNotFound);

    let keep_value = PutRequest {
        ignore_value: true,
        ..put("k", "")
    };
    let keep_lease = PutRequest {
        ignore_lease: true,
        ..put("k", "")
    };
    let change_lease = PutRequest {
        lease: 5,
        ..keep_value.clone()
    };
    refused(kv.put(change_lease).await, EtcdError::LeaseNotFound);
    refused(kv.put(keep_value).await, EtcdError::KeyNotFound);
    refused(kv.put(keep_lease).await, EtcdError::KeyNotFound);
    assert_eq!(server.revision(), 1);
}

#[tokio::test(start_paused = true)]
async fn errors_of_ranges_and_deletes_match_etcd() {
    let server = TestMember::start(&[]).await;
    for n in 2..=5 {
        assert_eq!(server.put("k", format!("{n}")).await, n);
    }
    let mut kv = server.kv();
    kv.compact(compact_at(4)).await.unwrap();

    refused(kv.delete_range(delete("")).await, EtcdError::EmptyKey);
    let unsorted = RangeRequest {
        sort_order: 7,
        revision: 99,
        ..get("")
    };
    refused(kv.range(unsorted.clone()).await, EtcdError::EmptyKey);
    let unknown_order = RangeRequest {
        key: "k".into(),
        ..unsorted
    };
    refused(kv.range(unknown_order).await, EtcdError::InvalidSortOption);
    let unknown_target = RangeRequest {
        sort_target: -1,
        ..get("k")
    };
    refused(kv.range(unknown_target).await, EtcdError::InvalidSortOption);

    for serializable in [false, true] {
        let at = |revision| RangeRequest {
            revision,
            serializable,
            ..get("k")
        };
        refused(kv.range(at(6)).await, EtcdError::FutureRev);
        refused(kv.range(at(3)).await, EtcdError::Compacted);
        for (revision, value) in [(4, "4"), (0, "5"), (-7, "5")] {
            let found = kv.range(at(revision)).await.unwrap().into_inner();
            assert_eq!(found.kvs[0].value, value);
        }
        let counted = RangeRequest {
            count_only: true,
            ..at(3)
        };
        refused(kv.range(counted).await, EtcdError::Compacted);
    }
}

fn read_at(revision: i64) -> Request {
    Request::RequestRange(get_at("k", revision))
}

fn put_of(key: &str) -> Request {
    Request::RequestPut(put(key, "v"))
}

fn puts(n: usize) -> Vec<RequestOp> {
    (0..n).map(|n| op(put_of(&format!("{n}")))).collect()
}

fn nested_puts(n: usize) -> Request {
    Request::RequestTxn(TxnRequest {
        success: puts(n),
        ..TxnRequest::default()
    })
}

/// Returns a transaction that writes the key "trace" before this operation.
fn after_put(request: Request) -> TxnRequest {
    always(vec![put_of("trace"), request])
}

#[tokio::test(start_paused = true)]
async fn errors_of_transactions_match_etcd() {
    let server = TestMember::start(&["--max-txn-ops=4"]).await;
    server.put("k", "v").await;
    server.put("l", "v").await;
    server.kv().compact(compact_at(3)).await.unwrap();
    let mut kv = server.kv();
    let empty = RequestOp { request: None };

    // The number of operations is checked first, at each level and in both branches. The maximum number is accepted.
    let long_success = TxnRequest {
        success: vec![empty.clone(); 5],
        ..TxnRequest::default()
    };
    refused(kv.txn(long_success).await, EtcdError::TooManyOps);
    let long_failure = TxnRequest {
        failure: puts(5),
        ..TxnRequest::default()
    };
    refused(kv.txn(long_failure).await, EtcdError::TooManyOps);
    let many_compares = TxnRequest {
        compare: vec![version_is("", 0); 5],
        ..TxnRequest::default()
    };
    refused(kv.txn(many_compares).await, EtcdError::TooManyOps);

    // A nested transaction may use only what the outer one has left of the limit.
    refused(
        kv.txn(always(vec![put_of("x"), nested_puts(3)])).await,
        EtcdError::TooManyOps,
    );
    kv.txn(always(vec![put_of("x"), nested_puts(2)]))
        .await
        .unwrap();
    let four = TxnRequest {
        compare: vec![version_is("none", 0); 4],
        success: puts(4),
        failure: puts(4),
    };
    kv.txn(four).await.unwrap();

    // The keys of the compares are checked next, then each operation, and finally overlapping keys.
    let wrong = TxnRequest {
        compare: vec![version_is("", 0)],
        success: vec![empty.clone()],
        failure: vec![],
    };
    refused(kv.txn(wrong).await, EtcdError::EmptyKey);
    let empty_operation = TxnRequest {
        success: vec![empty],
        ..TxnRequest::default()
    };
    refused(kv.txn(empty_operation).await, EtcdError::KeyNotFound);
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
    refused(
        kv.txn(after_put(read_at(before + 9))).await,
        EtcdError::FutureRev,
    );
    refused(kv.txn(after_put(read_at(2))).await, EtcdError::Compacted);
    refused(kv.txn(after_put(read_at(-1))).await, EtcdError::Compacted);
    let leased = Request::RequestPut(put_with_lease("m", "v", 9));
    refused(
        kv.txn(after_put(leased.clone())).await,
        EtcdError::LeaseNotFound,
    );
    let missing = Request::RequestPut(PutRequest {
        ignore_lease: true,
        ..put("none", "")
    });
    refused(kv.txn(after_put(missing)).await, EtcdError::KeyNotFound);
    refused(kv.txn(always(vec![read_at(2)])).await, EtcdError::Compacted);

    // The first operation that fails determines the error, even if it is in a nested transaction.
    refused(
        kv.txn(always(vec![read_at(2), leased.clone()])).await,
        EtcdError::Compacted,
    );
    refused(
        kv.txn(always(vec![leased.clone(), read_at(2)])).await,
        EtcdError::LeaseNotFound,
    );
    let nested = Request::RequestTxn(always(vec![read_at(before + 9)]));
    refused(
        kv.txn(always(vec![nested, leased.clone()])).await,
        EtcdError::FutureRev,
    );
    assert_eq!(
        (server.revision(), server.list("trace").await.count),
        (before, 0)
    );

    let other_branch = TxnRequest {
        failure: vec![op(leased), op(read_at(2))],
        ..after_put(read_at(0))
    };
    let response = kv.txn(other_branch).await.unwrap().into_inner();
    assert_eq!(revision(response.header), before + 1);
}

#[tokio::test(start_paused = true)]
async fn errors_of_compactions_hashes_and_leases_match_etcd() {
    let server = TestMember::start(&[]).await;
    let mut kv = server.kv();
    refused(kv.compact(compact_at(-1)).await, EtcdError::Compacted);
    refused(kv.compact(compact_at(2)).await, EtcdError::FutureRev);

    for n in 2..=4 {
        assert_eq!(server.put("k", "").await, n);
    }
    // A store that was never compacted can be compacted at 0 once.
    let response = kv.compact(compact_at(0)).await.unwrap().into_inner();
    assert_eq!(revision(response.header), 4);
    refused(kv.compact(compact_at(0)).await, EtcdError::Compacted);
    kv.compact(compact_at(3)).await.unwrap();
    refused(kv.compact(compact_at(3)).await, EtcdError::Compacted);
    refused(kv.compact(compact_at(2)).await, EtcdError::Compacted);
    kv.compact(compact_at(4)).await.unwrap();
    refused(kv.compact(compact_at(5)).await, EtcdError::FutureRev);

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
