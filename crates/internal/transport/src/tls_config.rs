//! TLS settings. Available without the feature `tls`, so that a configuration can always be checked.

use std::path::PathBuf;

/// TLS settings for connections with clients, or between members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfig {
    /// Certificate presented to clients and other members.
    pub certificate: OwnCertificate,
    /// Certificate presented on outgoing connections; `None` for the same one.
    pub as_client: Option<FilePair>,
    /// Authorities that must have signed client certificates. If set, clients must present a certificate.
    pub trusted_ca: Option<PathBuf>,
    /// File with a certificate revocation list.
    pub crl: Option<CrlFile>,
    /// Subjects that accepted certificates may have.
    pub allowed: Allowed,
    /// Requires that a peer's address matches its certificate.
    pub compares_addresses: bool,
    /// Enabled TLS versions and cipher suites.
    pub protocols: Protocols,
}

/// The certificate of this member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OwnCertificate {
    /// Certificate and key files from the configuration.
    Files(FilePair),
    /// Self-signed certificate that this member generates.
    SelfSigned {
        /// Directory of the certificate and key.
        directory: PathBuf,
        /// Host names and IP addresses for which the certificate is valid.
        hosts: Vec<String>,
        /// Validity in years of 365 days; 1 to 1000.
        years: u64,
    },
}

/// Paths of a certificate and its private key, both in PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilePair {
    /// Certificate file, including intermediate certificates.
    pub certificate: PathBuf,
    /// Private key file.
    pub key: PathBuf,
}

/// The path of a certificate revocation list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrlFile {
    /// The file must exist.
    Required(PathBuf),
    /// The file applies as soon as it exists.
    Optional(PathBuf),
}

/// Restriction of the certificates that are accepted from a trusted authority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Allowed {
    /// Accepts any certificate.
    Any,
    /// Accepts certificates with one of these common names. Never empty.
    CommonNames(Vec<String>),
    /// Accepts certificates that are valid for one of these host names or IP addresses. Never empty.
    Hosts(Vec<String>),
}

/// TLS 1.2 cipher suite supported by rustls. All of them provide forward secrecy and authenticated encryption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CipherSuite {
    /// `TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256`
    EcdsaAes128,
    /// `TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384`
    EcdsaAes256,
    /// `TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256`
    EcdsaChaCha20,
    /// `TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256`
    RsaAes128,
    /// `TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384`
    RsaAes256,
    /// `TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256`
    RsaChaCha20,
}

/// Enabled TLS versions and cipher suites; at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocols {
    /// Enabled cipher suites of TLS 1.2. If empty, TLS 1.2 is disabled.
    pub tls12: Vec<CipherSuite>,
    /// Enables TLS 1.3 with all of its cipher suites.
    pub tls13: bool,
}

impl CipherSuite {
    /// List of all supported cipher suites.
    pub const ALL: [CipherSuite; 6] = [
        CipherSuite::EcdsaAes128,
        CipherSuite::EcdsaAes256,
        CipherSuite::EcdsaChaCha20,
        CipherSuite::RsaAes128,
        CipherSuite::RsaAes256,
        CipherSuite::RsaChaCha20,
    ];
}
