//! Looks at the files of a server without making a connection. Writes nothing.

use std::net::IpAddr;
use std::path::Path;

use jiff::Timestamp;
use rustls::pki_types::UnixTime;

use super::accepting::{client_verifier, server_config};
use super::addresses::CertificateNames;
use super::error::TlsError;
use super::expiry::WARNING_TIME;
use super::material::{File, Material};
use super::{describe, rules};
use crate::tls_config::{OwnCertificate, TlsConfig};

/// Returns the host names for which the first certificate in a file is valid, and then its addresses.
///
/// # Errors
/// Fails if the file can't be read, or contains no valid certificate.
pub fn certified_hosts(file: &Path) -> Result<Vec<String>, TlsError> {
    let file = File::read(file)?;
    let chain = file.certificates()?;
    let parsed =
        rules::parse(&chain[0]).map_err(|why| file.unusable(describe::certificate(&why)))?;
    let CertificateNames { addresses, names } = CertificateNames::of(&parsed);
    Ok(names
        .into_iter()
        .chain(addresses.iter().map(IpAddr::to_string))
        .collect())
}

/// Checks that the files can be loaded, and that this server's certificates are valid now. Adds a warning for those
/// that expire soon. A generated certificate is skipped, since the server renews it.
///
/// # Errors
/// Returns the first problem.
pub fn check_files(config: &TlsConfig, warnings: &mut Vec<String>) -> Result<(), TlsError> {
    let OwnCertificate::Files(own) = &config.certificate else {
        config.crl.as_deref().map(File::read).transpose()?;
        return config
            .trusted_ca
            .iter()
            .try_for_each(|file| File::read(file)?.certificates().map(drop));
    };
    server_config(config, &Material::read(config)?)?;
    let now = Timestamp::now().as_second();
    for pair in [own].into_iter().chain(&config.as_client) {
        let file = File::read(&pair.certificate)?;
        let chain = file.certificates()?;
        let Ok(parsed) = rules::parse(&chain[0]) else {
            continue;
        };
        let from = parsed.validity().not_before.timestamp();
        let until = parsed.validity().not_after.timestamp();
        let date = |seconds| {
            Timestamp::from_second(seconds)
                .map(|time| time.to_string())
                .unwrap_or_default()
        };
        if now < from {
            return Err(file.unusable(format!("it is not valid before {}", date(from))));
        } else if until < now {
            return Err(file.unusable(format!("it expired at {}", date(until))));
        } else if until.abs_diff(now) < WARNING_TIME.as_secs() {
            warnings.push(format!(
                "{} expires at {}: replace it",
                file.path.display(),
                date(until)
            ));
        }
    }
    Ok(())
}

/// Checks that a member with the same settings would accept connections from this one.
///
/// # Errors
/// Returns the reason why it would not.
pub fn check_as_member(config: &TlsConfig) -> Result<(), TlsError> {
    let OwnCertificate::Files(_) = &config.certificate else {
        return Ok(());
    };
    let material = Material::read(config)?;
    let Some(verifier) = client_verifier(config, &material)? else {
        return Ok(());
    };
    let shown = material.as_client();
    let chain = shown.certified()?.cert;
    let why = match verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()) {
        Ok(_) => return Ok(()),
        Err(rustls::Error::InvalidCertificate(why)) => describe::certificate(&why),
        Err(why) => why.to_string(),
    };
    Err(shown.certificate.unusable(format!(
        "members with these settings would refuse it, because {why}"
    )))
}
