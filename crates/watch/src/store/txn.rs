//! Transactions: operations that are applied atomically, depending on conditions.
//!
//! ```
//! use stentor_watch::txn::{delete, get, key, put};
//!
//! # let store = stentor_watch::WatchableStore::in_memory()?;
//! let seen = store.put("/task/1", "waiting")?;
//! // Moves the task, unless it has changed.
//! let moved = store
//!     .txn()
//!     .when(key("/task/1").mod_revision().eq(seen))
//!     .then(delete("/task/1"))
//!     .then(put("/done/1", "ok"))
//!     .or_else(get("/task/1"))
//!     .commit()?;
//! assert!(moved.is_done());
//! # Ok::<(), stentor_watch::Error>(())
//! ```

use stentor_proto::etcdserverpb::TxnRequest;
use stentor_proto::etcdserverpb::request_op::Request;
pub use stentor_proto::kv::{
    Comparable, Compare, DeleteOp, GetOp, ListOp, Nested, Op, OpResult, Operand, PutOp, Subject,
    TxnOutcome, delete, delete_range, each, get, key, list, nested, put,
};
use stentor_proto::kv::{Conditional, Namespace};

use super::{Error, Result, WatchableStore};

/// A transaction; see [`WatchableStore::txn`]. Adding a condition makes it a [`ConditionalTxn`].
#[derive(Clone, Debug)]
#[must_use = "a transaction does nothing until it is committed"]
pub struct Txn<'a> {
    store: &'a WatchableStore,
    body: Nested,
}

/// A transaction with conditions; see [`Txn::when`]. The compiler warns if you ignore whether they held:
///
/// ```compile_fail
/// # #![deny(unused_must_use)]
/// # use stentor_watch::txn::{key, put};
/// # fn example(store: stentor_watch::WatchableStore) -> stentor_watch::Result<()> {
/// store.txn().when(key("/owner").is_missing()).then(put("/owner", "me")).commit()?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a transaction does nothing until it is committed"]
pub struct ConditionalTxn<'a>(Txn<'a>);

impl WatchableStore {
    /// Begins a transaction; see the [module](crate::txn).
    pub fn txn(&self) -> Txn<'_> {
        Txn {
            store: self,
            body: nested(),
        }
    }
}

impl<'a> Txn<'a> {
    /// Adds a condition. All operations of `then` depend on it, including those that were added before.
    pub fn when(self, condition: Compare) -> ConditionalTxn<'a> {
        self.when_all([condition])
    }

    /// Adds conditions; see [`when`](Self::when).
    pub fn when_all(self, conditions: impl IntoIterator<Item = Compare>) -> ConditionalTxn<'a> {
        ConditionalTxn(Txn {
            body: self.body.when_all(conditions),
            ..self
        })
    }

    /// Adds an operation.
    pub fn then(self, step: impl Into<Op>) -> Self {
        Txn {
            body: self.body.then(step),
            ..self
        }
    }

    /// Adds operations.
    pub fn then_all<I: IntoIterator<Item: Into<Op>>>(self, steps: I) -> Self {
        Txn {
            body: self.body.then_all(steps),
            ..self
        }
    }

    /// Runs the transaction. All of its changes have one revision, and are [durable](WatchableStore#durability) when this returns.
    ///
    /// # Errors
    /// Returns [`Error::InvalidArgument`] if a put has a lease, if a branch writes a key twice, or if there are more than
    /// 10,000 conditions or operations in a branch. Returns [`Error::Storage`] if the disk fails.
    pub fn commit(self) -> Result<TxnOutcome> {
        // Without conditions, the operations of `then` always run.
        Ok(self.run()?.into_inner())
    }

    fn run(self) -> Result<Conditional<TxnOutcome, TxnOutcome>> {
        let root = Namespace::default();
        let request = root.txn(&self.body)?;
        if has_lease(&request) {
            return Err(Error::InvalidArgument(
                "this store has no leases, so the key would never expire",
            ));
        }

        let result = self.store.0.store.txn(request);
        let response = result.map_err(|error| self.store.error(error))?;
        root.outcome(&self.body, response)
            .ok_or_else(mismatch_error)
    }
}

impl ConditionalTxn<'_> {
    /// Adds a condition.
    pub fn when(self, condition: Compare) -> Self {
        self.0.when(condition)
    }

    /// Adds conditions.
    pub fn when_all(self, conditions: impl IntoIterator<Item = Compare>) -> Self {
        self.0.when_all(conditions)
    }

    /// Adds an operation that runs if all conditions hold.
    pub fn then(self, step: impl Into<Op>) -> Self {
        ConditionalTxn(self.0.then(step))
    }

    /// Adds operations that run if all conditions hold.
    pub fn then_all<I: IntoIterator<Item: Into<Op>>>(self, steps: I) -> Self {
        ConditionalTxn(self.0.then_all(steps))
    }

    /// Adds an operation that runs if a condition does not hold.
    pub fn or_else(self, step: impl Into<Op>) -> Self {
        self.or_else_all([step])
    }

    /// Adds operations that run if a condition does not hold.
    pub fn or_else_all<I: IntoIterator<Item: Into<Op>>>(self, steps: I) -> Self {
        ConditionalTxn(Txn {
            body: self.0.body.or_else_all(steps),
            ..self.0
        })
    }

    /// Runs the operations of `then` if all conditions hold, and otherwise those of `or_else`; see [`Txn::commit`].
    ///
    /// # Errors
    /// Returns the errors of [`Txn::commit`].
    pub fn commit(self) -> Result<Conditional<TxnOutcome, TxnOutcome>> {
        self.0.run()
    }
}

/// Returns whether a put in any branch has a lease.
fn has_lease(txn: &TxnRequest) -> bool {
    txn.success
        .iter()
        .chain(&txn.failure)
        .any(|op| match &op.request {
            Some(Request::RequestPut(put)) => put.lease != 0,
            Some(Request::RequestTxn(nested)) => has_lease(nested),
            _ => false,
        })
}

pub(crate) fn mismatch_error() -> Error {
    Error::storage("the results don't match the operations of the transaction")
}
