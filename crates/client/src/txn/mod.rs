//! Transactions: operations that are applied atomically, depending on conditions.
//!
//! ```no_run
//! # async fn example(client: stentor_client::Client, seen: stentor_client::Revision) -> stentor_client::Result<()> {
//! use stentor_client::{Conditional, KeyRange};
//! use stentor_client::txn::{delete_range, each, get, key, nested, put};
//!
//! // Move a task, if nothing below it has changed since it was read.
//! let moved = client
//!     .txn()
//!     .when(key("/task/1").exists())
//!     .when(each(KeyRange::prefix("/task/1/")).mod_revision().lt(seen.next()))
//!     .then(delete_range(KeyRange::segment("/task/1")).prev_kv())
//!     .then(put("/done/1", "ok"))
//!     .then(nested().when(key("/count").is_missing()).then(put("/count", "1")))
//!     .or_else(get("/task/1"))
//!     .await?;
//! match moved {
//!     Conditional::Done(outcome) => println!("moved at revision {}: {:?}", outcome.revision, outcome.results),
//!     Conditional::Lost(outcome) => println!("the task is now {:?}", outcome.pair(0)),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! ```no_run
//! # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
//! use stentor_client::KeyRange;
//! use stentor_client::txn::list;
//!
//! // Two ranges at the same revision. Without a condition, there is no race to lose.
//! let outcome = client.txn().then(list(KeyRange::prefix("/a/"))).then(list(KeyRange::prefix("/b/")).limit(10)).await?;
//! println!("{:?} {:?}", outcome.results[0].pairs(), outcome.results[1].pairs());
//! # Ok(())
//! # }
//! ```

// | module | purpose |
// |---|---|
// | `fence` | the check that a lock is still held |
// | `stm/` | optimistic transactions |

mod fence;
#[cfg(feature = "stm")]
pub(crate) mod stm;

use stentor_conventions::debug_fields;

pub use stentor_proto::kv::{
    Comparable, Compare, DeleteOp, GetOp, ListOp, Nested, Op, OpResult, Operand, PutOp, Subject,
    TxnOutcome, delete, delete_range, each, get, key, list, nested, put,
};

pub(crate) use fence::Fence;

use crate::awaitable::awaitable;
use crate::transport::{Completed, Purpose, RetryRule};
use crate::{Client, Conditional, Endpoint, Error, ErrorKind, Result};

/// Transaction; see [`Client::txn`]. Await it to send it, or add a condition to make it a [`ConditionalTxn`].
///
/// Its operations run at a single revision, and each sees the effects of the previous ones. By default, servers accept
/// 128 conditions, and 128 operations per branch; a [segment](crate::KeyRange::segment) counts as two. A branch can't
/// change a key twice.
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
    /// The lock or leadership that must still be held, even if the transaction only reads.
    owner: Option<Fence>,
}

/// Transaction with conditions; see [`Txn::when`]. Await it to send it.
///
/// All conditions are checked against the state before the transaction. If they hold, the operations of
/// [`then`](Self::then) run, and the result is [`Done`](Conditional::Done). Otherwise, those of
/// [`or_else`](Self::or_else) run, and it is [`Lost`](Conditional::Lost). The compiler warns if you ignore the result:
///
/// ```compile_fail
/// # #![deny(unused_must_use)]
/// # use stentor_client::txn::{key, put};
/// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
/// client.txn().when(key("/leader").is_missing()).then(put("/leader", "me")).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Returns the errors of a [`Txn`].
///
/// # Cancel safety
/// If the future is dropped, the transaction may or may not have been applied.
#[derive(Clone, Debug)]
#[must_use = "a transaction is sent when it is awaited"]
pub struct ConditionalTxn(Txn);

