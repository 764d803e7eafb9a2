//! `--initial-root-password-file`: nobody is served without a login.

use std::fs;
use std::path::Path;
use std::process::Output;

use stentor_harness::auth::try_log_in;
use stentor_harness::process::{READY, Server, ctl_command, to_text};
use stentor_harness::programs;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tonic::transport::{Channel, Endpoint};

use crate::harness::serializable;
use crate::journal::{journal, member, postgres};
use crate::{http_get, refusal, retry, stentor};

/// Adds the flag, with the password that [`try_log_in`] uses.
fn give_password(server: &mut Server) {
    let file = server.path("password");
    fs::write(&file, "root's\n").unwrap();
    let flag = format!("--initial-root-password-file={}", file.display());
    server.flags.push(flag);
}

fn connect(server: &Server) -> Channel {
    Endpoint::try_from(server.endpoint())
        .unwrap()
        .connect_lazy()
}

fn run_ctl(server: &Server, line: &str) -> Output {
    let mut command = ctl_command(programs::stentorctl());
    command.args(["--endpoints", &server.endpoint()]);
    command.args(line.split(' ')).output().unwrap()
}

fn ctl(server: &Server, line: &str) {
    let output = run_ctl(server, line);
    assert!(output.status.success(), "{line}: {output:?}");
}

/// Restores a backup into a new server that has the flag, and starts that server.
fn restore_with_password(backup: &Path, password: &str) -> Server {
    let mut restored = Server::new(stentor(), &[]).unwrap();
    let data_dir = restored.data_dir();
    let line = format!(
        "snapshot restore {} --data-dir {}",
        backup.display(),
        data_dir.display()
    );
    ctl(&restored, &line);

    give_password(&mut restored);
    fs::write(restored.path("password"), password).unwrap();
    restored.restart().unwrap();
    restored
}

/// Gives a server the flag, and checks that it exits with advice, before it has served.
async fn assert_start_is_refused(server: &mut Server) {
    server.stop().await.unwrap();
    give_password(server);
    let error = refusal(server).await["error"].to_string();
    assert!(
        error.contains("stentorctl auth enable") && error.contains("remove the setting"),
        "{error}"
    );
    assert_eq!(server.logged(READY), 0);
}

/// Returns whether the first response of a server to a client without a login is a refusal.
async fn requires_login(server: &Server) -> bool {
    retry(async || {
        let mut kv = KvClient::new(connect(server));
        match kv.range(serializable("k")).await {
            Ok(_) => Ok(false),
            Err(status) if status.message() == EtcdError::UserEmpty.text() => Ok(true),
            Err(status) => Err(status),
        }
    })
    .await
}

#[tokio::test]
async fn no_member_of_a_new_cluster_serves_without_a_login() {
    for size in [1, 3] {
        let flags = ["--initial-cluster-state=auto"];
        let mut servers = Server::new_cluster(stentor(), size, &flags).unwrap();
        for server in &mut servers {
            give_password(server);
            server.spawn().unwrap();
        }

        let first_responses = futures::future::join_all(servers.iter().map(requires_login)).await;
        assert_eq!(first_responses, vec![true; size]);
        for server in &mut servers {
            server.wait_for_log(READY).unwrap();
            try_log_in(connect(server), "root").await.unwrap();
        }
    }
}

/// The commands leave what a crash between two of the server's own changes would.
#[tokio::test]
async fn an_interrupted_setup_is_completed() {
    let steps = [
        "user add root:root's",
        "role add root",
        "user grant-role root root",
    ];
    for done in 1..=steps.len() {
        let mut server = Server::start(stentor(), &[]).unwrap();
        for step in &steps[..done] {
            ctl(&server, step);
        }

        give_password(&mut server);
        server.restart().unwrap();
        assert!(requires_login(&server).await, "after {done} steps");
        try_log_in(connect(&server), "root").await.unwrap();
    }
}

#[tokio::test]
async fn an_empty_store_gets_the_password_after_a_restore() {
    let open = Server::start(stentor(), &[]).unwrap();
    let backup = open.path("backup");
    ctl(&open, &format!("snapshot save {}", backup.display()));

    let restored = restore_with_password(&backup, "root's");
    assert!(requires_login(&restored).await);
    try_log_in(connect(&restored), "root").await.unwrap();
}

