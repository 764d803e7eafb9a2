//! The audit log: what is recorded of which call, that no client can evade it, and what a failing disk does.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use prost::Message as _;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::request_op::Request as Op;
use stentor_proto::etcdserverpb::{
    AuthUserListRequest, AuthenticateRequest, CompactionRequest, DeleteRangeRequest,
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, MemberListRequest, PutRequest,
    RangeRequest, RequestOp, SnapshotRequest, StatusRequest, TxnRequest,
};
use stentor_proto::grpc::framing;
use stentor_proto::v3lockpb::LockRequest;
use stentor_proto::v3lockpb::lock_client::LockClient;
use tempfile::TempDir;
use tokio::time::timeout;
use tonic::Code;

use super::permissions::{next, watch};
use super::{Token, auth, kv, log_in, revoke, start_member};
use crate::harness::{
    Setup, TestMember, compact_at, delete, get, get_at, prefixed, put, put_with_lease, refused,
};

/// Directory with an audit log.
struct Log(TempDir);

impl Log {
    fn new() -> Log {
        Log(tempfile::tempdir().unwrap())
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("audit.log")
    }

    fn flag(&self) -> String {
        format!("--audit-log={}", self.path().display())
    }

    /// Makes the log a pipe, and returns its other end. Writing blocks when the pipe is full.
    fn stall(&self) -> File {
        assert!(
            Command::new("mkfifo")
                .arg(self.path())
                .status()
                .unwrap()
                .success()
        );
        OpenOptions::new()
            .read(true)
            .write(true)
            .open(self.path())
            .unwrap()
    }

    /// Stops the member, and returns the records of calls with the fields that are the same in each run.
    async fn records(&self, server: TestMember) -> Vec<Value> {
        server.stop().await;
        let text = fs::read_to_string(self.path()).unwrap();
        let mut records: Vec<_> = text
            .lines()
            .map(|line| stable(serde_json::from_str(line).unwrap()))
            .collect();
        assert_eq!(records.remove(0), json!({"event": "opened"}));
        assert_eq!(records.pop().unwrap(), json!({"event": "closed"}));
        records
    }
}

fn stable(mut record: Value) -> Value {
    let fields = record.as_object_mut().unwrap();
    let time = fields.remove("ts").unwrap();
    assert!(time.as_str().unwrap().ends_with('Z'));

    if let Some(remote) = fields.remove("remote") {
        let expected = if fields.contains_key("event") {
            "127.0.0.1"
        } else {
            "127.0.0.1:1"
        };
        assert_eq!(remote, expected);
    }
    record
}

/// Returns the records of the calls after authentication was enabled.
fn after_set_up(records: Vec<Value>) -> Vec<Value> {
    let enabled = records
        .iter()
        .position(|record| record["method"] == "/etcdserverpb.Auth/AuthEnable")
        .unwrap();
    records.into_iter().skip(enabled + 1).collect()
}

fn ops(requests: Vec<Op>) -> Vec<RequestOp> {
    requests
        .into_iter()
        .map(|request| RequestOp {
            request: Some(request),
        })
        .collect()
}

/// Returns a transaction without conditions.
fn txn(requests: Vec<Op>) -> TxnRequest {
    TxnRequest {
        success: ops(requests),
        ..Default::default()
    }
}

fn put_op(key: &str) -> Op {
    Op::RequestPut(put(key, "1"))
}

fn delete_op(key: &str) -> Op {
    Op::RequestDeleteRange(delete(key))
}

