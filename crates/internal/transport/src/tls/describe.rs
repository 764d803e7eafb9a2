//! Describes errors of TLS for operators. rustls prints most of them as Rust values.

use std::io;

use rustls::{AlertDescription, CertificateError, Error, OtherError};

const VERSION_1: &str = "it is an X.509 version 1 certificate, but version 3 is required: create it with `openssl x509 -req -extfile FILE`";

/// Replaces the message of an error that comes from rustls.
pub(super) fn with_readable_message(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(cause) => io::Error::new(error.kind(), describe(cause)),
        None => error,
    }
}

fn describe(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(why) => format!("invalid peer certificate: {}", certificate(why)),
        Error::InvalidMessage(_) => {
            "the other side doesn't speak TLS: both URLs must begin with https://".into()
        }
        Error::PeerIncompatible(_) => {
            "the other side is incompatible: no common TLS version, cipher or key type".into()
        }
        Error::NoApplicationProtocol => "the other side offers neither HTTP/2 nor HTTP/1.1".into(),
        Error::AlertReceived(AlertDescription::UnknownCA) => {
            "the other side doesn't trust the CA of this server's certificate".into()
        }
        Error::AlertReceived(alert) => format!(
            "the other side has refused: {}",
            debug_to_words(&format!("{alert:?}"))
        ),
        other => debug_to_words(&other.to_string()),
    }
}

/// Says why a certificate was refused.
pub(super) fn certificate(error: &CertificateError) -> String {
    use CertificateError::*;
    match error {
        UnknownIssuer | BadSignature => "it is not signed by a trusted CA".into(),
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
            Some(webpki::Error::UnsupportedCertVersion) => VERSION_1.into(),
            Some(cause) => debug_to_words(&cause.to_string()),
            None => cause.to_string(),
        },
        other => debug_to_words(&other.to_string()),
    }
}

/// Turns `BadCertificate { .. }` into `bad certificate`.
fn debug_to_words(text: &str) -> String {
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
