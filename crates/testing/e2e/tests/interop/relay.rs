//! `stentor relay` in front of etcd: its clients see what clients of etcd see, whichever process is killed.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use stentor_client::{Client, ErrorKind, EventKind, KeyRange, Revision, Watch, WatchItem};
use stentor_harness::process::{Rollback, Server, Signal};
use stentor_harness::programs::{self, Release};

use super::tool::CtlRunner;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Keeps the copy in memory, like a relay without `--data-dir`.
const IN_MEMORY: &str = "--data-dir=";

/// Starts a source and its relay.
fn start(source: &Path, flags: &[&str]) -> Result<(Server, Server)> {
    let source = Server::start(source, &[])?;
    let relay = Server::start_relay(programs::stentor(), &source.endpoint(), flags)?;
    Ok((source, relay))
}

fn connect(server: &Server) -> stentor_client::Result<Client> {
    Client::builder([server.endpoint()])
        .call_timeout(TIMEOUT)
        .build()
}

#[test]
fn etcdctl_works_through_a_relay() -> Result<()> {
    for Release { etcd, etcdctl, .. } in Release::all_or_skip() {
        let (source, relay) = start(&etcd, &[IN_MEMORY])?;
        let tool = CtlRunner::new(&etcdctl, &relay.endpoint());
        let direct = CtlRunner::new(&etcdctl, &source.endpoint());
        for value in ["1", "2"] {
            tool.prints(&["put", "a", value], "OK\n")?;
            tool.prints(&["get", "a"], &format!("a\n{value}\n"))?;
        }

        // A linearizable read sees writes that were made elsewhere.
        direct.prints(&["put", "b", "3"], "OK\n")?;
        tool.prints(&["get", "b"], "b\n3\n")?;
        tool.prints(&["get", "a", "--rev=2"], "a\n1\n")?;
        assert_eq!(
            tool.json(&["get", "a"])?["kvs"],
            direct.json(&["get", "a"])?["kvs"]
        );
        assert_eq!(
            tool.json(&["get", "a"])?["header"]["cluster_id"],
            direct.json(&["get", "a"])?["header"]["cluster_id"]
        );

        let done = tool.run_with(
            &["txn"],
            "value(\"a\") = \"2\"\n\nput c 4\nget a\n\ndel a\n\n",
        );
        assert_eq!(
            (done.code, done.out.as_str()),
            (0, "SUCCESS\n\nOK\n\na\n2\n"),
            "{}",
            done.err
        );
        tool.prints(&["get", "c"], "c\n4\n")?;

        let granted = tool.run(&["lease", "grant", "100"])?;
        let lease = granted
            .split_whitespace()
            .nth(1)
            .context("no lease id")?
            .to_owned();
        tool.prints(&["put", "held", "x", &format!("--lease={lease}")], "OK\n")?;
        tool.prints(
            &["lease", "keep-alive", "--once", &lease],
            &format!("lease {lease} keepalived with TTL(100)\n"),
        )?;
        tool.prints(&["get", "held"], "held\nx\n")?;
        tool.prints(
            &["lease", "revoke", &lease],
            &format!("lease {lease} revoked\n"),
        )?;
        tool.prints(&["get", "held"], "")?;

        // One more member would cost this source its quorum.
        let refused = tool.run_with(
            &["member", "add", "second", "--peer-urls=http://127.0.0.1:1"],
            "",
        );
        ensure!(
            refused.code != 0 && refused.err.contains(&source.address()),
            "{refused:?}"
        );
        assert_eq!(
            tool.json(&["member", "list"])?["members"][0]["clientURLs"][0],
            relay.endpoint()
        );

        tool.prints(&["compaction", "4"], "compacted revision 4\n")?;
        let refused = tool.run_with(&["get", "a", "--rev=2"], "");
        ensure!(
            refused.err.contains("required revision has been compacted"),
            "{refused:?}"
        );
    }
    Ok(())
}

/// An event: its revision, its kind, the key and the value.
type ReceivedEvent = (i64, EventKind, Vec<u8>, Vec<u8>);

