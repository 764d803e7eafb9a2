//! The server, and the faults that a test can cause.

use std::fmt;
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use stentor_client::{Client, ClientBuilder, IntoBytes, LeaseId, Revision};
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_node::{Disks, Environment, Workers};
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseRevokeRequest, PutRequest, ResponseHeader,
};
use stentor_server::Server;
use stentor_state::snapshot::{self, RestoreOptions};
use stentor_transport::MemoryPort;
use tonic::transport::{Channel, Endpoint};

use crate::link::{Link, Mode};

/// The server's address as clients see it. Nothing listens there.
const ADDRESS: &str = "http://stentor.test:2379";

/// Errors of controlling the test server.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TestError {
    /// The server doesn't accept these flags.
    #[error("invalid flags: {reason}")]
    #[non_exhaustive]
    Flags {
        /// The message of the server.
        reason: String,
    },
    /// The server failed to start.
    #[error("the server did not start: {reason}")]
    #[non_exhaustive]
    Start {
        /// The message of the server.
        reason: String,
    },
    /// The server is stopped. Start it again first.
    #[error("the server is stopped")]
    Stopped,
    /// The server refused the request.
    #[error("the server refused: {reason}")]
    #[non_exhaustive]
    Refused {
        /// The message of the server.
        reason: String,
    },
}

impl TestError {
    fn start(cause: impl fmt::Display) -> TestError {
        TestError::Start {
            reason: cause.to_string(),
        }
    }

    fn refused(cause: impl fmt::Display) -> TestError {
        TestError::Refused {
            reason: cause.to_string(),
        }
    }
}

/// A saved state of the store; see [`TestServer::save`].
#[derive(Clone)]
pub struct SavedStore(Arc<[u8]>);

/// An in-process server. It stops when dropped.
pub struct TestServer {
    flags: Vec<String>,
    port: MemoryPort,
    /// Carries the connections of clients to the port.
    link: Link,
    disks: Mutex<Disks>,
    running: Mutex<Option<Server>>,
}

impl TestServer {
    /// Starts a server with an empty store.
    ///
    /// # Errors
    /// [`TestError::Start`].
    pub async fn start() -> Result<TestServer, TestError> {
        TestServer::start_with(&[]).await
    }

    /// Starts a server with the given command-line flags. Flags that have no effect on a server in memory are refused.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), stentor_testkit::TestError> {
    /// let server = stentor_testkit::TestServer::start_with(&["--max-txn-ops=4"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`TestError::Flags`], [`TestError::Start`].
    pub async fn start_with(flags: &[&str]) -> Result<TestServer, TestError> {
        let server = TestServer {
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            port: MemoryPort::default(),
            link: Link::default(),
            disks: Mutex::default(),
            running: Mutex::new(None),
        };
        server.spawn_server().await?;
        Ok(server)
    }

    async fn spawn_server(&self) -> Result<(), TestError> {
        let builder = Server::builder().advertise(ADDRESS).flags(&self.flags);
        let disks = self.disks.lock().clone();
        let running = builder.spawn_task(disks, self.port.clone(), environment());
        let running = running.map_err(|error| TestError::Flags {
            reason: error.to_string(),
        })?;

        running.ready().await.map_err(TestError::start)?;
        *self.running.lock() = Some(running);
        Ok(())
    }

    /// Creates a client with the default settings of [`ClientBuilder`].
    pub fn client(&self) -> Client {
        // The address and the seed are valid by construction.
        self.builder()
            .build()
            .unwrap_or_else(|error| unreachable!("a client of the test server: {error:#}"))
    }

    /// Returns a builder for a client of this server. Its random jitter is the same in every run.
    pub fn builder(&self) -> ClientBuilder {
        let link = self.link.clone();
        let port = self.port.clone();
        Client::builder([ADDRESS])
            .seed(1)
            .connector(move |_| std::future::ready(link.connect(|| port.connect())))
    }

    /// Breaks every connection. Clients can reconnect immediately.
    pub fn cut(&self) {
        self.link.cut();
    }

    /// Breaks every connection and refuses new ones until [`reachable`](Self::reachable).
    pub fn unreachable(&self) {
        self.link.set(Mode::Down);
    }

