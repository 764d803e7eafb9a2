//! Verifies the certificates of clients: a valid signature and the configured rules.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use stentor_proto::tls::{Requirements as _, Trust};

use super::authorities::Side;
use super::error::TlsError;
use super::material::Material;
use super::protocols::provider;
use super::rules::Rules;
use crate::tls_config::TlsConfig;

#[derive(Debug)]
pub(super) struct ClientVerifier {
    chains: Arc<dyn ClientCertVerifier>,
    trust: Trust,
    rules: Rules,
}

impl ClientVerifier {
    /// Returns `None` if clients need no certificate.
    pub(super) fn new(config: &TlsConfig, material: &Material) -> Result<Option<ClientVerifier>, TlsError> {
        let Some(trust) = material.trust()? else { return Ok(None) };
        let chains =
            WebPkiClientVerifier::builder_with_provider(trust.roots.clone().into(), provider(&config.protocols))
                .build()
                .map_err(TlsError::settings)?;
        let rules = Rules::new(config, material, trust.clone(), Side::Client)?;
        Ok(Some(ClientVerifier { chains, trust, rules }))
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        further: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Err(refusal) = self.chains.verify_client_cert(certificate, further, now) {
            self.trust.overrule(refusal, certificate)?;
        }
        self.rules.check(certificate, further, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
