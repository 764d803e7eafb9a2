//! Certificates for servers on this machine and their clients.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use tempfile::TempDir;
use tokio_rustls::rustls::crypto::aws_lc_rs::cipher_suite::{
    TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS13_AES_128_GCM_SHA256,
};
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// A server certificate, a client certificate, and the authority that signed both.
pub struct Certificates {
    /// Files for the server.
    directory: TempDir,
    client: Arc<ClientConfig>,
}

impl Certificates {
    /// Creates a new authority and both certificates.
    ///
    /// # Errors
    /// A key can't be created, or a file can't be written.
    pub fn new() -> Result<Certificates> {
        let directory = tempfile::tempdir().context("cannot create a directory for certificates")?;
        let write = |name: &str, pem: String| std::fs::write(directory.path().join(name), pem);
        let mut authority = CertificateParams::new([])?;
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate()?;
        let certificate = authority.self_signed(&key)?;
        write("authority.crt", certificate.pem())?;
        let mut roots = RootCertStore::empty();
        roots.add(certificate.der().clone())?;
        let issuer = Issuer::new(authority, key);

        let mut params = CertificateParams::new(["127.0.0.1".to_owned()])?;
        // etcd's gateway uses the server certificate as a client, which must not have a common name: it would be a user.
        params.distinguished_name = DistinguishedName::new();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let server_key = KeyPair::generate()?;
        write("server.crt", params.signed_by(&server_key, &issuer)?.pem())?;
        write("server.key", server_key.serialize_pem())?;

        let client_key = KeyPair::generate()?;
        let certificate = params.signed_by(&client_key, &issuer)?.der().clone();
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(client_key.serialize_der()));
        // One cipher, so that all servers use the same. etcd 3.5 doesn't support TLS 1.3.
        let cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256];
        let provider = CryptoProvider { cipher_suites, ..aws_lc_rs::default_provider() };
        let client = client_config(provider, roots, Some((vec![certificate], key)))?;
        Ok(Certificates { directory, client })
    }

    /// Returns the directory with `authority.crt`, and the server's certificate and key: `server.crt`, `server.key`.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the server's flags, which make client certificates mandatory.
    pub fn server_flags(&self) -> Vec<String> {
        let file = |flag: &str, name: &str| format!("--{flag}={}", self.directory().join(name).display());
        vec![
            file("cert-file", "server.crt"),
            file("key-file", "server.key"),
            file("trusted-ca-file", "authority.crt"),
            "--client-cert-auth".to_owned(),
        ]
    }

    /// Returns the configuration of clients.
    pub fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.client)
    }
}

/// Reads the configuration of clients from PEM files: a trusted authority, and a client certificate with its key.
///
/// # Errors
/// A file can't be read, or the key doesn't belong to the certificate.
pub fn read_client(authority: &Path, identity: Option<(&Path, &Path)>) -> Result<Arc<ClientConfig>> {
    let certificates = |path: &Path| -> Result<Vec<CertificateDer<'static>>> {
        let failed = || format!("cannot read {}", path.display());
        CertificateDer::pem_file_iter(path).with_context(failed)?.collect::<Result<_, _>>().with_context(failed)
    };
    let mut roots = RootCertStore::empty();
    certificates(authority)?.into_iter().try_for_each(|certificate| roots.add(certificate))?;
    let identity = identity.map(|(certificate, key)| {
        let read = PrivateKeyDer::from_pem_file(key).with_context(|| format!("cannot read {}", key.display()))?;
        anyhow::Ok((certificates(certificate)?, read))
    });
    client_config(aws_lc_rs::default_provider(), roots, identity.transpose()?)
}

fn client_config(
    provider: CryptoProvider,
    roots: RootCertStore,
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<Arc<ClientConfig>> {
    let builder = ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions()?;
    let builder = builder.with_root_certificates(roots);
    Ok(Arc::new(match identity {
        Some((certificates, key)) => builder.with_client_auth_cert(certificates, key)?,
        None => builder.with_no_client_auth(),
    }))
}
