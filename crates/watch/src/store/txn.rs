//! Transactions: operations that are applied atomically, depending on conditions.
//!
//! ```
//! use stentor_watch::txn::{delete, get, key, put};
//!
//! # let store = stentor_watch::WatchableStore::in_memory()?;
//! let seen = store.put("/task/1", "waiting")?;
//! // Moves the task, unless it has changed.
//! let outcome = store
//!     .txn()
//!     .when(key("/task/1").mod_revision().eq(seen))
//!     .then(delete("/task/1"))
//!     .then(put("/done/1", "ok"))
//!     .or_else(get("/task/1"))
//!     .commit()?;
//! assert!(outcome.succeeded);
//! # Ok::<(), stentor_watch::Error>(())
//! ```

use stentor_proto::etcdserverpb::TxnRequest;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::kv::Namespace;
pub use stentor_proto::kv::{
    Compare, DeleteOp, GetOp, ListOp, Nested, Op, OpResult, Operand, PutOp, Subject, TxnOutcome,
    delete, delete_range, each, get, key, list, nested, put,
};

use super::{Error, Result, WatchableStore};

/// A transaction; see [`WatchableStore::txn`].
#[derive(Clone, Debug)]
#[must_use = "a transaction does nothing until it is committed"]
pub struct Txn<'a> {
    store: &'a WatchableStore,
    body: Nested,
}

impl WatchableStore {
    /// Begins a transaction; see the [module](crate::txn).
    pub fn txn(&self) -> Txn<'_> {
        Txn {
            store: self,
            body: nested(),
        }
    }
}

impl Txn<'_> {
    /// Adds a condition. The transaction succeeds if all conditions hold.
    pub fn when(self, condition: Compare) -> Self {
        Txn {
            body: self.body.when(condition),
            ..self
        }
    }

    /// Adds an operation that runs if all conditions hold.
    pub fn then(self, step: impl Into<Op>) -> Self {
        Txn {
            body: self.body.then(step),
            ..self
        }
    }

    /// Adds operations that run if all conditions hold.
    pub fn then_all<I: IntoIterator<Item: Into<Op>>>(self, steps: I) -> Self {
        Txn {
            body: self.body.then_all(steps),
            ..self
        }
    }

    /// Adds an operation that runs if a condition does not hold.
    pub fn or_else(self, step: impl Into<Op>) -> Self {
        Txn {
            body: self.body.or_else(step),
            ..self
        }
    }

    /// Runs the transaction. All of its changes have one revision, and are [durable](WatchableStore#durability) when this returns.
    /// A condition that is not met is no error: see [`TxnOutcome::succeeded`].
    ///
    /// # Errors
    /// Returns [`Error::InvalidArgument`] if a put has a lease, if a branch writes a key twice, or if there are more than
    /// 10,000 conditions or operations in a branch. Returns [`Error::Storage`] if the disk fails.
    pub fn commit(self) -> Result<TxnOutcome> {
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