/// Takes events until `last`.
async fn events(watch: &mut Watch, last: Revision) -> Result<Vec<ReceivedEvent>> {
    let mut seen: Vec<ReceivedEvent> = Vec::new();
    while seen
        .last()
        .is_none_or(|(revision, ..)| *revision < last.get())
    {
        let item = tokio::time::timeout(TIMEOUT, watch.next())
            .await
            .context("no event")?;
        match item.context("the watch has ended")?? {
            WatchItem::Events(batch) => seen.extend(batch.iter().map(|event| {
                let key = event.kv().key().to_vec();
                let value = event.kv().value().to_vec();
                (event.revision().get(), event.kind(), key, value)
            })),
            other => bail!("{other:?} was not asked for"),
        }
    }
    Ok(seen)
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_are_complete_after_kills_of_source_and_relay() -> Result<()> {
    for source in programs::stentor_and_etcd() {
        kill_source_and_relay(&source).await?;
    }
    Ok(())
}

async fn kill_source_and_relay(binary: &Path) -> Result<()> {
    for flags in [&[IN_MEMORY][..], &[]] {
        let (mut source, mut relay) = start(binary, flags)?;
        let client = connect(&relay)?;
        let direct = connect(&source)?;
        let mut watch = client
            .watch(KeyRange::all())
            .from(Revision::FIRST.next())
            .await?;

        let mut last = Revision::FIRST;
        for round in 0..6 {
            for n in 0..20 {
                client
                    .put(format!("/{}", n % 7), format!("{round} {n}"))
                    .await?;
                last = direct
                    .put(format!("/{}", n % 5), format!("{round} {n}, directly"))
                    .await?;
            }
            last = client
                .delete_range(KeyRange::prefix("/1"))
                .await?
                .revision
                .max(last);

            match round % 3 {
                0 => source.restart()?,
                1 => relay.restart()?,
                _ => {
                    // The source changes while there is no relay.
                    relay.kill();
                    last = direct.put("/alone", format!("{round}")).await?;
                    relay.restart()?;
                }
            }
        }

        let mut at_source = direct
            .watch(KeyRange::all())
            .from(Revision::FIRST.next())
            .await?;
        let seen = events(&mut watch, last).await?;
        let due = events(&mut at_source, last).await?;
        assert_eq!(seen, due);

        let ours = client.list(KeyRange::all()).await?;
        let theirs = direct.list(KeyRange::all()).await?;
        assert_eq!(ours.pairs(), theirs.pairs());
    }
    Ok(())
}

async fn a_copy_on_disk_that_cannot_be_continued_is_replaced(binary: &Path) -> Result<()> {
    let (source, mut relay) = start(binary, &[])?;
    let direct = connect(&source)?;

    // The first copy is overtaken by a compaction, and the second lacks keys of the next one.
    relay.kill();
    direct.put("k", "lost").await?;
    direct.put("k", "missed").await?;
    direct.compact(direct.put("k", "newest").await?).await?;

    for prefix in [None, Some("/a/"), None] {
        relay.set_variable("STENTOR_PREFIX", prefix);
        relay.restart()?;
        let pair = connect(&relay)?.get("k").serializable().await?;
        assert_eq!(pair.context("no key")?.value(), "newest");
    }
    Ok(())
}

async fn a_restored_source_is_noticed_although_its_last_change_is_the_same(
    binary: &Path,
) -> Result<()> {
    let (mut source, mut relay) = start(binary, &[])?;
    let client = connect(&relay)?;
    let direct = connect(&source)?;
    client.put("db", "old").await?;

    // A copy of the data directory has the same cluster id, and the same lineage.
    source.copy_data()?;
    source.restart()?;

    client.get("db").await?;
    let mut watch = client.watch(KeyRange::key("db")).await?;
    let seen = direct.put("db", "WRONG").await?;
    client.put("deployed", "true").await?;
    events(&mut watch, seen).await?;

    relay.signal(Signal::STOP)?;
    source.roll_back(Rollback::WithoutTrace)?;
    source.restart()?;
    direct.put("db", "right").await?;
    direct.put("deployed", "true").await?;
    relay.signal(Signal::CONT)?;

    let ended = tokio::time::timeout(TIMEOUT, watch.next())
        .await?
        .context("no error")?;
    assert_eq!(
        ended.err().map(|error| error.kind()),
        Some(ErrorKind::Compacted)
    );
    assert_eq!(client.get("db").await?.context("no key")?.value(), "right");
    relay.wait_for_log("starting again with an empty store")
}

with_each_server!(
    a_copy_on_disk_that_cannot_be_continued_is_replaced since 37,
    a_restored_source_is_noticed_although_its_last_change_is_the_same since 37,
);
