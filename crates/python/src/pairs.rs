//! The results that come in large numbers. As dataclasses, they would cost more than the rest of a watch.

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple, PyType};
use pyo3::{IntoPyObjectExt as _, intern};
use stentor_client::{self as client, LeaseId};

use crate::arguments::{Data, Integer};

/// Gives a class what a frozen dataclass has. It derives everything from the fields named in `__match_args__`, which
/// must be the parameters of the constructor.
#[pyclass(frozen, subclass, module = "stentor._native")]
pub(crate) struct Record;

#[pymethods]
impl Record {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        let mut fields = Vec::new();
        for (name, value) in field_names(this)?.iter().zip(field_values(this)?) {
            if !value.is_none() {
                fields.push(format!("{name}={}", value.repr()?));
            }
        }
        let class = this.get_type().name()?;
        Ok(format!("{class}({})", fields.join(", ")))
    }

    fn __eq__(this: &Bound<'_, Self>, other: &Bound<'_, Self>) -> PyResult<bool> {
        Ok(this.get_type().is(other.get_type()) && field_values(this)?.eq(field_values(other)?)?)
    }

    fn __hash__(this: &Bound<'_, Self>) -> PyResult<isize> {
        field_values(this)?.hash()
    }

    fn __reduce__<'py>(
        this: &Bound<'py, Self>,
    ) -> PyResult<(Bound<'py, PyType>, Bound<'py, PyTuple>)> {
        Ok((this.get_type(), field_values(this)?))
    }
}

fn field_names(record: &Bound<'_, Record>) -> PyResult<Vec<String>> {
    let names = record.getattr(intern!(record.py(), "__match_args__"))?;
    names.extract()
}

fn field_values<'py>(record: &Bound<'py, Record>) -> PyResult<Bound<'py, PyTuple>> {
    let mut values = Vec::new();
    for name in field_names(record)? {
        values.push(record.getattr(name)?);
    }
    PyTuple::new(record.py(), values)
}

const PAIR_FIELDS: [&str; 6] = [
    "key",
    "value",
    "mod_revision",
    "create_revision",
    "version",
    "lease",
];

/// A key with its value.
#[pyclass(frozen, get_all, subclass, extends = Record, module = "stentor")]
pub(crate) struct KeyValue {
    key: Py<PyBytes>,
    value: Py<PyBytes>,
    /// The revision of the key's last change.
    mod_revision: i64,
    /// The revision that created the key.
    create_revision: i64,
    /// The number of puts since the key was created.
    version: u64,
    /// The id of the lease whose end deletes the key, if it has one.
    lease: Option<i64>,
}

#[pymethods]
impl KeyValue {
    #[new]
    #[pyo3(signature = (
        key, value, mod_revision=Integer(0), create_revision=Integer(0), version=Integer(0), lease=None
    ))]
    fn new(
        py: Python<'_>,
        key: Data,
        value: Data,
        mod_revision: Integer,
        create_revision: Integer,
        version: Integer,
        lease: Option<Integer>,
    ) -> PyResult<PyClassInitializer<Self>> {
        let mut pair = client::KeyValue::new(key.0, value.0)
            .with_mod_revision(mod_revision.revision()?)
            .with_create_revision(create_revision.revision()?)
            .with_version(version.version()?);
        if let Some(lease) = lease {
            pair = pair.with_lease(lease.lease()?);
        }
        Ok(KeyValue::copy_of(py, &pair))
    }

    #[classattr]
    fn __match_args__(py: Python<'_>) -> PyResult<Bound<'_, PyTuple>> {
        PyTuple::new(py, PAIR_FIELDS)
    }
}

impl KeyValue {
    fn copy_of(py: Python<'_>, pair: &client::KeyValue) -> PyClassInitializer<Self> {
        PyClassInitializer::from(Record).add_subclass(KeyValue {
            key: PyBytes::new(py, pair.key()).unbind(),
            value: PyBytes::new(py, pair.value()).unbind(),
            mod_revision: pair.mod_revision().get(),
            create_revision: pair.create_revision().get(),
            version: pair.version(),
            lease: pair.lease().map(LeaseId::get),
        })
    }
}

