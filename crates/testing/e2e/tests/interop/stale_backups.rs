//! Backups of a member that is cut off from the majority.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use stentor_client::Client;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::{Peer, Processes, Run, Server, free_url};
use stentor_harness::programs;

use super::tool::CtlRunner;

fn ctl(server: &Server) -> CtlRunner {
    CtlRunner::new(programs::stentorctl(), &server.endpoint())
}

fn save(server: &Server, flags: &[&str]) -> Run {
    let file = server.path("backup");
    let command = ["snapshot", "save", &file.to_string_lossy()];
    ctl(server).run_with(&[&command, flags].concat(), "")
}

/// Saves a snapshot, and returns its revision.
fn saved_revision(server: &Server, flags: &[&str]) -> Result<Option<i64>> {
    let run = save(server, flags);
    ensure!(run.code == 0, "{run:?}");

    let file = server.path("backup");
    let status = ctl(server).json(&["snapshot", "status", &file.to_string_lossy()])?;
    Ok(status["revision"].as_i64())
}

fn ensure_refused(server: &Server) -> Result<()> {
    let run = save(server, &["--command-timeout=1s"]);
    ensure!(
        run.code == 1 && run.err.contains("--allow-stale"),
        "{run:?}"
    );
    Ok(())
}

async fn only_a_rescue_saves_a_member_without_a_majority(binary: &Path) -> Result<()> {
    let mut members = Server::start_cluster(binary, 3, &[])?;
    ctl(&members[0]).run(&["put", "a", "1"])?;
    assert_eq!(saved_revision(&members[1], &[])?, Some(2));

    members[1].kill();
    members[2].kill();
    ensure_refused(&members[0])?;
    ensure!(!members[0].path("backup").exists());
    assert_eq!(saved_revision(&members[0], &["--allow-stale"])?, Some(2));
    Ok(())
}

with_each_server!(only_a_rescue_saves_a_member_without_a_majority since 37);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_cut_off_is_saved_only_on_request_or_by_etcdctl() -> Result<()> {
    let cluster = Processes::new(programs::stentor(), 3, &[])?
        .with_network()?
        .start()?;
    cluster.network().set_reachable(0, &[1, 2], false);
    cluster.leader(&[1, 2]).await?;
    cluster.put(1, "a", "1").await?;

    ensure_refused(&cluster[0])?;
    let endpoint = cluster[0].endpoint();
    let client = Client::builder([&endpoint]).call_timeout(Duration::from_secs(1));
    let member = client.build()?.member(&endpoint)?;
    ensure!(member.snapshot().await.is_err());
    let mut rescued = member.snapshot_allowing_stale().await?;
    while let Some(chunk) = rescued.next().await {
        chunk?;
    }

    for release in programs::Release::available() {
        let file = cluster[0].path("backup");
        let etcdctl = CtlRunner::new(&release.etcdctl, &endpoint);
        etcdctl.run(&["snapshot", "save", &file.to_string_lossy()])?;
    }
    Ok(())
}

#[test]
fn a_learner_is_saved_only_while_it_reaches_the_voters() -> Result<()> {
    let mut voter = Server::start_cluster(programs::stentor(), 1, &[])?.remove(0);
    let url = free_url();
    ctl(&voter).run(&["member", "add", "far", "--learner", "--peer-urls", &url])?;

    let mut learner = Server::new(programs::stentor(), &["--initial-cluster-state=existing"])?;
    let mut peer = Peer::alone("far", &url);
    peer.cluster
        .extend(voter.peer.iter().map(|voter| format!(",{}", voter.cluster)));
    learner.peer = Some(peer);
    learner.restart()?;

    ctl(&voter).run(&["put", "a", "1"])?;
    assert_eq!(saved_revision(&learner, &[])?, Some(2));

    voter.kill();
    ensure_refused(&learner)?;
    assert_eq!(saved_revision(&learner, &["--allow-stale"])?, Some(2));
    Ok(())
}
