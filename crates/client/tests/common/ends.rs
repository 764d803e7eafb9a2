//! Reasons that end a watch, and others that don't.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use stentor_client::{ErrorKind, KeyRange};
use stentor_harness::network::Mode;
use stentor_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};

use super::fixture::{Data, Fixture, Server, at, within};
use super::reader::Reader;

async fn compaction_ends_watches(mut fixture: Fixture<impl Server>) -> Result<()> {
    let begin = fixture.put("/a", "1").await?;
    let mut behind = fixture.watch(KeyRange::key("/a"), begin - 1).await?;
    behind
        .until("the first event", |progress| progress.revision >= begin)
        .await?;

    let mut compacted = 0;
    fixture.disconnect().await?;
    for value in ["2", "3", "4"] {
        compacted = fixture.put("/a", value).await?;
    }
    fixture.compact(compacted).await?;
    fixture.reconnect();

    let error = behind.end().await?;
    assert_eq!(
        (error.kind(), error.compact_revision()),
        (ErrorKind::Compacted, Some(at(compacted))),
        "{error}"
    );

    // Starting a watch with a compacted revision fails as well. etcd confirms the watcher first.
    let early = match fixture.client.watch(KeyRange::key("/a")).from(at(2)).await {
        Ok(mut watch) => within("the end", watch.next())
            .await?
            .context("no error")?
            .err()
            .context("no error")?,
        Err(error) => error,
    };
    assert_eq!(
        (early.kind(), early.compact_revision()),
        (ErrorKind::Compacted, Some(at(compacted))),
        "{early}"
    );

    // Recovery: list the keys and continue from there.
    let list = within("the list", async {
        fixture.client.list(KeyRange::key("/a")).await
    })
    .await??;
    assert_eq!(
        list.pairs()
            .iter()
            .map(|pair| pair.value_str())
            .collect::<Vec<_>>(),
        [Some("4")]
    );

    let mut again = fixture
        .watch(KeyRange::key("/a"), list.revision().get())
        .await?;
    let last = fixture.put("/a", "5").await?;
    again
        .until("the next event", |progress| progress.revision >= last)
        .await?;
    Ok(())
}

/// Only for servers with reliable progress notifications.
async fn idle_watches_survive_compactions(mut fixture: Fixture<impl Server>) -> Result<()> {
    let mut last = fixture.put("/quiet", "1").await?;
    let watch = fixture
        .client
        .watch(KeyRange::key("/quiet"))
        .from(at(last))
        .notices()
        .progress()
        .await?;
    let control = watch.control();
    let mut reader = Reader::new(watch, last - 1);

    for number in 0..50 {
        last = fixture.put("/busy", &number.to_string()).await?;
    }

    // Progress isn't reported while a watcher catches up, nor trusted until the server's version is known.
    let asked = async {
        while control
            .position()
            .is_none_or(|position| position < at(last))
        {
            control.request_progress();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    within("a progress notification", asked).await?;

    fixture.disconnect().await?;
    fixture.compact(last).await?;
    fixture.reconnect();
    reader
        .until("a resume", |progress| progress.resumes > 0)
        .await?;

    fixture.put("/quiet", "2").await?;
    let end = fixture.put("/quiet", "3").await?;
    reader
        .until("the change after it", |progress| progress.revision >= end)
        .await?;
    Ok(())
}

async fn a_restore_ends_watches(mut fixture: Fixture<impl Server>) -> Result<()> {
    let mut last = 0;
    for number in 0..10 {
        last = fixture.put("/a", &number.to_string()).await?;
    }
    let mut reader = fixture.watch(KeyRange::key("/a"), 1).await?;
    reader
        .until("the events", |progress| progress.revision >= last)
        .await?;
    fixture.restart_with(Data::Lost).await?;
    let error = reader.end().await?;
    // etcd derives the id of its cluster from its flags, whereas a single Stentor draws a new one.
    ensure!(
        matches!(
            error.kind(),
            ErrorKind::HistoryReset | ErrorKind::OtherCluster
        ),
        "{error}"
    );
    Ok(())
}

/// A revision that arrives in fragments is delivered completely, or repeated from its start.
async fn interrupted_revisions_are_repeated(mut fixture: Fixture<impl Server>) -> Result<()> {
    let mut last = 0;
    for round in 0..2 {
        let response = fixture.kv.txn(large_txn(b'0' + round)).await?.into_inner();
        last = response.header.context("no header")?.revision;
    }

    for bytes in [400_000, 1_300_000, 2_200_000] {
        for link in &fixture.links {
            link.cut_after(bytes);
        }

        let mut reader = fixture.watch(KeyRange::prefix("/big/"), 1).await?;
        reader
            .until("all of it", |progress| progress.revision >= last)
            .await?;
        ensure!(
            fixture.links.iter().any(|link| !link.will_cut()),
            "the connection was not reset after {bytes} bytes"
        );
        reader.check(&fixture.history(last).await?)?;

        for link in &fixture.links {
            link.heal();
        }
    }
    Ok(())
}

/// Returns a transaction that fills 40 keys with 30,000 copies of a byte each.
fn large_txn(byte: u8) -> TxnRequest {
    let mut txn = TxnRequest::default();
    for number in 0..40 {
        let put = PutRequest {
            key: format!("/big/{number:02}").into(),
            value: vec![byte; 30_000].into(),
            ..PutRequest::default()
        };
        txn.success.push(RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        });
    }
    txn
}

/// Pings detect a half-open connection, and the client opens another one.
pub(crate) async fn half_open(mut fixture: Fixture<impl Server>) -> Result<()> {
    let begin = fixture.put("/a", "0").await?;
    let mut reader = fixture.watch(KeyRange::key("/a"), begin).await?;
    // The stream may use either link.
    for held in [0, 1] {
        fixture.links[held].set(Mode::Held);
        let last = fixture.put("/a", "1").await?;
        reader
            .until("the event", |progress| progress.revision >= last)
            .await?;
        fixture.links[held].set(Mode::Open);
    }
    ensure!(
        reader.resumes() >= 1,
        "the client still uses the stalled connection"
    );
    reader.check(&fixture.history(begin + 2).await?)?;
    Ok(())
}

/// Waits until the server's metrics count this many watchers.
async fn until_watchers(fixture: &Fixture<impl Server>, count: usize) -> Result<()> {
    let wanted = format!("etcd_debugging_mvcc_watcher_total {count}");
    let polling = async {
        while !fixture
            .server
            .metrics()
            .await?
            .lines()
            .any(|line| line.trim_end_matches(".0") == wanted)
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    };
    within(&wanted, polling).await?
}

async fn dropped_watches_are_cancelled(mut fixture: Fixture<impl Server>) -> Result<()> {
    fixture.put("/a", "0").await?;
    let mut watches = Vec::new();
    for _ in 0..20 {
        watches.push(fixture.client.watch(KeyRange::prefix("/a")).await?);
    }
    until_watchers(&fixture, 20).await?;
    drop(watches.split_off(5));
    until_watchers(&fixture, 5).await?;
    watches.iter().for_each(|watch| watch.control().cancel());
    until_watchers(&fixture, 0).await?;
    for mut watch in watches {
        let next = within("the end", watch.next()).await?;
        ensure!(
            next.is_none(),
            "received {next:?} after cancelling the watch"
        );
    }
    Ok(())
}

common_tests!(
    compaction_ends_watches,
    idle_watches_survive_compactions since 36,
    a_restore_ends_watches,
    interrupted_revisions_are_repeated,
    dropped_watches_are_cancelled,
);
