//! History needs the same permissions as other reads, and names the users if there is an audit log.

use stentor_proto::EtcdError;
use stentor_proto::authpb::Permission;
use stentor_proto::authpb::permission::Type;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::{AuthRoleGrantPermissionRequest, LeaseGrantRequest};
use stentor_proto::historypb::history_client::HistoryClient;
use stentor_proto::historypb::{
    BrowseRequest, ChangesRequest, DiffRequest, RangeAtRequest, SearchRequest, VersionsRequest,
};
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use stentor_proto::introspectionpb::{LeasesRequest, QueuesRequest};
use tonic::Status;

use super::{Calls, Token, auth, kv, log_in, start_member};
use crate::harness::{TestMember, put, put_with_lease, refused};

fn history(server: &TestMember, token: &Token) -> HistoryClient<Calls> {
    HistoryClient::with_interceptor(server.channel(), token.clone())
}

/// Calls each method that reads keys, for the prefix `key`, which ends at `end`.
async fn read(
    mut history: HistoryClient<Calls>,
    key: &'static str,
    end: &'static str,
) -> [Result<(), Status>; 5] {
    macro_rules! of_range {
        ($request:ident) => {
            $request {
                key: key.into(),
                range_end: end.into(),
                ..Default::default()
            }
        };
    }

    [
        history
            .versions(VersionsRequest {
                key: key.into(),
                ..Default::default()
            })
            .await
            .map(drop),
        history.range_at(of_range!(RangeAtRequest)).await.map(drop),
        history.diff(of_range!(DiffRequest)).await.map(drop),
        history.changes(of_range!(ChangesRequest)).await.map(drop),
        history
            .browse(BrowseRequest {
                prefix: key.into(),
                ..Default::default()
            })
            .await
            .map(drop),
    ]
}

fn is_denied(result: Result<(), Status>) -> bool {
    let denied = Status::from(EtcdError::PermissionDenied);
    result.is_err_and(|status| status.message() == denied.message())
}

#[tokio::test(start_paused = true)]
async fn history_needs_permission_for_the_whole_range() {
    let server = start_member(&[]).await;
    let alice = log_in(server.channel(), "alice").await;

    let inside = read(history(&server, &alice), "b", "c").await;
    assert!(inside.iter().all(Result::is_ok));

    let outside = read(history(&server, &alice), "c", "d").await;
    assert_eq!(outside.map(is_denied), [true; 5]);

    // `Versions` and `Browse` don't take the end of the range.
    let overlapping = read(history(&server, &alice), "b", "d").await;
    assert_eq!(overlapping.map(is_denied), [false, true, true, true, false]);

    let anonymous = read(history(&server, &Token(String::new())), "b", "c").await;
    assert!(anonymous.iter().all(Result::is_err));
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn versions_name_their_users_only_with_an_audit_log() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let flag = format!("--audit-log={}", path.display());

    for (flags, expected) in [
        (&[][..], ["", ""]),
        (&[&flag[..], "--audit-log-reads"][..], ["root", "alice"]),
    ] {
        let server = start_member(flags).await;
        for user in ["alice", "root"] {
            let token = log_in(server.channel(), user).await;
            kv(&server, &token).put(put("b", user)).await.unwrap();
        }

        let server = server.crash().await;
        let request = VersionsRequest {
            key: "b".into(),
            ..Default::default()
        };
        let alice = log_in(server.channel(), "alice").await;
        let found = history(&server, &alice).versions(request).await.unwrap();
        let versions = &found.get_ref().versions;
        let users: Vec<_> = versions.iter().map(|version| &version.user).collect();
        assert_eq!(users, expected);
        server.stop().await;
    }

    let log = std::fs::read_to_string(path).unwrap();
    assert!(
        log.lines()
            .any(|line| line.contains("History/Versions")
                && line.contains(r#""read":[{"key":"b"}]"#))
    );
}

#[tokio::test(start_paused = true)]
async fn a_search_shows_nothing_of_keys_that_the_caller_may_not_read() {
    let server = start_member(&[]).await;
    let root = log_in(server.channel(), "root").await;

    for (kind, key, range_end) in [
        (Type::Read, "b", "d"),
        (Type::Write, "d", "e"),
        (Type::Read, "f", ""),
    ] {
        let perm = Some(Permission {
            perm_type: kind.into(),
            key: key.into(),
            range_end: range_end.into(),
        });
        let granted = AuthRoleGrantPermissionRequest {
            name: "app".to_owned(),
            perm,
        };
        auth(&server, &root)
            .role_grant_permission(granted)
            .await
            .unwrap();
    }

    for key in ["0", "a", "b", "c", "d", "e", "f", "f1"] {
        kv(&server, &root).put(put(key, "a secret")).await.unwrap();
    }

    let mut alice = history(&server, &log_in(server.channel(), "alice").await);
    let request = SearchRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        text: "SECRET".into(),
        in_values: true,
        limit: 3,
        ..Default::default()
    };
    let first = alice.search(request.clone()).await.unwrap().into_inner();
    let keys: Vec<_> = first
        .matches
        .iter()
        .map(|found| found.version.clone().unwrap().kv.unwrap().key)
        .collect();
    assert_eq!(keys, ["a", "b", "c"]);
    assert_eq!(
        (
            &first.next_key[..],
            first.searched_keys,
            first.remaining_keys
        ),
        (&b"f"[..], 3, 1)
    );
    assert!(first.restricted && first.matches[0].excerpt == "a secret");

    let rest = SearchRequest {
        key: first.next_key,
        ..request.clone()
    };
    let second = alice.search(rest).await.unwrap().into_inner();
    assert_eq!((second.matches.len(), second.next_key.len()), (1, 0));

    let forbidden = SearchRequest {
        key: "g".into(),
        ..request.clone()
    };
    refused(alice.search(forbidden).await, EtcdError::PermissionDenied);
    refused(
        history(&server, &Token(String::new()))
            .search(request.clone())
            .await,
        EtcdError::UserEmpty,
    );

    let unlimited = SearchRequest {
        limit: 0,
        ..request
    };
    let all = history(&server, &root)
        .search(unlimited)
        .await
        .unwrap()
        .into_inner();
    assert_eq!((all.matches.len(), all.restricted), (8, false));
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leases_and_locks_with_forbidden_keys_are_left_out() {
    let server = start_member(&[]).await;
    let root = log_in(server.channel(), "root").await;

    for (id, key) in [(1, "b/1"), (2, "x/2")] {
        let mut leases = LeaseClient::with_interceptor(server.channel(), root.clone());
        leases
            .lease_grant(LeaseGrantRequest { id, ttl: 60 })
            .await
            .unwrap();
        kv(&server, &root)
            .put(put_with_lease(key, "", id))
            .await
            .unwrap();
    }

    for (token, count, restricted) in [
        (log_in(server.channel(), "alice").await, 1, true),
        (root, 2, false),
    ] {
        let mut introspection = IntrospectionClient::with_interceptor(server.channel(), token);
        let leases = introspection
            .leases(LeasesRequest::default())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            (
                leases.leases.len(),
                leases.total as usize,
                leases.restricted
            ),
            (count, count, restricted)
        );

        let queues = introspection
            .queues(QueuesRequest::default())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            (queues.queues.len(), queues.restricted),
            (count, restricted)
        );
    }

    let mut anonymous = IntrospectionClient::new(server.channel());
    refused(
        anonymous.leases(LeasesRequest::default()).await,
        EtcdError::UserEmpty,
    );
    refused(
        anonymous.queues(QueuesRequest::default()).await,
        EtcdError::UserEmpty,
    );
    server.stop().await;
}