#[tokio::test(start_paused = true)]
async fn writes_and_logins_are_recorded_with_their_user() {
    let log = Log::new();
    let server = start_member(&[&log.flag()]).await;
    let alice = log_in(server.channel(), "alice").await;

    kv(&server, &alice).put(put("a/1", "1")).await.unwrap();
    kv(&server, &alice).range(get("a/1")).await.unwrap();
    let delete = DeleteRangeRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        prev_kv: false,
    };
    kv(&server, &alice).delete_range(delete).await.unwrap();

    let records = after_set_up(log.records(server).await);
    let want = [
        json!({"method": "/etcdserverpb.Auth/Authenticate", "result": "OK", "revision": 1, "account": "alice"}),
        json!({"method": "/etcdserverpb.KV/Put", "user": "alice", "result": "OK", "revision": 2,
               "put": [{"key": "a/1"}]}),
        json!({"method": "/etcdserverpb.KV/DeleteRange", "user": "alice", "result": "OK", "revision": 3,
               "delete": [{"prefix": "a/"}], "deleted": 1}),
    ];
    assert_eq!(records, want);
    assert_eq!(
        fs::metadata(log.path()).unwrap().permissions().mode() & 0o777,
        0o600
    );
}

/// Returns the expected record of a refused call. `user` is empty if the caller isn't logged in.
fn refusal_record(method: &str, user: &str, error: EtcdError, details: Value) -> Value {
    let mut record = details;
    record["method"] = format!("/etcdserverpb.{method}").into();
    record["result"] = format!("{:?}", error.code()).into();
    record["error"] = error.text().into();
    if !user.is_empty() {
        record["user"] = user.into();
    }
    record
}

#[tokio::test(start_paused = true)]
async fn refused_calls_are_recorded_even_if_they_only_read() {
    let log = Log::new();
    let server = start_member(&[&log.flag()]).await;
    let root = log_in(server.channel(), "root").await;
    let alice = log_in(server.channel(), "alice").await;

    let mut lease = LeaseClient::with_interceptor(server.channel(), root.clone());
    for id in [1, 2] {
        lease
            .lease_grant(LeaseGrantRequest { id, ttl: 60 })
            .await
            .unwrap();
    }
    kv(&server, &root)
        .put(put_with_lease("x", "1", 2))
        .await
        .unwrap();
    let begun = server.revision();

    let login = AuthenticateRequest {
        name: "alice".to_owned(),
        password: "wrong".to_owned(),
    };
    refused(
        AuthClient::new(server.channel()).authenticate(login).await,
        EtcdError::AuthFailed,
    );

    refused(
        kv(&server, &alice).range(prefixed("x")).await,
        EtcdError::PermissionDenied,
    );
    refused(
        kv(&server, &alice).put(put("x", "2")).await,
        EtcdError::PermissionDenied,
    );

    // These are refused before the service is called.
    refused(
        kv(&server, &alice)
            .compact(CompactionRequest::default())
            .await,
        EtcdError::PermissionDenied,
    );
    refused(
        kv(&server, &Token(String::new())).range(get("a")).await,
        EtcdError::UserEmpty,
    );
    refused(
        kv(&server, &Token("abcdefghijklmnop.1".to_owned()))
            .put(put("a", ""))
            .await,
        EtcdError::InvalidAuthToken,
    );

    // A refusal ends only this watcher.
    assert!(
        next(&mut watch(&server, &alice, vec![("x", "")]).await)
            .await
            .unwrap()
            .canceled
    );

    // The first renewal succeeds.
    let (renew, renewals) = futures::channel::mpsc::unbounded();
    renew
        .unbounded_send(LeaseKeepAliveRequest { id: 1 })
        .unwrap();
    let mut lease = LeaseClient::with_interceptor(server.channel(), alice.clone());
    let mut renewed = lease.lease_keep_alive(renewals).await.unwrap().into_inner();
    renewed.message().await.unwrap().unwrap();
    renew
        .unbounded_send(LeaseKeepAliveRequest { id: 2 })
        .unwrap();
    renewed.message().await.unwrap_err();

    // This read fails, but not for lack of permission, so it isn't recorded.
    refused(
        kv(&server, &alice).range(get_at("a", 99)).await,
        EtcdError::FutureRev,
    );
    assert_eq!(server.revision(), begun);

    let mut records = after_set_up(log.records(server).await);
    records.retain(|record| record["result"] != "OK");
    let denied = EtcdError::PermissionDenied;
    let want = [
        refusal_record(
            "Auth/Authenticate",
            "",
            EtcdError::AuthFailed,
            json!({"account": "alice"}),
        ),
        refusal_record(
            "KV/Range",
            "alice",
            denied,
            json!({"read": [{"prefix": "x"}]}),
        ),
        refusal_record("KV/Put", "alice", denied, json!({"put": [{"key": "x"}]})),
        refusal_record("KV/Compact", "alice", denied, json!({})),
        refusal_record(
            "KV/Range",
            "",
            EtcdError::UserEmpty,
            json!({"read": [{"key": "a"}]}),
        ),
        refusal_record(
            "KV/Put",
            "",
            EtcdError::InvalidAuthToken,
            json!({"put": [{"key": "a"}]}),
        ),
        refusal_record(
            "Watch/Watch",
            "alice",
            denied,
            json!({"watch": [{"key": "x"}]}),
        ),
        refusal_record(
            "Lease/LeaseKeepAlive",
            "alice",
            denied,
            json!({"lease": "2"}),
        ),
    ];
    assert_eq!(records, want);
}

