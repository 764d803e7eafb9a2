//! Says why a certificate was refused. rustls and webpki print most of their errors as Rust values.

use std::sync::Arc;

use rustls::{CertificateError, OtherError};

/// Converts an error of webpki. The variant decides which alert the other side gets.
pub(super) fn from_webpki(error: webpki::Error) -> CertificateError {
    use webpki::Error::*;
    match error {
        BadDer | BadDerTime | TrailingData(_) => CertificateError::BadEncoding,
        CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        InvalidCertValidity => CertificateError::Expired,
        UnknownIssuer => CertificateError::UnknownIssuer,
        InvalidSignatureForPublicKey => CertificateError::BadSignature,
        CertRevoked => CertificateError::Revoked,
        UnknownRevocationStatus => CertificateError::UnknownRevocationStatus,
        RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}

/// Says why a certificate was refused, in a clause about the certificate.
pub fn describe(error: &CertificateError) -> String {
    use CertificateError::*;
    match error {
        UnknownIssuer => "it is not signed by a trusted CA".into(),
        // webpki reports a key that is too short like a wrong signature.
        BadSignature => {
            "it is not signed by a trusted CA, or an RSA key has fewer than 2048 bits".into()
        }
        BadEncoding => "it is not a valid X.509 certificate".into(),
        Expired | ExpiredContext { .. } => "it has expired".into(),
        NotValidYet | NotValidYetContext { .. } => "it is not valid yet: check the clocks".into(),
        Revoked => "it was revoked".into(),
        NotValidForNameContext { expected, .. } => {
            format!("it is not valid for name {}", expected.to_str())
        }
        InvalidPurpose | InvalidPurposeContext { .. } => {
            "its extended key usage is wrong: clients need clientAuth, servers serverAuth, and members both".into()
        }
        Other(OtherError(cause)) => match cause.downcast_ref() {
            Some(cause) => describe_webpki(cause),
            None => cause.to_string(),
        },
        other => to_words(&other.to_string()),
    }
}

fn describe_webpki(error: &webpki::Error) -> String {
    use webpki::Error::*;
    match error {
        NameConstraintViolation => {
            "the name constraints of its CA forbid one of its names, or apply to a directory name or a single mailbox, \
             which is not supported"
                .into()
        }
        UnsupportedCriticalExtension => {
            "it or its CA has a critical extension that is unknown, or that requires an explicit policy".into()
        }
        UnsupportedSignatureAlgorithmContext(_)
        | UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            "it or its CA is signed with an unsupported algorithm, such as SHA-1".into()
        }
        EndEntityUsedAsCa => "its issuer may not sign certificates".into(),
        other => to_words(&other.to_string()),
    }
}

/// Turns a Rust value such as `BadCertificate { .. }` into `bad certificate`.
pub fn to_words(text: &str) -> String {
    let without_fields = text.split(['{', '(']).next().unwrap_or_default();

    let mut words = String::new();
    let mut after_lowercase = false;
    for letter in without_fields.chars() {
        if after_lowercase && letter.is_ascii_uppercase() {
            words.push(' ');
        }
        after_lowercase = letter.is_ascii_lowercase();
        words.push(letter.to_ascii_lowercase());
    }
    words.trim_end().to_owned()
}
