//! Certificate verifiers for rustls: a valid signature and the configured rules.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};

use super::rules::{self, Rules, explain};

/// Returns whether to accept a certificate refused by webpki. Go accepts a certificate that is itself trusted,
/// regardless of its issuer, and even if it is a CA certificate, as created by `openssl req -x509`.
///
/// webpki checks the validity period before the issuer, so an expired certificate fails with another error. Accepting a
/// CA certificate is safe, since the owner of its key can issue any other certificate.
fn is_itself_trusted(
    refusal: &rustls::Error,
    certificate: &CertificateDer<'_>,
    trusted: &[CertificateDer<'static>],
) -> bool {
    let concerns_issuer = matches!(refusal, rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer))
        || rules::cause(refusal) == Some(&webpki::Error::CaUsedAsEndEntity);
    concerns_issuer && trusted.contains(certificate)
}

/// Implements the signature checks by calling the wrapped verifier.
macro_rules! signatures_by_inner {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            self.inner.verify_tls12_signature(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            self.inner.verify_tls13_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.inner.supported_verify_schemes()
        }
    };
}

/// Verifies client certificates.
#[derive(Debug)]
pub(super) struct Clients {
    pub(super) inner: Arc<dyn ClientCertVerifier>,
    /// Certificates that are accepted regardless of their issuer.
    pub(super) trusted: Vec<CertificateDer<'static>>,
    pub(super) rules: Rules,
}

impl ClientCertVerifier for Clients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        further: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        match self.inner.verify_client_cert(certificate, further, now) {
            Err(refusal) if !is_itself_trusted(&refusal, certificate, &self.trusted) => return Err(explain(refusal)),
            _ => {}
        }
        self.rules.check(certificate, further)?;
        Ok(ClientCertVerified::assertion())
    }

    signatures_by_inner!();
}

/// Verifies server certificates.
#[derive(Debug)]
pub(super) struct Servers {
    pub(super) inner: Arc<dyn ServerCertVerifier>,
    /// Certificates that are accepted regardless of their issuer.
    pub(super) trusted: Vec<CertificateDer<'static>>,
    pub(super) rules: Rules,
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        further: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.inner.verify_server_cert(certificate, further, name, ocsp, now) {
            Err(refusal) if !is_itself_trusted(&refusal, certificate, &self.trusted) => return Err(explain(refusal)),
            // The name is checked after the issuer.
            Err(_) => verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?,
            Ok(_) => {}
        }
        self.rules.check(certificate, further)?;
        Ok(ServerCertVerified::assertion())
    }

    signatures_by_inner!();
}

/// Accepts every server certificate, since generated certificates have no common authority. Still checks that the
/// server has the private key of its certificate.
#[derive(Debug)]
pub(super) struct AnyServer(pub(super) Arc<CryptoProvider>);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
