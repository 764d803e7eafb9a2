//! A server, two proxies in front of it as the client's endpoints, and a direct connection.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use stentor_client::{Client, Error, EventKind, KeyRange, Prev, Revision, Watch, WatchEvent, WatchItem};
use stentor_e2e::client::Client as Direct;
use stentor_e2e::stream::{Stream, TIMEOUT};
use stentor_harness::network::Proxy;
use stentor_harness::process::Server;
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, WatchCreateRequest};
use stentor_proto::mvccpb;
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) struct Fixture {
    pub(crate) server: Server,
    pub(crate) proxies: [Proxy; 2],
    pub(crate) client: Client,
    pub(crate) direct: Direct,
}

impl Fixture {
    pub(crate) async fn start(binary: &Path) -> Result<Fixture> {
        let server = Server::start(binary, &[])?;
        let proxies = [Proxy::start(&server.endpoint())?, Proxy::start(&server.endpoint())?];
        let client =
            Client::builder(proxies.iter().map(Proxy::endpoint)).call_timeout(TIMEOUT).seed(1).connect().await?;
        let direct = Direct::connect(&server.endpoint()).await?;
        Ok(Fixture { server, proxies, client, direct })
    }

    pub(crate) async fn put(&mut self, key: &str, value: &str) -> Result<i64> {
        let request =
            PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..PutRequest::default() };
        let answer = self.direct.kv.put(request).await?.into_inner();
        Ok(answer.header.context("no header")?.revision)
    }

    pub(crate) async fn delete(&mut self, key: &str) -> Result<i64> {
        let request = DeleteRangeRequest { key: key.to_owned().into(), ..DeleteRangeRequest::default() };
        let answer = self.direct.kv.delete_range(request).await?.into_inner();
        Ok(answer.header.context("no header")?.revision)
    }

    /// Kills the server and restarts it with the same data.
    pub(crate) async fn kill_and_restart(&mut self) -> Result<()> {
        self.server.kill();
        // A write that reached a proxy before it has noticed the kill would have an unknown outcome.
        for proxy in &self.proxies {
            proxy.cut();
            until("the end of the connections", || proxy.connections() == 0).await?;
        }
        self.server.restart()?;
        self.direct = Direct::connect(&self.server.endpoint()).await?;
        Ok(())
    }

    /// Returns all events up to a revision, from a direct stream.
    pub(crate) async fn history(&self, last: i64) -> Result<Vec<ComparedEvent>> {
        let mut stream = Stream::open(&self.direct);
        let range = WatchCreateRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            start_revision: 1,
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        stream.create(range).await?;
        let created = stream.answer().await?;
        ensure!(created.created, "{created:?}");
        stream.await_revision(created.watch_id, last).await?;
        stream.events(created.watch_id).iter().map(ComparedEvent::from_store).collect()
    }
}

/// A watch that is read by its own task.
pub(crate) struct Reader {
    range: KeyRange,
    after: i64,
    progress: watch::Receiver<Progress>,
    events: Arc<Mutex<Vec<WatchEvent>>>,
    reading: JoinHandle<Option<Error>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) revision: i64,
    pub(crate) resumes: u64,
    pub(crate) ended: bool,
}

impl Reader {
    /// Reads a watch with `notices` and `progress` that starts after a revision.
    pub(crate) fn new(mut watch: Watch, after: i64) -> Reader {
        let events = Arc::new(Mutex::new(Vec::new()));
        let (report, progress) = watch::channel(Progress::default());
        let range = watch.range().clone();
        let seen = events.clone();
        let reading = tokio::spawn(async move {
            let mut error = None;
            while let Some(item) = watch.next().await {
                match item {
                    Ok(WatchItem::Events(batch)) => {
                        let revision = batch.revision().get();
                        lock(&seen).extend(batch);
                        report.send_modify(|progress| progress.revision = revision);
                    }
                    Ok(WatchItem::Progress(revision)) => {
                        report.send_modify(|progress| progress.revision = revision.get());
                    }
                    Ok(WatchItem::Resumed { .. }) => report.send_modify(|progress| progress.resumes += 1),
                    Ok(_) => {}
                    Err(end) => error = Some(end),
                }
            }
            report.send_modify(|progress| progress.ended = true);
            error
        });
        Reader { range, after, progress, events, reading }
    }

