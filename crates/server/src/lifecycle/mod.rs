//! A running server. The binary, the testkit and other programs all start it here.
//!
//! A server is a sequence of *runs*: a member starts (`start.rs`), serves (`run.rs`) and ends. Another run follows if
//! its data is damaged, or if a relay needs a new copy. Each run has a runtime of its own, so no task outlives it.
//!
//! A start binds the `sockets`, and opens the `data`. A member without data first asks the others (`discovery`), one
//! that comes from etcd compares its data with theirs (`migration`), and a damaged one waits for their help (`wait`,
//! `repair`). One that was removed may wait until it is added again (`removal`). Meanwhile a `standby` server responds
//! to health checks.

mod builder;
mod data;
#[cfg(feature = "rocksdb")]
mod directory;
mod discovery;
mod error;
mod journal;
#[cfg(feature = "rocksdb")]
mod migration;
pub(crate) mod relay;
#[cfg(feature = "rocksdb")]
mod removal;
#[cfg(feature = "rocksdb")]
mod repair;
mod root_password;
mod run;
mod sockets;
mod standby;
mod start;
#[cfg_attr(not(feature = "tls"), path = "no_tls.rs")]
pub(crate) mod tls;
mod wait;

use std::fmt;
use std::future::ready;
use std::net::TcpListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use stentor_client::{Client, ClientBuilder};
use stentor_node::journal::JournalError;
use stentor_node::{Disks, Environment, Node};
use stentor_transport::MemoryPort;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

pub use self::builder::ServerBuilder;
use self::data::MemoryData;
pub(crate) use self::error::ServerFailure;
pub use self::error::{Error, ErrorKind};
use crate::config::Config;
use crate::member::ServePeers;

/// The endpoint that clients in this process show in their errors. It is never resolved.
const ENDPOINT: &str = "in-process:2379";

/// Stack size of the server's first thread, which is that of a main thread on Linux.
const STACK_BYTES: usize = 8 << 20;

/// Number of polls of tasks after which a busy worker checks the network and the timers. A poll of a connection serves
/// hundreds of calls, so tokio's default of 61 leaves new requests unnoticed for long. Measured with `bench floods`: a
/// get beside `flood-puts` takes 11 ms in the median with the default, and 4 ms with this value.
const EVENT_INTERVAL: u32 = 4;

/// A Stentor server that runs inside this program.
///
/// ```
/// use stentor_server::Server;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let server = Server::builder().in_memory().start().await?;
/// server.client().put("hello", "world").await?;
/// server.shutdown().await?;
/// # Ok(())
/// # }
/// ```
///
/// A server runs one member of a cluster, which may be the only one. It owns the sockets, and restarts the member if
/// its data has to be repaired.
///
/// The server has its own threads. It never blocks the program's runtime, which may be of any kind, and it stays in
/// contact with its cluster while that runtime is busy.
///
/// # Dropping
/// Dropping a server stops it, and **blocks the thread** until its files are closed. No acknowledged write is lost, but
/// running calls are aborted and errors are discarded. Prefer [`shutdown`](Self::shutdown).
#[must_use = "the server stops when it is dropped"]
pub struct Server {
    host: Arc<Host>,
    /// `None` if the server is a task of the program's runtime.
    thread: Option<JoinHandle<()>>,
}

/// State that a [`Server`] shares with its runs. No lock is held while another one is taken.
#[derive(Default)]
pub(crate) struct Host {
    /// Tells the server to stop.
    stop: CancellationToken,
    /// If set, running calls get no time to finish.
    should_abort: AtomicBool,
    /// Set while a relay that was serving restarts with the new cluster id of its source.
    has_waiting_clients: AtomicBool,
    /// Number of times that a damaged journal local store was replaced.
    replaced_local_stores: AtomicUsize,
    state: watch::Sender<Lifecycle>,
    /// The port for clients in this process.
    port: MemoryPort,
    /// A peer socket that the embedding program bound. The first run takes it, and later runs bind its address again.
    peer_listener: Mutex<Option<TcpListener>>,
    /// Serves other members on in-memory listeners while the member has no data. For tests and the simulation.
    serve_peers: Option<ServePeers>,
    /// Peer URLs of the cluster that a member without data has heard of. `--initial-cluster` may lack them.
    sighted_urls: Mutex<Vec<String>>,
    client_urls: Mutex<Vec<String>>,
    node: Arc<Mutex<Weak<Node>>>,
    reopen_audit_log: Mutex<Option<Box<dyn Fn() + Send + Sync>>>,
}

/// The state of a server.
#[derive(Clone, Debug, Default)]
pub(crate) enum Lifecycle {
    #[default]
    Starting,
    /// The member has waited for its cluster for longer than `--experimental-wait-cluster-ready-timeout`.
    Waiting,
    Serving,
    Ended(Result<(), Error>),
}

