use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::SingleCertAndKey;
use rustls::{AlertDescription, CertificateError, ClientConfig, InvalidMessage, SignatureScheme};
use stentor_conventions::tls::{EtcdPolicy, Trust, Verifier, certified_key, describe};
use tokio_rustls::TlsConnector;
use tower::BoxError;

use crate::endpoint::{Endpoint, InvalidEndpoint};
use crate::fault::TlsFailure;
use crate::reason::Reason;
use crate::transport::connection::io::Io;
use crate::transport::connection::tls::material::Material;
use crate::transport::connection::tls::{Result, Tls, invalid_settings};

/// Encrypts connections.
pub(crate) struct Connector {
    tls: Arc<Tls>,
    provider: Arc<CryptoProvider>,
    /// Certificates trusted by the system.
    system_cas: Vec<CertificateDer<'static>>,
    loaded: Mutex<Loaded>,
}

/// Last valid certificates and keys.
struct Loaded {
    material: Material,
    config: Arc<ClientConfig>,
}

impl Connector {
    /// Reads the files.
    pub(crate) fn new(tls: Tls) -> Result<Connector> {
        let provider = tls.choose_provider()?;
        let system_cas = if tls.native_roots {
            native_roots()?
        } else {
            Vec::new()
        };

        let material = Material::read(&tls)?;
        let config = build_config(&tls, &provider, &system_cas, &material)?;
        let loaded = Mutex::new(Loaded { material, config });

        Ok(Connector {
            tls: Arc::new(tls),
            provider,
            system_cas,
            loaded,
        })
    }

    /// Performs the TLS handshake.
    pub(crate) async fn encrypt(
        &self,
        endpoint: &Endpoint,
        io: Box<dyn Io>,
    ) -> std::result::Result<Box<dyn Io>, BoxError> {
        let name = self.name(endpoint)?;
        let connector = TlsConnector::from(self.config().await);

        match connector.connect(name, io).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(self.handshake_failure(error)),
        }
    }

    /// Marks an error of rustls as a failure of TLS, and adds advice. Errors of the network stay as they are.
    fn handshake_failure(&self, error: io::Error) -> BoxError {
        let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref()) else {
            return error.into();
        };

        let reason = describe_tls_error(cause);
        let reason = match cause {
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
                reason.with_text("the server does not use TLS: use http://")
            }
            // A server written in Go sends this alert if it has no signature algorithm in common with the client.
            rustls::Error::AlertReceived(AlertDescription::HandshakeFailure)
                if !supports_p521(&self.provider) =>
            {
                reason.with_text(format!("{cause}; {NO_P521}"))
            }
            _ => reason,
        };
        TlsFailure(reason).into()
    }

    /// Returns the name that the endpoint's certificate must have.
    pub(crate) fn name(
        &self,
        endpoint: &Endpoint,
    ) -> std::result::Result<ServerName<'static>, InvalidEndpoint> {
        let name = self
            .tls
            .server_name
            .as_deref()
            .unwrap_or_else(|| endpoint.host());

        match ServerName::try_from(name) {
            Ok(name) => Ok(name.to_owned()),
            Err(_) => Err(endpoint.invalid(format!("{name:?} is not a valid server name"))),
        }
    }

    /// Returns the configuration for a new connection.
    async fn config(&self) -> Arc<ClientConfig> {
        if self.tls.has_files() {
            self.reload().await;
        }
        self.loaded.lock().config.clone()
    }

    /// Reads the files again. If that fails, the previous certificates stay in use.
    async fn reload(&self) {
        let tls = self.tls.clone();
        let read = match tokio::task::spawn_blocking(move || Material::read(&tls)).await {
            Ok(read) => read,
            // The runtime is shutting down.
            Err(error) => {
                tracing::debug!(
                    error = format_args!("{error:#}"),
                    "certificates not read again"
                );
                return;
            }
        };

        if let Err(error) = read.and_then(|material| self.renew(material)) {
            tracing::warn!(
                error = format_args!("{error:#}"),
                "invalid certificates; using the previous ones"
            );
        }
    }

    /// Uses the certificates that were read, if they have changed and are valid.
    fn renew(&self, material: Material) -> Result<()> {
        let mut loaded = self.loaded.lock();
        if material != loaded.material {
            *loaded = Loaded {
                config: build_config(&self.tls, &self.provider, &self.system_cas, &material)?,
                material,
            };
        }
        Ok(())
    }
}

