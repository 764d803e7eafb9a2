//! Transactions. `stentor.txn` has the functions that build their parts.

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use stentor_client::txn::{self, Comparable, Compare, Op, OpResult, Operand, Txn};

use crate::arguments::{Data, Integer, Range};
use crate::pairs::Pair;
use crate::source::Source;

/// A condition of a transaction.
#[pyclass(frozen, from_py_object, module = "stentor.txn")]
#[derive(Clone)]
pub(crate) struct Condition(Compare);

#[pymethods]
impl Condition {
    #[new]
    fn new(range: &Range, field: &str, operator: &str, other: &Bound<'_, PyAny>) -> PyResult<Self> {
        let keys = txn::each(range.keys());
        if field == "value" {
            return compare(keys.value(), operator, other.extract::<Data>()?.0);
        }

        let number: Integer = other.extract()?;
        match field {
            "version" => compare(keys.version(), operator, number.version()?),
            "mod_revision" => compare(keys.mod_revision(), operator, number.revision()?),
            "create_revision" => compare(keys.create_revision(), operator, number.revision()?),
            _ => Err(PyValueError::new_err(format!("unknown field {field}"))),
        }
    }

    /// Refuses `a and b` and `1 < a < 5`, in which Python would silently drop one of the conditions.
    fn __bool__(&self) -> PyResult<bool> {
        Err(PyTypeError::new_err(
            "only the server can evaluate a condition: pass each one in the list `when`",
        ))
    }

    fn __repr__(&self) -> String {
        format!("<Condition {:?}>", self.0)
    }
}

fn compare<T>(field: Operand<T>, operator: &str, other: impl Comparable<T>) -> PyResult<Condition> {
    match operator {
        "==" => Ok(Condition(field.eq(other))),
        "!=" => Ok(Condition(field.ne(other))),
        "<" => Ok(Condition(field.lt(other))),
        ">" => Ok(Condition(field.gt(other))),
        _ => Err(PyValueError::new_err(format!(
            "unknown operator {operator}"
        ))),
    }
}

/// An operation of a transaction.
#[pyclass(frozen, from_py_object, module = "stentor.txn")]
#[derive(Clone)]
pub(crate) struct Operation(Op);

#[pymethods]
impl Operation {
    #[staticmethod]
    fn get(key: Data) -> Self {
        Operation(txn::get(key.0).into())
    }

    #[staticmethod]
    fn list(range: &Range) -> Self {
        Operation(txn::list(range.keys()).into())
    }

    #[staticmethod]
    fn put(key: Data, value: Data, lease: Option<Integer>) -> PyResult<Self> {
        let mut put = txn::put(key.0, value.0);
        if let Some(lease) = lease {
            put = put.lease(lease.lease()?);
        }
        Ok(Operation(put.into()))
    }

    #[staticmethod]
    fn delete(range: &Range) -> Self {
        Operation(txn::delete_range(range.keys()).into())
    }

    fn __repr__(&self) -> String {
        format!("<Operation {:?}>", self.0)
    }
}

/// The conditions and the two branches of a transaction.
pub(crate) type TxnParts = (Vec<Condition>, Vec<Operation>, Vec<Operation>);

#[derive(IntoPyObject)]
enum OperationResult {
    Pair(Option<Pair>),
    Pairs(Vec<Pair>),
    Count(u64),
}

impl From<OpResult> for OperationResult {
    fn from(result: OpResult) -> Self {
        match result {
            OpResult::List { pairs, .. } => OperationResult::Pairs(Pair::all(pairs)),
            OpResult::Delete { count, .. } => OperationResult::Count(count),
            other => OperationResult::Pair(other.pair().cloned().map(Pair)),
        }
    }
}

/// Completes and sends an empty transaction. The result has the fields of a `TxnResult`.
pub(crate) fn send(empty: Txn, (when, then, otherwise): TxnParts) -> PyResult<Source> {
    let txn = empty
        .when_all(when.into_iter().map(|condition| condition.0))
        .then_all(then.into_iter().map(|operation| operation.0))
        .or_else_all(otherwise.into_iter().map(|operation| operation.0));

    Source::call(async move {
        let outcome = txn.await?;
        let succeeded = outcome.is_done();
        let outcome = outcome.into_inner();

        let results = outcome.results.into_iter().map(OperationResult::from);
        Ok((succeeded, outcome.revision.get(), Vec::from_iter(results)))
    })
}
