//! A TCP proxy in front of a server that can cut, block, delay and refuse connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

/// Behaviour of a proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Forwards data immediately.
    #[default]
    Open,
    /// Forwards data after a delay.
    Slow(Duration),
    /// Accepts connections but forwards nothing, like a half-open connection.
    Held,
    /// Closes every new connection.
    Refusing,
}

/// A proxy on a port of 127.0.0.1. Dropping it closes its connections.
pub struct Proxy {
    listener: LinkListener,
    link: Arc<Link>,
}

/// A port on 127.0.0.1 that assigns each connection to a link. Dropping it closes the connections.
pub struct LinkListener {
    address: SocketAddr,
    accepting: JoinHandle<()>,
}

/// Addresses of a connection to a gate.
pub struct ConnectionAddresses {
    /// Address of the client.
    pub client: SocketAddr,
    /// Address of the gate.
    pub server: SocketAddr,
}

/// Controls the connections of one link.
pub struct Link {
    mode: watch::Sender<Mode>,
    /// Incremented to cut all connections.
    cuts: watch::Sender<u64>,
    /// Number of bytes to the client after which the connection is cut; `u64::MAX` for never.
    budget: AtomicU64,
    open: AtomicUsize,
    accepted: AtomicU64,
    disruptions: AtomicU64,
}

impl Default for Link {
    fn default() -> Link {
        Link {
            mode: watch::Sender::new(Mode::Open),
            cuts: watch::Sender::new(0),
            budget: AtomicU64::new(u64::MAX),
            open: AtomicUsize::new(0),
            accepted: AtomicU64::new(0),
            disruptions: AtomicU64::new(0),
        }
    }
}

impl Link {
    /// Changes the behaviour, including that of open connections.
    pub fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    /// Returns the number of connections and packets that were dropped or delayed.
    pub fn disruptions(&self) -> u64 {
        self.disruptions.load(Ordering::Relaxed)
    }

    fn disturb(&self) {
        self.disruptions.fetch_add(1, Ordering::Relaxed);
    }
}

impl LinkListener {
    /// Listens for connections to `endpoint`, as returned by [`Server::endpoint`](crate::process::Server::endpoint).
    /// `link` determines the link of a connection; if there is none, the connection is reset.
    ///
    /// # Errors
    /// The endpoint is invalid, or no port is free.
    pub async fn start(
        endpoint: &str,
        link: impl Fn(ConnectionAddresses) -> Option<Arc<Link>> + Send + 'static,
    ) -> Result<LinkListener> {
        let target = endpoint.trim_start_matches("http://").parse().context("invalid endpoint")?;
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.context("cannot listen")?;
        let address = listener.local_addr()?;
        Ok(LinkListener { address, accepting: tokio::spawn(accept(listener, target, link)) })
    }

    /// Returns the client URL: `http://127.0.0.1:PORT`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }
}

impl Drop for LinkListener {
    fn drop(&mut self) {
        // The connections belong to this task.
        self.accepting.abort();
    }
}

impl Proxy {
    /// Listens for connections to `endpoint`, as returned by [`Server::endpoint`](crate::process::Server::endpoint).
    ///
    /// # Errors
    /// The endpoint is invalid, or no port is free.
    pub async fn start(endpoint: &str) -> Result<Proxy> {
        let link = Arc::new(Link::default());
        let listener = LinkListener::start(endpoint, {
            let link = link.clone();
            move |_| Some(link.clone())
        })
        .await?;
        Ok(Proxy { listener, link })
    }

    /// Returns the client URL: `http://127.0.0.1:PORT`.
    pub fn endpoint(&self) -> String {
        self.listener.endpoint()
    }

    /// Changes the behaviour, including that of open connections.
    pub fn set(&self, mode: Mode) {
        self.link.set(mode);
    }

    /// Resets all connections.
    pub fn cut(&self) {
        self.link.cuts.send_modify(|cuts| *cuts += 1);
    }

