//! The audit log of a relay names the users of its source.

use serde_json::{Value, json};
use stentor_proto::etcdserverpb::kv_client::KvClient;

use super::{CLUSTER, Pair};
use crate::harness::auth::{Token, log_in, set_up};
use crate::harness::{TestMember, get};

#[tokio::test(start_paused = true)]
async fn the_audit_log_of_a_relay_has_the_user_and_the_keys() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let flags = [
        &*format!("--audit-log={}", log.path().display()),
        "--audit-log-reads",
    ];
    let source = TestMember::start(&["--bcrypt-cost=4", CLUSTER, "--member-id=0xa1"]).await;
    set_up(source.channel()).await;
    let pair = Pair::relay_with(source, "", &flags, |client| {
        client.credentials("root", "root's")
    })
    .await;

    // The relay sees only the first login.
    let root = log_in(pair.relay.channel(), "root").await;
    let alice = log_in(pair.source.channel(), "alice").await;
    for (token, key) in [
        (&root, "a"),
        (&alice, "b"),
        (&alice, "x"),
        (&Token("wrong".to_owned()), "a"),
    ] {
        let _ = KvClient::with_interceptor(pair.relay.channel(), token.clone())
            .range(get(key))
            .await;
    }
    pair.stop().await;

    let text = std::fs::read_to_string(log.path()).unwrap();
    let records = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let reads = records.filter(|record| record["read"].is_array());
    let reads: Value = reads
        .map(|read| json!([read["user"], read["read"][0]["key"], read["result"]]))
        .collect();
    let want = json!([
        ["root", "a", "OK"],
        ["alice", "b", "OK"],
        ["alice", "x", "PermissionDenied"],
        [null, "a", "Unauthenticated"]
    ]);
    assert_eq!(reads, want);
}
