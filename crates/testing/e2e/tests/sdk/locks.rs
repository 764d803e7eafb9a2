//! Locks and elections of the client in the same queue as etcdctl.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use stentor_client::{ErrorKind, Observation};
use stentor_harness::process::{Running, Signal, ctl_command};
use stentor_harness::programs::{self, Release};

use super::process::Fixture;
use crate::common::fixture::within;
use crate::common::locks::queued;

/// Sends SIGINT, like Ctrl-C. etcdctl then releases its lock or leadership.
fn interrupt(etcdctl: Running) {
    etcdctl.signal(Signal::INT);
    etcdctl.end();
}

async fn leader(leaders: &mut Observation) -> Result<Option<String>> {
    let leader = within("a leader", leaders.next())
        .await?
        .context("it goes on")??;
    Ok(leader.and_then(|leader| leader.value_str().map(str::to_owned)))
}

fn start(etcdctl: &Path, fixture: &Fixture, arguments: &[&str]) -> Running {
    let mut command = ctl_command(etcdctl);
    command.args(["--endpoints", &fixture.server.process.address()]);
    Running::start(command.args(arguments))
}

/// Uses our client and etcdctl in the same queue.
async fn share_with_etcdctl(server: &Path, etcdctl: &Path) -> Result<()> {
    let fixture = Fixture::start(server).await?;
    let client = &fixture.client;

    // Order in the queue: ours, theirs, ours.
    let guard = client.lock("/l").await?;
    let mut theirs = start(etcdctl, &fixture, &["lock", "/l"]);
    let queue = queued(client, "/l/", 2).await?;
    let last = tokio::spawn(client.lock("/l").into_future());
    queued(client, "/l/", 3).await?;

    guard.unlock().await?;
    assert_eq!(theirs.line(), queue[1], "etcdctl holds the lock");
    ensure!(!last.is_finished(), "only one client holds the lock");
    let tried = client.lock("/l").try_lock().await;
    ensure!(tried.is_err_and(|error| error.kind() == ErrorKind::Locked));
    interrupt(theirs);
    let guard = within("the lock", last).await???;
    assert_eq!(
        queued(client, "/l/", 1).await?,
        [std::str::from_utf8(guard.key())?]
    );

    let election = client.election("/e");
    let mut leaders = election.observe().await?;
    assert_eq!(leader(&mut leaders).await?, None);
    let ours = election.campaign("ours").await?;
    assert_eq!(leader(&mut leaders).await?.as_deref(), Some("ours"));

    let mut observer = start(etcdctl, &fixture, &["elect", "-l", "/e"]);
    assert_eq!(
        (observer.line(), observer.line()),
        (std::str::from_utf8(ours.key())?.into(), "ours".into())
    );

    let mut theirs = start(etcdctl, &fixture, &["elect", "/e", "theirs"]);
    queued(client, "/e/", 2).await?;
    ours.proclaim("ours, busy").await?;
    assert_eq!(leader(&mut leaders).await?.as_deref(), Some("ours, busy"));
    observer.line();
    assert_eq!(observer.line(), "ours, busy");

    ours.resign().await?;
    let key = theirs.line();
    assert_eq!(theirs.line(), "theirs");
    assert_eq!(leader(&mut leaders).await?.as_deref(), Some("theirs"));
    assert_eq!(
        election.leader().await?.context("they lead")?.key_str(),
        Some(&key[..])
    );

    interrupt(theirs);
    assert_eq!(leader(&mut leaders).await?, None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_are_shared_with_etcdctl() -> Result<()> {
    for Release { etcd, etcdctl, .. } in Release::all_or_skip() {
        for server in [programs::stentor(), &etcd] {
            share_with_etcdctl(server, &etcdctl)
                .await
                .with_context(|| format!("{etcdctl:?} with {server:?}"))?;
        }
    }
    Ok(())
}
