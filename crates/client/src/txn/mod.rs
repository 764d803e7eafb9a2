//! Transactions: operations that are applied atomically, depending on conditions.
//!
//! ```no_run
//! # async fn example(client: stentor_client::Client, seen: stentor_client::Revision) -> stentor_client::Result<()> {
//! use stentor_client::KeyRange;
//! use stentor_client::txn::{delete_range, each, get, key, nested, put};
//!
//! // Move a task, if nothing below it has changed since it was read.
//! let outcome = client
//!     .txn()
//!     .when(key("/task/1").exists())
//!     .when(each(KeyRange::prefix("/task/1/")).mod_revision().lt(seen.next()))
//!     .then(delete_range(KeyRange::segment("/task/1")).prev_kv())
//!     .then(put("/done/1", "ok"))
//!     .then(nested().when(key("/count").is_missing()).then(put("/count", "1")))
//!     .or_else(get("/task/1"))
//!     .await?;
//! println!("{} at revision {}: {:?}", outcome.succeeded, outcome.revision, outcome.results);
//! # Ok(())
//! # }
//! ```
//!
//! ```no_run
//! # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
//! use stentor_client::KeyRange;
//! use stentor_client::txn::list;
//!
//! // Two ranges at the same revision.
//! let outcome = client.txn().then(list(KeyRange::prefix("/a/"))).then(list(KeyRange::prefix("/b/")).limit(10)).await?;
//! println!("{:?} {:?}", outcome.results[0].pairs(), outcome.results[1].pairs());
//! # Ok(())
//! # }
//! ```

// | module | purpose |
// |---|---|
// | `fence` | the conditions of a fenced client |
// | `stm/` | optimistic transactions |

mod fence;
#[cfg(feature = "stm")]
pub(crate) mod stm;

use stentor_conventions::debug_fields;

pub use stentor_proto::kv::{
    Comparable, Compare, DeleteOp, GetOp, ListOp, Nested, Op, OpResult, Operand, PutOp, Subject,
    TxnOutcome, delete, delete_range, each, get, key, list, nested, put,
};

use crate::awaitable::awaitable;
use crate::transport::{Completed, Purpose, RetryRule};
use crate::{Client, Endpoint, Error, ErrorKind, Result};

/// Transaction; see [`Client::txn`]. Await it to send it.
///
/// All conditions are checked against the state before the transaction. Then one of the two branches runs, at a single
/// revision. Each operation sees the effects of the previous ones. By default, servers accept 128 conditions, and 128
/// operations per branch; a [segment](crate::KeyRange::segment) counts as two. A branch can't change a key twice.
///
/// # Errors
/// Returns [`TooManyOps`](ErrorKind::TooManyOps) above the server's limit;
/// [`InvalidArgument`](ErrorKind::InvalidArgument) for a branch that changes a key twice, or an empty key. A
/// transaction that can write returns [`Ambiguous`](ErrorKind::Ambiguous) if it was sent, but no response arrived.
/// It is retried only if the previous attempt certainly had no effect. Read-only transactions are retried like other
/// reads.
///
/// # Cancel safety
/// If the future is dropped, the transaction may or may not have been applied.
#[derive(Clone)]
#[must_use = "a transaction is sent when it is awaited"]
pub struct Txn {
    client: Client,
    body: Nested,
}

impl Client {
    /// Returns an empty transaction, to which conditions and operations are added; see [`Txn`].
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::txn::{get, key, put};
    ///
    /// let outcome = client.txn().when(key("/a").version().eq(0)).then(put("/a", "1")).or_else(get("/a")).await?;
    /// if outcome.succeeded {
    ///     println!("created at revision {}", outcome.revision);
    /// } else {
    ///     println!("there was one: {:?}", outcome.pair(0));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn txn(&self) -> Txn {
        Txn {
            client: self.clone(),
            body: Nested::default(),
        }
    }
}

/// Response to a transaction that may have been sent several times.
pub(crate) struct CompletedTxn {
    pub(crate) outcome: TxnOutcome,
    /// True if an earlier attempt without a response may have been applied.
    pub(crate) maybe_applied_before: bool,
    /// Endpoint that responded.
    pub(crate) endpoint: Endpoint,
}

impl Txn {
    /// Adds a condition. The transaction succeeds if all conditions hold.
    pub fn when(self, condition: Compare) -> Self {
        Txn {
            body: self.body.when(condition),
            ..self
        }
    }

    /// Adds conditions.
    pub fn when_all(self, conditions: impl IntoIterator<Item = Compare>) -> Self {
        Txn {
            body: self.body.when_all(conditions),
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

    /// Adds operations that run if a condition does not hold.
    pub fn or_else_all<I: IntoIterator<Item: Into<Op>>>(self, steps: I) -> Self {
        Txn {
            body: self.body.or_else_all(steps),
            ..self
        }
    }

    async fn send(self) -> Result<TxnOutcome> {
        Ok(self.send_once().await?.outcome)
    }

    /// Sends the transaction. It is retried only if it was certainly not applied, or changes no data.
    pub(crate) async fn send_once(self) -> Result<CompletedTxn> {
        let retry = if self.body.writes() {
            RetryRule::IfNotApplied
        } else {
            RetryRule::Always
        };
        self.send_with_retry_rule(retry).await
    }

    /// Like [`send_once`](Self::send_once), but also retries a write without a response. Its conditions must guarantee
    /// that at most one attempt is applied.
    pub(crate) async fn send_guarded(self) -> Result<CompletedTxn> {
        self.send_with_retry_rule(RetryRule::Guarded).await
    }

    async fn send_with_retry_rule(self, retry: RetryRule) -> Result<CompletedTxn> {
        let namespace = &self.client.namespace;
        let mut request = namespace.txn(&self.body)?;
        // A fenced client may write only while it holds its locks, which an outer transaction checks.
        let is_fenced = !self.client.fences.is_empty() && self.body.writes();
        if is_fenced {
            request = fence::wrap(request, &self.client.fences)?;
        }

        let Completed {
            response,
            connection,
            maybe_applied_before,
            ..
        } = self.client.core.call(Purpose::Call, retry, request).await?;
        let endpoint = connection.endpoint;

        if is_fenced && !response.succeeded {
            let lost =
                Error::with(ErrorKind::LeaseLost, "the fenced write was refused").at(&endpoint);
            return Err(if maybe_applied_before {
                lost.ambiguous()
            } else {
                lost
            });
        }

        let response = if is_fenced {
            fence::unwrap(response)
        } else {
            Some(response)
        };
        let Some(outcome) = response.and_then(|response| namespace.outcome(&self.body, response))
        else {
            let error =
                Error::unexpected("the response doesn't match the operations of the transaction")
                    .at(&endpoint);
            return Err(if retry == RetryRule::Always {
                error
            } else {
                error.ambiguous()
            });
        };

        self.client.core.newest_revision.observe(outcome.revision);
        Ok(CompletedTxn {
            outcome,
            maybe_applied_before,
            endpoint,
        })
    }
}

awaitable!(Txn::send -> TxnOutcome);

debug_fields!(Txn { body });
