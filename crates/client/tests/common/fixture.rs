//! A server of any kind, a client that reaches it over two links with faults, and a direct connection.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use stentor_client::{Client, ClientBuilder, KeyRange, Revision};
use stentor_harness::network::{Link, Mode};
use stentor_harness::requests::{get, put, revision};
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, WatchCreateRequest, WatchRequest,
};
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;

use super::reader::{ComparedEvent, Reader};

/// Time limit for any step on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// A kind of server.
pub(crate) trait Server {
    /// Returns two links to the server.
    fn links(&self) -> [Link; 2];
    /// Returns a builder for a client whose endpoints are those links.
    fn builder(&self) -> ClientBuilder;
    /// Returns a builder for a client that their faults don't affect.
    fn direct_builder(&self) -> ClientBuilder;
    /// Returns a new channel that their faults don't affect.
    fn channel(&self) -> Channel;
    /// Returns a number that differs between releases, so that each one gets other random faults.
    fn release(&self) -> Result<u64>;
    /// Returns the response to `GET /metrics`.
    async fn metrics(&self) -> Result<String>;
    /// Saves a backup for [`Data::Restored`], and returns its number. Returns `None` if this kind of server has none.
    fn back_up(&mut self) -> Option<usize> {
        None
    }
    /// Ends the server without warning.
    fn kill(&mut self);
    /// Starts the killed server again.
    async fn restart(&mut self, data: Data) -> Result<()>;
}

/// The data with which a server restarts.
#[derive(Clone, Copy)]
pub(crate) enum Data {
    Kept,
    /// An empty store with the same cluster id, as if from an old copy.
    RolledBack,
    /// A new cluster from the backup with this number.
    Restored(usize),
    Lost,
}

pub(crate) struct Fixture<S> {
    pub(crate) server: S,
    pub(crate) links: [Link; 2],
    /// The client under test.
    pub(crate) client: Client,
    /// Writes without the client under test.
    pub(crate) kv: KvClient<Channel>,
}

impl<S: Server> Fixture<S> {
    pub(crate) async fn new(server: S) -> Result<Self> {
        let client = server
            .builder()
            .call_timeout(TIMEOUT)
            .seed(1)
            .connect()
            .await?;
        Ok(Fixture {
            links: server.links(),
            client,
            kv: KvClient::new(server.channel()),
            server,
        })
    }

    /// Returns a new client that faults of the links don't affect.
    pub(crate) fn direct_client(&self) -> Result<Client> {
        Ok(self.server.direct_builder().call_timeout(TIMEOUT).build()?)
    }

    pub(crate) async fn put(&mut self, key: &str, value: &str) -> Result<i64> {
        Ok(revision(
            self.kv.put(put(key, value)).await?.into_inner().header,
        ))
    }

    pub(crate) async fn delete(&mut self, key: &str) -> Result<i64> {
        let request = DeleteRangeRequest {
            key: key.to_owned().into(),
            ..DeleteRangeRequest::default()
        };
        Ok(revision(
            self.kv.delete_range(request).await?.into_inner().header,
        ))
    }

    pub(crate) async fn compact(&mut self, revision: i64) -> Result<()> {
        self.kv
            .compact(CompactionRequest {
                revision,
                physical: true,
            })
            .await?;
        Ok(())
    }

    pub(crate) async fn revision(&mut self) -> Result<i64> {
        Ok(revision(
            self.kv.range(get("any")).await?.into_inner().header,
        ))
    }

    /// Watches a range with the client under test.
    pub(crate) async fn watch(&self, range: KeyRange, after: i64) -> Result<Reader> {
        Ok(Reader::new(
            self.client
                .watch(range)
                .after(at(after))
                .prev_kv()
                .notices()
                .progress()
                .await?,
            after,
        ))
    }

    /// Closes the connections on both links, and refuses new ones until [`Fixture::reconnect`].
    pub(crate) async fn disconnect(&self) -> Result<()> {
        self.links.iter().for_each(|link| link.set(Mode::Down));
        until("no connection", || {
            self.links.iter().all(|link| link.connections() == 0)
        })
        .await
    }

    pub(crate) fn reconnect(&self) {
        self.links.iter().for_each(|link| link.set(Mode::Open));
    }

    /// Kills the server and restarts it with the same data.
    pub(crate) async fn kill_and_restart(&mut self) -> Result<()> {
        self.restart_with(Data::Kept).await
    }

    pub(crate) async fn restart_with(&mut self, data: Data) -> Result<()> {
        self.server.kill();
        // A write that reached a link before it has noticed the kill would have an unknown outcome.
        for link in &self.links {
            link.cut();
            until("the end of the connections", || link.connections() == 0).await?;
        }
        self.server.restart(data).await?;
        self.kv = KvClient::new(self.server.channel());
        Ok(())
    }

    /// Returns all events up to a revision, from a direct stream.
    pub(crate) async fn history(&self, last: i64) -> Result<Vec<ComparedEvent>> {
        let all = WatchCreateRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            start_revision: 1,
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(all)),
        };

        let mut watch =
            WatchClient::new(self.server.channel()).max_decoding_message_size(usize::MAX);
        let mut responses = watch
            .watch(tokio_stream::once(create).chain(tokio_stream::pending()))
            .await?
            .into_inner();

        let mut events: Vec<ComparedEvent> = Vec::new();
        while events.last().is_none_or(|event| event.revision < last) {
            let response = within("the history", responses.message())
                .await??
                .context("the stream has ended")?;
            ensure!(!response.canceled, "{response:?}");
            for event in &response.events {
                events.push(ComparedEvent::from_store(event)?);
            }
        }
        Ok(events)
    }
}

/// Waits with a time limit suitable for a busy machine.
pub(crate) async fn within<T>(what: &str, future: impl IntoFuture<Output = T>) -> Result<T> {
    tokio::time::timeout(TIMEOUT, future)
        .await
        .with_context(|| format!("{what} has not come in time"))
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
