//! `follow` with real servers: the client's property test, and the traffic that a gap costs.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, bail, ensure};
use stentor_client::{Client, Follow, KeyRange, Position, Revision, Update, Watch, WatchItem};
use stentor_harness::programs::{self, Release};
use stentor_harness::settings::seed;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::process::{Fixture, Process};
use crate::common::fixture::{TIMEOUT, at, within};
use crate::common::model::{self, Compacted};

async fn a_program_that_crashes_converges(binary: &Path) -> Result<()> {
    let mut server = Process::start(binary)?;
    server.save_data().await?;
    let compacted = if binary == programs::stentor() {
        Compacted::NetChanges
    } else {
        Compacted::Lost
    };
    model::run(&mut Fixture::new(server).await?, seed(1), compacted).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_that_crashes_converges_through_a_relay() -> Result<()> {
    let mut server = Process::start(programs::stentor())?;
    server.save_data().await?;
    let mut fixture = Fixture::new(server.behind_relay()?).await?;
    model::run(&mut fixture, seed(1), Compacted::NetChanges).await;
    Ok(())
}

/// Old releases of etcd have no reliable response to a progress request.
async fn a_resumed_program_gets_a_mark_on_an_idle_store(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let first = fixture.put("k", "1").await?;
    fixture.put("k", "2").await?;
    let last = fixture.put("other", "1").await?;

    for (saved, puts) in [(first, 1), (last, 0)] {
        let follow = fixture.client.follow(KeyRange::key("k"));
        let mut follow = follow.resume(Position::from(at(saved)));
        assert_eq!(count_updates(&mut follow).await?, [0, puts, 0]);
    }
    Ok(())
}

/// Old releases of etcd accept a watcher that starts at the compacted revision, but leave out that revision's deletes.
async fn a_delete_at_the_compacted_revision_is_not_lost(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let saved = fixture.put("k", "1").await?;
    let mut running = fixture.client.follow(KeyRange::key("k"));
    assert_eq!(count_updates(&mut running).await?, [0, 1, 0]);

    fixture.disconnect().await?;
    fixture.delete("k").await?;
    let writer = fixture.direct_client()?;
    writer.compact(at(saved).next()).physical().await?;
    fixture.put("k", "2").await?;
    fixture.reconnect();

    // Each follower must get the delete, or be told that changes are missing.
    let resumed = fixture.client.follow(KeyRange::key("k"));
    for mut follow in [running, resumed.resume(Position::from(at(saved)))] {
        let update = within("an update", follow.next()).await?;
        let update = update.context("it ended")??;
        ensure!(
            matches!(
                update,
                Update::Delete(_) | Update::Gap(_) | Update::Reset(_)
            ),
            "{update:?}"
        );
    }
    Ok(())
}

/// The same for a plain watch, which gets the delete or ends. A program can go on from the revision in the error.
async fn a_watch_loses_no_delete_at_the_compacted_revision(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let seen = at(fixture.put("k", "1").await?);
    let client = fixture.client.clone();
    let watch = || client.watch(KeyRange::key("k"));
    let running = watch().after(seen).await?;

    fixture.disconnect().await?;
    let deleted = fixture.delete("k").await?;
    fixture.compact(deleted).await?;
    let put = at(fixture.put("k", "2").await?);
    fixture.reconnect();

    for mut started in [running, watch().after(seen).await?] {
        match first_revision(&mut started).await? {
            Ok(revision) => assert_eq!(revision, at(deleted)),
            Err(error) => {
                ensure!(binary != programs::stentor(), "{error}");
                assert_eq!(error.compact_revision(), Some(put), "{error}");
            }
        }
    }
    assert_eq!(first_revision(&mut watch().from(put).await?).await??, put);
    Ok(())
}

/// Returns the revision of the next event, or the error with which the watch ends.
async fn first_revision(watch: &mut Watch) -> Result<stentor_client::Result<Revision>> {
    match within("an item", watch.next()).await?.context("it ended")? {
        Ok(WatchItem::Events(batch)) => Ok(Ok(batch.iter().next().context("no event")?.revision())),
        Ok(other) => bail!("{other:?}"),
        Err(error) => Ok(Err(error)),
    }
}

/// Returns a client that counts the bytes that it sends and receives.
fn counting_client(endpoint: String, bytes: Arc<AtomicUsize>) -> Result<Client> {
    let builder = Client::builder([endpoint])
        .call_timeout(TIMEOUT)
        .connector(move |endpoint| {
            let bytes = bytes.clone();
            async move {
                let (responses, requests) =
                    TcpStream::connect(endpoint.authority()).await?.into_split();
                let (near, far) = tokio::io::duplex(1 << 16);
                let (sent, received) = tokio::io::split(far);

                tokio::spawn(async move {
                    tokio::select! {
                        _ = carry(sent, requests, &bytes) => {}
                        _ = carry(responses, received, &bytes) => {}
                    }
                });
                Ok(near)
            }
        });
    Ok(builder.build()?)
}

async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    bytes: &AtomicUsize,
) -> Result<()> {
    let mut buffer = vec![0; 1 << 16];
    while let count @ 1.. = from.read(&mut buffer).await? {
        bytes.fetch_add(count, Ordering::Relaxed);
        to.write_all(&buffer[..count]).await?;
    }
    Ok(())
}