/// Settings of the runtime of each run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Threads {
    /// Number of worker threads; by default one for each processor.
    pub(crate) workers: Option<usize>,
    /// Maximum time to wait for blocking calls after a run; no limit by default.
    pub(crate) stop_time: Option<Duration>,
    /// Starts a task that runs as long as the runtime.
    pub(crate) watchdog: Option<fn() -> BoxFuture<'static, ()>>,
}

impl Server {
    /// Returns a builder for a server.
    pub fn builder() -> ServerBuilder {
        ServerBuilder::default()
    }

    /// Starts a server on its own threads.
    pub(crate) fn spawn(config: Config, host: Host, threads: Threads) -> Result<Server, Error> {
        let host = Arc::new(host);
        let shared = host.clone();

        let thread = thread::Builder::new()
            .name("stentor".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || {
                let ended = catch_unwind(AssertUnwindSafe(|| supervise(config, &shared, threads)));
                shared.end(ended.unwrap_or(Err(ServerFailure::Panicked)));
            });

        Ok(Server {
            host,
            thread: Some(thread.map_err(ServerFailure::Io)?),
        })
    }

    /// Starts a single run as a task of the current runtime.
    pub(crate) fn spawn_task(
        mut config: Config,
        host: Host,
        disks: Disks,
        environment: Environment,
    ) -> Server {
        let host = Arc::new(host);
        let shared = host.clone();

        tokio::spawn(async move {
            let mut data = MemoryData::new(disks, &std::convert::identity);
            let running = run::run(&mut config, &mut data, &environment, &shared, None);
            let ended = AssertUnwindSafe(running).catch_unwind().await;
            shared.end(ended.unwrap_or(Err(ServerFailure::Panicked)));
        });

        Server { host, thread: None }
    }

    /// Waits until the server serves clients. A member of a cluster does so once it has caught up with a majority, and
    /// a relay once it has a copy. There is no time limit.
    ///
    /// This is not a health check: it also returns at once if the cluster has lost its majority since. To find that
    /// out, read a key.
    ///
    /// # Errors
    /// Returns the error that has ended the server, or [`ErrorKind::Removed`].
    ///
    /// # Cancel safety
    /// Dropping the future has no effect on the server.
    pub async fn ready(&self) -> Result<(), Error> {
        let state = self
            .wait_for(|state| matches!(state, Lifecycle::Serving | Lifecycle::Ended(_)))
            .await;

        match state {
            Lifecycle::Ended(Ok(())) => Err(ServerFailure::Removed.into()),
            Lifecycle::Ended(Err(error)) => Err(error),
            _ => Ok(()),
        }
    }

    /// Waits until the server stops by itself, which a healthy one never does. Returns `Ok` if it was removed from its
    /// cluster.
    ///
    /// ```no_run
    /// # async fn application() {}
    /// # async fn example(server: stentor_server::Server) -> Result<(), stentor_server::Error> {
    /// tokio::select! {
    ///     () = application() => {}
    ///     stopped = server.stopped() => stopped?,
    /// }
    /// server.shutdown().await
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the error that has ended the server, such as a failed disk or damage that can't be repaired.
    ///
    /// # Cancel safety
    /// Dropping the future has no effect on the server.
    pub async fn stopped(&self) -> Result<(), Error> {
        let state = self
            .wait_for(|state| matches!(state, Lifecycle::Ended(_)))
            .await;

        match state {
            Lifecycle::Ended(ended) => ended,
            _ => Ok(()),
        }
    }

    async fn wait_for(&self, is_reached: fn(&Lifecycle) -> bool) -> Lifecycle {
        // This can't fail, since `self` keeps the sender.
        self.states()
            .wait_for(is_reached)
            .await
            .map(|state| state.clone())
            .unwrap_or_default()
    }

    pub(crate) fn states(&self) -> watch::Receiver<Lifecycle> {
        self.host.state.subscribe()
    }

    /// Stops the server. A leader first hands over to another member, and running calls get most of a second to finish.
    ///
    /// When this returns, the server's tasks and threads have ended, and its files and sockets are closed, so another
    /// server can use them at once.
    ///
    /// # Errors
    /// Returns the error that has ended the server earlier, if any. Everything is released in that case too.
    ///
    /// # Cancel safety
    /// Dropping the future [drops the server](Self#dropping).
    pub async fn shutdown(self) -> Result<(), Error> {
        self.host.stop.cancel();
        self.stopped().await
    }

    /// Creates a client that is connected to this server within the process, without a socket.
    ///
    /// The connection needs no TLS and no certificate, even if the server's sockets do. The client has no special
    /// rights: once authentication is enabled, it must log in through [`client_builder`](Self::client_builder).
    ///
    /// The client uses only this member, and doesn't keep it running. While the server is not ready, and after it has
    /// stopped, calls fail as for any server that is down, and watches wait.
    ///
    /// Errors call the server `in-process:2379`, and the audit log calls the client `127.0.0.1:1`. Neither port is
    /// used.
    pub fn client(&self) -> Client {
        // The endpoint and the default settings are valid.
        self.client_builder()
            .build()
            .unwrap_or_else(|error| unreachable!("a client in this process: {error:#}"))
    }