    /// Waits until a condition holds.
    pub(crate) async fn until(&mut self, what: &str, met: impl Fn(&Progress) -> bool) -> Result<Progress> {
        let waited = tokio::time::timeout(TIMEOUT, self.progress.wait_for(|p| met(p) || p.ended)).await.is_ok();
        let now = *self.progress.borrow();
        match waited {
            true if met(&now) => Ok(now),
            _ => bail!("{what}: {:?} is at {now:?}", self.range),
        }
    }

    /// Returns the error with which the watch ends.
    pub(crate) async fn end(&mut self) -> Result<Error> {
        let ended = within("the end", &mut self.reading).await??;
        ended.context("it ended without an error")
    }

    pub(crate) fn resumes(&self) -> u64 {
        self.progress.borrow().resumes
    }

    /// Waits until it has received all of its events in `history`.
    pub(crate) async fn wait_for_history(&mut self, history: &[ComparedEvent]) -> Result<()> {
        let last = self.due(history).last().map_or(0, |event| event.revision);
        self.until("events", |progress| progress.revision >= last).await.map(|_| ())
    }

    fn due<'a>(&'a self, history: &'a [ComparedEvent]) -> impl DoubleEndedIterator<Item = &'a ComparedEvent> {
        history.iter().filter(|event| event.revision > self.after && self.range.contains(&event.pair.0))
    }

    /// Compares the received events with history: the same events in the same order, with the right previous values.
    pub(crate) fn check(&self, history: &[ComparedEvent]) -> Result<usize> {
        let due: Vec<_> = self.due(history).collect();
        let came: Vec<_> = lock(&self.events).iter().map(ComparedEvent::from_client).collect();
        let revisions: BTreeSet<_> = came.iter().map(|seen| seen.revision).collect();
        ensure!(came.iter().eq(due.iter().copied()), "{:?}: {came:#?} came instead of {due:#?}", self.range);
        Ok(revisions.len())
    }
}

/// The compared attributes of an event.
#[derive(Debug, PartialEq)]
pub(crate) struct ComparedEvent {
    revision: i64,
    delete: bool,
    pair: (Vec<u8>, Vec<u8>),
    version: u64,
    prev: Option<Vec<u8>>,
}

impl ComparedEvent {
    fn from_store(event: &mvccpb::Event) -> Result<ComparedEvent> {
        let kv = event.kv.as_ref().context("an event without a pair")?;
        Ok(ComparedEvent {
            revision: kv.mod_revision,
            delete: event.r#type == mvccpb::event::EventType::Delete as i32,
            pair: (kv.key.to_vec(), kv.value.to_vec()),
            version: kv.version.cast_unsigned(),
            prev: event.prev_kv.as_ref().map(|prev| prev.value.to_vec()),
        })
    }

    fn from_client(event: &WatchEvent) -> ComparedEvent {
        ComparedEvent {
            revision: event.revision().get(),
            delete: event.kind() == EventKind::Delete,
            pair: (event.kv().key().to_vec(), event.kv().value().to_vec()),
            version: event.kv().version(),
            prev: match event.prev() {
                Prev::Value(prev) => Some(prev.value().to_vec()),
                _ => None,
            },
        }
    }
}

/// Events are pushed atomically, so a panic elsewhere doesn't matter.
fn lock(events: &Mutex<Vec<WatchEvent>>) -> MutexGuard<'_, Vec<WatchEvent>> {
    events.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits with a time limit suitable for a busy machine.
pub(crate) async fn within<T>(what: &str, future: impl IntoFuture<Output = T>) -> Result<T> {
    tokio::time::timeout(TIMEOUT, future).await.with_context(|| format!("{what} has not come in time"))
}

/// Polls until a condition holds.
pub(crate) async fn until(what: &str, mut met: impl FnMut() -> bool) -> Result<()> {
    let polling = async {
        while !met() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    within(what, polling).await
}

pub(crate) fn at(revision: i64) -> Revision {
    Revision::new(revision).unwrap_or_default()
}
