//! The binary on PostgreSQL: its start, its local store, and the commands `stentor journal`.

use stentor_harness::process::{Postgres, READY, Server, ctl_command, free_port, to_text};
use stentor_harness::programs;
use stentor_proto::etcdserverpb::LeaseGrantRequest;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;

use super::rollbacks::{Outcome, event, watch_from, write};
use super::systemd::{spawn_as_service, wait_for};
use super::{channel, http_get, kv, output, refusal, retry, start, stop, unstarted};
use crate::harness::{get, put, revision};

const WAITING: &str = "waiting for the journal";

pub(super) fn postgres() -> Option<Postgres> {
    Some(Postgres::start(&programs::postgresql_or_skip()?, &[]).unwrap())
}

pub(super) fn member(url: &str, flags: &[&str]) -> Server {
    let mut server = unstarted(flags);
    server.set_variable("STENTOR_JOURNAL", Some(url));
    server
}

/// Runs `stentor journal`. Returns its output, which is an error if it has failed.
pub(super) fn journal(url: &str, args: &[&str]) -> Result<String, String> {
    let output = output(&[&["journal"], args, &["--journal", url]].concat());
    if output.status.success() {
        Ok(to_text(&output.stdout))
    } else {
        Err(to_text(&output.stderr))
    }
}

