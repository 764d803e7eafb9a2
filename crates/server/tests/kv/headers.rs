//! Response headers: member, term and revision.

use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::downgrade_request::DowngradeAction;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::response_op::Response;
use stentor_proto::etcdserverpb::{
    AlarmRequest, AuthStatusRequest, DefragmentRequest, DeleteRangeRequest, DowngradeRequest,
    DowngradeResponse, HashKvRequest, MemberListRequest, RangeRequest, ResponseHeader,
};

use super::always;
use crate::harness::{TestMember, delete, get, prefixed, put, status};

/// Returns the header that member `a1` of cluster `c1` sends in term 2.
fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: 0xc1,
        member_id: 0xa1,
        revision,
        raft_term: 2,
        epoch: 0,
    })
}

async fn header_of_a_read(server: &TestMember) -> ResponseHeader {
    let response = server.kv().range(get("a")).await.unwrap();
    response.into_inner().header.unwrap()
}

#[tokio::test(start_paused = true)]
async fn headers_contain_cluster_member_term_and_revision() {
    let server = TestMember::start(&["--cluster-id=0xc1", "--member-id=0xa1"]).await;

    let mut kv = server.kv();
    assert_eq!(
        kv.range(get("a")).await.unwrap().into_inner().header,
        header(1)
    );
    assert_eq!(
        kv.put(put("a", "1")).await.unwrap().into_inner().header,
        header(2)
    );
    assert_eq!(
        kv.put(put("b", "1")).await.unwrap().into_inner().header,
        header(3)
    );

    // Reads at an old revision, and writes that change nothing, return the latest revision.
    let old = RangeRequest {
        revision: 2,
        ..prefixed("a")
    };
    assert_eq!(kv.range(old).await.unwrap().into_inner().header, header(3));
    let nothing = kv.delete_range(delete("none")).await.unwrap().into_inner();
    assert_eq!((nothing.header, nothing.deleted), (header(3), 0));
    let deleted = DeleteRangeRequest {
        prev_kv: true,
        ..delete("b")
    };
    let deleted = kv.delete_range(deleted).await.unwrap().into_inner();
    assert_eq!((deleted.header, deleted.prev_kvs.len()), (header(4), 1));
    let read = kv
        .txn(always(vec![Request::RequestRange(get("a"))]))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(read.header, header(4));

    let status = status(server.channel()).await;
    assert_eq!(
        (status.header, status.storage_version.as_str()),
        (header(4), "3.7.0")
    );
    let alarms = server.maintenance().alarm(AlarmRequest::default()).await;
    assert_eq!(alarms.unwrap().get_ref().header, header(4));
    let hash = server
        .maintenance()
        .hash_kv(HashKvRequest { revision: 2 })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(hash.header, header(2), "the revision hashed");
    let defragmented = server.maintenance().defragment(DefragmentRequest {}).await;
    assert_eq!(defragmented.unwrap().get_ref().header, None);

    let auth = AuthClient::new(server.channel())
        .auth_status(AuthStatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (auth.header, auth.enabled, auth.auth_revision),
        (header(4), false, 1)
    );
    for linearizable in [false, true] {
        let mut cluster = ClusterClient::new(server.channel());
        let list = cluster
            .member_list(MemberListRequest { linearizable })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(list.header, header(0));
        assert_eq!(list.members[0].id, 0xa1);
    }

    // The ids remain the same, and the term increases.
    let server = server.restart().await;
    let after = header_of_a_read(&server).await;
    assert_eq!(
        (after.cluster_id, after.member_id, after.revision),
        (0xc1, 0xa1, 4)
    );
    let term = after.raft_term;
    assert!(term >= 2);

    server.put("c", "").await;
    let server = server.crash().await;
    let after = header_of_a_read(&server).await;
    assert!(after.raft_term > term && after.revision == 5);
}

async fn downgrade(
    server: &TestMember,
    action: DowngradeAction,
    version: &str,
) -> tonic::Result<tonic::Response<DowngradeResponse>> {
    server
        .maintenance()
        .downgrade(DowngradeRequest {
            action: action.into(),
            version: version.into(),
        })
        .await
}

#[tokio::test(start_paused = true)]
async fn downgrades_are_refused_with_etcds_errors() {
    let server = TestMember::start(&[]).await;

    for action in [DowngradeAction::Validate, DowngradeAction::Enable] {
        for version in ["3.6", "3.6.0"] {
            let refused = downgrade(&server, action, version).await.unwrap_err();
            assert_eq!(
                refused.message(),
                "etcdserver: invalid downgrade target version",
                "{version}"
            );
        }
        for version in ["", "3", "x", "3.6.", "3.6.0.0"] {
            let refused = downgrade(&server, action, version).await.unwrap_err();
            assert_eq!(
                refused.message(),
                "etcdserver: wrong downgrade target version format",
                "{version}"
            );
        }
    }

    let cancelled = downgrade(&server, DowngradeAction::Cancel, "")
        .await
        .unwrap()
        .into_inner();
    assert_eq!(cancelled.version, "3.7");
    assert!(cancelled.header.is_some());
}

#[tokio::test(start_paused = true)]
async fn generated_ids_survive_restarts() {
    let server = TestMember::start(&[]).await;
    let before = server.list("a").await.header.unwrap();
    assert!(
        before.cluster_id != 0 && before.member_id != 0 && before.cluster_id != before.member_id
    );
    let server = server.crash().await;
    let after = server.list("a").await.header.unwrap();
    assert_eq!(
        (after.cluster_id, after.member_id),
        (before.cluster_id, before.member_id)
    );
}

fn inner_header(response: &Response) -> Option<ResponseHeader> {
    match response {
        Response::ResponseRange(r) => r.header,
        Response::ResponsePut(r) => r.header,
        Response::ResponseDeleteRange(r) => r.header,
        Response::ResponseTxn(r) => r.header,
    }
}

fn only_revision(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

/// Responses within a transaction contain only the revision. The header of a nested transaction is empty.
#[tokio::test(start_paused = true)]
async fn inner_headers_of_a_transaction() {
    let server = TestMember::start(&[]).await;
    server.put("a", "1").await;

    let nested = always(vec![
        Request::RequestPut(put("c", "1")),
        Request::RequestRange(get("c")),
    ]);
    let txn = always(vec![
        Request::RequestRange(get("a")),
        Request::RequestPut(put("b", "1")),
        Request::RequestDeleteRange(delete("a")),
        Request::RequestTxn(nested),
    ]);
    let response = server.kv().txn(txn).await.unwrap().into_inner();
    assert_eq!(response.header.unwrap().revision, 3);
    assert!(response.succeeded);

    let responses: Vec<_> = response
        .responses
        .into_iter()
        .map(|r| r.response.unwrap())
        .collect();
    let headers: Vec<_> = responses.iter().map(inner_header).collect();
    // A read within a transaction returns the revision of the transaction, starting with its first change.
    assert_eq!(
        headers,
        [
            only_revision(2),
            only_revision(3),
            only_revision(3),
            Some(ResponseHeader::default())
        ]
    );

    let Some(Response::ResponseTxn(nested)) = responses.last() else {
        panic!("{responses:?}")
    };
    let nested: Vec<_> = nested
        .responses
        .iter()
        .map(|r| inner_header(r.response.as_ref().unwrap()))
        .collect();
    assert_eq!(nested, [only_revision(3), only_revision(3)]);
}
