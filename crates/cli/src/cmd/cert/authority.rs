//! Signs certificates. The time is an argument, and files are passed as their contents.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, DnValue, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams,
    SerialNumber, date_time_ymd,
};
use sha2::{Digest as _, Sha256};
use stentor_conventions::pem;
use stentor_conventions::tls::files::{self, FileError};
use x509_parser::der_parser::asn1_rs::Tag;
use x509_parser::prelude::{
    CertificateRevocationList, FromDer as _, ParsedExtension, X509Certificate,
};

use super::subject::Subject;
use super::{CA_CERTIFICATE, CA_KEY, CA_REVOKED};
use crate::failure::CliFailure;

/// How far the start of a certificate's validity is backdated, since clocks may differ.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(3_600);

/// Prefix of the common name of every CA created by this command.
const CA_NAME_PREFIX: &str = "Stentor CA ";

/// Reason why a certificate can't be signed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{0} can't be used: {1}")]
    File(&'static str, #[source] FileError),
    #[error("ca.key has a key of an unsupported kind ({0})")]
    Key(#[source] rcgen::Error),
    #[error("ca.crt has no certificate for the key in ca.key")]
    Mismatch,
    #[error("ca.crt is not the certificate of a CA")]
    NotAuthority,
    #[error("the name in ca.crt has an unsupported form: use the tool that has created this CA")]
    UnsupportedName,
    #[error("the CA has expired: extend it with `cert renew --ca`")]
    Expired,
    #[error("it is not a valid certificate")]
    NotCertificate,
    #[error("it belongs to another CA")]
    OtherAuthority,
    #[error("it was not created by `stentorctl cert`")]
    ForeignCertificate,
    #[error("only a ca.crt that `cert ca` created can be renewed")]
    ForeignAuthority,
    #[error("ca.crl is not a valid list of revoked certificates")]
    NotRevocationList,
    #[error("can't create a certificate: {0}")]
    Signing(#[from] rcgen::Error),
}

impl From<Error> for CliFailure {
    fn from(error: Error) -> CliFailure {
        CliFailure::error(error)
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
    /// Derives the serial number from a freshly generated key, which makes it unique.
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

        // Verifiers look up a CA by name, so make the name unique with a hash of the key.
        let id: String = Sha256::digest(key.public_key_raw())
            .iter()
            .take(4)
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("{CA_NAME_PREFIX}{id}"));

        let authority = Authority::self_signed(params, &key, now, validity)?;
        Ok((authority, key.serialize_pem()))
    }

    /// Returns this CA with a new lifetime. The name and key are unchanged, so certificates issued before and after the
    /// renewal remain compatible.
    pub(super) fn renew(self, now: SystemTime, validity: Duration) -> Result<Authority, Error> {
        let name = self.params.distinguished_name.get(&DnType::CommonName);
        let is_ours =
            matches!(name, Some(DnValue::Utf8String(name)) if name.starts_with(CA_NAME_PREFIX));
        if !is_ours || !pem::blocks(self.pem.as_bytes()).is_ok_and(|blocks| blocks.len() == 1) {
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
        params.serial_number = Some(serial_number_from_time(now));
        set_lifetime(&mut params, now, now + validity);

        Authority::load(params.self_signed(key)?.der(), key.serialized_der())
    }

    /// Loads a CA, possibly one created by another tool. Of several certificates for `key`, uses the one that expires
    /// last.
    pub(super) fn load(certificates: &[u8], key: &[u8]) -> Result<Authority, Error> {
        let key = files::private_key(key).map_err(|cause| Error::File(CA_KEY, cause))?;
        let key = KeyPair::try_from(&key).map_err(Error::Key)?;
        let certificates = files::certificates(certificates)
            .map_err(|cause| Error::File(CA_CERTIFICATE, cause))?;
        let ca_certificate = certificates
            .iter()
            .filter_map(|der| parse(der))
            .filter(|certificate| {
                certificate.public_key().subject_public_key.data.as_ref() == key.public_key_raw()
            })
            .max_by_key(|certificate| certificate.validity().not_after.timestamp())
            .ok_or(Error::Mismatch)?;
        if !ca_certificate.is_ca() {
            return Err(Error::NotAuthority);
        }

        let mut params = CertificateParams::default();
        params.distinguished_name =
            subject_name_of(&ca_certificate).ok_or(Error::UnsupportedName)?;
        for extension in ca_certificate.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            }
        }

        Ok(Authority {
            // This text is handed to every client, so it must have nothing else from the file, such as a private key.
            pem: certificates.iter().map(|der| to_pem(der)).collect(),
            raw_name: ca_certificate.subject().as_raw().to_vec(),
            params,
            key,
            expires: expiry_of(&ca_certificate),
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

        // Check that the issuer's name matches the CA's byte for byte, as verifiers require. Not every name survives
        // being decoded and encoded again.
        self.subject_of(certificate.as_bytes())
            .map_err(|_| Error::UnsupportedName)?;

        Ok(Issued {
            certificate,
            key: key.serialize_pem(),
            serial,
            expires,
        })
    }

    /// Returns a signed revocation list that adds `serials` to the entries of `existing_list`.
    pub(super) fn revoke(
        &self,
        existing_list: Option<&[u8]>,
        serials: &[Serial],
        now: SystemTime,
    ) -> Result<String, Error> {
        if self.expires <= now {
            return Err(Error::Expired);
        }

        let mut revoked_certs = match existing_list {
            Some(existing_list) => read_revocation_list(existing_list)?,
            None => Vec::new(),
        };

        let epoch = date_time_ymd(1970, 1, 1);
        for number in serials.iter().map(|serial| serial.number()) {
            if revoked_certs.iter().all(|old| old.serial_number != number) {
                revoked_certs.push(RevokedCertParams {
                    serial_number: number,
                    revocation_time: epoch + since_epoch(now),
                    reason_code: None,
                    invalidity_date: None,
                });
            }
        }

        let list = CertificateRevocationListParams {
            this_update: epoch + since_epoch(now - CLOCK_SKEW_ALLOWANCE),
            next_update: epoch + since_epoch(self.expires),
            crl_number: serial_number_from_time(now),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: self.params.key_identifier_method.clone(),
        };
        let issuer = Issuer::from_params(&self.params, &self.key);
        Ok(list.signed_by(&issuer)?.pem()?)
    }

    /// Returns the subject of a certificate that names this CA as its issuer.
    pub(super) fn subject_of(&self, file: &[u8]) -> Result<Subject, Error> {
        let chain = files::certificates(file).map_err(|cause| Error::File("it", cause))?;
        let certificate = chain
            .first()
            .and_then(|der| parse(der))
            .ok_or(Error::NotCertificate)?;
        if certificate.issuer().as_raw() != self.raw_name {
            return Err(Error::OtherAuthority);
        }

        Subject::of(&certificate).ok_or(Error::ForeignCertificate)
    }
}

/// Returns the entries of all revocation lists in a file.
fn read_revocation_list(file: &[u8]) -> Result<Vec<RevokedCertParams>, Error> {
    let mut entries = Vec::new();
    for der in files::revocation_lists(file).map_err(|cause| Error::File(CA_REVOKED, cause))? {
        let Ok(([], list)) = CertificateRevocationList::from_der(&der) else {
            return Err(Error::NotRevocationList);
        };
        entries.extend(
            list.iter_revoked_certificates()
                .map(|entry| RevokedCertParams {
                    serial_number: serial_number(entry.raw_serial()),
                    revocation_time: entry.revocation_date.to_datetime(),
                    reason_code: None,
                    invalidity_date: None,
                }),
        );
    }
    Ok(entries)
}

/// Encodes a certificate in PEM format.
fn to_pem(certificate: &[u8]) -> String {
    // These many bytes make the usual line of 64 characters.
    const BYTES_PER_LINE: usize = 48;

    let lines: Vec<_> = certificate
        .chunks(BYTES_PER_LINE)
        .map(|line| BASE64_STANDARD.encode(line))
        .collect();
    let body = lines.join("\n");
    format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n")
}

/// Parses a certificate in DER.
pub(super) fn parse(certificate: &[u8]) -> Option<X509Certificate<'_>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some(parsed)
}

/// Returns when a certificate expires.
pub(super) fn expiry_of(certificate: &X509Certificate<'_>) -> SystemTime {
    let unix_seconds = certificate.validity().not_after.timestamp();
    UNIX_EPOCH + Duration::from_secs(unix_seconds.try_into().unwrap_or(0))
}

/// Converts a certificate's subject to rcgen's type, preserving the string encodings where possible.
fn subject_name_of(certificate: &X509Certificate<'_>) -> Option<DistinguishedName> {
    let mut name = DistinguishedName::new();
    for attribute in certificate.subject().iter_attributes() {
        let text = attribute.as_str().ok()?;
        let value = match attribute.attr_value().header.tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            _ => DnValue::Utf8String(text.to_owned()),
        };

        let oid: Vec<_> = attribute.attr_type().iter()?.collect();
        name.push(DnType::from_oid(&oid), value);
    }
    Some(name)
}

fn set_lifetime(params: &mut CertificateParams, now: SystemTime, expires: SystemTime) {
    params.not_before =
        date_time_ymd(1970, 1, 1) + since_epoch(now).saturating_sub(CLOCK_SKEW_ALLOWANCE);
    params.not_after = date_time_ymd(1970, 1, 1) + since_epoch(expires);
}

/// Returns the microseconds since 1970 as a serial number, so that later numbers are higher.
fn serial_number_from_time(now: SystemTime) -> SerialNumber {
    u64::try_from(since_epoch(now).as_micros())
        .unwrap_or(u64::MAX)
        .into()
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}
