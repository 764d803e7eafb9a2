//! TLS by rustls, over any byte stream.
//!
//! The gRPC library's TLS support is not used, because it chooses the cryptography provider at build time.
//!
//! | module | purpose |
//! |---|---|
//! | `connector` | performs handshakes, and reloads changed certificates |
//! | `material` | reads certificates and keys |

mod connector;
mod material;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use rustls::crypto::CryptoProvider;

use crate::cert_dir;
use crate::fault::Fault;
use crate::keyspace::IntoBytes;
use crate::reason::Reason;

pub(crate) use connector::{Connector, refusal};

/// TLS settings: trusted certificates and the client's own identity.
///
/// Certificates and keys are PEM, given as bytes or file paths. Files are read when the client is built and again for
/// each new connection, so that replaced certificates take effect without a restart. If they are invalid at that time,
/// for example half written, a warning is logged and the previous ones remain in use.
///
/// The server must present a certificate for the host of its endpoint, or for [`server_name`](Self::server_name), and
/// must support HTTP/2.
///
/// The cryptography provider is the first of: the one set here (feature `rustls-0_23`), the default installed by the
/// program, aws-lc (feature `tls-aws-lc`), ring (feature `tls-ring`). Building the client fails if there is none.
///
/// ```no_run
/// # #[cfg(feature = "tls")]
/// # async fn example() -> stentor_client::Result<()> {
/// use stentor_client::{Client, Tls};
///
/// let tls = Tls::new().ca_file("/etc/etcd/ca.pem").identity_files("/etc/etcd/me.pem", "/etc/etcd/me.key");
/// let client = Client::builder(["https://10.0.0.1:2379"]).tls(tls).connect().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Tls {
    authorities: Vec<PemSource>,
    native_roots: bool,
    webpki_roots: bool,
    identity: Option<(PemSource, PemSource)>,
    server_name: Option<String>,
    accept_any: bool,
    provider: Option<Arc<CryptoProvider>>,
}

type Result<T> = std::result::Result<T, Fault>;

/// Location of a PEM text.
#[derive(Clone)]
enum PemSource {
    Bytes(Bytes),
    File(PathBuf),
}

impl Tls {
    /// Creates settings without any trusted certificate.
    pub fn new() -> Tls {
        Tls::default()
    }

    /// Uses a directory of certificates, as `stentorctl cert` writes it for each user, or as Kubernetes mounts a TLS
    /// secret: trusts the authorities in `ca.crt`, and presents `tls.crt` with the key `tls.key`.
    ///
    /// ```no_run
    /// # async fn example() -> stentor_client::Result<()> {
    /// use stentor_client::{Client, Tls};
    ///
    /// let tls = Tls::new().cert_dir("certs/billing");
    /// let client = Client::builder(["m1:2379", "m2:2379", "m3:2379"]).tls(tls).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn cert_dir(self, dir: impl AsRef<Path>) -> Tls {
        let dir = dir.as_ref();
        self.ca_file(dir.join(cert_dir::CA_CERTIFICATE))
            .identity_files(dir.join(cert_dir::CERTIFICATE), dir.join(cert_dir::KEY))
    }

    /// Also trusts the system's certificate authorities. They are read once, when the client is built.
    #[cfg(feature = "tls-native-roots")]
    pub fn native_roots(mut self) -> Tls {
        self.native_roots = true;
        self
    }

    /// Also trusts Mozilla's certificate authorities, as of when the program was built. Use it on systems without their
    /// own.
    #[cfg(feature = "tls-webpki-roots")]
    pub fn webpki_roots(mut self) -> Tls {
        self.webpki_roots = true;
        self
    }

    /// Trusts servers with a certificate signed by one of these authorities. Can be called repeatedly.
    pub fn ca_pem(mut self, certificates: impl IntoBytes) -> Tls {
        self.authorities
            .push(PemSource::Bytes(certificates.into_bytes()));
        self
    }

    /// Like [`ca_pem`](Self::ca_pem), but reads a file.
    pub fn ca_file(mut self, certificates: impl Into<PathBuf>) -> Tls {
        self.authorities.push(PemSource::File(certificates.into()));
        self
    }

    /// Sets the client certificate, followed by any intermediate certificates, and its key.
    pub fn identity_pem(mut self, certificates: impl IntoBytes, key: impl IntoBytes) -> Tls {
        self.identity = Some((
            PemSource::Bytes(certificates.into_bytes()),
            PemSource::Bytes(key.into_bytes()),
        ));
        self
    }

    /// Like [`identity_pem`](Self::identity_pem), but reads files.
    pub fn identity_files(
        mut self,
        certificates: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Tls {
        self.identity = Some((
            PemSource::File(certificates.into()),
            PemSource::File(key.into()),
        ));
        self
    }

    /// Sets the name or address that server certificates must contain, instead of the host of each endpoint.
    pub fn server_name(mut self, name: impl Into<String>) -> Tls {
        self.server_name = Some(name.into());
        self
    }

    /// Accepts any server certificate. An attacker on the network can then read and modify all traffic, including
    /// passwords. For tests only.
    #[cfg(feature = "dangerous")]
    pub fn dangerous_accept_any(mut self) -> Tls {
        self.accept_any = true;
        self
    }

    /// Sets the cryptography provider. It takes precedence over the default providers.
    #[cfg(feature = "rustls-0_23")]
    pub fn provider(mut self, provider: Arc<CryptoProvider>) -> Tls {
        self.provider = Some(provider);
        self
    }

    /// Selects the cryptography provider.
    fn choose_provider(&self) -> Result<Arc<CryptoProvider>> {
        if let Some(chosen) = &self.provider {
            return Ok(chosen.clone());
        }
        if let Some(installed) = CryptoProvider::get_default() {
            return Ok(installed.clone());
        }

        bundled_provider().ok_or_else(|| {
            invalid_settings(
                "no cryptography provider: enable `tls-ring` or `tls-aws-lc`, or install a default provider for rustls",
            )
        })
    }
}

/// Returns the default provider of this crate: aws-lc, or else ring.
#[cfg(feature = "tls-aws-lc")]
fn bundled_provider() -> Option<Arc<CryptoProvider>> {
    Some(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
}

#[cfg(all(feature = "tls-ring", not(feature = "tls-aws-lc")))]
#[allow(deprecated, reason = "the program has chosen ring")]
fn bundled_provider() -> Option<Arc<CryptoProvider>> {
    Some(Arc::new(rustls::crypto::ring::default_provider()))
}

#[cfg(not(any(feature = "tls-ring", feature = "tls-aws-lc")))]
fn bundled_provider() -> Option<Arc<CryptoProvider>> {
    None
}

/// Returns the error for invalid settings.
fn invalid_settings(reason: impl Into<Reason>) -> Fault {
    Fault::Settings(reason.into())
}

impl fmt::Debug for PemSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // The bytes may be a private key.
            PemSource::Bytes(bytes) => write!(f, "{} bytes", bytes.len()),
            PemSource::File(path) => path.fmt(f),
        }
    }
}

#[cfg(all(test, any(feature = "tls-ring", feature = "tls-aws-lc")))]
mod tests {
    use super::*;

    #[test]
    fn aws_lc_is_preferred_if_both_providers_are_enabled() {
        let provider = format!("{:?}", bundled_provider().unwrap());
        let expected = if cfg!(feature = "tls-aws-lc") {
            "AwsLc"
        } else {
            "Ring"
        };
        assert!(provider.contains(expected), "{provider}");
    }
}