impl Client {
    /// Returns an empty transaction, to which conditions and operations are added; see [`Txn`].
    ///
    /// ```no_run
    /// # #![deny(unused_must_use)]
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::Conditional;
    /// use stentor_client::txn::{get, key, put};
    ///
    /// client.txn().then(put("/b", "1")).then(put("/c", "1")).await?;
    ///
    /// match client.txn().when(key("/a").is_missing()).then(put("/a", "1")).or_else(get("/a")).await? {
    ///     Conditional::Done(outcome) => println!("created at revision {}", outcome.revision),
    ///     Conditional::Lost(outcome) => println!("there was one: {:?}", outcome.pair(0)),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn txn(&self) -> Txn {
        Txn {
            client: self.clone(),
            body: Nested::default(),
            owner: None,
        }
    }
}

/// Response to a transaction that may have been sent several times.
pub(crate) struct CompletedTxn {
    pub(crate) outcome: Conditional<TxnOutcome, TxnOutcome>,
    /// True if an earlier attempt without a response may have been applied.
    pub(crate) maybe_applied_before: bool,
    /// Endpoint that responded.
    pub(crate) endpoint: Endpoint,
}

impl Txn {
    /// Adds a condition. All operations of `then` depend on it, including those that were added before.
    pub fn when(self, condition: Compare) -> ConditionalTxn {
        self.when_all([condition])
    }

    /// Adds conditions; see [`when`](Self::when).
    pub fn when_all(self, conditions: impl IntoIterator<Item = Compare>) -> ConditionalTxn {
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

    /// Makes the transaction fail with [`LeaseLost`](ErrorKind::LeaseLost) unless a lock or leadership is still held.
    pub(crate) fn while_held(self, owner: Fence) -> Txn {
        Txn {
            owner: Some(owner),
            ..self
        }
    }

    /// Returns the locks that the server must check. Those of a fenced client only restrict writes.
    fn fences(&self) -> Vec<&Fence> {
        let mut fences = Vec::from_iter(&self.owner);
        if self.body.writes() {
            fences.extend(&self.client.fences);
        }
        fences
    }

    async fn send(self) -> Result<TxnOutcome> {
        // Without conditions, the operations of `then` always run.
        Ok(self.send_once().await?.outcome.into_inner())
    }

    async fn send_once(self) -> Result<CompletedTxn> {
        let retry = if self.body.writes() {
            RetryRule::IfNotApplied
        } else {
            RetryRule::Always
        };
        self.send_with_retry_rule(retry).await
    }

    async fn send_with_retry_rule(self, retry: RetryRule) -> Result<CompletedTxn> {
        let namespace = &self.client.namespace;
        let mut request = namespace.txn(&self.body)?;
        let fences = self.fences();
        let is_fenced = !fences.is_empty();
        if is_fenced {
            request = fence::wrap(request, &fences)?;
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
                Error::with(ErrorKind::LeaseLost, "the transaction was refused").at(&endpoint);
            return Err(if maybe_applied_before && self.body.writes() {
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

        let (Conditional::Done(branch) | Conditional::Lost(branch)) = &outcome;
        self.client.core.newest_revision.observe(branch.revision);
        Ok(CompletedTxn {
            outcome,
            maybe_applied_before,
            endpoint,
        })
    }
}

impl ConditionalTxn {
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

    async fn send(self) -> Result<Conditional<TxnOutcome, TxnOutcome>> {
        Ok(self.send_once().await?.outcome)
    }

    /// Sends the transaction. It is retried only if it was certainly not applied, or changes no data.
    pub(crate) async fn send_once(self) -> Result<CompletedTxn> {
        self.0.send_once().await
    }

    /// Like [`send_once`](Self::send_once), but also retries a write without a response. Its conditions must guarantee
    /// that at most one attempt is applied.
    pub(crate) async fn send_guarded(self) -> Result<CompletedTxn> {
        self.0.send_with_retry_rule(RetryRule::Guarded).await
    }
}

awaitable!(Txn::send -> TxnOutcome);
awaitable!(ConditionalTxn::send -> Conditional<TxnOutcome, TxnOutcome>);

debug_fields!(Txn { body });