    /// Drops all responses until [`reachable`](Self::reachable): requests take effect, but clients never learn the
    /// result. Together with [`hang`](Self::hang), where requests take no effect, this tests how a program handles
    /// writes that are [`Ambiguous`](stentor_client::ErrorKind::Ambiguous):
    ///
    /// ```
    /// use stentor_testkit::TestServer;
    ///
    /// // In a test: #[tokio::test(start_paused = true)]. Waiting for the lost response takes no time then.
    /// #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// async fn main() -> Result<(), Box<dyn std::error::Error>> {
    ///     let server = TestServer::start().await?;
    ///     let client = server.client();
    ///     for is_applied in [true, false] {
    ///         if is_applied { server.lose_responses() } else { server.hang() }
    ///         let paid = client.create("/order/7", "paid").await;
    ///         assert!(paid.is_err_and(|error| error.may_have_applied()));
    ///         server.reachable();
    ///         // The program under test has to find out what happened.
    ///         assert_eq!(client.get("/order/7").await?.is_some(), is_applied);
    ///         client.delete("/order/7").await?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn lose_responses(&self) {
        self.link.drop_responses(true);
    }

    /// Makes the server hang until [`reachable`](Self::reachable): it accepts connections, but ignores all requests.
    /// Requests sent meanwhile are lost.
    pub fn hang(&self) {
        self.link.drop_requests(true);
    }

    /// Reverts [`unreachable`](Self::unreachable), [`lose_responses`](Self::lose_responses) and [`hang`](Self::hang).
    /// Connections that lost data break.
    pub fn reachable(&self) {
        self.link.heal();
    }

    /// Restarts the server with its stored data. Every connection breaks.
    ///
    /// # Errors
    /// [`TestError::Start`].
    pub async fn restart(&self) -> Result<(), TestError> {
        self.halt().await;
        self.spawn_server().await
    }

    /// Stops the server until [`restart`](Self::restart). Every connection breaks, and new ones are refused.
    pub async fn halt(&self) {
        let Some(running) = self.running.lock().take() else {
            return;
        };

        self.link.cut();
        // The error can be ignored: a server that failed has stopped as well.
        let _ = running.shutdown().await;
        self.disks.lock().close();
    }

    /// Puts a key over a separate connection, which [`unreachable`](Self::unreachable) doesn't affect.
    ///
    /// # Errors
    /// [`TestError::Stopped`], [`TestError::Refused`].
    pub async fn put(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
    ) -> Result<Revision, TestError> {
        let request = PutRequest {
            key: key.into_bytes(),
            value: value.into_bytes(),
            ..PutRequest::default()
        };
        let response = self
            .call_directly(async |channel| KvClient::new(channel).put(request).await)
            .await?;
        Ok(revision_of(response.header))
    }

    /// Deletes a key over a separate connection.
    ///
    /// # Errors
    /// [`TestError::Stopped`], [`TestError::Refused`].
    pub async fn delete(&self, key: impl IntoBytes) -> Result<Revision, TestError> {
        let request = DeleteRangeRequest {
            key: key.into_bytes(),
            ..DeleteRangeRequest::default()
        };
        let response = self
            .call_directly(async |channel| KvClient::new(channel).delete_range(request).await)
            .await?;
        Ok(revision_of(response.header))
    }

    /// Compacts history up to the newest revision, and returns that revision.
    ///
    /// # Errors
    /// [`TestError::Stopped`]; [`TestError::Refused`] if it was compacted already.
    pub async fn compact(&self) -> Result<Revision, TestError> {
        let revision = self.revision();
        let request = CompactionRequest {
            revision: revision.get(),
            physical: true,
        };
        self.call_directly(async |channel| KvClient::new(channel).compact(request).await)
            .await?;
        Ok(revision)
    }

    /// Expires a lease, which deletes its keys.
    ///
    /// # Errors
    /// [`TestError::Stopped`]; [`TestError::Refused`] if the lease doesn't exist.
    pub async fn expire_lease(&self, lease: impl Into<LeaseId>) -> Result<(), TestError> {
        let id = lease.into().get();
        let request = LeaseRevokeRequest { id };
        self.call_directly(async |channel| LeaseClient::new(channel).lease_revoke(request).await)
            .await
            .map(drop)
    }

    /// Saves the current state of the store, for [`restore`](Self::restore).
    ///
    /// # Errors
    /// [`TestError::Stopped`], [`TestError::Refused`].
    pub fn save(&self) -> Result<SavedStore, TestError> {
        let node = self
            .running
            .lock()
            .as_ref()
            .and_then(Server::node)
            .ok_or(TestError::Stopped)?;
        let store = node.store();

        let mut reader = store.snapshot("testkit").map_err(TestError::refused)?;
        let mut bytes = Vec::new();
        while let Some(chunk) = reader.next_chunk(1 << 20).map_err(TestError::refused)? {
            bytes.extend_from_slice(&chunk);
        }
        Ok(SavedStore(bytes.into()))
    }

    /// Restarts the server with a saved state, like a restore from a backup. The cluster gets a new id, which a
    /// client accepts if it has used the cluster that was saved; see [`ClientBuilder::accept_replaced_cluster`].
    ///
    /// # Errors
    /// [`TestError::Start`].
    pub async fn restore(&self, saved: &SavedStore) -> Result<(), TestError> {
        self.halt().await;

        let disks = Disks::new();
        let engine = MemoryEngine::open(&disks.engine()).map_err(TestError::start)?;
        snapshot::restore(&mut &saved.0[..], &engine, &RestoreOptions::default())
            .map_err(TestError::start)?;
        drop(engine);
        disks.close();

        *self.disks.lock() = disks;
        self.spawn_server().await
    }

    /// Returns the newest revision, or that of an empty store while the server is stopped.
    pub fn revision(&self) -> Revision {
        let node = self.running.lock().as_ref().and_then(Server::node);
        node.map_or(Revision::FIRST, |node| node.view().revision())
    }

    /// Calls the server over a connection that faults don't affect.
    async fn call_directly<T>(
        &self,
        call: impl AsyncFnOnce(Channel) -> Result<tonic::Response<T>, tonic::Status>,
    ) -> Result<T, TestError> {
        if self.running.lock().is_none() {
            return Err(TestError::Stopped);
        }

        let port = self.port.clone();
        let channel = Endpoint::from_static(ADDRESS).connect_with_connector_lazy(
            tower::service_fn(move |_| std::future::ready(port.connect().map(TokioIo::new))),
        );

        match call(channel).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(TestError::refused(status.message())),
        }
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.link.cut();
    }
}

/// Returns an environment with the runtime's clock, so that a test can pause it.
fn environment() -> Environment {
    let system = Environment::system();
    let started_at = tokio::time::Instant::now();
    let started_unix_ms = (system.wall_unix_ms)();
    Environment {
        wall_unix_ms: Arc::new(move || started_unix_ms + started_at.elapsed().as_millis() as u64),
        workers: Workers::Tasks,
        ..system
    }
}

fn revision_of(header: Option<ResponseHeader>) -> Revision {
    header
        .and_then(|header| Revision::new(header.revision))
        .unwrap_or(Revision::FIRST)
}

impl fmt::Debug for TestServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestServer")
            .field("revision", &self.revision())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for SavedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedStore")
            .field("bytes", &self.0.len())
            .finish()
    }
}
