//! Reasons that end a watch, and others that don't.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use stentor_client::{ErrorKind, KeyRange};
use stentor_e2e::peers::{ETCD_34, ETCD_35, ETCD_36, ETCD_37, SERVER};
use stentor_e2e::proxy::Mode;
use stentor_proto::etcdserverpb::{CompactionRequest, PutRequest, RequestOp, TxnRequest, request_op};

use crate::rig::{Follower, Rig, at, start, until, within};

impl Rig {
    async fn follow(&self, range: KeyRange, after: i64) -> Result<Follower> {
        Ok(Follower::new(self.client.watch(range).after(at(after)).prev_kv().notices().progress().await?, after))
    }

    pub(crate) async fn compact(&mut self, revision: i64) -> Result<()> {
        self.direct.kv.compact(CompactionRequest { revision, physical: true }).await?;
        Ok(())
    }

    /// Runs `meanwhile` with all connections closed and refused.
    pub(crate) async fn cut_off(&mut self, meanwhile: impl AsyncFnOnce(&mut Rig) -> Result<()>) -> Result<()> {
        self.proxies.iter().for_each(|proxy| proxy.set(Mode::Refusing));
        until("no connection", || self.proxies.iter().all(|proxy| proxy.connections() == 0)).await?;
        meanwhile(self).await?;
        self.proxies.iter().for_each(|proxy| proxy.set(Mode::Open));
        Ok(())
    }

    /// Returns a metric of the server.
    fn metric(&self, name: &str) -> Result<f64> {
        let address = self.server.endpoint();
        let mut stream = TcpStream::connect(address.trim_start_matches("http://"))?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let line = text.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(' ')));
        Ok(line.context("no such metric")?[name.len()..].trim().parse()?)
    }
}

async fn compaction(variable: &str) -> Result<()> {
    let Some(mut rig) = start(variable, "compaction while a client is disconnected").await? else { return Ok(()) };
    let begin = rig.put("/a", "1").await?;
    let mut behind = rig.follow(KeyRange::key("/a"), begin - 1).await?;
    behind.until("the first event", |progress| progress.revision >= begin).await?;
    let mut compacted = 0;
    rig.cut_off(async |rig| {
        for value in ["2", "3", "4"] {
            compacted = rig.put("/a", value).await?;
        }
        rig.compact(compacted).await
    })
    .await?;
    let error = behind.end().await?;
    assert_eq!((error.kind(), error.compact_revision()), (ErrorKind::Compacted, Some(at(compacted))), "{error}");
    // Starting a watch with a compacted revision fails as well. etcd confirms the watcher first.
    let early = match rig.client.watch(KeyRange::key("/a")).from(at(2)).await {
        Ok(mut watch) => within("the end", watch.next()).await?.context("no error")?.err().context("no error")?,
        Err(error) => error,
    };
    assert_eq!((early.kind(), early.compact_revision()), (ErrorKind::Compacted, Some(at(compacted))), "{early}");
    // Recovery: list the keys and continue from there.
    let list = within("the list", async { rig.client.list(KeyRange::key("/a")).await }).await??;
    assert_eq!(list.pairs().iter().map(|pair| pair.value_str()).collect::<Vec<_>>(), [Some("4")]);
    let mut again = rig.follow(KeyRange::key("/a"), list.revision().get()).await?;
    let last = rig.put("/a", "5").await?;
    again.until("the next event", |progress| progress.revision >= last).await?;
    Ok(())
}

