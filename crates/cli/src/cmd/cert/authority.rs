//! Signs certificates. The time is an argument, and files are passed as text.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, DnValue, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams,
    SerialNumber, date_time_ymd,
};
use sha2::{Digest as _, Sha256};
use x509_parser::der_parser::asn1_rs::Tag;
use x509_parser::pem::{Pem, parse_x509_pem};
use x509_parser::prelude::{
    CertificateRevocationList, FromDer as _, ParsedExtension, X509Certificate,
};

use super::subject::Subject;
use crate::failure::Failure;

/// Time before its creation at which a certificate becomes valid, since clocks may differ.
const BACKDATED: Duration = Duration::from_secs(3_600);

/// Beginning of the names of CAs that this command has created.
const NAME: &str = "Stentor CA ";

/// Reason why a certificate can't be signed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("ca.key is not an unencrypted private key in PEM format ({0})")]
    Key(#[source] rcgen::Error),
    #[error("ca.crt has no certificate for the key in ca.key")]
    Mismatch,
    #[error("ca.crt is not the certificate of a CA")]
    NotAuthority,
    #[error("the name in ca.crt has an unsupported form: use the tool that has created this CA")]
    UnsupportedName,
    #[error("the CA has expired: extend it with `cert renew --ca`")]
    Expired,
    #[error("it is not a certificate in PEM format")]
    NotCertificate,
    #[error("it belongs to another CA")]
    OtherAuthority,
    #[error("it was not created by `stentorctl cert`")]
    ForeignCertificate,
    #[error("only a ca.crt as `cert ca` has written it can be renewed")]
    ForeignAuthority,
    #[error("ca.crl is not a list of revoked certificates in PEM format")]
    NotRevocationList,
    #[error("can't create a certificate: {0}")]
    Signing(#[from] rcgen::Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::error(error)
    }
}

/// A certificate authority with its key.
pub(super) struct Authority {
    /// Contents of ca.crt, which has several certificates while one CA replaces another.
    pub(super) pem: String,
    /// The subject of the CA certificate, in DER.
    raw_name: Vec<u8>,
    /// The name and key identifier to sign with.
    params: CertificateParams,
    key: KeyPair,
    pub(super) expires: SystemTime,
}

/// A new certificate and its key, in PEM format.
pub(super) struct Issued {
    pub(super) certificate: String,
    pub(super) key: String,
    pub(super) serial: Serial,
    pub(super) expires: SystemTime,
}

/// The serial number of a certificate. It is written in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Serial(u128);

impl Serial {
    /// Derives the number from a new key, which makes it unique.
    fn of(key: &KeyPair) -> Serial {
        let digest = Sha256::digest(key.public_key_raw());
        Serial(
            digest
                .iter()
                .take(size_of::<u128>())
                .fold(0, |number, byte| (number << 8) | u128::from(*byte)),
        )
    }

    pub(super) fn parse(text: &str) -> Option<Serial> {
        u128::from_str_radix(text, 16).ok().map(Serial)
    }

    fn number(self) -> SerialNumber {
        serial_number(&self.0.to_be_bytes())
    }
}

impl fmt::Display for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032X}", self.0)
    }
}

/// Returns a serial number without leading zeros, so that equal numbers compare as equal.
fn serial_number(bytes: &[u8]) -> SerialNumber {
    bytes
        .iter()
        .copied()
        .skip_while(|byte| *byte == 0)
        .collect::<Vec<_>>()
        .into()
}

