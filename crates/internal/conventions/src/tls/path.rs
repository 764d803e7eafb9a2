//! Lets webpki find and validate a path from a certificate to a trusted authority.
//!
//! webpki sees only the [views](super::view) of the certificates. Whenever it asks for the signature of a view to be
//! verified, the signature of the original is verified instead. A view follows from its original alone, so it is as
//! authentic as the original.

use std::cell::Cell;

use rustls::CertificateError;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, UnixTime,
};
use webpki::{
    EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage,
    RequiredEkuNotFoundContext, RevocationOptionsBuilder, VerifiedPath,
};

use super::Side;
use super::refusal::from_webpki;
use super::trust::Trust;
use super::view::{Role, View};

// The encoded identifiers of extended key usages.
/// 1.3.6.1.5.5.7.3.1
const SERVER_AUTH: KeyPurposeId<'static> = KeyPurposeId::new(&[0x2b, 6, 1, 5, 5, 7, 3, 1]);
/// 1.3.6.1.5.5.7.3.2
const CLIENT_AUTH: KeyPurposeId<'static> = KeyPurposeId::new(&[0x2b, 6, 1, 5, 5, 7, 3, 2]);
/// 2.5.29.37.0
const ANY_USAGE: KeyPurposeId<'static> = KeyPurposeId::new(&[0x55, 29, 37, 0]);

/// Decides about the authorities of a path, from the certificate's issuer up to the root.
pub(super) type IssuerCheck<'a> =
    &'a dyn Fn(&[&CertificateDer<'_>]) -> Result<(), CertificateError>;

/// The conditions that a path must meet.
pub(super) struct Search<'a> {
    pub(super) trust: &'a Trust,
    pub(super) algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
    pub(super) side: Side,
    pub(super) now: UnixTime,
    pub(super) check_issuers: IssuerCheck<'a>,
}

impl Search<'_> {
    /// Checks that some path leads from `certificate`, through any of the `intermediates`, to a trusted authority.
    pub(super) fn find_path(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), CertificateError> {
        let views = distinct_views(certificate, intermediates)?;
        let restated: Vec<_> = views.iter().map(|view| view.restated.clone()).collect();
        let (leaf, intermediates) = restated
            .split_first()
            .ok_or(CertificateError::BadEncoding)?;
        let leaf = EndEntityCert::try_from(leaf).map_err(from_webpki)?;

        let of_originals: Vec<_> = self
            .algorithms
            .iter()
            .map(|&algorithm| OfOriginal {
                algorithm,
                views: &views,
            })
            .collect();
        let algorithms: Vec<_> = of_originals
            .iter()
            .map(|algorithm| algorithm as &dyn SignatureVerificationAlgorithm)
            .collect();

        let lists: Vec<_> = self.trust.revocation_lists.iter().collect();
        // The builder fails only if there are no lists.
        let revocation = RevocationOptionsBuilder::new(&lists).ok();

        // The callback can return only errors of webpki, so the real reason is kept here.
        let refused_issuer = Cell::new(None);
        let check_path = |path: &VerifiedPath<'_>| {
            self.check_issuers_of(path, &views).map_err(|reason| {
                refused_issuer.set(Some(reason));
                webpki::Error::UnknownIssuer
            })
        };

        leaf.verify_for_usage(
            &algorithms,
            &self.trust.anchors,
            intermediates,
            self.now,
            Purpose(self.side),
            revocation.map(RevocationOptionsBuilder::build),
            Some(&check_path),
        )
        .map(drop)
        .map_err(|error| refused_issuer.take().unwrap_or_else(|| from_webpki(error)))
    }

    fn check_issuers_of(
        &self,
        path: &VerifiedPath<'_>,
        views: &[View<'_>],
    ) -> Result<(), CertificateError> {
        let mut issuers = Vec::new();
        for intermediate in path.intermediate_certificates() {
            let restated = intermediate.der();
            let view = views.iter().find(|view| view.restated == restated);
            issuers.push(view.ok_or(CertificateError::UnknownIssuer)?.original);
        }
        if let Some(root) = self.trust.certificate_of(path.anchor()) {
            issuers.push(root);
        }
        (self.check_issuers)(&issuers)
    }
}

/// Returns the views of the certificate and of its usable intermediates, in this order.
///
/// Different certificates can have the same view. Only the first of them is kept, so that a forged certificate can't
/// borrow the signature of a genuine one.
fn distinct_views<'a>(
    certificate: &'a CertificateDer<'a>,
    intermediates: &'a [CertificateDer<'a>],
) -> Result<Vec<View<'a>>, CertificateError> {
    let mut views = vec![View::of(certificate, Role::Leaf)?];
    for intermediate in intermediates {
        if let Ok(view) = View::of(intermediate, Role::Issuer)
            && !views
                .iter()
                .any(|earlier| earlier.restated_body == view.restated_body)
        {
            views.push(view);
        }
    }
    Ok(views)
}

/// An algorithm that verifies the signature of a view against the original.
#[derive(Debug)]
struct OfOriginal<'a> {
    algorithm: &'a dyn SignatureVerificationAlgorithm,
    views: &'a [View<'a>],
}

impl SignatureVerificationAlgorithm for OfOriginal<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let signed = match self.views.iter().find(|view| view.restated_body == message) {
            Some(view) => view.original_body.as_slice(),
            // Revocation lists have no views.
            None => message,
        };
        self.algorithm
            .verify_signature(public_key, signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// Accepts a certificate that is meant for this side, is meant for any purpose, or names no purposes.
struct Purpose(Side);

impl ExtendedKeyUsageValidator for Purpose {
    fn validate(&self, usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let (needed, required) = match self.0 {
            Side::Client => (CLIENT_AUTH, KeyUsage::client_auth()),
            Side::Server => (SERVER_AUTH, KeyUsage::server_auth()),
        };

        let usages = usages.collect::<Result<Vec<_>, _>>()?;
        if usages.is_empty() || usages.contains(&needed) || usages.contains(&ANY_USAGE) {
            return Ok(());
        }

        let present = usages.iter().map(KeyPurposeId::to_decoded_oid).collect();
        Err(webpki::Error::RequiredEkuNotFoundContext(
            RequiredEkuNotFoundContext { required, present },
        ))
    }
}
