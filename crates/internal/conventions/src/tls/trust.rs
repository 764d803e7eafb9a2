//! The authorities that one side of a connection trusts.

use std::sync::Arc;

use der::Tag;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, TrustAnchor};
use rustls::{CertRevocationListError, CertificateError, Error, OtherError};
use webpki::{CertRevocationList, OwnedCertRevocationList};

use super::elements::{join, split};
use super::names::restate_constraints;
use super::refusal::from_webpki;
use super::view::{Role, View};

/// The certificates that one side of a connection trusts.
#[derive(Debug, Default)]
pub struct Trust {
    /// The authorities, with their name constraints restated for webpki.
    pub(super) anchors: Vec<TrustAnchor<'static>>,
    /// The certificate of each anchor, if it came with one.
    pub(super) certificates: Vec<Option<CertificateDer<'static>>>,
    pub(super) revocation_lists: Vec<CertRevocationList<'static>>,
}

impl Trust {
    /// Trusts these certificates, and those that they have signed.
    ///
    /// # Errors
    /// Fails if a certificate is invalid.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Trust, CertificateError> {
        let mut trust = Trust::default();
        for certificate in certificates {
            trust.add(certificate)?;
        }
        Ok(trust)
    }

    /// Also trusts those of the certificates that are valid. The stores of systems may contain others.
    pub fn add_valid(&mut self, certificates: impl IntoIterator<Item = CertificateDer<'static>>) {
        for certificate in certificates {
            if let Err(error) = self.add(certificate) {
                tracing::debug!(%error, "an invalid certificate is not trusted");
            }
        }
    }

    fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), CertificateError> {
        let restated = View::of(&certificate, Role::Issuer)?.restated;
        let anchor = webpki::anchor_from_trusted_cert(&restated).map_err(from_webpki)?;

        self.anchors.push(anchor.to_owned());
        self.certificates.push(Some(certificate));
        Ok(())
    }

    /// Also trusts an authority that comes without its certificate.
    ///
    /// # Errors
    /// Fails if its name constraints are invalid.
    pub fn add_anchor(&mut self, mut anchor: TrustAnchor<'static>) -> Result<(), CertificateError> {
        if let Some(constraints) = &mut anchor.name_constraints {
            let restated = split(constraints)
                .and_then(restate_constraints)
                .and_then(|lists| join(Tag::Sequence, &lists))
                .map_err(|_| CertificateError::BadEncoding)?;
            *constraints = restated.value().to_vec().into();
        }

        self.anchors.push(anchor);
        self.certificates.push(None);
        Ok(())
    }

    /// Adds a revocation list. Once there is one, the lists must cover every certificate of a chain below its root.
    ///
    /// # Errors
    /// Fails if the list is invalid.
    pub fn add_revocation_list(
        &mut self,
        list: &CertificateRevocationListDer<'_>,
    ) -> Result<(), Error> {
        let parsed = OwnedCertRevocationList::from_der(list)
            .map_err(|cause| CertRevocationListError::Other(OtherError(Arc::new(cause))))?;
        self.revocation_lists.push(parsed.into());
        Ok(())
    }

    /// Returns whether nobody is trusted.
    pub fn is_empty(&self) -> bool {
        self.anchors.is_empty()
    }

    /// Returns whether this very certificate is among the trusted ones.
    pub(super) fn lists(&self, certificate: &CertificateDer<'_>) -> bool {
        let mut listed = self.certificates.iter().flatten();
        listed.any(|listed| listed == certificate)
    }

    /// Returns the certificate of one of [`Trust::anchors`]. A renewed CA has the same anchor as its predecessor, so
    /// only the address tells them apart.
    pub(super) fn certificate_of(
        &self,
        anchor: &TrustAnchor<'_>,
    ) -> Option<&CertificateDer<'static>> {
        let index = self
            .anchors
            .iter()
            .position(|own| std::ptr::addr_eq(own, anchor))?;
        self.certificates.get(index)?.as_ref()
    }
}
