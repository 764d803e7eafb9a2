//! Requirements for certificates beyond a valid signature.

use std::collections::HashSet;
use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, OtherError};
use stentor_proto::tls::{Policy, Trust};
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use super::authorities::{Authorities, Side};
use super::error::TlsError;
use super::material::Material;
use super::protocols::provider;
use crate::tls_config::{Allowed, TlsConfig};

/// The policy of a server: the rules of etcd, and the requirements that its flags add.
#[derive(Debug)]
pub(super) struct Rules {
    /// Serial numbers of revoked certificates, regardless of the issuer, as in etcd.
    revoked: HashSet<Vec<u8>>,
    allowed: Allowed,
    authorities: Authorities,
}

/// Reason for refusing a certificate with a valid signature.
#[derive(Debug, thiserror::Error)]
pub(super) enum Violation {
    #[error("its issuer {name:?} {flaw}")]
    Issuer { name: String, flaw: &'static str },
    #[error("the common name {0:?} is not allowed")]
    CommonName(String),
    #[error("none of its host names is allowed")]
    Host,
}

impl Rules {
    pub(super) fn new(
        config: &TlsConfig,
        material: &Material,
        trust: Trust,
        side: Side,
    ) -> Result<Rules, TlsError> {
        let mut revoked = HashSet::new();
        if let Some(file) = &material.crl {
            for der in file.crls()? {
                let list = match CertificateRevocationList::from_der(&der) {
                    Ok(([], list)) => list,
                    Ok(_) => {
                        return Err(
                            file.unusable("more follows behind a list of revoked certificates")
                        );
                    }
                    Err(why) => {
                        return Err(
                            file.unusable(format!("it is no list of revoked certificates: {why}"))
                        );
                    }
                };
                revoked.extend(
                    list.iter_revoked_certificates()
                        .map(|entry| number(entry.raw_serial())),
                );
            }
        }
        if let Allowed::Hosts(hosts) = &config.allowed
            && let Some(host) = hosts
                .iter()
                .find(|host| ServerName::try_from(host.as_str()).is_err())
        {
            return Err(TlsError::Settings(format!(
                "{host:?} is neither a host's name nor an address"
            )));
        }
        let algorithms = provider(&config.protocols).signature_verification_algorithms;
        Ok(Rules {
            revoked,
            allowed: config.allowed.clone(),
            authorities: Authorities {
                trust,
                side,
                algorithms,
            },
        })
    }
}

impl Policy for Rules {
    fn check_requirements(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        self.authorities.check(certificate, intermediates, now)?;
        if !self.revoked.is_empty() {
            for shown in std::iter::once(certificate).chain(intermediates) {
                if self.revoked.contains(&number(parse(shown)?.raw_serial())) {
                    return Err(CertificateError::Revoked);
                }
            }
        }
        match &self.allowed {
            Allowed::Any => Ok(()),
            Allowed::CommonNames(names) => {
                let name = common_name(certificate).unwrap_or_default();
                if names.contains(&name) {
                    Ok(())
                } else {
                    Err(Violation::CommonName(name).into())
                }
            }
            Allowed::Hosts(hosts) => {
                let parsed = ParsedCertificate::try_from(certificate)
                    .map_err(|_| CertificateError::BadEncoding)?;
                let mut hosts = hosts
                    .iter()
                    .flat_map(|host| ServerName::try_from(host.as_str()));
                if hosts.any(|host| verify_server_name(&parsed, &host).is_ok()) {
                    Ok(())
                } else {
                    Err(Violation::Host.into())
                }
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
            let unit =
                |bytes: &[u8]| char::from_u32(u16::from_be_bytes(bytes.try_into().ok()?).into());
            name.as_slice().chunks(2).map(unit).collect()
        }
        _ => name.as_str().ok().map(str::to_owned),
    }
}

pub(super) fn parse<'a>(
    certificate: &'a CertificateDer<'_>,
) -> Result<X509Certificate<'a>, CertificateError> {
    X509Certificate::from_der(certificate)
        .map(|(_, parsed)| parsed)
        .map_err(|_| CertificateError::BadEncoding)
}

impl From<Violation> for CertificateError {
    fn from(broken: Violation) -> CertificateError {
        CertificateError::Other(OtherError(Arc::new(broken)))
    }
}

/// Returns a serial number without leading zeros.
fn number(encoded: &[u8]) -> Vec<u8> {
    encoded
        .iter()
        .copied()
        .skip_while(|byte| *byte == 0)
        .collect()
}
