//! The sockets of a server.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::time::Duration;

use futures::future::join_all;
use stentor_transport::{
    App, ConnectionLimit, Limited, Listener as _, SocketAcceptor, TcpAcceptor, TransportServer, Url,
};
use tokio::time::{Instant, sleep};
use tracing::info;

use super::tls::{self, Acceptor, TlsError};
use super::{Host, ServerFailure};
use crate::config::Config;
use crate::os::fd_limit::{self, Connections, TooFew};
use crate::os::permissions;

/// Maximum time for retries if an address is in use. After a process was killed, the kernel needs a moment to release
/// its ports.
const BIND_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay between two attempts to bind.
const BIND_PAUSE: Duration = Duration::from_millis(20);

/// The sockets of a member that uses Raft.
pub(super) struct MemberSockets {
    pub(super) clients: ClientSockets,
    pub(super) metrics_only: Vec<Bound>,
    pub(super) peers: Vec<Bound>,
}

impl MemberSockets {
    pub(super) async fn bind(
        config: &mut Config,
        host: &Host,
    ) -> Result<MemberSockets, ServerFailure> {
        let clients = ClientSockets::bind(config).await?;
        // The member announces its client URLs when it starts, and a later bind must get the same ports.
        clients.record_ports(config);
        let metrics_only = bind(&config.listen_metrics_urls).await?;

        let peer_listener = host.peer_listener.lock().take();
        let peers = match peer_listener {
            Some(listener) => vec![adopt_peer_listener(config, listener)?],
            None => bind_peers(config).await?,
        };

        Ok(MemberSockets {
            clients,
            metrics_only,
            peers,
        })
    }
}

/// The sockets for clients.
#[derive(Default)]
pub(super) struct ClientSockets {
    /// Sockets for gRPC. They also serve HTTP unless it has its own.
    pub(super) grpc: Vec<Bound>,
    pub(super) http: Vec<Bound>,
}

impl ClientSockets {
    pub(super) async fn bind(config: &Config) -> io::Result<ClientSockets> {
        let grpc = bind(&config.listen_client_urls).await?;
        let http = bind(&config.listen_client_http_urls).await?;
        Ok(ClientSockets { grpc, http })
    }

    /// Replaces port 0 in the client URLs with the port that the system chose, so that later runs bind the same port.
    pub(super) fn record_ports(&self, config: &mut Config) {
        for (urls, sockets) in [
            (&mut config.listen_client_urls, &self.grpc),
            (&mut config.listen_client_http_urls, &self.http),
        ] {
            for bound in sockets {
                urls[bound.index].choose_port(bound.socket.local_addr().port());
            }
        }

        // An advertised URL gets the port of the listen URL at the same position, or else that of the first one.
        let listening = &config.listen_client_urls;
        for (number, url) in config.node.advertise_client_urls.iter_mut().enumerate() {
            let listener = listening.get(number).or(listening.first());
            url.choose_port(listener.map_or(0, Url::port));
        }
    }
}

/// Binds the peer sockets. A single member without explicit peer URLs runs without them if the default ports are taken.
pub(super) async fn bind_peers(config: &Config) -> io::Result<Vec<Bound>> {
    let is_optional = !config.needs_peer_sockets;
    // Don't retry an optional port. The client ports were free, and the kernel releases all ports of a killed process
    // together, so a port in use belongs to a running process.
    let retry_time = if is_optional {
        Duration::ZERO
    } else {
        BIND_TIMEOUT
    };

    match bind_within(&config.listen_peer_urls, retry_time).await {
        Err(error) if is_optional => {
            info!(%error, "not listening for other members: set --listen-peer-urls before you add one");
            Ok(Vec::new())
        }
        bound => bound,
    }
}

/// A bound socket, and the kinds of connections that its URLs allow.
pub(super) struct Bound {
    socket: SocketAcceptor,
    /// Position of its first URL in the list that was bound.
    index: usize,
    allows: Allows,
}

/// The kinds of connections that a socket accepts. At least one is true.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Allows {
    pub(super) tls: bool,
    pub(super) plain: bool,
}

impl Allows {
    /// Returns the kinds of connections of `url`, and of all `urls` that share its socket.
    fn of(url: &Url, urls: &[Url]) -> Allows {
        let mut allows = Allows {
            tls: url.is_secure(),
            plain: !url.is_secure(),
        };

        for other in urls.iter().filter(|other| other.is_same_socket(url)) {
            allows.tls |= other.is_secure();
            allows.plain |= !other.is_secure();
        }
        allows
    }
}

/// Binds a socket for each address in the URLs. Retries addresses that are in use for [`BIND_TIMEOUT`].
pub(super) async fn bind(urls: &[Url]) -> io::Result<Vec<Bound>> {
    bind_within(urls, BIND_TIMEOUT).await
}

async fn bind_within(urls: &[Url], retry_time: Duration) -> io::Result<Vec<Bound>> {
    let deadline = Instant::now() + retry_time;
    let mut bound = Vec::new();
    let mut has_logged = false;

    for (index, url) in urls.iter().enumerate() {
        let is_bound = urls[..index]
            .iter()
            .any(|earlier| earlier.is_same_socket(url));
        if is_bound {
            continue;
        }

        let socket = loop {
            match SocketAcceptor::bind(url) {
                Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                    if !has_logged {
                        has_logged = true;
                        info!(%error, "an address is still in use: retrying for up to two seconds");
                    }
                    sleep(BIND_PAUSE).await;
                }
                socket => break socket?,
            }
        };
        if let Some(path) = url.socket() {
            permissions::share_socket(path)?;
        }

        bound.push(Bound {
            socket,
            index,
            allows: Allows::of(url, urls),
        });
    }

    Ok(bound)
}

/// Lets `server` serve an app on these sockets.
pub(super) fn attach(
    server: &TransportServer,
    sockets: Vec<Bound>,
    limit: &ConnectionLimit,
    app: &App,
    tls: Option<&Acceptor>,
) -> Result<(), TlsError> {
    for Bound { socket, allows, .. } in sockets {
        let socket = Limited::new(socket, limit.clone());
        tls::serve(server, socket, allows, app, tls)?;
    }
    Ok(())
}

/// Wraps a socket that the embedding program bound for the member's only peer URL.
fn adopt_peer_listener(config: &Config, listener: TcpListener) -> io::Result<Bound> {
    let socket = TcpAcceptor::from_std(listener)?;
    let tls = config.listen_peer_urls.iter().any(Url::is_secure);
    Ok(Bound {
        socket: SocketAcceptor::Tcp(socket),
        index: 0,
        allows: Allows { tls, plain: !tls },
    })
}

/// Closes all connections that arrive. Never returns.
pub(super) async fn reject_connections(sockets: &mut [Bound]) -> Infallible {
    let rejecting: Vec<_> = sockets
        .iter_mut()
        .map(|bound| accept_and_close(&mut bound.socket))
        .collect();
    join_all(rejecting).await;

    // Accepting failed on all sockets. Further connections stay queued until the member serves them.
    std::future::pending().await
}

async fn accept_and_close(socket: &mut SocketAcceptor) {
    while socket.accept().await.is_ok() {}
}

/// Returns the limits for connections. A server without sockets needs no file descriptors for them.
pub(super) fn connections(config: &Config) -> Result<Connections, TooFew> {
    let has_sockets = config
        .client_listeners()
        .chain(&config.listen_peer_urls)
        .next()
        .is_some();

    if has_sockets {
        fd_limit::connections(config.descriptors.count())
    } else {
        Ok(Connections::default())
    }
}
