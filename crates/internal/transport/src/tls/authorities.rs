//! Checks that the authorities of a chain were entitled to sign it, as Go and therefore etcd do.
//!
//! webpki takes only the name, the key and the name constraints from a trusted certificate. By itself, it accepts an
//! expired CA, and lets the owner of a directly trusted certificate issue one for any user.

use std::cell::Cell;

use rustls::CertificateError;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use stentor_proto::tls::Trust;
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
    /// Checks a certificate that rustls has accepted. It doesn't tell by which chain, so this searches again.
    pub(super) fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        if self.trust.certificates.contains(certificate) {
            return if self.suits_side(&parse(certificate)?) {
                Ok(())
            } else {
                Err(CertificateError::InvalidPurpose)
            };
        }
        let refusal = Cell::new(CertificateError::UnknownIssuer);
        let check_path = |path: &VerifiedPath<'_>| {
            self.check_path(path, now).map_err(|why| {
                refusal.set(why);
                webpki::Error::UnknownIssuer
            })
        };
        let usage = match self.side {
            Side::Client => KeyUsage::client_auth(),
            Side::Server => KeyUsage::server_auth(),
        };
        let parsed =
            EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let roots = &self.trust.roots.roots;
        let found = parsed.verify_for_usage(
            self.algorithms.all,
            roots,
            intermediates,
            now,
            usage,
            None,
            Some(&check_path),
        );
        found.map(drop).map_err(|_| refusal.into_inner())
    }

    fn check_path(&self, path: &VerifiedPath<'_>, now: UnixTime) -> Result<(), CertificateError> {
        let mut below = 0;
        for intermediate in path.intermediate_certificates() {
            self.check_issuer(&intermediate.der(), below, now)?;
            below += 1;
        }
        // A renewed CA has the same anchor as its predecessor.
        let roots = self.trust.roots.roots.iter().zip(&self.trust.certificates);
        let roots = roots.filter(|(anchor, _)| *anchor == path.anchor());
        roots
            .map(|(_, root)| self.check_issuer(root, below, now))
            .fold(Err(CertificateError::UnknownIssuer), Result::or)
    }

    /// Checks an authority that has this number of others `below` it in a chain.
    fn check_issuer(
        &self,
        issuer: &CertificateDer<'_>,
        below: u32,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let issuer = parse(issuer)?;
        let constraints = issuer
            .basic_constraints()
            .map_err(|_| CertificateError::BadEncoding)?
            .map(|it| it.value);
        let is_ca = constraints.map_or(issuer.version() != X509Version::V3, |it| it.ca);
        let may_sign = issuer
            .key_usage()
            .is_ok_and(|usage| usage.is_none_or(|it| it.value.key_cert_sign()));
        let now = now.as_secs().cast_signed();
        let flaw = if now > issuer.validity().not_after.timestamp() {
            "has expired"
        } else if now < issuer.validity().not_before.timestamp() {
            "is not valid yet: check the clocks"
        } else if !is_ca || !may_sign {
            "may not sign certificates"
        } else if constraints
            .and_then(|it| it.path_len_constraint)
            .is_some_and(|limit| below > limit)
        {
            "allows fewer intermediate CAs"
        } else if !self.suits_side(&issuer) {
            "has the wrong extended key usage"
        } else if issuer
            .extensions()
            .iter()
            .any(|it| it.critical && it.parsed_extension().unsupported())
        {
            "has an unknown critical extension"
        } else {
            return Ok(());
        };
        Err(Violation::Issuer {
            name: issuer.subject().to_string(),
            flaw,
        }
        .into())
    }

    fn suits_side(&self, certificate: &X509Certificate<'_>) -> bool {
        let Ok(usage) = certificate.extended_key_usage() else {
            return false;
        };
        usage.is_none_or(|usage| match self.side {
            Side::Client => usage.value.any || usage.value.client_auth,
            Side::Server => usage.value.any || usage.value.server_auth,
        })
    }
}
