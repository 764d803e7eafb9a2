//! Generates self-signed certificates, for `--auto-tls` and `--peer-auto-tls`.

use std::fs;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rcgen::{
    CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use stentor_conventions::durable;
use tracing::info;

use super::error::TlsError;
use super::expiry::expiry;
use super::material::{Pair, TlsFile};
use crate::tls_config::FilePair;

/// Length of a year in the validity of a certificate, as in etcd.
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
/// Time before its creation at which a certificate becomes valid, since clocks may differ.
const BACKDATED: Duration = Duration::from_secs(3600);

/// Serializes generation, so that the certificate and key of two concurrent runs can't be mixed.
static GENERATION_LOCK: Mutex<()> = Mutex::new(());

/// Returns the paths in the directory. etcd uses the same file names.
pub(super) fn files(directory: &Path) -> FilePair {
    FilePair {
        certificate: directory.join("cert.pem"),
        key: directory.join("key.pem"),
    }
}

/// Returns the certificate in the directory. Generates a new one if it is missing, expired or damaged.
pub(super) fn read(
    directory: &Path,
    hosts: &[String],
    years: u64,
    now: SystemTime,
) -> Result<Pair, TlsError> {
    let _guard = GENERATION_LOCK.lock();

    let files = files(directory);
    match Pair::read(&files) {
        Ok(pair) if is_valid(&pair, now) => return Ok(pair),
        Ok(_) => {
            info!(path = %files.certificate.display(), "replacing an expired or damaged certificate")
        }
        Err(TlsError::Read { cause, .. }) if cause.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }

    let pair = generate_pair(files, hosts, years, now).map_err(TlsError::settings)?;
    save(directory, &pair).map_err(|cause| TlsError::Save {
        path: directory.to_path_buf(),
        cause,
    })?;
    info!(path = %pair.certificate.path.display(), years, "generated a self-signed certificate");
    Ok(pair)
}

/// Returns whether the certificate and the key are valid now.
fn is_valid(pair: &Pair, now: SystemTime) -> bool {
    pair.certified()
        .is_ok_and(|certified| certified.cert.first().and_then(expiry) > Some(now))
}

fn generate_pair(
    files: FilePair,
    hosts: &[String],
    years: u64,
    now: SystemTime,
) -> Result<Pair, rcgen::Error> {
    let mut params = CertificateParams::new(hosts.to_vec())?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "stentor");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];

    let epoch = date_time_ymd(1970, 1, 1);
    let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let validity = YEAR.saturating_mul(u32::try_from(years).unwrap_or(u32::MAX));
    params.not_before = epoch + since_epoch.saturating_sub(BACKDATED);
    params.not_after = epoch + since_epoch + validity;

    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?;
    Ok(Pair {
        certificate: TlsFile {
            path: files.certificate,
            bytes: certificate.pem().into(),
        },
        key: TlsFile {
            path: files.key,
            bytes: key.serialize_pem().into(),
        },
    })
}

fn save(directory: &Path, pair: &Pair) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(directory)?;

    // If this is interrupted, the key doesn't match the certificate, and the next start generates both again.
    durable::replace(&pair.key.path, &pair.key.bytes, 0o600)?;
    durable::replace(&pair.certificate.path, &pair.certificate.bytes, 0o644)
}