/// Returns the expected record of a successful call by root.
fn root_record(method: &str, details: Value) -> Value {
    let mut record = details;
    record["method"] = format!("/etcdserverpb.{method}").into();
    record["user"] = "root".into();
    record["result"] = "OK".into();
    record
}

#[tokio::test(start_paused = true)]
async fn reads_are_recorded_if_requested() {
    let log = Log::new();
    let server = start_member(&[&log.flag(), "--audit-log-reads"]).await;
    let root = log_in(server.channel(), "root").await;

    kv(&server, &root)
        .range(RangeRequest {
            revision: 1,
            ..prefixed("a")
        })
        .await
        .unwrap();
    kv(&server, &root)
        .range_stream(get("a"))
        .await
        .unwrap()
        .into_inner()
        .message()
        .await
        .unwrap();

    let mut watching = watch(&server, &root, vec![("a", ""), ("b", "\0")]).await;
    assert!(
        next(&mut watching).await.unwrap().created && next(&mut watching).await.unwrap().created
    );
    drop(watching);

    auth(&server, &root)
        .user_list(AuthUserListRequest {})
        .await
        .unwrap();

    let records = after_set_up(log.records(server).await).split_off(1);
    let want = [
        root_record(
            "KV/Range",
            json!({"revision": 1, "read": [{"prefix": "a"}], "requested_revision": 1}),
        ),
        root_record(
            "KV/RangeStream",
            json!({"revision": 1, "read": [{"key": "a"}]}),
        ),
        root_record("Watch/Watch", json!({"watch": [{"key": "a"}]})),
        root_record("Watch/Watch", json!({"watch": [{"from": "b"}]})),
        root_record("Auth/UserList", json!({"revision": 1})),
    ];
    assert_eq!(records, want);
}

#[tokio::test(start_paused = true)]
async fn watchers_that_lose_their_permission_are_recorded() {
    let log = Log::new();
    let server = start_member(&[&log.flag()]).await;
    let root = log_in(server.channel(), "root").await;
    let alice = log_in(server.channel(), "alice").await;
    let mut watching = watch(&server, &alice, vec![("a", "")]).await;
    assert!(next(&mut watching).await.unwrap().created);

    revoke(&server, &root).await;
    assert!(next(&mut watching).await.unwrap().canceled);

    let records = log.records(server).await;
    let [revoked, ended] = &records[records.len() - 2..] else {
        panic!("{records:?}")
    };
    assert_eq!(revoked["method"], "/etcdserverpb.Auth/RoleRevokePermission");
    assert_eq!(
        (&revoked["role"], &revoked["keys"]),
        (&json!("app"), &json!([{"from": "a", "to": "c"}]))
    );
    assert_eq!(
        (&ended["user"], &ended["watch"]),
        (&json!("alice"), &json!([{"key": "a"}]))
    );
    assert_eq!(ended["result"], "PermissionDenied");
}