impl Authority {
    /// Creates a CA. Also returns its key in PEM format.
    pub(super) fn create(
        now: SystemTime,
        validity: Duration,
    ) -> Result<(Authority, String), Error> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::default();
        // Verifiers look for a CA by its name, so each needs its own.
        let id: String = Sha256::digest(key.public_key_raw())
            .iter()
            .take(4)
            .map(|byte| format!("{byte:02x}"))
            .collect();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("{NAME}{id}"));
        Ok((
            Authority::self_signed(params, &key, now, validity)?,
            key.serialize_pem(),
        ))
    }

    /// Returns this CA with a new lifetime. Its name and key stay, so old and new certificates accept each other.
    pub(super) fn renew(self, now: SystemTime, validity: Duration) -> Result<Authority, Error> {
        let name = self.params.distinguished_name.get(&DnType::CommonName);
        let is_ours = matches!(name, Some(DnValue::Utf8String(name)) if name.starts_with(NAME));
        if !is_ours || blocks(&self.pem).count() != 1 {
            return Err(Error::ForeignAuthority);
        }
        Authority::self_signed(self.params, &self.key, now, validity)
    }

    fn self_signed(
        mut params: CertificateParams,
        key: &KeyPair,
        now: SystemTime,
        validity: Duration,
    ) -> Result<Authority, Error> {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // The default serial number is derived from the key, so a renewal would repeat it.
        params.serial_number = Some(number_at(now));
        set_lifetime(&mut params, now, now + validity);
        Authority::load(&params.self_signed(key)?.pem(), &key.serialize_pem())
    }

    /// Reads a CA, which another tool may have created.
    pub(super) fn load(pem: &str, key: &str) -> Result<Authority, Error> {
        let key = KeyPair::from_pem(key).map_err(Error::Key)?;
        let blocks: Vec<Pem> = blocks(pem).collect();
        let own = (blocks.iter().filter_map(|block| block.parse_x509().ok()))
            .filter(|found| {
                found.public_key().subject_public_key.data.as_ref() == key.public_key_raw()
            })
            .max_by_key(|found| found.validity().not_after.timestamp())
            .ok_or(Error::Mismatch)?;
        if !own.is_ca() {
            return Err(Error::NotAuthority);
        }
        let mut params = CertificateParams::default();
        params.distinguished_name = name_of(&own).ok_or(Error::UnsupportedName)?;
        for extension in own.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            }
        }
        let expires = end_of(&own);
        // The text is copied for every client, so anything else in the file, such as a key, must stay behind.
        let pem = pem.split_inclusive("-----END CERTIFICATE-----");
        let pem = pem.filter_map(|part| {
            Some(format!(
                "{}\n",
                &part[part.rfind("-----BEGIN CERTIFICATE-----")?..]
            ))
        });
        Ok(Authority {
            pem: pem.collect(),
            raw_name: own.subject().as_raw().to_vec(),
            params,
            key,
            expires,
        })
    }

    /// Creates a key and its certificate, which doesn't outlive the CA.
    pub(super) fn issue(
        &self,
        subject: &Subject,
        now: SystemTime,
        validity: Duration,
    ) -> Result<Issued, Error> {
        if self.expires <= now {
            return Err(Error::Expired);
        }
        let mut params = subject.params()?;
        let expires = self.expires.min(now + validity);
        set_lifetime(&mut params, now, expires);
        let key = KeyPair::generate()?;
        let serial = Serial::of(&key);
        params.serial_number = Some(serial.number());
        let certificate = params
            .signed_by(&key, &Issuer::from_params(&self.params, &self.key))?
            .pem();
        // Verifiers compare the bytes of names, and not every name can be encoded again in the same way.
        self.subject_of(&certificate)
            .map_err(|_| Error::UnsupportedName)?;
        Ok(Issued {
            certificate,
            key: key.serialize_pem(),
            serial,
            expires,
        })
    }

    /// Returns a signed revocation list that adds `serials` to the entries of `earlier`.
    pub(super) fn revoke(
        &self,
        earlier: Option<&str>,
        serials: &[Serial],
        now: SystemTime,
    ) -> Result<String, Error> {
        if self.expires <= now {
            return Err(Error::Expired);
        }
        let date = |time| date_time_ymd(1970, 1, 1) + since_epoch(time);
        let entry = |serial_number, revocation_time| RevokedCertParams {
            serial_number,
            revocation_time,
            reason_code: None,
            invalidity_date: None,
        };
        let mut revoked_certs = Vec::new();
        if let Some(earlier) = earlier {
            let (_, block) =
                parse_x509_pem(earlier.as_bytes()).map_err(|_| Error::NotRevocationList)?;
            let (_, list) = CertificateRevocationList::from_der(&block.contents)
                .map_err(|_| Error::NotRevocationList)?;
            for old in list.iter_revoked_certificates() {
                revoked_certs.push(entry(
                    serial_number(old.raw_serial()),
                    old.revocation_date.to_datetime(),
                ));
            }
        }
        for number in serials.iter().map(|serial| serial.number()) {
            if revoked_certs.iter().all(|old| old.serial_number != number) {
                revoked_certs.push(entry(number, date(now)));
            }
        }
        let list = CertificateRevocationListParams {
            this_update: date(now - BACKDATED),
            next_update: date(self.expires),
            crl_number: number_at(now),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: self.params.key_identifier_method.clone(),
        };
        Ok(list
            .signed_by(&Issuer::from_params(&self.params, &self.key))?
            .pem()?)
    }

    /// Returns the subject of a certificate that names this CA as its issuer.
    pub(super) fn subject_of(&self, pem: &str) -> Result<Subject, Error> {
        let block = blocks(pem).next().ok_or(Error::NotCertificate)?;
        let certificate = block.parse_x509().map_err(|_| Error::NotCertificate)?;
        if certificate.issuer().as_raw() != self.raw_name {
            return Err(Error::OtherAuthority);
        }
        Subject::of(&certificate).ok_or(Error::ForeignCertificate)
    }
}

pub(super) fn end_of(certificate: &X509Certificate<'_>) -> SystemTime {
    UNIX_EPOCH
        + Duration::from_secs(
            certificate
                .validity()
                .not_after
                .timestamp()
                .try_into()
                .unwrap_or(0),
        )
}

pub(super) fn blocks(pem: &str) -> impl Iterator<Item = Pem> {
    Pem::iter_from_buffer(pem.as_bytes())
        .map_while(Result::ok)
        .filter(|block| block.label == "CERTIFICATE")
}

fn name_of(certificate: &X509Certificate<'_>) -> Option<DistinguishedName> {
    let mut name = DistinguishedName::new();
    for attribute in certificate.subject().iter_attributes() {
        let text = attribute.as_str().ok()?;
        let value = match attribute.attr_value().header.tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            _ => DnValue::Utf8String(text.to_owned()),
        };
        name.push(
            DnType::from_oid(&attribute.attr_type().iter()?.collect::<Vec<_>>()),
            value,
        );
    }
    Some(name)
}

fn set_lifetime(params: &mut CertificateParams, now: SystemTime, expires: SystemTime) {
    params.not_before = date_time_ymd(1970, 1, 1) + since_epoch(now).saturating_sub(BACKDATED);
    params.not_after = date_time_ymd(1970, 1, 1) + since_epoch(expires);
}

/// Returns a number that grows with the time.
fn number_at(now: SystemTime) -> SerialNumber {
    u64::try_from(since_epoch(now).as_micros())
        .unwrap_or(u64::MAX)
        .into()
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}