#[tokio::test]
async fn the_first_scheduled_snapshot_has_the_password() {
    let mut server = Server::new(stentor(), &[]).unwrap();
    let backups = server.path("backups");
    server
        .flags
        .push(format!("--snapshot-dir={}", backups.display()));
    give_password(&mut server);
    server.restart().unwrap();
    server.wait_for_log("saved a scheduled snapshot").unwrap();

    let mut files = fs::read_dir(backups)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let backup = files.find(|path| path.extension().is_some_and(|end| end == "snap"));

    // The accounts of a store win over the file.
    let restored = restore_with_password(&backup.unwrap(), "another");
    assert!(requires_login(&restored).await);
    try_log_in(connect(&restored), "root").await.unwrap();
}

#[tokio::test]
async fn a_member_does_not_start_on_an_open_store_with_keys_or_accounts() {
    for line in [
        "put k v",
        "user add other:a",
        "role add other",
        "user add root:another",
    ] {
        let mut server = Server::start(stentor(), &[]).unwrap();
        ctl(&server, line);
        assert_start_is_refused(&mut server).await;
    }
}

/// Follows the advice of the refusal, as the operator would whose rolling update has stopped at its first member.
#[tokio::test]
async fn a_refused_member_starts_once_authentication_is_on() {
    let mut servers = Server::start_cluster(stentor(), 3, &[]).unwrap();
    ctl(&servers[0], "put k v");
    assert_start_is_refused(&mut servers[0]).await;

    for line in ["get k", "user add root:root's", "auth enable"] {
        ctl(&servers[1], line);
    }
    servers[0].restart().unwrap();
    assert!(requires_login(&servers[0]).await);
}

#[tokio::test]
async fn members_on_a_journal_serve_nobody_without_a_login() {
    let Some(postgres) = postgres() else { return };
    let url = postgres.url();
    let [mut empty, mut used] = ["empty", "used"].map(|cluster| {
        let flag = format!("--journal-cluster={cluster}");
        journal(&url, &["create", &flag]).unwrap();
        member(&url, &[&flag])
    });

    give_password(&mut empty);
    empty.restart().unwrap();
    assert!(requires_login(&empty).await);

    used.restart().unwrap();
    ctl(&used, "put k v");
    assert_start_is_refused(&mut used).await;
}

#[tokio::test]
async fn authentication_can_be_disabled_only_without_the_flag() {
    let disable = "--user root:root's auth disable";
    let mut server = Server::new(stentor(), &[]).unwrap();
    give_password(&mut server);
    server.restart().unwrap();

    let refused = run_ctl(&server, disable);
    assert!(
        to_text(&refused.stderr).contains("--initial-root-password-file"),
        "{refused:?}"
    );
    assert!(requires_login(&server).await);

    server.flags.pop();
    server.restart().unwrap();
    ctl(&server, disable);
    assert!(!requires_login(&server).await);
}

#[tokio::test]
async fn a_member_serves_nobody_while_another_has_disabled_authentication() {
    let mut servers = Server::new_cluster(stentor(), 2, &[]).unwrap();
    give_password(&mut servers[0]);
    Server::start_all(&mut servers).unwrap();
    let mut kv = KvClient::new(connect(&servers[0]));

    // This stream is admitted while authentication is on, and creates its watcher afterwards.
    let (requests, stream) = futures::channel::mpsc::unbounded();
    let opened = WatchClient::new(connect(&servers[0])).watch(stream).await;
    let mut responses = opened.unwrap().into_inner();

    ctl(&servers[1], "--user root:root's auth disable");
    retry(async || match kv.range(serializable("k")).await {
        Ok(_) => panic!("the member has served a client without a login"),
        Err(status) if status.message().contains("disabled through another member") => Ok(()),
        Err(status) => Err(status),
    })
    .await;
    assert!(http_get(servers[0].port, "/readyz").starts_with("HTTP/1.1 503"));

    let create = RequestUnion::CreateRequest(WatchCreateRequest {
        key: "k".into(),
        ..WatchCreateRequest::default()
    });
    let request = WatchRequest {
        request_union: Some(create),
    };
    requests.unbounded_send(request).unwrap();
    assert!(responses.message().await.unwrap().unwrap().canceled);

    ctl(&servers[1], "auth enable");
    assert!(requires_login(&servers[0]).await);
}
