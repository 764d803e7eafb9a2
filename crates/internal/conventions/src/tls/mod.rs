//! The verifier of certificates for all TLS connections: of clients, between members, and to PostgreSQL.
//!
//! It checks the chain, the server's name, any further requirements, and the signature of the handshake, in that
//! order. A [`CertificatePolicy`] states where a kind of connection deviates from the rules of etcd.
//!
//! | module | purpose |
//! |---|---|
//! | [`files`] | reads certificates, keys and revocation lists |
//! | `verifier` | runs the checks for rustls |
//! | `path` | lets webpki find and validate a path to a trusted authority |
//! | `view`, `names` | restate a certificate in the subset of X.509 that webpki understands |
//! | `issuers` | checks what webpki leaves to its caller: that each authority was entitled to sign |
//! | `refusal` | says why a certificate was refused |

mod elements;
pub mod files;
#[cfg(feature = "tls-issuers")]
mod issuers;
mod names;
mod path;
mod refusal;
mod trust;
mod verifier;
mod view;

use std::fmt::Debug;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error, InconsistentKeys};

#[cfg(feature = "tls-issuers")]
pub use issuers::check_issuers;
pub use names::check_name;
pub use refusal::{describe, to_words};
pub use trust::Trust;
pub use verifier::Verifier;

/// The side of a connection that has presented a certificate.
#[derive(Clone, Copy, Debug)]
pub enum Side {
    /// The side that has opened the connection.
    Client,
    /// The side that has accepted the connection.
    Server,
}

/// The rules in which kinds of connections differ. The defaults are those of etcd and its clients.
pub trait CertificatePolicy: Debug + Send + Sync + 'static {
    /// Returns whether a certificate that is itself among the trusted ones needs no trusted issuer. It must still be
    /// valid now, and meant for its purpose.
    fn trusts_directly(&self, _certificate: &CertificateDer<'_>) -> bool {
        true
    }

    /// Checks the authorities of a path that is otherwise valid, from the certificate's issuer up to the root.
    ///
    /// # Errors
    /// Returns the reason for refusing this path. Another path may still be found.
    fn check_issuers(
        &self,
        _issuers: &[&CertificateDer<'_>],
        _side: Side,
        _now: UnixTime,
    ) -> Result<(), CertificateError> {
        Ok(())
    }

    /// Returns whether a server may use this name even if its certificate has no such alternative name.
    fn waives_name(&self, _certificate: &CertificateDer<'_>, _name: &ServerName<'_>) -> bool {
        false
    }

    /// Checks further requirements, after the chain and the name were accepted.
    ///
    /// # Errors
    /// Returns the reason for refusing the certificate.
    fn check_requirements(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
    ) -> Result<(), CertificateError> {
        Ok(())
    }
}

/// The rules of etcd's clients, without further requirements.
#[derive(Debug)]
pub struct EtcdPolicy;

impl CertificatePolicy for EtcdPolicy {}

/// Joins a chain with the key of its first certificate. Unlike the function of rustls, this takes every certificate
/// that the other side may accept.
///
/// # Errors
/// Fails if the key or the certificate is invalid, or if they don't belong together.
pub fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Error> {
    let key = provider.key_provider.load_private_key(key)?;
    let certificate = chain.first().ok_or(Error::NoCertificatesPresented)?;
    let certified = view::public_key(certificate)?;

    if key.public_key().is_some_and(|own| own != certified) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(CertifiedKey::new(chain, key))
}
