//! Reasons that end a watch, and others that don't.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use stentor_client::{ErrorKind, KeyRange};
use stentor_harness::network::Mode;
use stentor_harness::programs::{self, Release};
use stentor_proto::etcdserverpb::{CompactionRequest, PutRequest, RequestOp, TxnRequest, request_op};

use super::fixture::{Fixture, Reader, at, until, within};

impl Fixture {
    async fn watch(&self, range: KeyRange, after: i64) -> Result<Reader> {
        Ok(Reader::new(self.client.watch(range).after(at(after)).prev_kv().notices().progress().await?, after))
    }

    pub(crate) async fn compact(&mut self, revision: i64) -> Result<()> {
        self.direct.kv.compact(CompactionRequest { revision, physical: true }).await?;
        Ok(())
    }

    /// Runs `meanwhile` with all connections closed and refused.
    pub(crate) async fn cut_off(&mut self, meanwhile: impl AsyncFnOnce(&mut Fixture) -> Result<()>) -> Result<()> {
        self.proxies.iter().for_each(|proxy| proxy.set(Mode::Down));
        until("no connection", || self.proxies.iter().all(|proxy| proxy.connections() == 0)).await?;
        meanwhile(self).await?;
        self.proxies.iter().for_each(|proxy| proxy.set(Mode::Open));
        Ok(())
    }

    /// Returns a metric of the server.
    fn metric(&self, name: &str) -> Result<f64> {
        let mut stream = TcpStream::connect(self.server.address())?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let line = text.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(' ')));
        Ok(line.context("no such metric")?[name.len()..].trim().parse()?)
    }
}

async fn compaction_ends_watches(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let begin = fixture.put("/a", "1").await?;
    let mut behind = fixture.watch(KeyRange::key("/a"), begin - 1).await?;
    behind.until("the first event", |progress| progress.revision >= begin).await?;
    let mut compacted = 0;
    fixture
        .cut_off(async |fixture| {
            for value in ["2", "3", "4"] {
                compacted = fixture.put("/a", value).await?;
            }
            fixture.compact(compacted).await
        })
        .await?;
    let error = behind.end().await?;
    assert_eq!((error.kind(), error.compact_revision()), (ErrorKind::Compacted, Some(at(compacted))), "{error}");
    // Starting a watch with a compacted revision fails as well. etcd confirms the watcher first.
    let early = match fixture.client.watch(KeyRange::key("/a")).from(at(2)).await {
        Ok(mut watch) => within("the end", watch.next()).await?.context("no error")?.err().context("no error")?,
        Err(error) => error,
    };
    assert_eq!((early.kind(), early.compact_revision()), (ErrorKind::Compacted, Some(at(compacted))), "{early}");
    // Recovery: list the keys and continue from there.
    let list = within("the list", async { fixture.client.list(KeyRange::key("/a")).await }).await??;
    assert_eq!(list.pairs().iter().map(|pair| pair.value_str()).collect::<Vec<_>>(), [Some("4")]);
    let mut again = fixture.watch(KeyRange::key("/a"), list.revision().get()).await?;
    let last = fixture.put("/a", "5").await?;
    again.until("the next event", |progress| progress.revision >= last).await?;
    Ok(())
}

