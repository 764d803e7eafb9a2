//! A relay of the cluster, which is attacked like a member.

use std::path::Path;

use anyhow::Result;
use stentor_harness::process::Server;

use super::SETUP;

/// A running relay.
pub(super) struct Relay {
    pub(super) server: Server,
    /// Client URL with TLS, if enabled.
    pub(super) tls_endpoint: Option<String>,
}

impl Relay {
    /// Starts a relay of the members at `source`, and waits until it is ready.
    pub(super) fn start(binary: &Path, source: &[String]) -> Result<Relay> {
        let mut server = Server::new(binary, &[])?;
        server.source = Some(source.join(","));
        let tls_endpoint = SETUP.apply(&mut server);
        server.restart()?;
        Ok(Relay { server, tls_endpoint })
    }
}
