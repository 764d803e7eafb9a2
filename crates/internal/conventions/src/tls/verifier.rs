//! Runs the checks of a certificate, and of the handshake's signature, for rustls.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::names::check_name;
use super::path::{IssuerCheck, Search};
use super::refusal::from_webpki;
use super::trust::Trust;
use super::{CertificatePolicy, Side, view};

/// Verifies the certificates that one side of a connection presents.
#[derive(Debug)]
pub struct Verifier {
    side: Side,
    /// `None` if every certificate is accepted.
    trust: Option<Trust>,
    policy: Box<dyn CertificatePolicy>,
    algorithms: WebPkiSupportedAlgorithms,
    /// The names of the trusted authorities, by which a client chooses its certificate.
    hints: Vec<DistinguishedName>,
}

impl Verifier {
    /// Returns a verifier for the certificates of servers.
    ///
    /// Without `trust` it accepts every server, including an attacker on the network. A server must still prove that it
    /// has the key of its certificate.
    pub fn of_servers(
        trust: Option<Trust>,
        policy: impl CertificatePolicy,
        provider: &CryptoProvider,
    ) -> Verifier {
        Verifier {
            side: Side::Server,
            trust,
            policy: Box::new(policy),
            algorithms: provider.signature_verification_algorithms,
            hints: Vec::new(),
        }
    }

    /// Returns a verifier that requires a certificate from every client.
    pub fn of_clients(
        trust: Trust,
        policy: impl CertificatePolicy,
        provider: &CryptoProvider,
    ) -> Verifier {
        let hints = trust
            .anchors
            .iter()
            .map(|anchor| DistinguishedName::in_sequence(&anchor.subject))
            .collect();

        Verifier {
            side: Side::Client,
            trust: Some(trust),
            policy: Box::new(policy),
            algorithms: provider.signature_verification_algorithms,
            hints,
        }
    }

    /// Makes all checks of a handshake, except that the other side has the certificate's key. `name` is `None` for
    /// clients.
    ///
    /// # Errors
    /// Returns the reason for refusing the certificate.
    pub fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        if self.trust.is_none() {
            return Ok(());
        }

        self.check_chain(certificate, intermediates, now, &|issuers| {
            self.policy.check_issuers(issuers, self.side, now)
        })?;

        if let Some(name) = name
            && !self.policy.waives_name(certificate, name)
        {
            check_name(certificate, name)?;
        }

        self.policy.check_requirements(certificate, intermediates)
    }

    /// Checks that the trust in a certificate, which an earlier verifier accepted at `accepted_at`, hasn't been
    /// withdrawn since. That a certificate has expired, or that its authority was renewed, is no withdrawal.
    ///
    /// # Errors
    /// Returns the reason why the certificate is no longer trusted.
    pub fn check_not_withdrawn(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        accepted_at: UnixTime,
    ) -> Result<(), CertificateError> {
        self.policy.check_requirements(certificate, intermediates)?;
        // A renewed authority wasn't valid yet at that time, so the issuers aren't checked again.
        self.check_chain(certificate, intermediates, accepted_at, &|_| Ok(()))
    }

    fn check_chain(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        check_issuers: IssuerCheck<'_>,
    ) -> Result<(), CertificateError> {
        let Some(trust) = &self.trust else {
            return Ok(());
        };
        let search = Search {
            trust,
            algorithms: self.algorithms.all,
            side: self.side,
            now,
            check_issuers,
        };
        if !trust.lists(certificate) || !self.policy.trusts_directly(certificate) {
            return search.find_path(certificate, intermediates);
        }

        // webpki checks the certificate itself before it looks for an issuer.
        let without_issuers = Search {
            trust: &Trust::default(),
            ..search
        };
        match without_issuers.find_path(certificate, &[]) {
            Err(CertificateError::UnknownIssuer) => Ok(()),
            result => result,
        }
    }

    fn check_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // rustls can verify with a raw public key only for TLS 1.3, so use webpki directly.
        let key = view::public_key(certificate)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key).map_err(from_webpki)?;
        let algorithms = self
            .algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signed.scheme)
            .flat_map(|(_, algorithms)| *algorithms);

        for &algorithm in algorithms {
            let verified = key.verify_signature(algorithm, message, signed.signature());
            if verified.is_ok() {
                return Ok(HandshakeSignatureValid::assertion());
            }
        }
        Err(CertificateError::BadSignature.into())
    }

    fn check_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = view::public_key(certificate)?;
        crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(certificate, intermediates, Some(name), now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(certificate, intermediates, None, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
