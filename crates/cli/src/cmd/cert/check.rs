//! `cert check`: tells whether a server would accept the certificates of clients, with the server's own verifier.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use stentor_conventions::tls::{
    CertificatePolicy, Side, Trust, Verifier, check_issuers, describe, files,
};
use x509_parser::public_key::PublicKey;

use super::{authority, read};
use crate::failure::{CliFailure, Result};
use crate::print::show;

/// The sizes of RSA keys, in bits, with which a handshake can be signed.
const RSA_BITS: RangeInclusive<usize> = 2048..=8192;

/// The rules of a server that has no flags to restrict its clients.
#[derive(Debug)]
struct ServerPolicy;

impl CertificatePolicy for ServerPolicy {
    fn check_issuers(
        &self,
        issuers: &[&CertificateDer<'_>],
        side: Side,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        check_issuers(issuers, side, now)
    }
}

/// Prints a line for each file, and fails if any of them is refused.
pub(super) fn run(authorities: &Path, paths: &[PathBuf], now: SystemTime) -> Result<()> {
    let verifier = load_verifier(authorities)?;
    let now = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH).unwrap_or_default());

    let mut refused = 0;
    for path in paths {
        let verdict = check(&verifier, &read(path)?, now).unwrap_or_else(|reason| {
            refused += 1;
            format!("refused, because {reason}")
        });
        show(format!("{}: {verdict}\n", path.display()))?;
    }

    if refused > 0 {
        return Err(CliFailure::error(format!(
            "a server would refuse {refused} of {} certificates",
            paths.len()
        )));
    }
    Ok(())
}

fn load_verifier(path: &Path) -> Result<Verifier> {
    let unusable = |why| CliFailure::error(format!("{} can't be used: {why}", path.display()));
    let certificates =
        files::certificates(&read(path)?).map_err(|why| unusable(why.to_string()))?;
    let trust = Trust::new(certificates).map_err(|why| unusable(describe(&why)))?;

    let provider = rustls::crypto::aws_lc_rs::default_provider();
    Ok(Verifier::of_clients(trust, ServerPolicy, &provider))
}

/// Returns the verdict on an accepted chain, or the reason for refusing it.
fn check(verifier: &Verifier, file: &[u8], now: UnixTime) -> Result<String, String> {
    let invalid = || describe(&CertificateError::BadEncoding);
    let chain = files::certificates(file).map_err(|why| why.to_string())?;
    let (certificate, intermediates) = chain.split_first().ok_or_else(invalid)?;
    verifier
        .check(certificate, intermediates, None, now)
        .map_err(|why| describe(&why))?;

    // A server finds out about the key only when it verifies the handshake's signature.
    let parsed = authority::parse(certificate).ok_or_else(invalid)?;
    if let Ok(PublicKey::RSA(key)) = parsed.public_key().parsed()
        && !RSA_BITS.contains(&bit_length(key.modulus))
    {
        return Err(format!(
            "its RSA key has {} bits, but needs {} to {}",
            bit_length(key.modulus),
            RSA_BITS.start(),
            RSA_BITS.end()
        ));
    }

    Ok(if parsed.is_ca() {
        "accepted, but it is marked as a CA, so its owner may be able to issue certificates for any user".to_owned()
    } else {
        "accepted".to_owned()
    })
}

/// Returns the number of bits in a big-endian number, without leading zeros.
fn bit_length(number: &[u8]) -> usize {
    match number {
        [] => 0,
        [0, rest @ ..] => bit_length(rest),
        [first, rest @ ..] => rest.len() * 8 + first.ilog2() as usize + 1,
    }
}
