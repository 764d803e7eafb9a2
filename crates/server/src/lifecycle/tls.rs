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

/// Creates the dialer for connections to other members, if this one has certificates for them.
/// Their present URLs, `others`, needn't use TLS, since that may change while this member runs.
pub(super) fn dialer(config: &Config, others: &[Url]) -> Result<Option<Dialer>, TlsError> {
    let Some(tls) = &config.peer_tls else {
        return Ok(None);
    };
    Ok(Some(match PeerConnector::load(tls) {
        Err(error @ TlsError::NoAuthority) if !others.iter().any(Url::is_secure) => {
            warn!(%error, "this member won't be able to connect to peer URLs with https");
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