    /// Like [`client`](Self::client), with further settings. Don't set TLS or a connector.
    ///
    /// ```no_run
    /// # fn example(server: &stentor_server::Server) -> stentor_server::client::Result<()> {
    /// let client = server.client_builder().credentials("billing", "a long password").build()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn client_builder(&self) -> ClientBuilder {
        let port = self.host.port.clone();
        Client::builder([ENDPOINT]).connector(move |_| ready(port.connect()))
    }

    /// Returns the URLs on which the server listens for clients, with the chosen port in place of port 0. The list is
    /// empty until the server was [ready](Self::ready) for the first time.
    pub fn client_urls(&self) -> Vec<String> {
        self.host.client_urls.lock().clone()
    }

    /// Opens the file of `--audit-log` again, after another program has moved it. The binary does this on SIGHUP.
    pub fn reopen_audit_log(&self) {
        if let Some(reopen) = &*self.host.reopen_audit_log.lock() {
            reopen();
        }
    }

    /// Returns the node of the running member, for the testkit.
    #[doc(hidden)]
    pub fn node(&self) -> Option<Arc<Node>> {
        self.host.node.lock().upgrade()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.host.should_abort.store(true, Ordering::Relaxed);
        self.host.stop.cancel();

        // RocksDB crashes if `main` returns while another thread closes a store.
        if let Some(thread) = self.thread.take() {
            // The thread catches its panics.
            let _ = thread.join();
        }
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.host.state.borrow().clone();
        f.debug_struct("Server")
            .field("state", &state)
            .field("client_urls", &self.client_urls())
            .finish()
    }
}

impl Host {
    fn end(&self, result: Result<(), ServerFailure>) {
        *self.peer_listener.lock() = None;
        self.state
            .send_replace(Lifecycle::Ended(result.map_err(Error::from)));
    }
}

/// Like [`keep_running`], but adds the local store's directory to errors about writes that a journal lost.
fn supervise(config: Config, host: &Host, threads: Threads) -> Result<(), ServerFailure> {
    let local_store = (!config.node.is_in_memory).then(|| config.data_dir.clone());
    keep_running(config, host, threads)
        .map_err(|failure| failure.with_local_store(local_store.as_deref()))
}

/// Runs the member until it stops. Restarts it after failures that new data can fix: damage, a removal, a replaced
/// journal, or a relay's unusable copy of its source. Also restarts a relay whose source was migrated.
fn keep_running(mut config: Config, host: &Host, threads: Threads) -> Result<(), ServerFailure> {
    let mut disks = Disks::new();
    let mut earlier_failure = None;
    let environment = Environment::system();
    let mut relay_copy = match &config.relay {
        Some(relay) => Some(relay::CopyLocation::lock(relay)?),
        None => None,
    };

    loop {
        let mut data = data::of(&config, &disks)?;
        let running = run::run(
            &mut config,
            &mut *data,
            &environment,
            host,
            earlier_failure.take(),
        );
        let Err(failure) = threads.block_on(running) else {
            return Ok(());
        };

        match &mut relay_copy {
            Some(_) if relay::migrated_to(&failure).is_some() => {
                info!(reason = %failure, "starting again with the same copy");
                disks.close();
            }
            Some(relay_copy) => {
                relay_copy.discard(failure)?;
                disks = Disks::new();
                if host.stop.is_cancelled() {
                    return Ok(());
                }
            }
            // The next run begins with a repair.
            None if failure.is_damage() => earlier_failure = Some(failure),
            // The next run waits until the member is added again.
            None if matches!(failure, ServerFailure::Removed) => earlier_failure = Some(failure),
            None if matches!(failure.of_journal(), Some(JournalError::Replaced(_))) => {
                warn!(error = %failure, "starting again");
            }
            None => return Err(failure),
        }
    }
}

impl Threads {
    /// Runs a future in a new runtime, so that none of its tasks outlives it.
    fn block_on(self, work: BoxFuture<'_, Result<(), ServerFailure>>) -> Result<(), ServerFailure> {
        let workers = self
            .workers
            .unwrap_or_else(|| thread::available_parallelism().map_or(1, usize::from));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            // Add one thread, since tasks may block on the disk. Use at least three, so that one can still respond to
            // clients if both the log and the store hang.
            .worker_threads((workers + 1).max(3))
            .event_interval(EVENT_INTERVAL)
            .enable_all()
            .thread_name("serve")
            .build()?;

        if let Some(watchdog) = self.watchdog {
            runtime.spawn(watchdog());
        }
        let ended = runtime.block_on(work);

        // Wait for the runtime's threads, since aborted tasks may still hold the store. RocksDB crashes if the process
        // exits while a thread is closing it.
        match self.stop_time {
            Some(limit) => runtime.shutdown_timeout(limit),
            None => drop(runtime),
        }
        ended
    }
}
