//! TLS versions, and cipher suites for TLS 1.2.

use stentor_transport::tls_config::{CipherSuite, Protocols};

use super::error::{ConfigError, refused, usage};
use super::flags::{self, Flag, Text};
use super::values::{Values, list};

/// Cipher suites by the names that etcd accepts. The last two are older aliases.
const TLS12: &[(&str, CipherSuite)] = &[
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        CipherSuite::EcdsaAes128,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        CipherSuite::EcdsaAes256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::EcdsaChaCha20,
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        CipherSuite::RsaAes128,
    ),
    (
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
        CipherSuite::RsaAes256,
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::RsaChaCha20,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        CipherSuite::EcdsaChaCha20,
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        CipherSuite::RsaChaCha20,
    ),
];

/// Cipher suites of TLS 1.3, which can't be selected individually, as in etcd.
const TLS13: &[&str] = &[
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
];

/// Cipher suites that etcd accepts and rustls doesn't support, because they lack forward secrecy or authenticated
/// encryption.
const WEAK: &[&str] = &[
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

#[derive(PartialEq, PartialOrd)]
enum TlsVersion {
    Tls12,
    Tls13,
}

/// Reads `--tls-min-version`, `--tls-max-version` and `--cipher-suites`.
pub(crate) fn protocols(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<Protocols, ConfigError> {
    let min_version = version(values, flags::TLS_MIN_VERSION)?.unwrap_or(TlsVersion::Tls12);
    let max_version = version(values, flags::TLS_MAX_VERSION)?.unwrap_or(TlsVersion::Tls13);
    if min_version > max_version {
        return Err(usage!("--tls-min-version is higher than --tls-max-version"));
    }

    let suites = values.text(flags::CIPHER_SUITES);
    if min_version == TlsVersion::Tls13 {
        return match list(suites).next() {
            None => Ok(Protocols {
                tls12: Vec::new(),
                tls13: true,
            }),
            Some(_) => Err(usage!(
                "--cipher-suites applies only to TLS 1.2, which --tls-min-version disables: remove one of these flags"
            )),
        };
    }

    let tls12 = parse_tls12_suites(suites, warnings)?;
    let tls13 = max_version == TlsVersion::Tls13;
    if tls12.is_empty() {
        if !tls13 {
            return Err(refused!(
                "--cipher-suites contains no supported cipher suite for TLS 1.2, and --tls-max-version disables TLS \
                 1.3: change one of these flags"
            ));
        }

        warnings.push(
            "--cipher-suites contains no cipher suite for TLS 1.2, so only TLS 1.3 is enabled"
                .into(),
        );
    }
    Ok(Protocols { tls12, tls13 })
}

fn version(values: &Values, flag: Flag<Text>) -> Result<Option<TlsVersion>, ConfigError> {
    match values.text(flag) {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(TlsVersion::Tls12)),
        "TLS1.3" => Ok(Some(TlsVersion::Tls13)),
        other => Err(usage!("--{flag}: {other:?} is neither TLS1.2 nor TLS1.3")),
    }
}

/// Returns the cipher suites for TLS 1.2 in a list, in its order. An empty list selects all of them.
fn parse_tls12_suites(
    text: &str,
    warnings: &mut Vec<String>,
) -> Result<Vec<CipherSuite>, ConfigError> {
    if list(text).next().is_none() {
        return Ok(CipherSuite::ALL.to_vec());
    }

    let mut chosen = Vec::new();
    for name in list(text) {
        if let Some((_, suite)) = TLS12.iter().find(|(known, _)| *known == name) {
            if !chosen.contains(suite) {
                chosen.push(*suite);
            }
        } else if WEAK.contains(&name) {
            warnings.push(format!(
                "--cipher-suites: {name} is too weak and has no effect"
            ));
        } else if !TLS13.contains(&name) {
            return Err(usage!("--cipher-suites: unknown cipher suite {name:?}"));
        }
    }
    Ok(chosen)
}
