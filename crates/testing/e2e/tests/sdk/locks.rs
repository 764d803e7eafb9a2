//! Locks and elections of the client on each server, and in the same queue as etcdctl.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use stentor_client::txn::put;
use stentor_client::{Client, KeyRange, Observation, OwnershipLoss};
use stentor_harness::process::{Running, Signal, ctl_command};
use stentor_harness::programs::{self, Release};

use super::fixture::{Fixture, within};

/// Sends SIGINT, like Ctrl-C. etcdctl then releases its lock or leadership.
fn interrupt(etcdctl: Running) {
    etcdctl.signal(Signal::INT);
    etcdctl.end();
}

/// Waits until `count` keys are in the queue.
async fn queued(client: &Client, prefix: &str, count: usize) -> Result<Vec<String>> {
    let polling = async {
        loop {
            let list = client.list(KeyRange::prefix(prefix)).await?;
            if list.pairs().len() == count {
                let mut pairs = list.into_pairs();
                pairs.sort_by_key(|pair| pair.create_revision());
                return Ok(pairs.iter().filter_map(|pair| pair.key_str().map(str::to_owned)).collect());
            }
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    within("keys in the queue", polling).await?
}

async fn leader(leaders: &mut Observation) -> Result<Option<String>> {
    let leader = within("a leader", leaders.next()).await?.context("it goes on")??;
    Ok(leader.and_then(|leader| leader.value_str().map(str::to_owned)))
}

/// Uses only our client, across a restart of the server.
async fn locks_are_exclusive(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let other = Client::connect([fixture.server.endpoint()]).await?;
    let guard = fixture.client.lock("/l").await?;
    ensure!(other.lock("/l").try_lock().await?.is_none(), "the lock is held");
    let waiting = tokio::spawn(other.lock("/l").into_future());
    queued(&fixture.client, "/l/", 2).await?;
    fixture.kill_and_restart().await?;
    ensure!(guard.txn().then(put("/done", "1")).await?.succeeded, "the lock is held through a restart");
    ensure!(!waiting.is_finished(), "only one client holds the lock");
    let fence = guard.fence();
    guard.unlock().await?;
    let guard = within("the lock", waiting).await???;
    ensure!(guard.fence() > fence);
    let lost = guard.lost();
    fixture.delete(std::str::from_utf8(guard.key())?).await?;
    ensure!(matches!(within("the loss", lost).await?, OwnershipLoss::Deleted));

    // Uses the client's transactions as well.
    let mut adding = tokio::task::JoinSet::new();
    for client in [&fixture.client, &other, &fixture.client, &other] {
        let client = client.clone();
        adding.spawn(async move {
            for _ in 0..10 {
                let add = client.stm(|t| async move {
                    let count = t.get("n").await?.and_then(|n| std::str::from_utf8(&n).ok()?.parse().ok()).unwrap_or(0);
                    t.put("n", (count + 1_u32).to_string());
                    Ok(())
                });
                add.await?;
            }
            stentor_client::Result::Ok(())
        });
    }
    adding.join_all().await.into_iter().collect::<stentor_client::Result<()>>()?;
    let counted = other.get("n").await?.context("the counter was incremented")?;
    ensure!(counted.value_str() == Some("40"), "{counted:?}");
    Ok(())
}

/// Uses our client and etcdctl in the same queue.
async fn share_with_etcdctl(server: &Path, etcdctl: &Path) -> Result<()> {
    let fixture = Fixture::start(server).await?;
    let start = |arguments: &[&str]| {
        Running::start(ctl_command(etcdctl).args(["--endpoints", &fixture.server.address()]).args(arguments))
    };
    let client = &fixture.client;

    // Order in the queue: ours, theirs, ours.
    let guard = client.lock("/l").await?;
    let mut theirs = start(&["lock", "/l"]);
    let queue = queued(client, "/l/", 2).await?;
    let last = tokio::spawn(client.lock("/l").into_future());
    queued(client, "/l/", 3).await?;
    guard.unlock().await?;
    assert_eq!(theirs.line(), queue[1], "etcdctl holds the lock");
    ensure!(!last.is_finished(), "only one client holds the lock");
    ensure!(client.lock("/l").try_lock().await?.is_none());
    interrupt(theirs);
    let guard = within("the lock", last).await???;
    assert_eq!(queued(client, "/l/", 1).await?, [std::str::from_utf8(guard.key())?]);

    let election = client.election("/e");
    let mut leaders = election.observe().await?;
    assert_eq!(leader(&mut leaders).await?, None);
    let ours = election.campaign("ours").await?;
    assert_eq!(leader(&mut leaders).await?.as_deref(), Some("ours"));
    let mut observer = start(&["elect", "-l", "/e"]);
    assert_eq!((observer.line(), observer.line()), (std::str::from_utf8(ours.key())?.into(), "ours".into()));
    let mut theirs = start(&["elect", "/e", "theirs"]);
    queued(client, "/e/", 2).await?;
    ours.proclaim("ours, busy").await?;
    assert_eq!(leader(&mut leaders).await?.as_deref(), Some("ours, busy"));
    observer.line();
    assert_eq!(observer.line(), "ours, busy");
    ours.resign().await?;
    let key = theirs.line();
    assert_eq!(theirs.line(), "theirs");
    assert_eq!(leader(&mut leaders).await?.as_deref(), Some("theirs"));
    assert_eq!(election.leader().await?.context("they lead")?.key_str(), Some(&key[..]));
    interrupt(theirs);
    assert_eq!(leader(&mut leaders).await?, None);
    Ok(())
}

with_each_server!(locks_are_exclusive);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_are_shared_with_etcdctl() -> Result<()> {
    for Release { etcd, etcdctl, .. } in Release::all_or_skip() {
        for server in [programs::stentor(), &etcd] {
            share_with_etcdctl(server, &etcdctl).await.with_context(|| format!("{etcdctl:?} with {server:?}"))?;
        }
    }
    Ok(())
}
