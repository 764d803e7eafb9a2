//! Takes the place of `tls.rs` without the feature `tls`, and refuses all certificates.

use std::sync::Arc;

use stentor_node::Dialer;
use stentor_transport::tls_config::TlsConfig;
use stentor_transport::{App, Limited, SocketAcceptor, TransportMetrics, TransportServer, Url};
use tokio::task::JoinSet;

use super::Host;
use super::sockets::Allows;
use crate::config::Config;

#[derive(Debug, thiserror::Error)]
#[error("certificates need the feature `tls` of stentor-server: enable it")]
pub(crate) struct TlsError;

/// There are no certificates.
pub(super) enum Acceptor {}

pub(super) fn for_clients(config: &Config) -> Result<Option<Acceptor>, TlsError> {
    refuse(config.client_tls.as_ref())
}

pub(super) fn for_peers(config: &Config, _: &Host) -> Result<Option<Acceptor>, TlsError> {
    refuse(config.peer_tls.as_ref())
}

pub(super) fn dialer(config: &Config, _: &[Url]) -> Result<Option<Dialer>, TlsError> {
    refuse(config.peer_tls.as_ref())
}

fn refuse<T>(tls: Option<&TlsConfig>) -> Result<Option<T>, TlsError> {
    if tls.is_some() {
        Err(TlsError)
    } else {
        Ok(None)
    }
}

pub(super) fn serve(
    server: &TransportServer,
    socket: Limited<SocketAcceptor>,
    allows: Allows,
    app: &App,
    _: Option<&Acceptor>,
) -> Result<(), TlsError> {
    if allows.tls {
        return Err(TlsError);
    }
    server.serve(socket, app.clone());
    Ok(())
}

pub(super) fn watch_expiry(_: &Config, _: &Arc<TransportMetrics>) -> JoinSet<()> {
    JoinSet::new()
}
