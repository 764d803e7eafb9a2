//! Runs the guide to migrating from kine, and uses kine with the Rust client.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use stentor_client::{Conditional, KeyRange};
use stentor_e2e::client::Client;
use stentor_harness::process::{KINE_READY, Postgres, READY, Running, Server, TIMEOUT, free_port};
use stentor_harness::programs;
use stentor_harness::requests::{get, put, revision};
use stentor_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use stentor_proto::mvccpb::KeyValue;
use tokio::time::timeout;

use super::tool::CtlRunner;

const GUIDE: &str = include_str!("../../../../../docs/guides/from-kine.md");

const POD: &str = "/registry/pods/default/web";
const EVENT: &str = "/registry/events/default/web.1";
const EVENT_TTL: i64 = 3_660;

/// More keys than `snapshot save` reads at once. The usual way to continue a list would skip the one after each page.
const MANY_KEYS: &str = "INSERT INTO kine (name, created, deleted, create_revision, prev_revision, lease, value) \
    SELECT '/registry/many/' || repeat(chr(1), n), 1, 0, 0, 0, 0, 'v' FROM generate_series(1, 2100) AS n";

/// Returns a transaction as Kubernetes sends it: a request if the key has a version or revision, and otherwise a read.
fn guarded(key: &str, target: TargetUnion, request: Request) -> TxnRequest {
    let kind = if matches!(target, TargetUnion::Version(_)) {
        CompareTarget::Version
    } else {
        CompareTarget::Mod
    };
    let compare = Compare {
        key: get(key).key,
        target: kind.into(),
        target_union: Some(target),
        ..Default::default()
    };
    let [success, failure] =
        [request, Request::RequestRange(get(key))].map(|op| vec![RequestOp { request: Some(op) }]);
    TxnRequest {
        compare: vec![compare],
        success,
        failure,
    }
}

/// Sends a transaction that must succeed, and returns its revision.
async fn write(
    client: &mut Client,
    key: &str,
    target: TargetUnion,
    request: Request,
) -> Result<i64> {
    let response = client
        .kv
        .txn(guarded(key, target, request))
        .await?
        .into_inner();
    ensure!(response.succeeded, "{key}: {response:?}");
    Ok(revision(response.header))
}

async fn swap(client: &mut Client, key: &str, known: i64, lease: i64) -> Result<i64> {
    let value = [&b"k8s\0\xff"[..], &known.to_le_bytes()].concat();
    write(
        client,
        key,
        TargetUnion::ModRevision(known),
        Request::RequestPut(PutRequest {
            lease,
            ..put(key, value)
        }),
    )
    .await
}

/// Does what an API server does before its first compaction.
async fn record_compaction(client: &mut Client) -> Result<i64> {
    write(
        client,
        "compact_rev_key",
        TargetUnion::Version(0),
        Request::RequestPut(put("compact_rev_key", "3")),
    )
    .await
}

/// Writes as k3s would, and returns the last revision.
async fn fill(kine: &mut Client) -> Result<i64> {
    swap(kine, "/bootstrap/0123456789ab", 0, 0).await?;
    swap(kine, EVENT, 0, EVENT_TTL).await?;
    let created = swap(kine, POD, 0, 0).await?;
    swap(kine, POD, created, 0).await?;
    record_compaction(kine).await?;
    let gone = "/registry/pods/default/gone";
    let created = swap(kine, gone, 0, 0).await?;
    let delete = DeleteRangeRequest {
        key: gone.into(),
        ..Default::default()
    };
    write(
        kine,
        gone,
        TargetUnion::ModRevision(created),
        Request::RequestDeleteRange(delete),
    )
    .await
}

async fn all_pairs(client: &mut Client) -> Result<Vec<KeyValue>> {
    Ok(client
        .kv
        .range(RangeRequest {
            range_end: "\0".into(),
            ..get("\0")
        })
        .await?
        .into_inner()
        .kvs)
}

/// Runs the commands of the guide in `directory`, with Stentor on `port`. Returns the servers that they have started.
fn run_guide(
    directory: &Path,
    kine: &Path,
    postgres: &Postgres,
    port: u16,
) -> Result<Vec<Running>> {
    for (name, program) in [
        ("kine", kine),
        ("stentor", programs::stentor()),
        ("stentorctl", programs::stentorctl()),
    ] {
        std::os::unix::fs::symlink(std::path::absolute(program)?, directory.join(name))?;
    }

    let kine_port = free_port();
    let mut servers = Vec::new();
    for line in GUIDE
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix("$ "))
    {
        // The first replacement could contain the second port.
        let line = if line.contains(":12379") {
            line.replace(":12379", &format!(":{kine_port}"))
        } else {
            line.replace(":2379", &format!(":{port}"))
        };

        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", &format!("exec ./{line} 2>&1")])
            .current_dir(directory);
        shell.env_clear().envs(programs::search_paths());
        let mut running = Running::start(shell.env("DATABASE", postgres.url()));

        if line.contains("--listen") {
            running.find_line(&line, |line| {
                (line.contains(READY) || line.contains(KINE_READY)).then_some(())
            });
            servers.push(running);
        } else {
            let run = running.finish("");
            ensure!(
                run.code == 0 && !run.out.contains("warning:"),
                "{line}: {run:?}"
            );
        }
    }
    Ok(servers)
}

