//! Generates self-signed certificates, for `--auto-tls` and `--peer-auto-tls`.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, date_time_ymd};
use rustls::crypto::aws_lc_rs;
use stentor_proto::durable;
use tracing::info;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::error::TlsError;
use super::material::Pair;
use crate::tls_config::FilePair;

/// Length of a year in the validity of a certificate, as in etcd.
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
/// Time before its creation at which a certificate becomes valid, since clocks may differ.
const BACKDATED: Duration = Duration::from_secs(3600);

/// Serializes generation, so that the certificate and key of two concurrent runs can't be mixed.
static MAKING: Mutex<()> = Mutex::new(());

/// Returns the paths in the directory. etcd uses the same file names.
pub(super) fn files(directory: &Path) -> FilePair {
    FilePair { certificate: directory.join("cert.pem"), key: directory.join("key.pem") }
}

/// Returns the certificate in the directory. Generates a new one if it is missing, expired or damaged.
pub(super) fn read(directory: &Path, hosts: &[String], years: u64, now: SystemTime) -> Result<Pair, TlsError> {
    let _alone = MAKING.lock().unwrap_or_else(PoisonError::into_inner);
    let files = files(directory);
    match Pair::read(&files) {
        Ok(pair) if holds(&pair, &files, now) => return Ok(pair),
        Ok(_) => info!(path = %files.certificate.display(), "replacing an expired or damaged certificate"),
        Err(TlsError::Read { cause, .. }) if cause.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let pair = make(hosts, years, now).map_err(TlsError::settings)?;
    keep(directory, &files, &pair).map_err(|cause| TlsError::Keep { path: directory.to_path_buf(), cause })?;
    info!(path = %files.certificate.display(), years, "generated a self-signed certificate");
    Ok(pair)
}

/// Returns whether the certificate and the key are valid now.
fn holds(pair: &Pair, files: &FilePair, now: SystemTime) -> bool {
    let Ok(certified) = pair.certified(files, &aws_lc_rs::default_provider()) else { return false };
    let Some(certificate) = certified.cert.first() else { return false };
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
    let now = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    u64::try_from(certificate.validity().not_after.timestamp()).is_ok_and(|end| now < end)
}

fn make(hosts: &[String], years: u64, now: SystemTime) -> Result<Pair, rcgen::Error> {
    let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut params = CertificateParams::new(hosts.to_vec())?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "stentor");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = date_time_ymd(1970, 1, 1) + since.saturating_sub(BACKDATED);
    let validity = YEAR.saturating_mul(u32::try_from(years).unwrap_or(u32::MAX));
    params.not_after = date_time_ymd(1970, 1, 1) + since + validity;
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?;
    Ok(Pair { certificate: certificate.pem().into_bytes(), key: key.serialize_pem().into_bytes() })
}

fn keep(directory: &Path, files: &FilePair, pair: &Pair) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(directory)?;
    // If this is interrupted, the key doesn't match the certificate, and the next start generates both again.
    durable::replace(&files.key, &pair.key, 0o600)?;
    durable::replace(&files.certificate, &pair.certificate, 0o644)
}
