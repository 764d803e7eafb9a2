//! The sockets of a server.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::time::Duration;

use futures::future::join_all;
use stentor_transport::{
    App, ConnectionLimit, Limited, Listener as _, Server, SocketAcceptor, TcpAcceptor, Url,
};
use tokio::time::{Instant, sleep};
use tracing::info;

use super::tls::{self, Acceptor, TlsError};
use crate::config::Config;
use crate::os::fd_limit::{self, Connections, TooFew};
use crate::os::permissions;

/// Maximum time for retries if an address is in use. After a process was killed, the kernel needs a moment to release
/// its ports.
const BIND_TIME: Duration = Duration::from_secs(2);

/// Delay between two attempts to bind.
const BIND_PAUSE: Duration = Duration::from_millis(20);

/// The sockets for clients.
pub(super) struct ClientSockets {
    /// Sockets for gRPC. They also serve HTTP unless it has its own.
    pub(super) grpc: Vec<Bound>,
    pub(super) http: Vec<Bound>,
}

impl ClientSockets {
    pub(super) async fn bind(config: &Config) -> io::Result<ClientSockets> {
        let grpc = bind(&config.listen_client_urls).await?;
        Ok(ClientSockets {
            grpc,
            http: bind(&config.listen_client_http_urls).await?,
        })
    }

    /// Replaces port 0 in the client URLs by the port that the system has chosen, which later runs then bind again.
    pub(super) fn record_ports(&self, config: &mut Config) {
        for (urls, sockets) in [
            (&mut config.listen_client_urls, &self.grpc),
            (&mut config.listen_client_http_urls, &self.http),
        ] {
            sockets
                .iter()
                .for_each(|bound| urls[bound.index].choose_port(bound.socket.local_addr().port()));
        }
        let listening = &config.listen_client_urls;
        for (number, url) in config.node.advertise_client_urls.iter_mut().enumerate() {
            url.choose_port(
                listening
                    .get(number)
                    .or(listening.first())
                    .map_or(0, Url::port),
            );
        }
    }
}

/// Binds the peer sockets. A single member without explicit peer URLs runs without them if the default ports are taken.
pub(super) async fn bind_peers(config: &Config) -> io::Result<Vec<Bound>> {
    let is_optional = !config.needs_peer_sockets;
    // The client ports were free, and the kernel releases all ports of a killed process together, so there is no need
    // to wait.
    let retry_time = if is_optional {
        Duration::ZERO
    } else {
        BIND_TIME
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

/// The kinds of connections of a socket; at least one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Allows {
    pub(super) tls: bool,
    pub(super) plain: bool,
}

/// Binds a socket for each address in the URLs. Retries addresses that are in use for [`BIND_TIME`].
pub(super) async fn bind(urls: &[Url]) -> io::Result<Vec<Bound>> {
    bind_within(urls, BIND_TIME).await
}

async fn bind_within(urls: &[Url], retry_time: Duration) -> io::Result<Vec<Bound>> {
    let deadline = Instant::now() + retry_time;
    let mut bound = Vec::new();
    let mut has_logged = false;
    for (index, url) in urls.iter().enumerate() {
        if urls[..index]
            .iter()
            .any(|earlier| earlier.is_same_socket(url))
        {
            continue;
        }
        let socket = loop {
            match SocketAcceptor::bind(url) {
                Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                    if !std::mem::replace(&mut has_logged, true) {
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
        let sharing = || {
            urls.iter()
                .filter(|other| other.is_same_socket(url))
                .chain([url])
                .map(Url::is_secure)
        };
        let allows = Allows {
            tls: sharing().any(|tls| tls),
            plain: sharing().any(|tls| !tls),
        };
        bound.push(Bound {
            socket,
            index,
            allows,
        });
    }
    Ok(bound)
}

pub(super) fn attach(
    server: &Server,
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

/// Takes over a socket that the program has bound for the only peer URL.
pub(super) fn adopt_peer_listener(config: &Config, listener: TcpListener) -> io::Result<Bound> {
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
    // After an error, connections wait until the socket is served.
    join_all(
        sockets
            .iter_mut()
            .map(|bound| accept_and_close(&mut bound.socket))
            .collect::<Vec<_>>(),
    )
    .await;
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