#[tokio::test]
async fn the_guide_moves_keys_from_kine_with_their_revisions() -> Result<()> {
    let Some(kine) = programs::third_party_or_skip("STENTOR_TEST_KINE") else {
        return Ok(());
    };
    let Some(postgresql) = programs::postgresql_or_skip() else {
        return Ok(());
    };

    let postgres = Postgres::start(&postgresql, &[])?;
    let old = Server::start_kine(&kine, &postgres.url(), &[])?;
    postgres.sql(MANY_KEYS)?;
    let mut client = Client::connect(&old.endpoint()).await?;
    let last = fill(&mut client).await?;

    let mut expected = all_pairs(&mut client).await?;
    expected.retain(|pair| pair.key != "compact_rev_key");
    for pair in &mut expected {
        pair.version = 1;
    }
    ensure!(
        expected.len() > 2_100,
        "kine has only {} keys",
        expected.len()
    );
    drop(old);

    let directory = tempfile::tempdir()?;
    let port = free_port();
    let _servers = run_guide(directory.path(), &kine, &postgres, port)?;

    let endpoint = format!("http://127.0.0.1:{port}");
    let mut client = Client::connect(&endpoint).await?;
    let moved = all_pairs(&mut client).await?;
    let difference = moved
        .iter()
        .zip(&expected)
        .find(|(moved, expected)| moved != expected);
    assert_eq!((difference, moved.len()), (None, expected.len()));

    let request = LeaseTimeToLiveRequest {
        id: EVENT_TTL,
        keys: true,
    };
    let lease = client.lease.lease_time_to_live(request).await?.into_inner();
    assert!(
        lease.granted_ttl == EVENT_TTL && lease.keys == [EVENT],
        "{lease:?}"
    );

    let pod = expected
        .iter()
        .find(|pair| pair.key == POD)
        .context("no pod")?;
    assert!(swap(&mut client, POD, pod.mod_revision, 0).await? > last);
    record_compaction(&mut client).await?;

    let watch = CtlRunner::new(programs::stentorctl(), &endpoint)
        .run_with(&["watch", POD, &format!("--rev={last}")], "");
    assert!(
        watch.code != 0 && watch.err.contains("compacted"),
        "{watch:?}"
    );
    Ok(())
}

#[tokio::test]
async fn the_rust_client_reads_writes_and_follows_kine_across_a_restart() -> Result<()> {
    let Some(kine) = programs::third_party_or_skip("STENTOR_TEST_KINE") else {
        return Ok(());
    };
    let Some(postgresql) = programs::postgresql_or_skip() else {
        return Ok(());
    };

    let postgres = Postgres::start(&postgresql, &[])?;
    let mut server = Server::start_kine(&kine, &postgres.url(), &[])?;
    let client = stentor_client::Client::connect([server.endpoint()])
        .await?
        .with_call_timeout(TIMEOUT);
    let range = KeyRange::prefix("/app/");
    let events = client.watch(range.clone()).await?.into_events();
    let copy = client.reflect(range.clone()).start();

    let Conditional::Done(created) = client.create("/app/a", "1").await? else {
        bail!("the key exists")
    };
    assert!(matches!(
        client.create("/app/a", "2").await?,
        Conditional::Lost(Some(_))
    ));
    let Conditional::Done(replaced) = client.replace("/app/a", "3", created).await? else {
        bail!("the key has changed")
    };
    assert_eq!(client.get("/app/a").await?.context("no key")?.value(), "3");

    let mut revisions = vec![created, replaced];
    for key in ["/app/b", "/app/c"] {
        revisions.push(client.put(key, "4").await?);
    }
    let listed = client.list(range.clone()).page_entries(1).await?;
    assert_eq!(listed.pairs().len(), 3);

    server.restart()?;
    // A read is retried until the client has a new connection.
    assert_eq!(client.count(range).await?, 3);
    let Conditional::Done(deleted) = client.delete_unchanged("/app/a", replaced).await? else {
        bail!("the key has changed")
    };
    revisions.push(deleted);

    let watched = events
        .take(revisions.len())
        .map_ok(|event| event.revision())
        .try_collect::<Vec<_>>();
    assert_eq!(timeout(TIMEOUT, watched).await??, revisions);
    timeout(TIMEOUT, copy.wait_for(deleted)).await??;
    assert!(copy.len() == 2 && copy.get("/app/a").is_none());

    client
        .delete("/app/b")
        .await
        .expect_err("kine has only conditional deletes");
    Ok(())
}
