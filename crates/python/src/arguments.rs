//! Checks and converts arguments. A wrong one raises `TypeError` or `ValueError`.

use std::time::Duration;

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyByteArray, PyBytes, PyInt, PyString};
use stentor_client::{Bytes, KeyRange, LeaseId, Revision};

/// A key or a value. Text is encoded as UTF-8.
pub(crate) struct Data(pub(crate) Bytes);

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Data> {
        if let Ok(text) = object.cast::<PyString>() {
            Ok(Data(Bytes::copy_from_slice(text.to_str()?.as_bytes())))
        } else if let Ok(bytes) = object.cast::<PyBytes>() {
            Ok(Data(Bytes::copy_from_slice(bytes.as_bytes())))
        } else if let Ok(bytes) = object.cast::<PyByteArray>() {
            Ok(Data(bytes.to_vec().into()))
        } else {
            let found = object.get_type().name()?;
            Err(PyTypeError::new_err(format!(
                "keys and values must be str or bytes, not {found}"
            )))
        }
    }
}

/// An integer of the protocol. Unlike `i64`, it refuses a `bool`, and never raises `OverflowError`.
#[derive(Clone, Copy)]
pub(crate) struct Integer(pub(crate) i64);

impl FromPyObject<'_, '_> for Integer {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Integer> {
        if !object.is_instance_of::<PyInt>() || object.is_instance_of::<PyBool>() {
            let found = object.get_type().name()?;
            return Err(PyTypeError::new_err(format!("expected int, not {found}")));
        }
        object
            .extract()
            .map(Integer)
            .map_err(|_| PyValueError::new_err("the number doesn't fit into 64 bits"))
    }
}

impl Integer {
    pub(crate) fn revision(self) -> PyResult<Revision> {
        Revision::new(self.0).ok_or_else(|| self.invalid("revision"))
    }

    pub(crate) fn lease(self) -> PyResult<LeaseId> {
        LeaseId::new(self.0).ok_or_else(|| self.invalid("lease id"))
    }

    pub(crate) fn version(self) -> PyResult<u64> {
        u64::try_from(self.0).map_err(|_| self.invalid("version"))
    }

    /// Returns a number of keys, which must be at least 1.
    pub(crate) fn count(self) -> PyResult<usize> {
        match usize::try_from(self.0) {
            Ok(count @ 1..) => Ok(count),
            _ => Err(self.invalid("number of keys")),
        }
    }

    fn invalid(self, what: &str) -> PyErr {
        PyValueError::new_err(format!("{} is not a valid {what}", self.0))
    }
}

/// A time that `stentor._arguments` has checked and converted to a float.
pub(crate) struct Seconds(pub(crate) Duration);

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Seconds> {
        Duration::try_from_secs_f64(object.extract()?)
            .map(Seconds)
            .map_err(|error| PyValueError::new_err(error.to_string()))
    }
}

/// The keys that a call selects.
#[pyclass(frozen, module = "stentor._native")]
pub(crate) struct Range(KeyRange);

#[pymethods]
impl Range {
    #[new]
    fn new(
        key: Option<Data>,
        prefix: Option<Data>,
        start: Option<Data>,
        end: Option<Data>,
    ) -> PyResult<Range> {
        match (key, prefix, start, end) {
            (Some(key), None, None, None) => Ok(Range(KeyRange::key(key.0))),
            (None, Some(prefix), None, None) => Ok(Range(KeyRange::prefix(prefix.0))),
            (None, None, Some(start), None) => Ok(Range(KeyRange::from_key(start.0))),
            (None, None, Some(start), Some(end)) => Ok(Range(KeyRange::interval(start.0, end.0))),
            _ => Err(PyTypeError::new_err(
                "pass exactly one of: a key, a prefix ('' for all keys), or start with an optional end",
            )),
        }
    }
}

impl Range {
    pub(crate) fn keys(&self) -> KeyRange {
        self.0.clone()
    }
}