/// The key has this value now.
#[pyclass(frozen, get_all, extends = KeyValue, module = "stentor")]
pub(crate) struct Put {
    /// The replaced pair, if the watch has asked for it and the store still has it.
    previous: Option<Py<KeyValue>>,
}

#[pymethods]
impl Put {
    #[new]
    #[pyo3(signature = (
        key, value, mod_revision=Integer(0), create_revision=Integer(0), version=Integer(0), lease=None, previous=None
    ))]
    #[expect(clippy::too_many_arguments, reason = "Python passes them by name")]
    fn new(
        py: Python<'_>,
        key: Data,
        value: Data,
        mod_revision: Integer,
        create_revision: Integer,
        version: Integer,
        lease: Option<Integer>,
        previous: Option<Py<KeyValue>>,
    ) -> PyResult<PyClassInitializer<Self>> {
        let pair = KeyValue::new(
            py,
            key,
            value,
            mod_revision,
            create_revision,
            version,
            lease,
        )?;
        Ok(pair.add_subclass(Put { previous }))
    }

    #[classattr]
    fn __match_args__(py: Python<'_>) -> PyResult<Bound<'_, PyTuple>> {
        PyTuple::new(py, [&PAIR_FIELDS[..], &["previous"]].concat())
    }
}

/// The key is gone.
#[pyclass(frozen, get_all, extends = Record, module = "stentor")]
pub(crate) struct Delete {
    key: Py<PyBytes>,
    /// The revision of the delete, or of the list that lacked the key.
    mod_revision: i64,
    /// The deleted pair, if the watch has asked for it and the store still has it.
    previous: Option<Py<KeyValue>>,
}

#[pymethods]
impl Delete {
    #[new]
    #[pyo3(signature = (key, mod_revision=Integer(0), previous=None))]
    fn new(
        py: Python<'_>,
        key: Data,
        mod_revision: Integer,
        previous: Option<Py<KeyValue>>,
    ) -> PyResult<PyClassInitializer<Self>> {
        Ok(PyClassInitializer::from(Record).add_subclass(Delete {
            key: PyBytes::new(py, &key.0).unbind(),
            mod_revision: mod_revision.revision()?.get(),
            previous,
        }))
    }

    #[classattr]
    fn __match_args__(py: Python<'_>) -> PyResult<Bound<'_, PyTuple>> {
        PyTuple::new(py, ["key", "mod_revision", "previous"])
    }
}

/// A pair of the client, which becomes a [`KeyValue`] in Python.
pub(crate) struct Pair(pub(crate) client::KeyValue);

impl Pair {
    pub(crate) fn all(pairs: Vec<client::KeyValue>) -> Vec<Pair> {
        pairs.into_iter().map(Pair).collect()
    }
}

impl<'py> IntoPyObject<'py> for Pair {
    type Target = KeyValue;
    type Output = Bound<'py, KeyValue>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        Bound::new(py, KeyValue::copy_of(py, &self.0))
    }
}

/// A change, which becomes a [`Put`] or a [`Delete`] in Python.
pub(crate) struct Change {
    pub(crate) kind: client::EventKind,
    pub(crate) pair: client::KeyValue,
    pub(crate) previous: Option<Pair>,
}

impl<'py> IntoPyObject<'py> for Change {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let previous = match self.previous {
            Some(pair) => Some(pair.into_pyobject(py)?.unbind()),
            None => None,
        };

        if self.kind == client::EventKind::Delete {
            let key = Data(self.pair.key().clone());
            let revision = Integer(self.pair.mod_revision().get());
            Bound::new(py, Delete::new(py, key, revision, previous)?)?.into_bound_py_any(py)
        } else {
            let put = KeyValue::copy_of(py, &self.pair).add_subclass(Put { previous });
            Bound::new(py, put)?.into_bound_py_any(py)
        }
    }
}
