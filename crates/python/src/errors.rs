//! Turns the client's errors into the exceptions of `stentor._errors`.

use pyo3::prelude::*;
use stentor_client::{Error, ErrorKind};

pyo3::import_exception!(stentor._errors, InheritedClient);

/// An error of the client, which becomes an exception object in Python.
pub(crate) struct Exception(pub(crate) Error);

impl<'py> IntoPyObject<'py> for Exception {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let Exception(error) = self;
        let module = py.import("stentor._errors")?;
        let class = module.getattr(class_name(error.kind()))?;

        let exception = class.call1((format!("{error:#}"),))?;
        if let Some(revision) = error.compact_revision() {
            exception.setattr("compact_revision", revision.get())?;
        }
        Ok(exception)
    }
}

/// Returns the exception to raise for an error.
pub(crate) fn raise(py: Python<'_>, error: Error) -> PyErr {
    match Exception(error).into_pyobject(py) {
        Ok(exception) => PyErr::from_value(exception),
        Err(failure) => failure,
    }
}

fn class_name(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::Ambiguous => "UnknownOutcome",
        ErrorKind::Busy | ErrorKind::DeadlineExceeded | ErrorKind::Unavailable => "Unavailable",
        ErrorKind::Closed => "Closed",
        ErrorKind::Compacted => "Compacted",
        ErrorKind::FutureRevision => "FutureRevision",
        ErrorKind::HistoryReset => "HistoryReset",
        ErrorKind::InvalidArgument | ErrorKind::InvalidEndpoint => "InvalidArgument",
        ErrorKind::LeaseLost => "LockLost",
        ErrorKind::LeaseNotFound => "LeaseNotFound",
        ErrorKind::Locked => "Locked",
        ErrorKind::NoSpace => "NoSpace",
        ErrorKind::OtherCluster => "OtherCluster",
        ErrorKind::PermissionDenied => "PermissionDenied",
        ErrorKind::Tls => "TlsError",
        ErrorKind::TooLarge | ErrorKind::TooManyOps => "TooLarge",
        ErrorKind::Unauthenticated => "Unauthenticated",
        _ => "Error",
    }
}