/// Returns the TLS alert inside a read error, if the alert means that the server refused this client's certificate.
pub(crate) fn refusal(error: &io::Error) -> Option<Reason> {
    use AlertDescription::*;
    match error.get_ref()?.downcast_ref()? {
        alert @ rustls::Error::AlertReceived(
            NoCertificate
            | BadCertificate
            | UnsupportedCertificate
            | CertificateRevoked
            | CertificateExpired
            | CertificateUnknown
            | UnknownCA
            | AccessDenied
            | DecryptError
            | CertificateRequired,
        ) => Some(Reason::of(alert.clone())),
        _ => None,
    }
}

fn describe_tls_error(error: &rustls::Error) -> Reason {
    let text = match error {
        // rustls prints these as Rust values, which don't say what is wrong.
        rustls::Error::InvalidCertificate(
            why @ (CertificateError::Other(_) | CertificateError::InvalidPurpose),
        ) => {
            format!("invalid peer certificate: {}", describe(why))
        }
        _ => error.to_string(),
    };
    Reason::of(error.clone()).with_text(text)
}

/// etcd creates its own certificates with keys on this curve.
const NO_P521: &str =
    "if the server has a P-521 key, enable the feature `tls-aws-lc`: ring does not know that curve";

fn supports_p521(provider: &CryptoProvider) -> bool {
    let schemes = provider
        .signature_verification_algorithms
        .supported_schemes();
    schemes.contains(&SignatureScheme::ECDSA_NISTP521_SHA512)
}

fn build_config(
    tls: &Tls,
    provider: &Arc<CryptoProvider>,
    system_cas: &[CertificateDer<'static>],
    material: &Material,
) -> Result<Arc<ClientConfig>> {
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|e| invalid_settings(Reason::of(e)))?;

    let trust = if tls.accept_any {
        None
    } else {
        Some(collect_trusted_cas(tls, material, system_cas)?)
    };
    let verifier = Arc::new(Verifier::of_servers(trust, EtcdPolicy, provider));
    let builder = builder
        .dangerous()
        .with_custom_certificate_verifier(verifier);

    let mut config = match material.identity()? {
        Some((certificates, key)) => {
            let identity = certified_key(certificates, key, provider).map_err(|e| {
                invalid_settings(
                    describe_tls_error(&e).context("invalid client certificate or key"),
                )
            })?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
        }
        None => builder.with_no_client_auth(),
    };

    // A resumed session would skip the verification of a certificate that may have expired since.
    config.resumption = rustls::client::Resumption::disabled();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

fn collect_trusted_cas(
    tls: &Tls,
    material: &Material,
    system_cas: &[CertificateDer<'static>],
) -> Result<Trust> {
    let invalid_ca = |why| {
        let error = rustls::Error::InvalidCertificate(why);
        invalid_settings(Reason::of(error).context("invalid CA certificate"))
    };

    let mut trust = Trust::new(material.trusted()?).map_err(invalid_ca)?;
    if tls.webpki_roots {
        #[cfg(feature = "tls-webpki-roots")]
        for anchor in webpki_roots::TLS_SERVER_ROOTS {
            trust.add_anchor(anchor.clone()).map_err(invalid_ca)?;
        }
    }
    trust.add_valid(system_cas.iter().cloned());

    if trust.is_empty() {
        return Err(invalid_settings(
            "no trusted CA: add one, or trust the system's CAs",
        ));
    }
    Ok(trust)
}

#[cfg(feature = "tls-native-roots")]
fn native_roots() -> Result<Vec<CertificateDer<'static>>> {
    let found = rustls_native_certs::load_native_certs();
    match found.errors.into_iter().next() {
        Some(error) if found.certs.is_empty() => Err(invalid_settings(
            Reason::of(error).context("can't load the system's CAs"),
        )),
        _ => Ok(found.certs),
    }
}

#[cfg(not(feature = "tls-native-roots"))]
fn native_roots() -> Result<Vec<CertificateDer<'static>>> {
    Ok(Vec::new())
}