    /// Resets the connection that receives the last of this many further bytes from the server.
    pub fn cut_after(&self, bytes: u64) {
        self.link.budget.store(bytes, Ordering::Relaxed);
    }

    /// Returns whether a cut requested by [`Proxy::cut_after`] has not happened yet.
    pub fn will_cut(&self) -> bool {
        self.link.budget.load(Ordering::Relaxed) != u64::MAX
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.link.open.load(Ordering::Relaxed)
    }

    /// Returns the number of connections accepted by the server so far.
    pub fn accepted(&self) -> u64 {
        self.link.accepted.load(Ordering::Relaxed)
    }
}

async fn accept(listener: TcpListener, target: SocketAddr, link: impl Fn(ConnectionAddresses) -> Option<Arc<Link>>) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((client, address)) = listener.accept().await else { continue };
        while connections.try_join_next().is_some() {}
        let Ok(server) = client.local_addr() else { continue };
        let Some(link) = link(ConnectionAddresses { client: address, server }) else {
            reset(&client);
            continue;
        };
        if *link.mode.borrow() == Mode::Refusing {
            link.disturb();
            reset(&client);
            continue;
        }
        connections.spawn(serve(client, target, link));
    }
}

/// With this option, closing the socket resets the connection.
#[allow(deprecated, reason = "with a linger time of zero, closing doesn't block")]
fn reset(stream: &TcpStream) {
    // This fails only if the connection is already closed.
    let _ = stream.set_linger(Some(Duration::ZERO));
}

async fn serve(client: TcpStream, target: SocketAddr, link: Arc<Link>) {
    let Ok(server) = TcpStream::connect(target).await else { return reset(&client) };
    for stream in [&client, &server] {
        reset(stream);
        let _ = stream.set_nodelay(true);
    }
    link.accepted.fetch_add(1, Ordering::Relaxed);
    link.open.fetch_add(1, Ordering::Relaxed);
    let mut cuts = link.cuts.subscribe();
    let mut modes = link.mode.subscribe();
    let refused = async {
        // The sender lives in `link`.
        let _ = modes.wait_for(|mode| *mode == Mode::Refusing).await;
        link.disturb();
    };
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    tokio::select! {
        _ = cuts.changed() => {}
        () = refused => {}
        () = pass(from_client, to_server, &link, false) => {}
        () = pass(from_server, to_client, &link, true) => {}
    }
    link.open.fetch_sub(1, Ordering::Relaxed);
}

/// Forwards data in one direction until the connection ends.
async fn pass(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, link: &Link, to_client: bool) {
    let mut modes = link.mode.subscribe();
    let mut bytes = vec![0; 16 << 10];
    loop {
        let Ok(count @ 1..) = from.read(&mut bytes).await else { return };
        if *modes.borrow() != Mode::Open {
            link.disturb();
        }
        let mode = match modes.wait_for(|mode| *mode != Mode::Held).await {
            Ok(mode) => *mode,
            Err(_) => return,
        };
        if let Mode::Slow(delay) = mode {
            tokio::time::sleep(delay).await;
        }
        let mut piece = bytes.get(..count).unwrap_or_default();
        let last = to_client && take(&link.budget, &mut piece);
        if to.write_all(piece).await.is_err() || last {
            return;
        }
    }
}

/// Subtracts the length of a piece from the remaining budget. Returns true if that uses up the budget; the piece is
/// then truncated.
fn take(budget: &AtomicU64, piece: &mut &[u8]) -> bool {
    let length = piece.len() as u64;
    let left = budget.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| match left {
        u64::MAX => None,
        left if left <= length => Some(u64::MAX),
        left => Some(left - length),
    });
    match left {
        Ok(left) if left <= length => {
            *piece = piece.get(..left as usize).unwrap_or_default();
            true
        }
        _ => false,
    }
}