#[tokio::test(start_paused = true)]
async fn only_operations_on_selected_prefixes_are_recorded() {
    let log = Log::new();
    let server = TestMember::start(&[&log.flag(), "--audit-log-prefixes=a/,b%2C/"]).await;

    for key in ["a/1", "a", "b,/1", "c/1"] {
        server.put(key, "1").await;
    }

    let both = txn(vec![put_op("c/2"), put_op("a/2"), put_op("b,/2")]);
    let other = txn(vec![put_op("c/3")]);
    let read = txn(vec![Op::RequestRange(get("a/1"))]);
    for request in [both, other, read] {
        server.kv().txn(request).await.unwrap();
    }

    // This range has keys with and without the prefix.
    server
        .kv()
        .delete_range(DeleteRangeRequest {
            key: "a".into(),
            range_end: "z".into(),
            prev_kv: false,
        })
        .await
        .unwrap();

    // Calls that access no keys are always recorded.
    let id = server.grant(0, 60).await;

    let records = log.records(server).await;
    let keys: Vec<_> = records
        .iter()
        .map(|record| (&record["put"], &record["delete"], &record["lease"]))
        .collect();
    let none = Value::Null;
    let want = [
        (&json!([{"key": "a/1"}]), &none, &none),
        (&json!([{"key": "b,/1"}]), &none, &none),
        (&json!([{"key": "a/2"}, {"key": "b,/2"}]), &none, &none),
        (&none, &json!([{"from": "a", "to": "z"}]), &none),
        (&none, &none, &json!(format!("{id:x}"))),
    ];
    assert_eq!(keys, want);
}

#[tokio::test(start_paused = true)]
async fn snapshots_and_maintenance_are_recorded() {
    let log = Log::new();
    let server = TestMember::start(&[&log.flag()]).await;
    let revision = server.put("a", "1").await;

    let mut snapshot = server
        .maintenance()
        .snapshot(SnapshotRequest {})
        .await
        .unwrap()
        .into_inner();
    while snapshot.message().await.unwrap().is_some() {}

    server.kv().compact(compact_at(revision)).await.unwrap();
    server
        .lease()
        .lease_revoke(LeaseRevokeRequest { id: 0x1f })
        .await
        .unwrap_err();

    // This stream is open until the server stops.
    let renewals =
        futures::stream::iter([LeaseKeepAliveRequest { id: 1 }]).chain(futures::stream::pending());
    let mut renewed = server
        .lease()
        .lease_keep_alive(renewals)
        .await
        .unwrap()
        .into_inner();
    renewed.message().await.unwrap().unwrap();

    // These calls only read, so they aren't recorded.
    MaintenanceClient::new(server.channel())
        .status(StatusRequest {})
        .await
        .unwrap();
    ClusterClient::new(server.channel())
        .member_list(MemberListRequest::default())
        .await
        .unwrap();

    let records = log.records(server).await;
    let methods: Vec<_> = records
        .iter()
        .map(|record| record["method"].as_str().unwrap())
        .collect();
    let want = [
        "KV/Put",
        "Maintenance/Snapshot",
        "KV/Compact",
        "Lease/LeaseRevoke",
    ];
    assert_eq!(
        methods,
        want.map(|method| format!("/etcdserverpb.{method}"))
    );
    assert_eq!(records[2]["requested_revision"], revision);
    assert_eq!(
        (&records[3]["result"], &records[3]["lease"]),
        (&json!("NotFound"), &json!("1f"))
    );
}

