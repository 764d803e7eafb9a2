//! `member set` changes the size of a running cluster.

use std::fs;
use std::path::{Path, PathBuf};

use stentor_harness::process::{READY, Run, Server};
use stentor_harness::programs;

use crate::harness::Tool;
use crate::members::{until, until_done};

const FLAGS: &[&str] = &["--initial-cluster-state=auto"];
const WAITS_TO_RETURN: &str = "waits until it is added again";

/// Returns three servers of which only the first runs, as a cluster of its own, and the list of all three.
fn one_of_three() -> (Vec<Server>, String) {
    let mut servers = Server::new_cluster(programs::stentor(), 3, FLAGS).unwrap();
    let first = servers[0].peer.as_mut().unwrap();
    let alone = format!("{}={}", first.name, first.url);
    let all = std::mem::replace(&mut first.cluster, alone);

    servers[0].restart().unwrap();
    until_done(&servers[0].address(), &["put", "k", "v"]);
    (servers, all)
}

/// Returns a running cluster of three, and its list.
fn three() -> (Vec<Server>, String) {
    let servers = Server::start_cluster(programs::stentor(), 3, FLAGS).unwrap();
    let all = servers[0].peer.as_ref().unwrap().cluster.clone();
    for server in &servers {
        wait_until_listed(server);
    }
    until_done(&servers[0].address(), &["put", "k", "v"]);
    (servers, all)
}

/// Waits until a member has announced its client URL, which it may do after it has begun to serve.
fn wait_until_listed(server: &Server) {
    let address = server.address();
    until(&address, &["member", "list"], |run| {
        run.out.contains(&address)
    });
}

fn set(server: &Server, args: &[&str]) -> Run {
    let args = [&["member", "set"], args].concat();
    Tool::ours().run(&server.address(), &args, "")
}

fn assert_ends_with(run: &Run, line: &str) {
    assert!(
        run.code == 0 && run.out.trim_end().ends_with(line),
        "{run:?}"
    );
}

fn assert_has_data(server: &Server) {
    assert_eq!(until_done(&server.address(), &["get", "k"]).out, "k\nv\n");
}

fn member_count(server: &Server) -> usize {
    let list = until_done(&server.address(), &["member", "list"]);
    list.out.lines().count()
}

#[test]
fn growing_survives_an_interruption_and_a_restart() {
    let (mut servers, all) = one_of_three();
    let args = ["member", "set", &all];
    let mut interrupted = Tool::ours().start(&servers[0].address(), &args);
    assert_eq!(interrupted.line().trim_end(), "Added m1 as a learner");
    drop(interrupted);

    // The only voter still commits writes, and no second learner is added.
    until_done(&servers[0].address(), &["put", "other", "v"]);
    assert_eq!(member_count(&servers[0]), 2);

    servers[1].spawn().unwrap();
    let mut growing = Tool::ours().start(&servers[0].address(), &args);
    growing.find_line("the second learner", |line| {
        line.starts_with("Added m2").then_some(())
    });
    servers[0].spawn().unwrap();
    servers[2].spawn().unwrap();
    assert_ends_with(&growing.finish(""), "The members are m0, m1, m2");

    servers.iter().for_each(assert_has_data);
    assert_eq!(
        set(&servers[2], &[&all]).out,
        "The members are m0, m1, m2\n"
    );
}

#[test]
fn shrinking_needs_the_flag_and_healthy_members() {
    let (mut servers, _) = three();
    let unasked = set(&servers[0], &["m0"]);
    assert!(
        unasked.code != 0 && unasked.err.contains("--remove"),
        "{unasked:?}"
    );

    servers[1].kill();
    until_done(&servers[0].address(), &["put", "other", "v"]);
    let args = ["member", "set", "m0,m1", "--remove", "--command-timeout=1s"];
    let unhealthy = until(&servers[0].address(), &args, |run| {
        run.err.contains("m1 would remain and isn't healthy")
    });
    assert_eq!(unhealthy.code, 1);
    assert_eq!(member_count(&servers[0]), 3);

    // The member that is down has to go first, or the remaining two would be no majority.
    let shrunk = set(&servers[2], &["m0", "--remove"]);
    assert_ends_with(&shrunk, "Removed m1\nRemoved m2\nThe members are m0");
    assert_has_data(&servers[0]);
}

#[tokio::test]
async fn a_removed_member_returns_only_when_it_is_meant_to() {
    let (mut servers, all) = three();
    let endpoints = Vec::from_iter(servers.iter().map(Server::address)).join(",");
    until_done(&endpoints, &["move-leader", "m1"]);

    // One member misses its removal, and learns of it at its next start.
    servers[2].kill();
    assert_ends_with(&set(&servers[0], &["m0", "--remove"]), "The members are m0");
    assert!(servers[1].ended().await.unwrap().success());
    for removed in &mut servers[1..] {
        removed.spawn().unwrap();
        removed.wait_for_log(WAITS_TO_RETURN).unwrap();
        assert_eq!(removed.logged("RUNS ALONE"), 0);
    }

    let too_early = set(&servers[0], &[&all, "--automatic"]);
    assert!(too_early.out.starts_with("Not adding m1"), "{too_early:?}");
    assert_eq!(member_count(&servers[0]), 1);

    assert_ends_with(
        &set(&servers[0], &["m0", "--automatic"]),
        "The members are m0",
    );
    let grown = set(&servers[0], &[&all, "--automatic"]);
    assert_ends_with(&grown, "The members are m0, m1, m2");

    for returned in &mut servers[1..] {
        returned.wait_for_log(READY).unwrap();
        assert_has_data(returned);

        let kept = folders(&returned.data_dir(), "removed.");
        assert_eq!(kept.len(), 1, "{kept:?}");
        // A member that started after the first election has its store from the leader, in `store.received.N`.
        assert_eq!(folders(&kept[0].join("member"), "store").len(), 1);
    }
}

/// Returns the folders in `parent` whose names start with `prefix`.
fn folders(parent: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(parent).unwrap().map(Result::unwrap);
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
        .map(|entry| entry.path())
        .filter(|path| path.is_dir())
        .collect()
}

#[test]
fn an_automatic_run_removes_nothing() {
    let (servers, _) = three();
    let run = set(&servers[0], &["m0", "--automatic"]);
    assert_ends_with(&run, "which only --remove would remove");
    assert_eq!(member_count(&servers[0]), 3);
}
