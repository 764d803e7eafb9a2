//! Requirements for certificates beyond a valid signature.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, OtherError};
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use super::error::TlsError;
use super::material::{Material, unusable};
use crate::tls_config::{Allowed, TlsConfig};

/// Rules for certificates, in a form that is fast to check.
#[derive(Debug)]
pub(super) struct Rules {
    /// Serial numbers of revoked certificates, regardless of the issuer, as in etcd.
    revoked: HashSet<Vec<u8>>,
    subjects: AllowedSubjects,
}

/// Allowed certificate subjects.
#[derive(Debug)]
enum AllowedSubjects {
    Any,
    CommonNames(Vec<String>),
    Hosts(Vec<ServerName<'static>>),
}

/// Reason for refusing a certificate with a valid signature.
#[derive(thiserror::Error)]
enum Violation {
    #[error("the common name {0:?} is not allowed")]
    CommonName(String),
    #[error("none of its host names is allowed")]
    Host,
    #[error(
        "it is an X.509 version 1 certificate, but version 3 is required: create it with `openssl x509 -req -extfile \
         FILE`"
    )]
    Version,
}

/// Formats the error like `Display`, since rustls reports errors of other crates only through `Debug`.
impl fmt::Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Rules {
    pub(super) fn new(config: &TlsConfig, material: &Material) -> Result<Rules, TlsError> {
        let mut revoked = HashSet::new();
        for der in material.crls(config)? {
            let path = config.crl.as_deref().unwrap_or_else(|| "".as_ref());
            let list = match CertificateRevocationList::from_der(&der) {
                Ok(([], list)) => list,
                Ok(_) => return Err(unusable(path, "more follows behind a list of revoked certificates")),
                Err(why) => return Err(unusable(path, format!("it is no list of revoked certificates: {why}"))),
            };
            revoked.extend(list.iter_revoked_certificates().map(|entry| number(entry.raw_serial())));
        }
        Ok(Rules { revoked, subjects: AllowedSubjects::new(&config.allowed)? })
    }

    /// Checks a certificate with a verified chain, and the intermediate certificates.
    pub(super) fn check(
        &self,
        certificate: &CertificateDer<'_>,
        further: &[CertificateDer<'_>],
    ) -> Result<(), CertificateError> {
        if !self.revoked.is_empty() {
            for shown in std::iter::once(certificate).chain(further) {
                if self.revoked.contains(&number(parse(shown)?.raw_serial())) {
                    return Err(CertificateError::Revoked);
                }
            }
        }
        self.subjects.check(certificate)
    }
}

impl AllowedSubjects {
    fn new(allowed: &Allowed) -> Result<AllowedSubjects, TlsError> {
        Ok(match allowed {
            Allowed::Any => AllowedSubjects::Any,
            Allowed::CommonNames(names) => AllowedSubjects::CommonNames(names.clone()),
            Allowed::Hosts(hosts) => AllowedSubjects::Hosts(
                hosts
                    .iter()
                    .map(|host| {
                        ServerName::try_from(host.clone()).map_err(|_| {
                            TlsError::Settings(format!("{host:?} is neither a host's name nor an address"))
                        })
                    })
                    .collect::<Result<_, _>>()?,
            ),
        })
    }

    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), CertificateError> {
        match self {
            AllowedSubjects::Any => Ok(()),
            AllowedSubjects::CommonNames(names) => {
                let name = common_name(certificate).unwrap_or_default();
                if names.contains(&name) { Ok(()) } else { Err(other(Violation::CommonName(name))) }
            }
            AllowedSubjects::Hosts(hosts) => {
                let parsed = ParsedCertificate::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
                if hosts.iter().any(|host| verify_server_name(&parsed, host).is_ok()) {
                    return Ok(());
                }
                Err(other(Violation::Host))
            }
        }
    }
}

/// Returns the common name of a certificate's subject. Of several, the last one counts, as in etcd: it is the most
/// specific, as in `/CN=Users/CN=alice`.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parse(certificate).ok()?;
    let name = parsed.subject().iter_common_name().last()?;
    match name.attr_value().tag() {
        Tag::T61String => Some(name.as_slice().iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let unit = |bytes: &[u8]| char::from_u32(u16::from_be_bytes(bytes.try_into().ok()?).into());
            name.as_slice().chunks(2).map(unit).collect()
        }
        _ => name.as_str().ok().map(str::to_owned),
    }
}

/// Rewrites errors of webpki that require a new certificate, so that operators understand them.
pub(super) fn explain(refusal: rustls::Error) -> rustls::Error {
    match cause(&refusal) {
        Some(webpki::Error::UnsupportedCertVersion) => other(Violation::Version).into(),
        _ => refusal,
    }
}

/// Returns the error of webpki for which rustls has no variant.
pub(super) fn cause(refusal: &rustls::Error) -> Option<&webpki::Error> {
    match refusal {
        rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) => cause.downcast_ref(),
        _ => None,
    }
}

pub(super) fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    X509Certificate::from_der(certificate).map(|(_, parsed)| parsed).map_err(|_| CertificateError::BadEncoding)
}

fn other(broken: Violation) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(broken)))
}

/// Returns a serial number without leading zeros.
fn number(encoded: &[u8]) -> Vec<u8> {
    encoded.iter().copied().skip_while(|byte| *byte == 0).collect()
}
