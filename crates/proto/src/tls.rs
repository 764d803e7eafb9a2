//! Verifies certificates as etcd and its clients do. Shared by the client and the connections between members.

use std::fmt::Debug;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme};

/// The certificates that one side of a connection trusts.
#[derive(Clone, Debug)]
pub struct Trust {
    /// Authorities whose signatures are accepted.
    pub roots: RootCertStore,
    /// Certificates that are accepted regardless of their issuer.
    pub certificates: Vec<CertificateDer<'static>>,
}

impl Trust {
    /// Trusts these certificates, and those that they have signed.
    ///
    /// # Errors
    /// Fails if a certificate is invalid.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Trust, Error> {
        let mut roots = RootCertStore::empty();
        for certificate in &certificates {
            roots.add(certificate.clone())?;
        }
        Ok(Trust { roots, certificates })
    }

    /// Overrules webpki's refusal of a chain if the certificate itself is trusted. Go accepts it regardless of its
    /// issuer, and even if it is a CA certificate: `openssl req -x509` creates those, and operators use them for
    /// servers. That is safe, since the owner of its key can issue any other certificate.
    ///
    /// # Errors
    /// Returns any other refusal. webpki checks the validity period first, so an expired certificate is still refused.
    pub fn overrule(&self, refusal: Error, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let concerns_issuer = matches!(refusal, Error::InvalidCertificate(CertificateError::UnknownIssuer))
            || cause(&refusal) == Some(&webpki::Error::CaUsedAsEndEntity);
        if concerns_issuer && self.certificates.contains(certificate) { Ok(()) } else { Err(refusal) }
    }
}

/// Returns the error of webpki for which rustls has no variant.
pub fn cause(refusal: &Error) -> Option<&webpki::Error> {
    match refusal {
        Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) => cause.downcast_ref(),
        _ => None,
    }
}

/// Requirements for certificates beyond a valid chain.
pub trait Requirements: Debug + Send + Sync {
    /// Checks a certificate with a verified chain, and the intermediate certificates.
    ///
    /// # Errors
    /// Returns the reason for refusing it.
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        further: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), CertificateError>;
}

/// The servers that a [`ServerVerifier`] accepts.
#[derive(Debug)]
pub enum Servers {
    /// Those with a trusted certificate for their name, which meets the requirements if there are any.
    Trusted(Trust, Option<Box<dyn Requirements>>),
    /// All, including an attacker on the network. A server must still prove that it has the key of its certificate.
    Any,
}

/// Verifies the certificates of servers.
#[derive(Debug)]
pub struct ServerVerifier {
    /// The accepted servers.
    pub servers: Servers,
    /// The signature algorithms of the cryptography provider.
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        further: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Servers::Trusted(trust, requirements) = &self.servers {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &trust.roots, further, now, self.algorithms.all)
                .or_else(|refusal| trust.overrule(refusal, certificate))?;
            verify_server_name(&parsed, name)?;
            if let Some(requirements) = requirements {
                requirements.check(certificate, further, now)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
