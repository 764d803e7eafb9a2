//! Client side of TLS, for connections to other members.

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use stentor_conventions::debug_fields;
use stentor_conventions::tls::{EtcdPolicy, Verifier};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::describe::with_readable_message;
use super::error::TlsError;
use super::material::TlsMaterial;
use super::protocols::{provider, versions};
use super::reloading::{Reloading, Settings};
use super::revocable::Revocable;
use super::rules::Rules;
use crate::tls_config::{OwnCertificate, TlsConfig};

/// ALPN name of HTTP/2.
const ALPN: &[u8] = b"h2";

/// Encrypts connections to other members, presents this member's certificate and verifies theirs.
///
/// With `--peer-auto-tls` there is no verification: self-signed certificates have no common authority, so any
/// certificate is accepted, as in etcd. An attacker between two members can then read and modify their traffic.
#[derive(Clone)]
pub struct PeerConnector(Arc<Reloading<ClientConfig>>);

impl PeerConnector {
    /// Reads the files in the settings.
    ///
    /// # Errors
    /// Fails if a file can't be read or has invalid contents, or if there is no certificate authority for members.
    pub fn load(config: &TlsConfig) -> Result<PeerConnector, TlsError> {
        let client = Reloading::load(config, client_config)?;
        Ok(PeerConnector(Arc::new(client)))
    }

    /// Performs the handshake on a connection to `host`: a name or an address, IPv6 without brackets. There is no time
    /// limit.
    ///
    /// # Errors
    /// Fails if the certificate of either side is refused, or if the peer doesn't speak TLS. If the peer refuses this
    /// member's certificate, the error may only appear when reading from the connection.
    pub async fn connect<S>(&self, stream: S, host: &str) -> io::Result<Revocable<TlsStream<S>>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("{host:?} is not a valid host name"),
            )
        })?;

        let settings = self.0.current().await;
        let stream = TlsConnector::from(Arc::clone(&settings.rustls))
            .connect(name, stream)
            .await
            .map_err(with_readable_message)?;

        let (_, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        Ok(self.0.supervise(stream, chain, &settings))
    }
}

// Hides the fields, since they contain the private key.
debug_fields!(PeerConnector {});

fn client_config(
    config: &TlsConfig,
    material: &TlsMaterial,
) -> Result<Settings<ClientConfig>, TlsError> {
    let provider = provider(&config.protocols);
    let certified_key = material.as_client().certified()?;

    let verifier = Arc::new(match (material.trust()?, &config.certificate) {
        (Some(trust), _) => {
            Verifier::of_servers(Some(trust), Rules::new(config, material)?, &provider)
        }
        (None, OwnCertificate::SelfSigned { .. }) => {
            Verifier::of_servers(None, EtcdPolicy, &provider)
        }
        (None, OwnCertificate::Files(_)) => return Err(TlsError::NoAuthority),
    });

    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions(&config.protocols))
        .map_err(TlsError::settings)?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));

    client.alpn_protocols = vec![ALPN.to_vec()];
    // Session resumption would skip the verification of certificates that may have changed since.
    client.resumption = Resumption::disabled();
    Ok(Settings {
        rustls: Arc::new(client),
        verifier: config.trusted_ca.is_some().then_some(verifier),
    })
}
