//! Moves three members of Stentor to etcd, while clients write and watch, and leases expire.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use stentor_client::{Client, ErrorKind, EventKind, KeyRange, Revision, Watch, WatchItem};
use stentor_harness::process::Server;
use stentor_harness::programs::{self, Release};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::tool::CtlRunner;

const TIMEOUT: Duration = Duration::from_secs(120);

/// The revision, the kind and the key of an event.
type Change = (Revision, EventKind, String);

fn ctl(server: &Server) -> CtlRunner {
    CtlRunner::new(programs::stentorctl(), &server.endpoint())
}

fn assert_refused(server: &Server, arguments: &[&str], reason: &str) {
    let run = ctl(server).run_with(arguments, "");
    assert!(run.code != 0 && run.err.contains(reason), "{run:?}");
}

/// Writes keys whose leases nobody renews, and records the acknowledged puts.
async fn write(client: Client, acknowledged: watch::Sender<Vec<Change>>) -> Result<()> {
    for number in 0_u64.. {
        let key = format!("k{number}");
        let put = async {
            let lease = client.lease_grant(Duration::from_secs(2)).await?.id;
            client.put(key.clone(), "v").lease(lease).await
        };
        match put.await {
            Ok(revision) => {
                acknowledged.send_modify(|all| all.push((revision, EventKind::Put, key)))
            }
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::Ambiguous | ErrorKind::LeaseNotFound
                ) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

async fn next_changes(watch: &mut Watch) -> Result<Vec<Change>> {
    let item = timeout(TIMEOUT, watch.next()).await?;
    let WatchItem::Events(batch) = item.context("the watch has ended")?? else {
        bail!("only events were asked for");
    };

    let changes = batch.iter().map(|event| {
        let key = String::from_utf8_lossy(event.kv().key()).into_owned();
        (event.revision(), event.kind(), key)
    });
    Ok(changes.collect())
}

/// Records all events. Like etcd's own client, it resumes at its revision in whichever cluster responds.
async fn record_events(client: Client, seen: watch::Sender<Vec<Change>>) -> Result<()> {
    loop {
        let last = seen.borrow().last().map_or(Revision::FIRST, |last| last.0);
        let mut watch = client.watch(KeyRange::all()).from(last.next()).await?;
        while let Ok(changes) = next_changes(&mut watch).await {
            seen.send_modify(|all| all.extend(changes));
        }
    }
}

/// Waits for an event of this kind after a revision.
async fn until_event(
    seen: &watch::Sender<Vec<Change>>,
    kind: EventKind,
    after: Revision,
) -> Result<()> {
    let is_awaited = |change: &Change| change.0 > after && change.1 == kind;
    let mut seen = seen.subscribe();
    timeout(TIMEOUT, seen.wait_for(|all| all.iter().any(is_awaited))).await??;
    Ok(())
}

/// Exports from a member, restores the file, and makes the member's next start that of etcd. Returns the cluster token.
fn prepare_etcd(server: &mut Server, etcd: &Path, etcdutl: &Path) -> Result<String> {
    let file = server.path("for-etcd.db").display().to_string();
    let advice = ctl(server).run(&["snapshot", "export", &file])?;
    let token = advice.split_whitespace().last().context("no token")?;

    let directory = server.path("restored");
    let peer = server.peer.as_ref().context("no peer URL")?;
    CtlRunner::offline(etcdutl).run(&[
        "snapshot",
        "restore",
        &file,
        &format!("--data-dir={}", directory.display()),
        &format!("--name={}", peer.name),
        &format!("--initial-cluster={}", peer.cluster),
        &format!("--initial-advertise-peer-urls={}", peer.url),
        &format!("--initial-cluster-token={token}"),
    ])?;

    server.binary = etcd.to_owned();
    server.set_data_dir(directory);
    Ok(token.to_owned())
}

/// Begins a move and abandons it. Returns the output of its export.
fn abandon_a_move(server: &Server) -> Result<String> {
    let file = server.path("abandoned.db").display().to_string();
    let export = ["snapshot", "export", &file];
    assert_refused(server, &export, "is not frozen");

    ctl(server).run(&["freeze"])?;
    let advice = ctl(server).run(&export)?;
    ctl(server).run(&["alarm", "disarm"])?;
    assert_refused(server, &["unfreeze"], "--discard-exports");
    assert_refused(server, &["put", "a", "1"], "is frozen");
    for (command, finding) in [("status", "is frozen"), ("doctor", "finish the move")] {
        let run = ctl(server).run_with(&[command], "");
        ensure!(run.out.contains(finding), "{run:?}");
    }

    ctl(server).run(&["snapshot", "save", &file])?;
    assert_refused(server, &export, "is a snapshot of Stentor");
    ctl(server).run(&["unfreeze", "--discard-exports"])?;
    Ok(advice)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_clients_lose_no_write_and_no_event() -> Result<()> {
    let Some(release) = Release::since_or_skip(37).pop() else {
        return Ok(());
    };
    let etcdutl = release.restorer().context("no etcdutl")?;
    let mut servers = Server::start_cluster(programs::stentor(), 3, &[])?;
    let client = Client::builder(servers.iter().map(Server::endpoint))
        .accept_replaced_cluster()
        .call_timeout(TIMEOUT)
        .build()?;

    let lock = client.lock("lock").ttl(TIMEOUT).await?;
    let (acknowledged, seen) = (watch::Sender::default(), watch::Sender::default());
    let mut tasks = JoinSet::new();
    tasks.spawn(write(client.clone(), acknowledged.clone()));
    tasks.spawn(record_events(client.clone(), seen.clone()));

    let abandoned = abandon_a_move(&servers[0])?;
    let resumed = client.put("resumed", "").await?;
    until_event(&seen, EventKind::Put, resumed).await?;
    until_event(&seen, EventKind::Delete, resumed).await?;

    ctl(&servers[0]).run(&["freeze"])?;
    for server in &mut servers {
        let token = prepare_etcd(server, &release.etcd, &etcdutl)?;
        ensure!(!abandoned.contains(&token), "two freezes have one token");
        server.wait_for_log("the cluster is frozen")?;
    }
    let export_of = |server: &Server| std::fs::read(server.path("for-etcd.db"));
    for server in &servers[1..] {
        ensure!(
            export_of(server)? == export_of(&servers[0])?,
            "the exports differ"
        );
    }

    servers.iter_mut().for_each(Server::kill);
    Server::start_all(&mut servers)?;

    let moved = client.put("moved", "").await?;
    until_event(&seen, EventKind::Put, moved).await?;
    until_event(&seen, EventKind::Delete, moved).await?;
    ensure!(lock.is_held());
    let ended = tasks.try_join_next();
    ensure!(ended.is_none(), "{ended:?}");
    tasks.shutdown().await;

    let last = client.put("last", "").await?;
    for server in &servers {
        let member = Client::builder([server.endpoint()]).build()?;
        let mut replay = member.watch(KeyRange::all()).from(Revision::FIRST).await?;
        let mut history = Vec::<Change>::new();
        while history.last().is_none_or(|change| change.0 < last) {
            history.extend(next_changes(&mut replay).await?);
        }

        ensure!(
            history.starts_with(&seen.borrow()),
            "the watcher saw another history"
        );
        for put in acknowledged.borrow().iter() {
            ensure!(history.contains(put), "{put:?} was lost");
        }
    }
    Ok(())
}