#[tokio::test(start_paused = true)]
async fn the_log_has_no_values_passwords_or_tokens() {
    let log = Log::new();
    let server = start_member(&[&log.flag(), "--audit-log-reads"]).await;
    let alice = log_in(server.channel(), "alice").await;

    let value = "a-secret-value";
    kv(&server, &alice)
        .put(PutRequest {
            prev_kv: true,
            ..put("a", value)
        })
        .await
        .unwrap();
    let write = txn(vec![Op::RequestPut(put("a", value))]);
    kv(&server, &alice).txn(write).await.unwrap();
    kv(&server, &alice).range(get("a")).await.unwrap();

    let login = AuthenticateRequest {
        name: "alice".to_owned(),
        password: "a-wrong-password".to_owned(),
    };
    AuthClient::new(server.channel())
        .authenticate(login)
        .await
        .unwrap_err();

    let calls = log.records(server).await.len();
    let text = fs::read_to_string(log.path()).unwrap();
    for secret in [value, "alice's", "root's", "a-wrong-password", &alice.0] {
        assert!(!text.contains(secret), "{secret} is in {text}");
    }
    assert_eq!(calls, 12, "{text}");
}

/// Returns the value of a counter.
async fn counter(server: &TestMember, name: &str) -> u64 {
    let metrics = server.http("/metrics").await;
    let line = metrics
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name} in {metrics}"))
        .parse()
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_stalled_disk_does_not_delay_writes() {
    const PUTS: usize = 1_000;

    let log = Log::new();
    let pipe = log.stall();
    let server = TestMember::start(&[&log.flag()]).await;
    let key = "k".repeat(500);
    for _ in 0..PUTS {
        server.put(&key, "1").await;
    }
    assert!(counter(&server, "stentor_audit_records_total").await < PUTS as u64);
    assert_eq!(
        counter(&server, "stentor_audit_dropped_records_total").await,
        0
    );
    // When the disk works again, nothing is missing.
    let reading = count_lines(pipe, key);
    server.stop().await;
    assert_eq!(reading.join().unwrap(), PUTS);
}

/// Reads a log until it is closed, and counts the lines with a text.
fn count_lines(pipe: File, text: String) -> JoinHandle<usize> {
    let lines = BufReader::new(pipe)
        .lines()
        .map(Result::unwrap)
        .take_while(|line| !line.contains("closed"));
    std::thread::spawn(move || lines.filter(|line| line.contains(&text)).count())
}

/// Reads the log up to the line that contains `end`, and counts the records of the key "padded".
fn padded_puts_before(pipe: &mut BufReader<File>, end: &str) -> usize {
    pipe.lines()
        .map(Result::unwrap)
        .take_while(|line| !line.contains(end))
        .filter(|line| line.contains("padded"))
        .count()
}

#[tokio::test(start_paused = true)]
async fn a_client_that_outruns_the_log_waits_alone() {
    let log = Log::new();
    let mut pipe = BufReader::new(log.stall());
    let mut setup = Setup::new(&[&log.flag()]);
    // The log's thread runs in real time.
    setup.config.audit.as_mut().unwrap().stuck_time = Duration::MAX;
    let server = setup.start().await;

    // The record of this transaction is a line that doesn't fit into the pipe.
    let puts = (0..100).map(|key| Op::RequestPut(put(&format!("{key:01000}"), "")));
    server.kv().txn(txn(puts.collect())).await.unwrap();

    // Once that line has begun to arrive, the thread takes no more entries.
    pipe.skip_until(b'\n').unwrap();
    pipe.fill_buf().unwrap();

    let kv = server.kv();
    let mut served = 0;
    let waiting = loop {
        let mut kv = kv.clone();
        let mut putting =
            Box::pin(async move { kv.put(put("padded", vec![0; 1_400_000])).await.unwrap() });
        if timeout(Duration::from_secs(1), &mut putting).await.is_err() {
            break putting;
        }
        served += 1;
        assert!(served < 55, "all puts were served");
    };
    server.put("other", vec![0; 100_000]).await;

    // Reading on this thread keeps the paused clock from running ahead of the log.
    assert_eq!(padded_puts_before(&mut pipe, "other"), served);
    waiting.await;
    server.stop().await;
    assert_eq!(padded_puts_before(&mut pipe, "closed"), 1);
}