/// Only for servers with reliable progress notifications.
async fn idle(variable: &str) -> Result<()> {
    let Some(mut rig) = start(variable, "an idle watch during compactions").await? else { return Ok(()) };
    let mut last = rig.put("/quiet", "1").await?;
    let watch = rig.client.watch(KeyRange::key("/quiet")).from(at(last)).notices().progress().await?;
    let control = watch.control();
    let mut follower = Follower::new(watch, last - 1);
    for number in 0..50 {
        last = rig.put("/busy", &number.to_string()).await?;
    }
    // Progress isn't reported while a watcher catches up, nor trusted until the server's version is known.
    let asked = async {
        while control.position().is_none_or(|position| position < at(last)) {
            control.request_progress();
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    within("a note", asked).await?;
    rig.cut_off(async |rig| rig.compact(last).await).await?;
    follower.until("a resume", |progress| progress.resumes > 0).await?;
    rig.put("/quiet", "2").await?;
    let end = rig.put("/quiet", "3").await?;
    follower.until("the change after it", |progress| progress.revision >= end).await?;
    Ok(())
}

async fn restored(variable: &str) -> Result<()> {
    let Some(mut rig) = start(variable, "a store that was replaced").await? else { return Ok(()) };
    let mut last = 0;
    for number in 0..10 {
        last = rig.put("/a", &number.to_string()).await?;
    }
    let mut follower = rig.follow(KeyRange::key("/a"), 1).await?;
    follower.until("the events", |progress| progress.revision >= last).await?;
    rig.server.kill();
    std::fs::remove_dir_all(rig.server.data_dir())?;
    rig.server.restart()?;
    let error = follower.end().await?;
    ensure!(error.kind() == ErrorKind::HistoryReset, "{error}");
    Ok(())
}

/// A revision that arrives in fragments is delivered completely, or repeated from its start.
async fn interrupted_revision(variable: &str) -> Result<()> {
    let Some(mut rig) = start(variable, "a break within a revision").await? else { return Ok(()) };
    let mut last = 0;
    for round in 0..2 {
        let put = |number: usize| {
            let key = format!("/big/{number:02}").into();
            let put = PutRequest { key, value: vec![b'0' + round; 30_000].into(), ..PutRequest::default() };
            RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        };
        let request = TxnRequest { success: (0..40).map(put).collect(), ..TxnRequest::default() };
        last = rig.direct.kv.txn(request).await?.into_inner().header.context("no header")?.revision;
    }
    for bytes in [400_000, 1_300_000, 2_200_000] {
        for proxy in &rig.proxies {
            proxy.cut_after(bytes);
        }
        let mut follower = rig.follow(KeyRange::prefix("/big/"), 1).await?;
        follower.until("all of it", |progress| progress.revision >= last).await?;
        ensure!(rig.proxies.iter().any(|proxy| !proxy.will_cut()), "the connection was not reset after {bytes} bytes");
        follower.check(&rig.history(last).await?)?;
        rig.proxies.iter().for_each(|proxy| proxy.cut_after(u64::MAX));
    }
    Ok(())
}

/// Pings detect a half-open connection, and the client opens another one.
async fn half_open(variable: &str) -> Result<()> {
    let Some(mut rig) = start(variable, "a half-open link").await? else { return Ok(()) };
    let begin = rig.put("/a", "0").await?;
    let mut follower = rig.follow(KeyRange::key("/a"), begin).await?;
    // The stream may use either proxy.
    for held in [0, 1] {
        rig.proxies[held].set(Mode::Held);
        let last = rig.put("/a", "1").await?;
        follower.until("the event", |progress| progress.revision >= last).await?;
        rig.proxies[held].set(Mode::Open);
    }
    ensure!(follower.resumes() >= 1, "the client still uses the stalled connection");
    follower.check(&rig.history(begin + 2).await?)?;
    Ok(())
}

async fn dropped(variable: &str) -> Result<()> {
    const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";
    let Some(mut rig) = start(variable, "watches that are dropped").await? else { return Ok(()) };
    rig.put("/a", "0").await?;
    let mut watches = Vec::new();
    for _ in 0..20 {
        watches.push(rig.client.watch(KeyRange::prefix("/a")).await?);
    }
    let counted = |count: f64| move |rig: &Rig| rig.metric(WATCHERS).is_ok_and(|found| found == count);
    until("twenty watchers", || counted(20.0)(&rig)).await?;
    drop(watches.split_off(5));
    until("five watchers", || counted(5.0)(&rig)).await?;
    watches.iter().for_each(|watch| watch.control().cancel());
    until("no watcher", || counted(0.0)(&rig)).await?;
    for mut watch in watches {
        let next = within("the end", watch.next()).await?;
        ensure!(next.is_none(), "received {next:?} after cancelling the watch");
    }
    Ok(())
}

/// Defines a test for each available server.
macro_rules! for_each_server {
    ($($name:ident: $scenario:ident, $server:expr;)*) => {
        $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() -> Result<()> {
            $scenario($server).await
        })*
    };
}

for_each_server! {
    compaction_ends_watches_of_stentor: compaction, SERVER;
    compaction_ends_watches_of_etcd_3_4: compaction, ETCD_34;
    compaction_ends_watches_of_etcd_3_5: compaction, ETCD_35;
    compaction_ends_watches_of_etcd_3_6: compaction, ETCD_36;
    compaction_ends_watches_of_etcd_3_7: compaction, ETCD_37;
    idle_watches_survive_compactions_of_stentor: idle, SERVER;
    idle_watches_survive_compactions_of_etcd_3_7: idle, ETCD_37;
    a_restore_ends_watches_of_stentor: restored, SERVER;
    a_restore_ends_watches_of_etcd_3_4: restored, ETCD_34;
    a_restore_ends_watches_of_etcd_3_5: restored, ETCD_35;
    a_restore_ends_watches_of_etcd_3_6: restored, ETCD_36;
    a_restore_ends_watches_of_etcd_3_7: restored, ETCD_37;
    interrupted_revisions_are_repeated_by_stentor: interrupted_revision, SERVER;
    interrupted_revisions_are_repeated_by_etcd_3_4: interrupted_revision, ETCD_34;
    interrupted_revisions_are_repeated_by_etcd_3_5: interrupted_revision, ETCD_35;
    interrupted_revisions_are_repeated_by_etcd_3_6: interrupted_revision, ETCD_36;
    interrupted_revisions_are_repeated_by_etcd_3_7: interrupted_revision, ETCD_37;
    clients_leave_half_open_connections_to_stentor: half_open, SERVER;
    clients_leave_half_open_connections_to_etcd_3_5: half_open, ETCD_35;
    dropped_watches_are_cancelled_on_stentor: dropped, SERVER;
    dropped_watches_are_cancelled_on_etcd_3_4: dropped, ETCD_34;
    dropped_watches_are_cancelled_on_etcd_3_5: dropped, ETCD_35;
    dropped_watches_are_cancelled_on_etcd_3_6: dropped, ETCD_36;
    dropped_watches_are_cancelled_on_etcd_3_7: dropped, ETCD_37;
}
