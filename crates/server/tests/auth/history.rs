//! History needs the same permissions as other reads, and names the users if there is an audit log.

use stentor_proto::EtcdError;
use stentor_proto::historypb::history_client::HistoryClient;
use stentor_proto::historypb::{BrowseRequest, ChangesRequest, DiffRequest, RangeAtRequest, VersionsRequest};
use tonic::Status;

use super::{Calls, Token, kv, log_in, start_member};
use crate::harness::{TestMember, put};

fn history(server: &TestMember, token: &Token) -> HistoryClient<Calls> {
    HistoryClient::with_interceptor(server.channel(), token.clone())
}

/// Calls each method that reads keys, for the prefix `key`, which ends at `end`.
async fn read(mut history: HistoryClient<Calls>, key: &'static str, end: &'static str) -> [Result<(), Status>; 5] {
    macro_rules! of_range {
        ($request:ident) => {
            $request { key: key.into(), range_end: end.into(), ..Default::default() }
        };
    }
    [
        history.versions(VersionsRequest { key: key.into(), ..Default::default() }).await.map(drop),
        history.range_at(of_range!(RangeAtRequest)).await.map(drop),
        history.diff(of_range!(DiffRequest)).await.map(drop),
        history.changes(of_range!(ChangesRequest)).await.map(drop),
        history.browse(BrowseRequest { prefix: key.into(), ..Default::default() }).await.map(drop),
    ]
}

#[tokio::test(start_paused = true)]
async fn history_needs_permission_for_the_whole_range() {
    let server = start_member(&[]).await;
    let alice = log_in(server.channel(), "alice").await;
    let denied = Status::from(EtcdError::PermissionDenied);
    let is_denied = |result: Result<(), Status>| result.is_err_and(|status| status.message() == denied.message());
    assert!(read(history(&server, &alice), "b", "c").await.iter().all(Result::is_ok));
    assert_eq!(read(history(&server, &alice), "c", "d").await.map(is_denied), [true; 5]);
    assert_eq!(read(history(&server, &alice), "b", "d").await.map(is_denied), [false, true, true, true, false]);
    assert!(read(history(&server, &Token(String::new())), "b", "c").await.iter().all(Result::is_err));
    server.stop().await;
}

#[tokio::test(start_paused = true)]
async fn versions_name_their_users_only_with_an_audit_log() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let flag = format!("--audit-log={}", path.display());
    for (flags, expected) in [(&[][..], ["", ""]), (&[&flag[..], "--audit-log-reads"][..], ["root", "alice"])] {
        let server = start_member(flags).await;
        for user in ["alice", "root"] {
            kv(&server, &log_in(server.channel(), user).await).put(put("b", user)).await.unwrap();
        }
        let server = server.crash().await;
        let request = VersionsRequest { key: "b".into(), ..Default::default() };
        let found = history(&server, &log_in(server.channel(), "alice").await).versions(request).await.unwrap();
        assert_eq!(found.get_ref().versions.iter().map(|version| &version.user).collect::<Vec<_>>(), expected);
        server.stop().await;
    }
    let log = std::fs::read_to_string(path).unwrap();
    assert!(log.lines().any(|line| line.contains("History/Versions") && line.contains(r#""read":[{"key":"b"}]"#)));
}
