//! Looks at the files of a server without making a connection. Writes nothing.

use std::net::IpAddr;
use std::path::Path;

use jiff::Timestamp;
use rustls::pki_types::UnixTime;
use stentor_conventions::tls::describe;

use super::accepting::{client_verifier, server_config};
use super::addresses::CertificateNames;
use super::error::TlsError;
use super::expiry::WARNING_TIME;
use super::material::{TlsFile, TlsMaterial};
use super::rules;
use crate::tls_config::{OwnCertificate, TlsConfig};

/// Returns the host names for which the first certificate in a file is valid, and then its addresses.
///
/// # Errors
/// Fails if the file can't be read, or contains no valid certificate.
pub fn certified_hosts(file: &Path) -> Result<Vec<String>, TlsError> {
    let file = TlsFile::read(file)?;
    let chain = file.certificates()?;
    let parsed = rules::parse(&chain[0]).map_err(|why| file.unusable(describe(&why)))?;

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
    let OwnCertificate::Files(own_files) = &config.certificate else {
        if let Some(file) = TlsMaterial::read_crl(config)? {
            file.crls()?;
        }
        if let Some(path) = &config.trusted_ca {
            TlsFile::read(path)?.certificates()?;
        }
        return Ok(());
    };

    server_config(config, &TlsMaterial::read(config)?)?;

    let now = Timestamp::now().as_second();
    for pair in [own_files].into_iter().chain(&config.as_client) {
        check_validity(&TlsFile::read(&pair.certificate)?, now, warnings)?;
    }
    Ok(())
}

/// Checks that the first certificate in a file is valid at `now`, in Unix seconds.
fn check_validity(file: &TlsFile, now: i64, warnings: &mut Vec<String>) -> Result<(), TlsError> {
    let chain = file.certificates()?;
    let Ok(parsed) = rules::parse(&chain[0]) else {
        return Ok(());
    };

    let from = parsed.validity().not_before.timestamp();
    if now < from {
        return Err(file.unusable(format!("it is not valid before {}", date(from))));
    }

    let until = parsed.validity().not_after.timestamp();
    if until < now {
        return Err(file.unusable(format!("it expired at {}", date(until))));
    }
    if until.abs_diff(now) < WARNING_TIME.as_secs() {
        let path = file.path.display();
        warnings.push(format!("{path} expires at {}: replace it", date(until)));
    }
    Ok(())
}

fn date(unix_seconds: i64) -> String {
    Timestamp::from_second(unix_seconds)
        .map(|time| time.to_string())
        .unwrap_or_default()
}

/// Checks that a member with the same settings would accept this member's certificate.
///
/// # Errors
/// Returns the reason why it would not.
pub fn check_as_member(config: &TlsConfig) -> Result<(), TlsError> {
    let OwnCertificate::Files(_) = &config.certificate else {
        return Ok(());
    };

    let material = TlsMaterial::read(config)?;
    let Some(verifier) = client_verifier(config, &material)? else {
        return Ok(());
    };

    let presented = material.as_client();
    let chain = presented.certified()?.cert;
    verifier
        .check(&chain[0], &chain[1..], None, UnixTime::now())
        .map_err(|why| {
            presented.certificate.unusable(format!(
                "members with these settings would refuse it, because {}",
                describe(&why)
            ))
        })
}
