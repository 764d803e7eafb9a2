//! Translates errors into the journal's kinds, with messages that say what to do.

use std::collections::BTreeSet;
use std::error::Error;
use std::io;

use crate::{DatabaseError, ErrorKind};
use rustls::CertificateError;

/// An error with advice. The message already includes that of the source.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Explained {
    message: String,
    source: Box<dyn Error + Send + Sync>,
}

/// Translates an error of tokio-postgres. Its own errors, such as a missing password, get the kind `otherwise`.
pub(crate) fn from_client(error: tokio_postgres::Error, otherwise: ErrorKind) -> DatabaseError {
    let (kind, message) = match (error.as_db_error(), error.source()) {
        // The detail is left out, since it may quote a row.
        (Some(report), _) => {
            let code = report.code().code();
            let (kind, advice) = classify(code);
            let advice = advice
                .or(report.hint())
                .map(|advice| format!(": {advice}"))
                .unwrap_or_default();
            (
                kind,
                format!("{} (SQLSTATE {code}){advice}", report.message()),
            )
        }
        (None, Some(cause)) => (
            cause.downcast_ref().map_or(otherwise, kind_of_io),
            format!("{error}: {cause}"),
        ),
        (None, None) => (
            if error.is_closed() {
                ErrorKind::Unreachable
            } else {
                otherwise
            },
            error.to_string(),
        ),
    };
    DatabaseError::new(
        kind,
        Explained {
            message,
            source: error.into(),
        },
    )
}

/// Translates the error of a statement.
pub(crate) fn from_statement(error: tokio_postgres::Error) -> DatabaseError {
    from_client(error, ErrorKind::Other)
}

pub(crate) fn from_io(error: io::Error) -> DatabaseError {
    let advice = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "`sslrootcert` must have the authority of the server's certificate"
        }
        Some(refusal) if stentor_proto::tls::is_version_1(refusal) => {
            "the server's certificate has X.509 version 1; sign it again, with a subjectAltName"
        }
        _ => return DatabaseError::new(kind_of_io(&error), error),
    };
    DatabaseError::new(
        ErrorKind::Refused,
        Explained {
            message: format!("{error}: {advice}"),
            source: error.into(),
        },
    )
}

/// Returns the code of the server's report that has caused an error.
pub(crate) fn sqlstate(error: &DatabaseError) -> Option<&str> {
    let explained = error.cause.downcast_ref::<Explained>()?;
    Some(
        explained
            .source
            .downcast_ref::<tokio_postgres::Error>()?
            .code()?
            .code(),
    )
}

fn kind_of_io(error: &io::Error) -> ErrorKind {
    if error
        .get_ref()
        .is_some_and(|cause| cause.is::<rustls::Error>())
    {
        ErrorKind::Refused
    } else {
        ErrorKind::Unreachable
    }
}

/// Returns the kind for one of PostgreSQL's error codes, and advice if its own message isn't enough.
fn classify(code: &str) -> (ErrorKind, Option<&'static str>) {
    match code {
        "25006" => (ErrorKind::ReadOnly, None),
        "53100" => (ErrorKind::Full, Some("give PostgreSQL more disk space")),
        "53300" => (
            ErrorKind::Unreachable,
            Some("raise its limit, since each member needs up to four sessions"),
        ),
        "55P03" => (
            ErrorKind::Other,
            Some("an earlier commit still waits; is the synchronous standby down?"),
        ),
        "3D000" => (ErrorKind::Missing, None),
        // A table or a primary key was dropped.
        "42P01" | "42P10" => (ErrorKind::Incomplete, None),
        // The connection string has an unknown setting, or an invalid value for one.
        "42704" | "22023" | "55P02" => (ErrorKind::Refused, None),
        "3F000" | "42501" => (
            ErrorKind::Refused,
            Some(
                "the user must own the database, or have the privileges in docs/reference/postgresql.md",
            ),
        ),
        _ if code.starts_with("28") => (ErrorKind::Refused, None),
        _ if code.starts_with("08") || code.starts_with("57P") => (ErrorKind::Unreachable, None),
        _ => (ErrorKind::Other, None),
    }
}

/// Combines the errors of several hosts. The kind is that of the host that came closest to working.
pub(crate) fn of_all_hosts(errors: &[(String, DatabaseError)]) -> DatabaseError {
    use ErrorKind::{Full, Missing, NotDurable, Other, ReadOnly, Refused, Unreachable};

    let mut kinds = [NotDurable, Full, Other, Missing, Refused, ReadOnly].into_iter();
    let kind = kinds
        .find(|kind| errors.iter().any(|(_, error)| error.kind == *kind))
        .unwrap_or(Unreachable);
    let messages: BTreeSet<_> = errors
        .iter()
        .map(|(host, error)| format!("{host}: {}", error.cause))
        .collect();
    DatabaseError::new(kind, Vec::from_iter(messages).join("; "))
}