/// Returns the numbers of gaps, puts and deletes before the next mark.
async fn count_updates(follow: &mut Follow) -> Result<[usize; 3]> {
    let [mut gaps, mut puts, mut deletes] = [0; 3];
    loop {
        match within("an update", follow.next())
            .await?
            .context("it ended")??
        {
            Update::Reset(reset) => ensure!(reset.cause.is_none(), "{reset}"),
            Update::Gap(_) => gaps += 1,
            Update::Put(_) => puts += 1,
            Update::Delete(_) => deletes += 1,
            Update::Synced(_) => return Ok([gaps, puts, deletes]),
        }
    }
}

/// Returns a key of 40 bytes.
fn key(n: usize) -> String {
    format!("/k/{n:037}")
}

/// Of each 1,000 keys of 40 bytes with values of 2 KiB, one changes and one is deleted during the gap.
async fn measure_a_gap(binary: &Path, thousands: usize) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let writer = fixture.direct_client()?;
    let value = bytes::Bytes::from("a".repeat(2048));
    writer
        .put_all((0..thousands * 1000).map(|n| (key(n), value.clone())))
        .await?;

    let bytes = Arc::new(AtomicUsize::new(0));
    let mut follow = counting_client(fixture.server.proxies[0].endpoint(), bytes.clone())?
        .follow(KeyRange::prefix("/k/"));
    assert_eq!(count_updates(&mut follow).await?, [0, thousands * 1000, 0]);
    let list = bytes.swap(0, Ordering::Relaxed);

    fixture.disconnect().await?;
    let mut last = 0;
    for n in 0..thousands {
        fixture.delete(&key(n * 1000 + 500)).await?;
        last = fixture.put(&key(n * 1000), &"b".repeat(2048)).await?;
    }
    writer.compact(at(last)).await?;

    fixture.reconnect();
    assert_eq!(count_updates(&mut follow).await?, [1, thousands, thousands]);
    let gap = bytes.load(Ordering::Relaxed);
    println!(
        "{}: {list} bytes for the list, {gap} for the gap",
        binary.display()
    );
    ensure!(gap * 20 <= list, "the gap took more than 5 %");
    Ok(())
}

async fn a_gap_costs_a_fraction_of_a_list(binary: &Path) -> Result<()> {
    measure_a_gap(binary, 3).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes 200 MB to each server"]
async fn a_gap_in_100_000_keys_costs_a_fraction_of_a_list() -> Result<()> {
    measure_a_gap(programs::stentor(), 100).await?;
    let Some(release) = Release::newest_or_skip() else {
        return Ok(());
    };
    measure_a_gap(&release.etcd, 100).await
}

// Older releases can lose a deletion if they compact while a watcher catches up.
with_each_server!(
    a_program_that_crashes_converges since 36,
    a_delete_at_the_compacted_revision_is_not_lost,
    a_watch_loses_no_delete_at_the_compacted_revision,
    a_resumed_program_gets_a_mark_on_an_idle_store,
    a_gap_costs_a_fraction_of_a_list,
);
