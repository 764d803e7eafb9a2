//! Describes errors of TLS for operators. rustls prints most of them as Rust values.

use std::io;

use rustls::{AlertDescription, Error};
use stentor_conventions::tls::{self, to_words};

/// Replaces the message of an error that comes from rustls.
pub(super) fn with_readable_message(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(cause) => io::Error::new(error.kind(), describe(cause)),
        None => error,
    }
}

fn describe(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(why) => {
            format!("invalid peer certificate: {}", tls::describe(why))
        }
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
            to_words(&format!("{alert:?}"))
        ),
        other => to_words(&other.to_string()),
    }
}
