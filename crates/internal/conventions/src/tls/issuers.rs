//! Checks that the authorities of a path were entitled to sign it, as Go and therefore etcd do.
//!
//! webpki takes only the name, the key and the name constraints from a trusted certificate. By itself, it accepts an
//! expired CA, and lets the owner of a directly trusted certificate issue one for any user.

use std::sync::Arc;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, OtherError};
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Version};

use super::Side;

#[derive(Debug, thiserror::Error)]
#[error("its issuer {name:?} {flaw}")]
struct UnfitIssuer {
    name: String,
    flaw: &'static str,
}

/// Checks the authorities of a path, from the certificate's issuer up to the root.
///
/// # Errors
/// Names the first authority that was not entitled to sign, and says why.
pub fn check_issuers(
    issuers: &[&CertificateDer<'_>],
    side: Side,
    now: UnixTime,
) -> Result<(), CertificateError> {
    for (intermediates_below, issuer) in (0..).zip(issuers) {
        check_issuer(issuer, intermediates_below, side, now)?;
    }
    Ok(())
}

/// Checks that a CA may sign a chain in which `intermediates_below` lie between it and the leaf certificate.
fn check_issuer(
    issuer: &CertificateDer<'_>,
    intermediates_below: u32,
    side: Side,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let (_, issuer) =
        X509Certificate::from_der(issuer).map_err(|_| CertificateError::BadEncoding)?;
    let constraints = issuer
        .basic_constraints()
        .map_err(|_| CertificateError::BadEncoding)?
        .map(|extension| extension.value);

    let is_ca = match constraints {
        Some(constraints) => constraints.ca,
        // Certificates before version 3 have no extensions.
        None => issuer.version() != X509Version::V3,
    };
    let may_sign = match issuer.key_usage() {
        Ok(Some(usage)) => usage.value.key_cert_sign(),
        Ok(None) => true,
        Err(_) => false,
    };
    let max_intermediates = constraints.and_then(|constraints| constraints.path_len_constraint);
    let has_unknown_critical_extension = issuer
        .extensions()
        .iter()
        .any(|extension| extension.critical && extension.parsed_extension().unsupported());

    let now = now.as_secs().cast_signed();
    let flaw = if now > issuer.validity().not_after.timestamp() {
        "has expired"
    } else if now < issuer.validity().not_before.timestamp() {
        "is not valid yet: check the clocks"
    } else if !is_ca || !may_sign {
        "may not sign certificates"
    } else if max_intermediates.is_some_and(|max| intermediates_below > max) {
        "allows fewer intermediate CAs"
    } else if !has_key_usage_for(&issuer, side) {
        "has the wrong extended key usage"
    } else if has_unknown_critical_extension {
        "has an unknown critical extension"
    } else {
        return Ok(());
    };

    let name = issuer.subject().to_string();
    let unfit = UnfitIssuer { name, flaw };
    Err(CertificateError::Other(OtherError(Arc::new(unfit))))
}

fn has_key_usage_for(certificate: &X509Certificate<'_>, side: Side) -> bool {
    let Ok(usage) = certificate.extended_key_usage() else {
        return false;
    };
    usage.is_none_or(|usage| match side {
        Side::Client => usage.value.any || usage.value.client_auth,
        Side::Server => usage.value.any || usage.value.server_auth,
    })
}
