//! Requirements for certificates beyond a valid signature.

use std::collections::HashSet;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, OtherError};
use stentor_conventions::tls::{CertificatePolicy, Side, check_issuers, check_name};
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use super::error::TlsError;
use super::material::{TlsFile, TlsMaterial};
use crate::tls_config::{Allowed, TlsConfig};

/// The policy of a server: the rules of etcd, and the requirements that its flags add.
#[derive(Debug)]
pub(super) struct Rules {
    /// Serial numbers of revoked certificates, regardless of the issuer, as in etcd.
    revoked: HashSet<Vec<u8>>,
    allowed: Allowed,
}

/// Reason for refusing a certificate with a valid signature.
#[derive(Debug, thiserror::Error)]
pub(super) enum Violation {
    #[error("the common name {0:?} is not allowed")]
    CommonName(String),
    #[error("none of its host names is allowed")]
    Host,
}

impl Rules {
    pub(super) fn new(config: &TlsConfig, material: &TlsMaterial) -> Result<Rules, TlsError> {
        let revoked = match &material.crl {
            Some(file) => revoked_serials(file)?,
            None => HashSet::new(),
        };

        if let Allowed::Hosts(hosts) = &config.allowed
            && let Some(host) = hosts
                .iter()
                .find(|host| ServerName::try_from(host.as_str()).is_err())
        {
            return Err(TlsError::Settings(format!(
                "{host:?} is neither a host's name nor an address"
            )));
        }

        Ok(Rules {
            revoked,
            allowed: config.allowed.clone(),
        })
    }
}

/// Reads the serial numbers in all revocation lists of a file.
fn revoked_serials(file: &TlsFile) -> Result<HashSet<Vec<u8>>, TlsError> {
    let mut revoked = HashSet::new();
    for der in file.crls()? {
        let (rest, list) = CertificateRevocationList::from_der(&der).map_err(|why| {
            file.unusable(format!("it is no list of revoked certificates: {why}"))
        })?;
        if !rest.is_empty() {
            return Err(file.unusable("more follows behind a list of revoked certificates"));
        }

        for entry in list.iter_revoked_certificates() {
            revoked.insert(serial_number(entry.raw_serial()));
        }
    }
    Ok(revoked)
}

impl CertificatePolicy for Rules {
    fn check_issuers(
        &self,
        issuers: &[&CertificateDer<'_>],
        side: Side,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        check_issuers(issuers, side, now)
    }

    fn check_requirements(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), CertificateError> {
        if !self.revoked.is_empty() {
            for presented in std::iter::once(certificate).chain(intermediates) {
                let serial = serial_number(parse(presented)?.raw_serial());
                if self.revoked.contains(&serial) {
                    return Err(CertificateError::Revoked);
                }
            }
        }

        match &self.allowed {
            Allowed::Any => Ok(()),
            Allowed::CommonNames(names) => check_common_name(certificate, names),
            Allowed::Hosts(hosts) => check_hosts(certificate, hosts),
        }
    }
}

fn check_common_name(
    certificate: &CertificateDer<'_>,
    allowed: &[String],
) -> Result<(), CertificateError> {
    let name = common_name(certificate).unwrap_or_default();
    if !allowed.contains(&name) {
        return Err(Violation::CommonName(name).into());
    }
    Ok(())
}

/// Checks that a certificate is valid for one of the `allowed` hosts.
fn check_hosts(
    certificate: &CertificateDer<'_>,
    allowed: &[String],
) -> Result<(), CertificateError> {
    for host in allowed {
        if let Ok(name) = ServerName::try_from(host.as_str())
            && check_name(certificate, &name).is_ok()
        {
            return Ok(());
        }
    }
    Err(Violation::Host.into())
}

/// Returns the common name of a certificate's subject. Of several, the last one counts, as in etcd: it is the most
/// specific, as in `/CN=Users/CN=alice`.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parse(certificate).ok()?;
    let name = parsed.subject().iter_common_name().last()?;

    match name.attr_value().tag() {
        Tag::T61String => Some(name.as_slice().iter().copied().map(char::from).collect()),
        Tag::BmpString => name.as_slice().chunks(2).map(decode_ucs2).collect(),
        _ => name.as_str().ok().map(str::to_owned),
    }
}

fn decode_ucs2(bytes: &[u8]) -> Option<char> {
    let unit = u16::from_be_bytes(bytes.try_into().ok()?);
    char::from_u32(unit.into())
}

pub(super) fn parse<'a>(
    certificate: &'a CertificateDer<'_>,
) -> Result<X509Certificate<'a>, CertificateError> {
    X509Certificate::from_der(certificate)
        .map(|(_, parsed)| parsed)
        .map_err(|_| CertificateError::BadEncoding)
}

impl From<Violation> for CertificateError {
    fn from(violation: Violation) -> CertificateError {
        CertificateError::Other(OtherError(Arc::new(violation)))
    }
}

/// Returns a serial number without leading zeros.
fn serial_number(encoded: &[u8]) -> Vec<u8> {
    encoded
        .iter()
        .copied()
        .skip_while(|byte| *byte == 0)
        .collect()
}
