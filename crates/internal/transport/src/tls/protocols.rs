//! Converts the enabled TLS versions and cipher suites to rustls types.

use std::sync::Arc;

use rustls::crypto::aws_lc_rs::cipher_suite;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::version::{TLS12, TLS13};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};

use crate::tls_config::{CipherSuite, Protocols};

impl CipherSuite {
    fn supported(self) -> SupportedCipherSuite {
        match self {
            CipherSuite::EcdsaAes128 => cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
            CipherSuite::EcdsaAes256 => cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
            CipherSuite::EcdsaChaCha20 => {
                cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256
            }
            CipherSuite::RsaAes128 => cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
            CipherSuite::RsaAes256 => cipher_suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
            CipherSuite::RsaChaCha20 => cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        }
    }
}

/// Returns aws-lc with the enabled cipher suites. Unlike ring, it supports P-521, which etcd uses for generated
/// certificates.
pub(super) fn provider(protocols: &Protocols) -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    let suites = &mut provider.cipher_suites;
    suites.retain(|suite| matches!(suite, SupportedCipherSuite::Tls13(_)));
    suites.extend(protocols.tls12.iter().map(|suite| suite.supported()));
    Arc::new(provider)
}

/// Returns the enabled TLS versions.
pub(super) fn versions(protocols: &Protocols) -> Vec<&'static SupportedProtocolVersion> {
    let mut versions = Vec::new();
    if protocols.tls13 {
        versions.push(&TLS13);
    }
    if !protocols.tls12.is_empty() {
        versions.push(&TLS12);
    }
    versions
}
