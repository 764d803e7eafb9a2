//! Checks that the authorities of a chain were entitled to sign it, as Go and therefore etcd do.
//!
//! webpki takes only the name, the key and the name constraints from a trusted certificate. By itself, it accepts an
//! expired CA, and lets the owner of a directly trusted certificate issue one for any user.

use std::cell::Cell;

use rustls::CertificateError;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use stentor_conventions::tls::Trust;
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::prelude::{X509Certificate, X509Version};

use super::rules::{Violation, parse};

/// The side of a connection that has presented a certificate.
#[derive(Clone, Copy, Debug)]
pub(super) enum Side {
    Client,
    Server,
}

/// The authorities for one side.
#[derive(Debug)]
pub(super) struct Authorities {
    pub(super) trust: Trust,
    pub(super) side: Side,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Authorities {
    /// Checks the chain of a certificate that rustls has accepted. rustls doesn't reveal which chain it found, so this
    /// builds the chain again.
    pub(super) fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        if self.trust.certificates.contains(certificate) {
            return if self.has_key_usage_for_side(&parse(certificate)?) {
                Ok(())
            } else {
                Err(CertificateError::InvalidPurpose)
            };
        }

        let usage = match self.side {
            Side::Client => KeyUsage::client_auth(),
            Side::Server => KeyUsage::server_auth(),
        };
        let parsed =
            EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;

        // webpki's callback can return only errors of webpki, so the real reason is kept here.
        let refusal = Cell::new(CertificateError::UnknownIssuer);
        let found = parsed.verify_for_usage(
            self.algorithms.all,
            &self.trust.roots.roots,
            intermediates,
            now,
            usage,
            None,
            Some(&|path| {
                self.check_path(path, now).map_err(|reason| {
                    refusal.set(reason);
                    webpki::Error::UnknownIssuer
                })
            }),
        );
        found.map(drop).map_err(|_| refusal.into_inner())
    }

    fn check_path(&self, path: &VerifiedPath<'_>, now: UnixTime) -> Result<(), CertificateError> {
        let mut intermediates_below = 0;
        for intermediate in path.intermediate_certificates() {
            self.check_issuer(&intermediate.der(), intermediates_below, now)?;
            intermediates_below += 1;
        }

        // A renewed CA has the same trust anchor as its predecessor, so several roots may match. One valid root is
        // enough.
        let mut refusal = CertificateError::UnknownIssuer;
        for (anchor, root) in self.trust.roots.roots.iter().zip(&self.trust.certificates) {
            if anchor == path.anchor() {
                match self.check_issuer(root, intermediates_below, now) {
                    Ok(()) => return Ok(()),
                    Err(reason) => refusal = reason,
                }
            }
        }
        Err(refusal)
    }

    /// Checks that a CA may sign a chain in which `intermediates_below` lie between it and the leaf certificate.
    fn check_issuer(
        &self,
        issuer: &CertificateDer<'_>,
        intermediates_below: u32,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let issuer = parse(issuer)?;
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
        } else if !self.has_key_usage_for_side(&issuer) {
            "has the wrong extended key usage"
        } else if has_unknown_critical_extension {
            "has an unknown critical extension"
        } else {
            return Ok(());
        };

        let name = issuer.subject().to_string();
        Err(Violation::Issuer { name, flaw }.into())
    }

    fn has_key_usage_for_side(&self, certificate: &X509Certificate<'_>) -> bool {
        let Ok(usage) = certificate.extended_key_usage() else {
            return false;
        };
        usage.is_none_or(|usage| match self.side {
            Side::Client => usage.value.any || usage.value.client_auth,
            Side::Server => usage.value.any || usage.value.server_auth,
        })
    }
}