/// Only for servers with reliable progress notifications.
async fn idle_watches_survive_compactions(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let mut last = fixture.put("/quiet", "1").await?;
    let watch = fixture.client.watch(KeyRange::key("/quiet")).from(at(last)).notices().progress().await?;
    let control = watch.control();
    let mut reader = Reader::new(watch, last - 1);
    for number in 0..50 {
        last = fixture.put("/busy", &number.to_string()).await?;
    }
    // Progress isn't reported while a watcher catches up, nor trusted until the server's version is known.
    let asked = async {
        while control.position().is_none_or(|position| position < at(last)) {
            control.request_progress();
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    within("a note", asked).await?;
    fixture.cut_off(async |fixture| fixture.compact(last).await).await?;
    reader.until("a resume", |progress| progress.resumes > 0).await?;
    fixture.put("/quiet", "2").await?;
    let end = fixture.put("/quiet", "3").await?;
    reader.until("the change after it", |progress| progress.revision >= end).await?;
    Ok(())
}

async fn a_restore_ends_watches(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let mut last = 0;
    for number in 0..10 {
        last = fixture.put("/a", &number.to_string()).await?;
    }
    let mut reader = fixture.watch(KeyRange::key("/a"), 1).await?;
    reader.until("the events", |progress| progress.revision >= last).await?;
    fixture.server.kill();
    std::fs::remove_dir_all(fixture.server.data_dir())?;
    fixture.server.restart()?;
    let error = reader.end().await?;
    // etcd derives the id of its cluster from its flags, whereas a single Stentor draws a new one.
    ensure!(matches!(error.kind(), ErrorKind::HistoryReset | ErrorKind::OtherCluster), "{error}");
    Ok(())
}

/// A revision that arrives in fragments is delivered completely, or repeated from its start.
async fn interrupted_revisions_are_repeated(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let mut last = 0;
    for round in 0..2 {
        let put = |number: usize| {
            let key = format!("/big/{number:02}").into();
            let put = PutRequest { key, value: vec![b'0' + round; 30_000].into(), ..PutRequest::default() };
            RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        };
        let request = TxnRequest { success: (0..40).map(put).collect(), ..TxnRequest::default() };
        last = fixture.direct.kv.txn(request).await?.into_inner().header.context("no header")?.revision;
    }
    for bytes in [400_000, 1_300_000, 2_200_000] {
        for proxy in &fixture.proxies {
            proxy.cut_after(bytes);
        }
        let mut reader = fixture.watch(KeyRange::prefix("/big/"), 1).await?;
        reader.until("all of it", |progress| progress.revision >= last).await?;
        ensure!(
            fixture.proxies.iter().any(|proxy| !proxy.will_cut()),
            "the connection was not reset after {bytes} bytes"
        );
        reader.check(&fixture.history(last).await?)?;
        fixture.proxies.iter().for_each(|proxy| proxy.heal());
    }
    Ok(())
}

/// Pings detect a half-open connection, and the client opens another one.
async fn half_open(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    let begin = fixture.put("/a", "0").await?;
    let mut reader = fixture.watch(KeyRange::key("/a"), begin).await?;
    // The stream may use either proxy.
    for held in [0, 1] {
        fixture.proxies[held].set(Mode::Held);
        let last = fixture.put("/a", "1").await?;
        reader.until("the event", |progress| progress.revision >= last).await?;
        fixture.proxies[held].set(Mode::Open);
    }
    ensure!(reader.resumes() >= 1, "the client still uses the stalled connection");
    reader.check(&fixture.history(begin + 2).await?)?;
    Ok(())
}

async fn dropped_watches_are_cancelled(binary: &Path) -> Result<()> {
    const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";
    let mut fixture = Fixture::start(binary).await?;
    fixture.put("/a", "0").await?;
    let mut watches = Vec::new();
    for _ in 0..20 {
        watches.push(fixture.client.watch(KeyRange::prefix("/a")).await?);
    }
    let counted = |count: f64| move |fixture: &Fixture| fixture.metric(WATCHERS).is_ok_and(|found| found == count);
    until("twenty watchers", || counted(20.0)(&fixture)).await?;
    drop(watches.split_off(5));
    until("five watchers", || counted(5.0)(&fixture)).await?;
    watches.iter().for_each(|watch| watch.control().cancel());
    until("no watcher", || counted(0.0)(&fixture)).await?;
    for mut watch in watches {
        let next = within("the end", watch.next()).await?;
        ensure!(next.is_none(), "received {next:?} after cancelling the watch");
    }
    Ok(())
}

with_each_server!(compaction_ends_watches, idle_watches_survive_compactions since 36, a_restore_ends_watches, interrupted_revisions_are_repeated, dropped_watches_are_cancelled);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_leave_half_open_connections_to_stentor() -> Result<()> {
    half_open(programs::stentor()).await
}

/// Only one release, since this waits for pings in real time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_leave_half_open_connections_to_etcd() -> Result<()> {
    let Some(release) = Release::newest_or_skip() else { return Ok(()) };
    half_open(&release.etcd).await
}
