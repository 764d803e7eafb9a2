//! The certificates of a server's sockets.

use std::future::ready;
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use stentor_node::Dialer;
use stentor_transport::tls::{self, PeerConnector, TlsListener};
pub(super) use stentor_transport::tls::{Acceptor, TlsError};
use stentor_transport::{App, Limited, Metrics, Server, SocketAcceptor, Url};
use tokio::task::JoinSet;
use tracing::warn;

use super::Host;
use super::sockets::Allows;
use crate::config::Config;

/// Reads the certificates for clients, if any URL needs them.
pub(super) fn for_clients(config: &Config) -> Result<Option<Acceptor>, TlsError> {
    let needed = config.client_listeners().any(Url::is_secure);
    config
        .client_tls
        .as_ref()
        .filter(|_| needed)
        .map(Acceptor::load)
        .transpose()
}

/// Reads the certificates for other members, if any peer URL needs them.
pub(super) fn for_peers(config: &Config, host: &Host) -> Result<Option<Acceptor>, TlsError> {
    let needed = config.listen_peer_urls.iter().any(Url::is_secure);
    let Some(tls) = config.peer_tls.as_ref().filter(|_| needed) else {
        return Ok(None);
    };
    let initial: Vec<_> = config
        .node
        .initial_cluster
        .values()
        .flatten()
        .map(ToString::to_string)
        .collect();
    let node = host.node.clone();
    Ok(Some(Acceptor::load(tls)?.with_members(move || {
        let current = stream::iter(node.lock().upgrade()).flat_map(|node| node.peer_urls());
        let urls = stream::iter(initial.clone()).chain(current);
        urls.filter_map(|url| ready(Url::parse(&url).ok().map(|url| url.host().to_owned())))
            .boxed()
    })))
}

/// Creates the dialer for connections to other members, if they may need TLS. Whether certificates are loaded depends
/// only on the settings of this member, since other members may change their URLs.
pub(super) fn dialer(config: &Config) -> Result<Option<Dialer>, TlsError> {
    let urls = config
        .node
        .initial_cluster
        .values()
        .flatten()
        .chain(&config.listen_peer_urls);
    let is_secure = urls.into_iter().any(Url::is_secure);
    let Some(tls) = config.peer_tls.as_ref().filter(|_| is_secure) else {
        return Ok(None);
    };
    Ok(Some(match PeerConnector::load(tls) {
        // A single-member cluster makes no outgoing connections yet.
        Err(error @ TlsError::NoAuthority) if config.node.initial_cluster.len() == 1 => {
            warn!(%error, "this node can't connect to other members");
            Dialer::without_tls(error.to_string())
        }
        loaded => Dialer::with_tls(loaded?),
    }))
}

/// Serves a socket, with TLS if its URL requires it.
pub(super) fn serve(
    server: &Server,
    socket: Limited<SocketAcceptor>,
    allows: Allows,
    app: &App,
    tls: Option<&Acceptor>,
) -> Result<(), TlsError> {
    match tls {
        _ if !allows.tls => server.serve(socket, app.clone()),
        Some(tls) if allows.plain => server.serve(
            TlsListener::new(socket, tls.clone()).or_plain(),
            app.clone(),
        ),
        Some(tls) => server.serve(TlsListener::new(socket, tls.clone()), app.clone()),
        None => return Err(TlsError::Settings("there is no certificate".into())),
    }
    Ok(())
}

/// Reports when the certificates expire, until the result is dropped.
pub(super) fn watch_expiry(config: &Config, metrics: &Arc<Metrics>) -> JoinSet<()> {
    let certificates: Vec<_> = config
        .client_tls
        .iter()
        .chain(&config.peer_tls)
        .cloned()
        .collect();
    let mut task = JoinSet::new();
    if !certificates.is_empty() {
        task.spawn(tls::watch_expiry(certificates, metrics.clone()));
    }
    task
}
