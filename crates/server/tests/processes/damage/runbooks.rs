//! What runbooks for etcd do with the folder `member`.

use std::fs;
use std::path::Path;
use std::process::Command;

use stentor_harness::process::{Server, ctl_command};
use stentor_harness::programs::{Release, stentorctl};
use stentor_proto::etcdserverpb::DeleteRangeRequest;
use stentor_proto::etcdserverpb::kv_client::KvClient;

use super::{QUICK, Written, connect, copy, files, stentor};
use crate::harness::prefixed;
use crate::{refusal, retry};

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Starts the servers, and returns the number of keys, on which they must agree.
async fn keys_after_start(servers: &mut [Server]) -> i64 {
    Server::start_all(servers).unwrap();

    let mut counts = Vec::new();
    for server in servers {
        let mut kv = KvClient::new(connect(server));
        let response = retry(async || kv.range(prefixed("k")).await).await;
        counts.push(response.into_inner().count);
    }
    assert!(counts.iter().all(|count| *count == counts[0]), "{counts:?}");
    counts[0]
}

/// Restores a backup into a scratch directory, and moves only `member` into place.
fn restore_member(server: &Server, restorer: &Path, backup: &Path) {
    let scratch = tempfile::tempdir_in(server.path("")).unwrap();
    let peer = server.peer.as_ref().unwrap();
    run(ctl_command(restorer)
        .args(["snapshot", "restore"])
        .arg(backup)
        .args(["--name", &peer.name, "--initial-cluster", &peer.cluster])
        .args(["--initial-advertise-peer-urls", &peer.url, "--data-dir"])
        .arg(scratch.path()));
    fs::rename(scratch.path().join("member"), server.member_dir()).unwrap();
}

fn replace_disk(server: &mut Server) {
    server.kill();
    fs::remove_dir_all(server.data_dir()).unwrap();
    fs::create_dir(server.data_dir()).unwrap();
}

async fn follow_runbooks(program: &Path, restorer: &Path) {
    let mut three = Server::start_cluster(program, 3, &QUICK).unwrap();
    let mut written = Written::default();
    for key in 0..20 {
        written.put(&three[0], key).await;
    }
    let backup = three[0].path("backup");
    run(ctl_command(stentorctl())
        .args(["--endpoints", &three[0].endpoint(), "snapshot", "save"])
        .arg(&backup));
    let eleven = DeleteRangeRequest {
        key: "k1".into(),
        range_end: "k2".into(),
        ..Default::default()
    };
    let mut kv = KvClient::new(connect(&three[0]));
    retry(async || kv.delete_range(eleven.clone()).await).await;

    for server in &mut three {
        server.kill();
    }
    for server in &three {
        copy(&server.member_dir(), &server.path("copy"));
        fs::remove_dir_all(server.member_dir()).unwrap();
        restore_member(server, restorer, &backup);
    }
    let replaced = keys_after_start(&mut three).await;

    for server in &mut three {
        replace_disk(server);
        restore_member(server, restorer, &backup);
    }
    let on_new_machines = keys_after_start(&mut three).await;

    for server in &mut three {
        replace_disk(server);
        copy(&server.path("copy"), &server.member_dir());
    }
    let put_back = keys_after_start(&mut three).await;

    for server in &mut three {
        server.kill();
        fs::remove_dir_all(server.member_dir()).unwrap();
    }
    let deleted = keys_after_start(&mut three).await;

    assert_eq!(
        [replaced, on_new_machines, put_back, deleted],
        [20, 20, 9, 0]
    );
}

#[tokio::test]
async fn the_member_folder_can_be_restored_copied_and_deleted() {
    follow_runbooks(stentor(), stentorctl()).await;
}

#[tokio::test]
#[ignore = "a control for the test above, which runs only etcd's server"]
async fn etcd_gives_the_same_results() {
    if let Some(release) = Release::newest_or_skip() {
        follow_runbooks(&release.etcd, &release.restorer().unwrap()).await;
    }
}

#[test]
fn members_and_relays_keep_everything_in_the_folder_as_plain_files() {
    let member = Server::start(stentor(), &["--history-retention=1h"]).unwrap();
    let relay = Server::start_relay(stentor(), &member.endpoint(), &[]).unwrap();
    for server in [relay, member] {
        let database = server.member_dir().join("snap/db");
        assert!(database.is_file(), "k0s checks this");
        assert_has_only_plain_files(&server.member_dir());

        assert_eq!(
            files::named(&server.data_dir(), |_| true),
            [server.member_dir()]
        );
    }
}

/// kubeadm copies the data directory before an upgrade, and fails at a socket or a pipe.
fn assert_has_only_plain_files(folder: &Path) {
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            assert_has_only_plain_files(&entry.path());
        } else {
            assert!(kind.is_file(), "{entry:?} is {kind:?}");
        }
    }
}

#[tokio::test]
async fn old_data_is_not_served_beside_the_wal_of_a_restore() {
    let mut server = Server::start(stentor(), &[]).unwrap();
    let backup = server.path("backup");
    run(ctl_command(stentorctl())
        .args(["--endpoints", &server.endpoint(), "snapshot", "save"])
        .arg(&backup));
    server.kill();

    let scratch = server.path("scratch");
    run(ctl_command(stentorctl())
        .args(["snapshot", "restore", "--data-dir"])
        .args([&scratch, &backup]));
    for name in ["snap", "wal"] {
        let target = server.member_dir().join(name);
        fs::remove_dir_all(&target).unwrap();
        fs::rename(scratch.join("member").join(name), target).unwrap();
    }
    let error = refusal(&mut server).await.to_string();
    assert!(error.contains("replace the whole folder"), "{error}");

    fs::remove_file(server.member_dir().join("wal/stentor.wal")).unwrap();
    server.restart().unwrap();
}
