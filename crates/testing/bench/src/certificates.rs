//! Certificates for servers on this machine and their clients.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use stentor_harness::ca::{Authority, Identity};
use tempfile::TempDir;
use tokio_rustls::rustls::crypto::aws_lc_rs::cipher_suite::{
    TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS13_AES_128_GCM_SHA256,
};
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// A server certificate, a client certificate, and the authority that signed both.
pub(crate) struct Certificates {
    directory: TempDir,
    client: Arc<ClientConfig>,
}

impl Certificates {
    /// Creates a new authority and both certificates.
    pub(crate) fn new() -> Result<Certificates> {
        let directory =
            tempfile::tempdir().context("cannot create a directory for certificates")?;
        let authority = Authority::new();
        let authority_file = authority.write(directory.path(), "authority");

        // etcd's gateway uses the server certificate as a client, which must not have a common name: it would be a user.
        let [server, client] = ["", "bench"].map(|name| authority.sign(name, &["127.0.0.1"]));
        server.write(directory.path(), "server");
        client.write(directory.path(), "client");

        let client = Arc::new(client_config(&authority_file, &client)?);
        Ok(Certificates { directory, client })
    }

    /// Returns the directory of `authority.crt`, `server.crt`, `server.key`, `client.crt` and `client.key`.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the server's flags, which make client certificates mandatory.
    pub(crate) fn server_flags(&self) -> Vec<String> {
        let directory = self.directory().display();
        vec![
            format!("--cert-file={directory}/server.crt"),
            format!("--key-file={directory}/server.key"),
            format!("--trusted-ca-file={directory}/authority.crt"),
            "--client-cert-auth".to_owned(),
        ]
    }

    /// Returns the configuration of clients.
    pub(crate) fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.client)
    }
}

/// Configures a client that trusts one authority and presents its own certificate.
fn client_config(authority_file: &Path, client: &Identity) -> Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority_file)?)?;
    let certificate = CertificateDer::from_pem_slice(client.certificate.as_bytes())?;
    let key = PrivateKeyDer::from_pem_slice(client.key.as_bytes())?;

    // All servers must use the same cipher. It is offered for TLS 1.2 too, since etcd 3.5 doesn't support 1.3.
    let provider = CryptoProvider {
        cipher_suites: vec![
            TLS13_AES_128_GCM_SHA256,
            TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        ],
        ..aws_lc_rs::default_provider()
    };

    Ok(ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate], key)?)
}