/// Saves a snapshot of a server, and prepares a new directory with it.
fn save_and_prepare(server: &Server) -> String {
    let [file, directory] =
        ["backup", "prepared"].map(|name| server.path(name).to_str().unwrap().to_owned());
    for args in [
        &["save", &file][..],
        &["restore", &file, "--data-dir", &directory],
    ] {
        let mut command = ctl_command(programs::stentorctl());
        let output = command
            .args(["--endpoints", &server.endpoint(), "snapshot"])
            .args(args)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    directory
}

/// Replaces the value `old`, and returns the revision.
async fn replace(server: &Server, old: Option<&str>, new: &str) -> i64 {
    let mut kv = kv(server).await;
    let found = kv.range(get("k")).await.unwrap().into_inner().kvs;
    assert_eq!(
        found.first().map(|pair| to_text(&pair.value)).as_deref(),
        old
    );
    revision(kv.put(put("k", new)).await.unwrap().into_inner().header)
}

#[tokio::test]
async fn a_member_waits_for_its_database_and_hides_its_password() {
    let url = format!("postgres://u:hunter2@127.0.0.1:{}/d", free_port());
    let mut server = member(
        &url,
        &[
            "--experimental-wait-cluster-ready-timeout=10ms",
            "--log-level=debug",
        ],
    );
    wait_for(&spawn_as_service(&mut server), "READY=1");
    server.wait_for_log("the database is unreachable").unwrap();
    assert!(http_get(server.port, "/livez").starts_with("HTTP/1.1 200"));
    assert!(http_get(server.port, "/readyz").contains("has not read its journal"));
    stop(&mut server).await;
    assert_eq!(server.logged(READY), 0);

    let checked = server.command().arg("--check-config").output().unwrap();
    let shown = to_text(&checked.stdout) + &to_text(&checked.stderr) + &server.log();
    assert!(
        checked.status.success()
            && shown.contains("journal: postgres://u@")
            && !shown.contains("hunter2"),
        "{shown}"
    );
}

/// Checks that the server refuses to start, with this text in its error.
async fn assert_refuses_with(server: &mut Server, text: &str) {
    let error = refusal(server).await.to_string();
    assert!(error.contains(text), "{}", server.log());
}

/// Restores a prepared data directory into the database, as the cluster with this name.
fn restore_as(url: &str, prepared: &str, name: &str) -> Result<String, String> {
    journal(
        url,
        &["restore", "--data-dir", prepared, "--journal-cluster", name],
    )
}

#[tokio::test]
async fn a_store_moves_from_raft_to_postgresql_and_back() {
    let Some(postgres) = postgres() else { return };
    let url = postgres.url();
    let mut raft = start(&[]);
    replace(&raft, None, "raft").await;
    let prepared = save_and_prepare(&raft);
    let on_raft = replace(&raft, Some("raft"), "not in the snapshot").await;
    stop(&mut raft).await;

    for (directory, advice) in [
        (raft.data_dir(), "remove --journal"),
        (prepared.clone().into(), "journal restore"),
    ] {
        let mut wrong = member(&url, &["--data-dir", directory.to_str().unwrap()]);
        assert_refuses_with(&mut wrong, advice).await;
    }

    restore_as(&url, &prepared, "moved").unwrap();
    assert!(
        restore_as(&url, &prepared, "again")
            .unwrap_err()
            .contains("empty")
    );

    let mut moved = member(&url, &["--journal-cluster=moved", "--data-dir", &prepared]);
    moved.restart().unwrap();
    assert!(replace(&moved, Some("raft"), "journal").await > on_raft);
    moved.restart().unwrap();
    let on_journal = replace(&moved, Some("journal"), "restarted").await;

    raft.set_data_dir(save_and_prepare(&moved).into());
    stop(&mut moved).await;
    assert!(
        restore_as(&url, &prepared, "moved")
            .unwrap_err()
            .contains("already has a cluster")
    );
    raft.restart().unwrap();
    assert!(replace(&raft, Some("restarted"), "back").await > on_journal);

    raft.set_data_dir(prepared.into());
    assert_refuses_with(&mut raft, "add --journal").await;
}

fn other_cluster(url: &str) -> stentor_server::ServerBuilder {
    stentor_server::Server::builder()
        .journal(url)
        .in_memory()
        .flags(["--journal-cluster=other"])
}

fn delete_other_cluster(url: &str, flags: &[&str]) -> Result<String, String> {
    journal(
        url,
        &[&["delete", "--journal-cluster=other"], flags].concat(),
    )
}

#[tokio::test]
async fn clusters_are_deleted_one_by_one_and_restored_from_a_local_store() {
    let Some(postgres) = postgres() else { return };
    let url = postgres.url();
    journal(&url, &["create"]).unwrap();
    let mut server = member(&url, &[]);
    server.restart().unwrap();
    let before = replace(&server, None, "v").await;

    assert!(other_cluster(&url).create_journal().await.unwrap());
    let other = other_cluster(&url).start().await.unwrap();
    assert!(other.client().get("k").await.unwrap().is_none());

    assert!(
        delete_other_cluster(&url, &["--force"])
            .unwrap_err()
            .contains("are running")
    );
    other.shutdown().await.unwrap();
    assert!(
        delete_other_cluster(&url, &[])
            .unwrap_err()
            .contains("--force")
    );
    delete_other_cluster(&url, &["--force"]).unwrap();
    let listed = journal(&url, &["list"]).unwrap();
    assert!(
        listed.contains("default") && !listed.contains("other"),
        "{listed}"
    );

    postgres.sql("DELETE FROM stentor_heads").unwrap();
    server.wait_for_log(WAITING).unwrap();
    assert!(
        journal(&url, &["create"])
            .unwrap_err()
            .contains("only parts")
    );
    stop(&mut server).await;

    // The folder `member` alone has the whole local store.
    let rescued = tempfile::tempdir().unwrap();
    let mut copy = std::process::Command::new("cp");
    copy.arg("-a").arg(server.member_dir()).arg(rescued.path());
    assert!(copy.status().unwrap().success());
    let local_store = rescued.path().to_str().unwrap().to_owned();
    journal(&url, &["delete", "--journal-cluster=default", "--force"]).unwrap();
    journal(&url, &["restore", "--data-dir", &local_store]).unwrap();

    // The member can't know that this cluster has its data.
    assert_refuses_with(&mut server, "use an empty --data-dir").await;

    server.set_data_dir(server.path("empty"));
    server.restart().unwrap();
    assert!(replace(&server, Some("v"), "w").await > before + 1);
}

#[tokio::test]
async fn a_member_waits_until_one_of_several_commands_has_created_its_cluster() {
    let Some(postgres) = postgres() else { return };
    let url = postgres.url();
    let mut server = member(&url, &[]);
    server.spawn().unwrap();
    server.wait_for_log("stentor journal create").unwrap();

    let create = || journal(&url, &["create"]).unwrap();
    let outputs = std::thread::scope(|scope| {
        [create; 3]
            .map(|it| scope.spawn(it))
            .map(|it| it.join().unwrap())
    });
    assert_eq!(
        outputs
            .iter()
            .filter(|output| output.contains("Created"))
            .count(),
        1,
        "{outputs:?}"
    );
    server.wait_for_log(READY).unwrap();
    replace(&server, None, "kept").await;
    assert!(create().contains("already exists"));
    replace(&server, Some("kept"), "next").await;
}

#[tokio::test]
async fn members_wait_for_a_dump_to_be_restored() {
    let Some(mut postgres) = postgres() else {
        return;
    };
    journal(&postgres.url(), &["create"]).unwrap();
    let mut old = member(&postgres.url(), &[]);
    old.restart().unwrap();
    let before = replace(&old, None, "dumped").await;
    old.kill();
    postgres
        .primary()
        .run("pg_dump", &["--format=custom", "--file=dump"])
        .unwrap();
    postgres.sql("DROP OWNED BY stentor").unwrap();

    // The member without a local store comes first, and nothing tells it that the cluster has existed.
    let mut new = member(&postgres.url(), &[]);
    new.spawn().unwrap();
    new.wait_for_log(WAITING).unwrap();
    assert!(http_get(new.port, "/readyz").contains("has not read its journal"));
    old.spawn().unwrap();
    old.wait_for_log(WAITING).unwrap();
    assert!(!old.log().contains("journal create"), "{}", old.log());

    postgres.primary().run("pg_restore", &["dump"]).unwrap();
    old.wait_for_log(READY).unwrap();
    new.wait_for_log(READY).unwrap();
    assert!(replace(&new, Some("dumped"), "restored").await > before);
}

#[tokio::test]
async fn the_default_local_store_shows_a_loss_at_another_host_and_has_the_lost_write() {
    let Some(programs) = programs::postgresql_or_skip() else {
        return;
    };

    let mut postgres = Postgres::start_with_standby(&programs, &[]).unwrap();
    let [primary, standby] = [postgres.primary().address(), postgres.standby().address()]
        .map(|it| Postgres::url_of(&[it]));
    journal(&primary, &["create"]).unwrap();
    let mut server = member(&primary, &["--data-dir="]);
    let directory = server.path("").to_str().unwrap().to_owned();
    server.wrapper = ["sh", "-c", r#"cd "$0" && exec "$@""#, &directory]
        .map(String::from)
        .into();
    server.restart().unwrap();

    postgres.set_synchronous(false).unwrap();
    postgres.cut_replication().unwrap();
    replace(&server, None, "lost").await;
    server.kill();
    postgres.primary().kill();
    postgres.promote().unwrap();
    postgres.set_synchronous(false).unwrap();

    server.set_variable("STENTOR_JOURNAL", Some(&standby));
    assert_refuses_with(&mut server, "lost acknowledged writes").await;

    let restore = [
        "restore",
        "--journal-cluster=recovered",
        "--data-dir",
        &format!("{directory}/default.etcd"),
    ];
    assert!(journal(&standby, &restore).unwrap().contains("with 1 keys"));
}

fn copy_database(original: &mut Postgres, copy: &mut Postgres) {
    let dump = original.primary().run("pg_dump", &[]).unwrap();
    copy.primary().write_file("dump", &dump).unwrap();
    copy.primary()
        .run("psql", &["--set=ON_ERROR_STOP=1", "--file=data/dump"])
        .unwrap();
}

/// Runs a member on a copy of the database, where it grants a lease without keys, and points it at the original.
async fn rehearse(server: &mut Server, copy: &Postgres, original: &Postgres) {
    server.set_variable("STENTOR_JOURNAL", Some(&copy.url()));
    server.restart().unwrap();
    let mut leases = LeaseClient::new(channel(server).await);
    leases
        .lease_grant(LeaseGrantRequest { id: 0, ttl: 1 })
        .await
        .unwrap();
    stop(server).await;
    server.set_variable("STENTOR_JOURNAL", Some(&original.url()));
}

/// Waits until a server reports so many disagreements. Returns the output of `doctor`, which is an error if it fails.
async fn doctor_at(server: &Server, disagreements: u32) -> Result<String, String> {
    let line = format!("\nstentor_journal_disagreements {disagreements}\n");
    retry(async || {
        let metrics = http_get(server.port, "/metrics");
        metrics.contains(&line).then_some(()).ok_or(metrics)
    })
    .await;

    let output = ctl_command(programs::stentorctl())
        .args(["--endpoints", &server.endpoint(), "doctor"])
        .arg("--skip=compaction,quota,backups,disk,clock")
        .output()
        .unwrap();
    let text = to_text(&output.stdout);
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

#[tokio::test]
async fn a_local_store_that_disagrees_stops_only_its_member_until_the_operator_decides() {
    let (Some(mut postgres), Some(mut copy)) = (postgres(), postgres()) else {
        return;
    };
    let url = postgres.url();
    journal(&url, &["create"]).unwrap();
    copy_database(&mut postgres, &mut copy);
    let mut staying = member(&url, &[]);
    staying.restart().unwrap();
    let before = replace(&staying, None, "real").await;

    let mut returning = member(&url, &["--name=returning"]);
    rehearse(&mut returning, &copy, &postgres).await;
    let reason = refusal(&mut returning).await.to_string();
    assert_eq!(replace(&staying, Some("real"), "on").await, before + 1);
    let (_, advice) = reason.split_once("declare-foreign ").unwrap();
    let (local_store, _) = advice.split_once('`').unwrap();
    let described = format!("local store {local_store} of member returning");
    assert!(
        doctor_at(&staying, 1)
            .await
            .unwrap_err()
            .contains(&described)
    );
    assert!(journal(&url, &["list"]).unwrap().contains(&described));

    // The first decision: the local store is foreign, and revisions continue.
    let mistyped = journal(&url, &["declare-foreign", "1"]).unwrap_err();
    assert!(mistyped.contains("nothing was changed"), "{mistyped}");
    journal(&url, &["declare-foreign", local_store]).unwrap();
    doctor_at(&staying, 0).await.unwrap();
    returning.restart().unwrap();
    assert_eq!(replace(&returning, Some("on"), "back").await, before + 2);
    stop(&mut returning).await;

    // That decision doesn't cover another local store, and deleting that one settles nothing.
    let mut other = member(&url, &[]);
    rehearse(&mut other, &copy, &postgres).await;
    refusal(&mut other).await;
    std::fs::remove_dir_all(other.data_dir()).unwrap();
    other.restart().unwrap();
    doctor_at(&other, 1).await.unwrap_err();
    stop(&mut other).await;

    // The second decision: it was a loss. The running member follows into the new lineage by itself.
    assert_eq!(staying.logged(READY), 1);
    other.flags.push("--force-new-cluster".to_owned());
    other.restart().unwrap();
    retry(async || {
        (staying.logged(READY) == 2)
            .then_some(())
            .ok_or("not ready again")
    })
    .await;
    assert!(replace(&staying, Some("back"), "new").await > before + 3);
    assert!(journal(&url, &["list"]).unwrap().ends_with(" ok\n"));
}

#[tokio::test]
async fn a_running_member_continues_after_a_failover_that_has_dropped_only_bookkeeping() {
    let Some(programs) = programs::postgresql_or_skip() else {
        return;
    };
    let mut postgres = Postgres::start_with_standby(&programs, &[]).unwrap();
    journal(&postgres.url(), &["create"]).unwrap();
    let mut first = member(&postgres.url(), &[]);
    first.restart().unwrap();
    let before = replace(&first, None, "kept").await;
    postgres.set_synchronous(false).unwrap();
    postgres.cut_replication().unwrap();
    // The standby never learns that this member has arrived.
    let mut second = member(&postgres.url(), &[]);
    second.restart().unwrap();
    first.kill();
    postgres.primary().kill();
    postgres.promote().unwrap();
    postgres.set_synchronous(false).unwrap();

    second.wait_for_log("replacing the local store").unwrap();
    first.restart().unwrap();
    assert!(replace(&first, Some("kept"), "next").await > before);
}

#[tokio::test]
async fn a_watcher_learns_that_the_database_was_restored_from_a_dump() {
    let Some(mut postgres) = postgres() else {
        return;
    };
    journal(&postgres.url(), &["create"]).unwrap();
    let start_without_local_store = |postgres: &Postgres| {
        let mut server = member(&postgres.url(), &[]);
        server.restart().unwrap();
        server
    };

    let mut first = start_without_local_store(&postgres);
    write(&first, "kept").await;
    stop(&mut first).await;
    let dump = ["--format=custom", "--file=dump"];
    postgres.primary().run("pg_dump", &dump).unwrap();

    // The same tables in the same run of the database vouch for themselves.
    let mut second = start_without_local_store(&postgres);
    assert_eq!(write(&second, "lost").await, 3);
    stop(&mut second).await;

    postgres.sql("DROP OWNED BY stentor").unwrap();
    postgres.primary().run("pg_restore", &["dump"]).unwrap();
    let third = start_without_local_store(&postgres);
    let new = write(&third, "new").await;
    assert_eq!(watch_from(&third, 3).await, event("new"));
    assert_eq!(watch_from(&third, 4).await, Outcome::Compacted(new - 1));
}
