//! Server side of TLS: performs handshakes with clients and with other members.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt as _};
use rustls::ServerConfig;
use rustls::server::{Acceptor as Hello, NoServerSessionStorage};
use rustls::sign::SingleCertAndKey;
use stentor_conventions::debug_fields;
use stentor_conventions::tls::Verifier;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::addresses::{self, AddressMismatch};
use super::describe::with_readable_message;
use super::error::TlsError;
use super::material::TlsMaterial;
use super::protocols::{provider, versions};
use super::reloading::{Reloading, Settings};
use super::revocable::Revocable;
use super::rules::Rules;
use crate::tls_config::TlsConfig;

/// ALPN protocol names.
const ALPN: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Performs TLS handshakes on accepted connections.
#[derive(Clone)]
pub struct Acceptor {
    server: Arc<Reloading<ServerConfig>>,
    compares_addresses: bool,
    members: Arc<dyn Fn() -> BoxStream<'static, String> + Send + Sync>,
}

/// Reason for refusing a connection.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeRefusal {
    /// The connection was closed without any data, for example by a port check.
    #[error("disconnected before the handshake")]
    Silent,
    /// The handshake failed: no common protocol, or an untrusted certificate.
    #[error(transparent)]
    Handshake(#[from] io::Error),
    /// The certificate is not valid for the client's address.
    #[error(transparent)]
    AddressMismatch(#[from] AddressMismatch),
}

impl Acceptor {
    /// Reads the files in the settings.
    ///
    /// # Errors
    /// Fails if a file can't be read or has invalid contents.
    pub fn load(config: &TlsConfig) -> Result<Acceptor, TlsError> {
        let server = Arc::new(Reloading::load(config, server_config)?);
        let members = Arc::new(|| stream::empty().boxed());
        Ok(Acceptor {
            server,
            compares_addresses: config.compares_addresses,
            members,
        })
    }

    /// Sets the source of the members' host names. A wildcard certificate is valid at the addresses of the members that
    /// it covers. The names are read only until one matches.
    #[must_use]
    pub fn with_members(
        self,
        hosts: impl Fn() -> BoxStream<'static, String> + Send + Sync + 'static,
    ) -> Acceptor {
        Acceptor {
            members: Arc::new(hosts),
            ..self
        }
    }

    /// Performs the handshake with a client at `from`. There is no time limit.
    ///
    /// # Errors
    /// Returns the reason why the connection was refused. The connection is then closed.
    pub async fn accept<S>(
        &self,
        stream: S,
        from: SocketAddr,
    ) -> Result<Revocable<TlsStream<S>>, HandshakeRefusal>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        // Certificate files are read after the first bytes, so that idle connections cost nothing.
        let hello = match LazyConfigAcceptor::new(Hello::default(), stream).await {
            Ok(hello) => hello,
            Err(error) if is_disconnect(&error) => return Err(HandshakeRefusal::Silent),
            Err(error) => return Err(with_readable_message(error).into()),
        };

        let settings = self.server.current().await;
        let stream = hello
            .into_stream(Arc::clone(&settings.rustls))
            .await
            .map_err(with_readable_message)?;

        let (_, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        if self.compares_addresses
            && let Some(certificate) = chain.first()
        {
            addresses::compare(certificate, from.ip(), (self.members)()).await?;
        }
        Ok(self.server.supervise(stream, chain, &settings))
    }
}

// Hides the fields, since they contain the private key.
debug_fields!(Acceptor {});

fn is_disconnect(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
    )
}

pub(super) fn server_config(
    config: &TlsConfig,
    material: &TlsMaterial,
) -> Result<Settings<ServerConfig>, TlsError> {
    let certified_key = material.certificate.certified()?;
    // Also check the certificate for outgoing connections, so that an invalid one is reported early.
    material.as_client().certified()?;

    let builder = ServerConfig::builder_with_provider(provider(&config.protocols))
        .with_protocol_versions(&versions(&config.protocols))
        .map_err(TlsError::settings)?;
    let verifier = client_verifier(config, material)?.map(Arc::new);
    let builder = match verifier.clone() {
        None => builder.with_no_client_auth(),
        Some(verifier) => builder.with_client_cert_verifier(verifier),
    };

    let mut server = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));
    server.alpn_protocols = ALPN.map(<[u8]>::to_vec).to_vec();

    // Session resumption would skip the verification of the client's certificate, which may have expired since.
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    Ok(Settings {
        rustls: Arc::new(server),
        verifier,
    })
}

/// Returns `None` if clients need no certificate.
pub(super) fn client_verifier(
    config: &TlsConfig,
    material: &TlsMaterial,
) -> Result<Option<Verifier>, TlsError> {
    let Some(trust) = material.trust()? else {
        return Ok(None);
    };

    let rules = Rules::new(config, material)?;
    let provider = provider(&config.protocols);
    Ok(Some(Verifier::of_clients(trust, rules, &provider)))
}