/// Returns a nested transaction that deletes 100 keys with this prefix.
fn hundred_deletes(prefix: &str) -> Op {
    let deletes = (0..100).map(|n| delete_op(&format!("{prefix}{n}")));
    Op::RequestTxn(txn(deletes.collect()))
}

#[tokio::test(start_paused = true)]
async fn every_key_of_a_transaction_is_identified() {
    let log = Log::new();
    let server = TestMember::start(&[&log.flag()]).await;

    let long = "k".repeat(2_000);
    let last = Op::RequestTxn(txn(vec![delete_op("victim"), delete_op(&long)]));
    let request = txn(vec![hundred_deletes("0/"), hundred_deletes("1/"), last]);
    server.kv().txn(request).await.unwrap();

    let records = log.records(server).await;
    let hash = Bytes::from_owner(Sha256::digest(&long));
    let cut = format!("{}%sha256:{hash:x}", &long[..1024]);
    let deleted = records[0]["delete"].as_array().unwrap();
    assert_eq!(
        deleted.get(200..),
        Some(&[json!({"key": "victim"}), json!({"key": cut})][..])
    );
}

#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_or_reads_no_response_is_recorded() {
    let log = Log::new();
    let server = TestMember::start(&[&log.flag()]).await;
    let lock = |lease| LockRequest {
        name: "jobs".into(),
        lease,
    };
    let owner = server.grant(1, 600).await;
    let waiter = server.grant(2, 600).await;
    let mut locks = LockClient::new(server.channel());
    locks.lock(lock(owner)).await.unwrap();
    timeout(Duration::from_secs(1), locks.lock(lock(waiter)))
        .await
        .unwrap_err();

    let connecting = h2::client::Builder::new()
        .initial_window_size(0)
        .handshake::<_, bytes::Bytes>(server.pipe());
    let (mut client, connection) = connecting.await.unwrap();
    let connection = tokio::spawn(connection);
    let request = http::Request::post("http://x/etcdserverpb.KV/Put")
        .header("content-type", "application/grpc");
    let (response, mut body) = client
        .send_request(request.body(()).unwrap(), false)
        .unwrap();
    let mut message = Vec::new();
    framing::append(&mut message, |to| put("unread", "1").encode(to)).unwrap();
    body.send_data(message.into(), true).unwrap();
    let _unread = response.await.unwrap();
    connection.abort();

    let records = log.records(server).await;
    let has = |keys: Value, result| {
        records
            .iter()
            .any(|record| record["put"] == keys && record["result"] == result)
    };
    assert!(has(json!([{"prefix": "jobs/"}]), "Canceled"), "{records:?}");
    assert!(has(json!([{"key": "unread"}]), "OK"), "{records:?}");
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_refusals_is_counted_and_hides_nobody_else() {
    const CALLS: usize = 1_000;

    let log = Log::new();
    let server = start_member(&[&log.flag(), "--audit-log-reads"]).await;
    let nobody = Token(String::new());
    let alice = log_in(server.channel(), "alice").await;

    let mut watching = watch(&server, &nobody, vec![("x", ""); CALLS]).await;
    let mut anonymous = kv(&server, &nobody);
    for _ in 0..CALLS {
        assert!(next(&mut watching).await.unwrap().canceled);
        // The server notices the empty key before the missing user.
        anonymous.put(put("", "")).await.unwrap_err();
    }
    drop(watching);

    refused(
        kv(&server, &alice).put(put("x", "")).await,
        EtcdError::PermissionDenied,
    );

    let records = after_set_up(log.records(server).await);
    assert!(fs::metadata(log.path()).unwrap().len() < 70 << 10);

    for method in ["/etcdserverpb.Watch/Watch", "/etcdserverpb.KV/Put"] {
        let anonymous_calls: u64 = records
            .iter()
            .filter(|record| record["method"] == method && record["user"].is_null())
            .map(|record| record["count"].as_u64().unwrap_or(1))
            .sum();
        assert_eq!(anonymous_calls, CALLS as u64);
    }

    assert!(
        records
            .iter()
            .any(|record| record["user"] == "alice" && record["put"] == json!([{"key": "x"}]))
    );
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn a_required_log_refuses_writes_but_allows_repairs() {
    let server = TestMember::start(&["--audit-log=/dev/full", "--audit-log-required"]).await;

    let refusals = [
        server.kv().put(put("a", "1")).await.unwrap_err(),
        server.kv().txn(txn(vec![put_op("a")])).await.unwrap_err(),
        LockClient::new(server.channel())
            .lock(LockRequest {
                name: "a".into(),
                lease: 0,
            })
            .await
            .unwrap_err(),
    ];
    for refusal in refusals {
        assert!(
            refusal.code() == Code::Unavailable && refusal.message().contains("audit log"),
            "{refusal}"
        );
    }
    assert_eq!(server.revision(), 1);

    server.kv().range(get("a")).await.unwrap();
    let read = txn(vec![Op::RequestRange(get("a"))]);
    server.kv().txn(read).await.unwrap();
    server.kv().compact(compact_at(1)).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn a_required_log_has_the_line_before_the_client_has_the_response() {
    let log = Log::new();
    let server =
        TestMember::start(&[&log.flag(), "--audit-log-required", "--audit-log-reads"]).await;
    let lines = || {
        fs::read_to_string(log.path())
            .unwrap()
            .matches("/etcdserverpb.KV/")
            .count()
    };
    for round in 0..10 {
        server.kv().put(put("a", "1")).await.unwrap();
        assert_eq!(lines(), 2 * round + 1);
        server.kv().range(get("a")).await.unwrap();
        assert_eq!(lines(), 2 * round + 2);
    }
    server.stop().await;
}

#[tokio::test]
async fn a_write_whose_required_line_fails_is_not_acknowledged() {
    let log = Log::new();
    let reader = log.stall();
    let server = TestMember::start(&[&log.flag(), "--audit-log-required"]).await;
    drop(reader);
    let failure = server.kv().put(put("a", "1")).await.unwrap_err();
    assert!(
        failure.code() == Code::Unavailable && failure.message().contains("was applied"),
        "{failure}"
    );
    let refusal = server.kv().put(put("a", "2")).await.unwrap_err();
    assert!(refusal.message().contains("was refused"), "{refusal}");
    assert_eq!(server.revision(), 2);
    server.stop().await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn a_full_disk_does_not_affect_writes_and_losses_are_counted() {
    let server = TestMember::start(&["--audit-log=/dev/full"]).await;
    for _ in 0..3 {
        server.put("a", "1").await;
    }
    let metrics = server.metrics.clone();
    server.stop().await;
    assert_eq!(
        (metrics.audit.records.get(), metrics.audit.dropped.get()),
        (0, 3)
    );
}

#[test]
fn a_file_that_cannot_be_opened_is_named() {
    use stentor_server::config::AuditConfig;
    use stentor_server::ops::audit::AuditLog;
    use stentor_server::ops::metrics::AuditMetrics;

    let path = Path::new("/no/such/folder/audit.log").to_owned();
    let config = AuditConfig {
        path,
        reads: false,
        is_required: false,
        stuck_time: Duration::MAX,
        prefixes: Vec::new(),
        rotation: None,
    };
    let error = AuditLog::open(&config, &AuditMetrics::default()).unwrap_err();
    assert!(
        error.to_string().contains("/no/such/folder/audit.log"),
        "{error}"
    );
}
