//! Translates errors into the journal's kinds, with messages that say what to do.

use std::collections::BTreeSet;
use std::error::Error;
use std::io;

use rustls::CertificateError;
use tokio_postgres::error::DbError;

use crate::{DatabaseError, DatabaseErrorKind};

/// An error with advice. The message already includes that of the source.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Explained {
    message: String,
    source: Box<dyn Error + Send + Sync>,
}

/// Translates an error of tokio-postgres. Errors raised by the library itself, such as a missing password, get
/// `default_kind`.
pub(crate) fn from_client(
    error: tokio_postgres::Error,
    default_kind: DatabaseErrorKind,
) -> DatabaseError {
    let (kind, message) = if let Some(report) = error.as_db_error() {
        explain_report(report)
    } else if let Some(cause) = error.source() {
        let kind = cause.downcast_ref().map_or(default_kind, kind_of_io);
        (kind, format!("{error}: {cause}"))
    } else if error.is_closed() {
        (DatabaseErrorKind::Unreachable, error.to_string())
    } else {
        (default_kind, error.to_string())
    };

    let source = error.into();
    DatabaseError::new(kind, Explained { message, source })
}

/// Returns the kind and the message for an error reported by the server. The report's detail is left out, since it may
/// quote a row.
fn explain_report(report: &DbError) -> (DatabaseErrorKind, String) {
    let code = report.code().code();
    let (kind, advice) = classify(code);

    let mut message = format!("{} (SQLSTATE {code})", report.message());
    if let Some(advice) = advice.or(report.hint()) {
        message.extend([": ", advice]);
    }
    (kind, message)
}

/// Translates the error of a statement.
pub(crate) fn from_statement(error: tokio_postgres::Error) -> DatabaseError {
    from_client(error, DatabaseErrorKind::Other)
}

pub(crate) fn from_io(error: io::Error) -> DatabaseError {
    let advice = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "`sslrootcert` must have the authority of the server's certificate"
        }
        _ => return DatabaseError::new(kind_of_io(&error), error),
    };

    let message = format!("{error}: {advice}");
    let source = error.into();
    DatabaseError::new(DatabaseErrorKind::Refused, Explained { message, source })
}

/// Returns the SQLSTATE code of an error, if the server reported it.
pub(crate) fn sqlstate(error: &DatabaseError) -> Option<&str> {
    let explained = error.cause.downcast_ref::<Explained>()?;
    let source = explained.source.downcast_ref::<tokio_postgres::Error>()?;
    Some(source.code()?.code())
}

fn kind_of_io(error: &io::Error) -> DatabaseErrorKind {
    match error.get_ref() {
        Some(cause) if cause.is::<rustls::Error>() => DatabaseErrorKind::Refused,
        _ => DatabaseErrorKind::Unreachable,
    }
}

/// Returns the kind for an SQLSTATE code, and advice if PostgreSQL's message isn't enough.
fn classify(code: &str) -> (DatabaseErrorKind, Option<&'static str>) {
    match code {
        // read_only_sql_transaction
        "25006" => (DatabaseErrorKind::ReadOnly, None),
        // disk_full
        "53100" => (
            DatabaseErrorKind::Full,
            Some("give PostgreSQL more disk space"),
        ),
        // too_many_connections
        "53300" => (
            DatabaseErrorKind::Unreachable,
            Some("raise its limit, since each member needs up to four sessions"),
        ),
        // lock_not_available
        "55P03" => (
            DatabaseErrorKind::Other,
            Some("an earlier commit still waits; is the synchronous standby down?"),
        ),
        // invalid_catalog_name: the database doesn't exist.
        "3D000" => (DatabaseErrorKind::Missing, None),
        // A table or a primary key was dropped.
        "42P01" | "42P10" => (DatabaseErrorKind::Incomplete, None),
        // The connection string has an unknown setting, or an invalid value for one.
        "42704" | "22023" | "55P02" => (DatabaseErrorKind::Refused, None),
        // invalid_schema_name, insufficient_privilege
        "3F000" | "42501" => (
            DatabaseErrorKind::Refused,
            Some(
                "the user must own the database, or have the privileges in docs/reference/postgresql.md",
            ),
        ),
        // The class of failed logins.
        _ if code.starts_with("28") => (DatabaseErrorKind::Refused, None),
        // The classes of connection failures and of server shutdowns.
        _ if code.starts_with("08") || code.starts_with("57P") => {
            (DatabaseErrorKind::Unreachable, None)
        }
        _ => (DatabaseErrorKind::Other, None),
    }
}

/// Combines the errors of several hosts. The kind is that of the host that came closest to working.
pub(crate) fn of_all_hosts(errors: &[(String, DatabaseError)]) -> DatabaseError {
    use DatabaseErrorKind::{Full, Missing, NotDurable, Other, ReadOnly, Refused, Unreachable};

    let mut kinds_by_priority = [NotDurable, Full, Other, Missing, Refused, ReadOnly].into_iter();
    let kind = kinds_by_priority
        .find(|kind| errors.iter().any(|(_, error)| error.kind == *kind))
        .unwrap_or(Unreachable);

    let messages: BTreeSet<_> = errors
        .iter()
        .map(|(host, error)| format!("{host}: {}", error.cause))
        .collect();
    DatabaseError::new(kind, Vec::from_iter(messages).join("; "))
}
