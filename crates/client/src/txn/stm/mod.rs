//! Optimistic transactions: a function reads and writes keys, and runs again if it conflicts with other clients.
//!
//! | module | purpose |
//! |---|---|
//! | `transaction` | [`Transaction`], through which the function reads and writes |
//! | `sets` | the read and write sets, and the conditions of the commit; free of I/O |
//! | `commit` | sends the commit, and detects conflicts |

mod commit;
mod sets;
mod transaction;

use std::pin::Pin;

use bytes::Bytes;
use futures_core::future::BoxFuture;
use parking_lot::Mutex;
use stentor_conventions::debug_fields;

use crate::txn::stm::commit::{CommitResult, commit};
use crate::txn::stm::sets::ReadWriteSets;
use crate::{Client, Error, ErrorKind, IntoBytes, Result, Revision};

pub use transaction::Transaction;

/// Result of a committed transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Committed<T> {
    /// Return value of the function in the committed run.
    pub value: T,
    /// Revision of the commit; for a read-only transaction, a revision at which the values were current.
    pub revision: Revision,
    /// Number of runs.
    pub attempts: u32,
}

/// Transaction that runs a function; see [`Client::stm`]. Await it to run it until it is committed.
///
/// # Errors
/// Returns any error of the function unchanged, and writes nothing. Returns [`Conflict`](ErrorKind::Conflict) if every
/// one of the [`attempts`](Self::attempts) conflicted with other clients; [`TooManyOps`](ErrorKind::TooManyOps) if the
/// function read and wrote more keys than the server allows in one transaction (128 by default);
/// [`Ambiguous`](ErrorKind::Ambiguous) if the outcome of the commit is unknown; and the other errors of a write.
///
/// A commit without a response is repeated if its conditions guarantee that it is applied at most once. That is the
/// case if it changes a key that was read and existed, but not if it only creates keys. If the repeated commit
/// conflicts, the keys are read: if they prove that the first commit was not applied, the function runs again;
/// otherwise the error is `Ambiguous`.
///
/// # Cancel safety
/// If the future is dropped, either all or none of the writes are applied.
#[must_use = "a transaction runs when it is awaited"]
pub struct Stm<'f, T> {
    client: Client,
    // The mutex makes the type `Sync`. It is never contended.
    body: Mutex<Body<'f, T>>,
    prefetch: Vec<Bytes>,
    attempts: u32,
}

type Body<'f, T> = Box<dyn FnMut(Transaction) -> BoxFuture<'f, Result<T>> + Send + 'f>;

/// Default maximum number of runs.
const ATTEMPTS: u32 = 64;

impl Client {
    /// Runs a function that reads and writes keys through a [`Transaction`], and commits its writes atomically if the
    /// keys it read have not changed meanwhile. Otherwise the function runs again, so it should have no other side
    /// effects.
    ///
    /// Each run reads all keys at one revision. A run also conflicts if, after that revision, another client puts a key
    /// that the run writes without having read it.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// // Moves 10 from one account to the other, if there is enough.
    /// let moved = client
    ///     .stm(|t| async move {
    ///         let mut balances = [0_i64; 2];
    ///         for (balance, key) in balances.iter_mut().zip(["/account/a", "/account/b"]) {
    ///             let value = t.get(key).await?.unwrap_or_default();
    ///             *balance = String::from_utf8_lossy(&value).parse().unwrap_or(0);
    ///         }
    ///         if balances[0] < 10 {
    ///             return Ok(false);
    ///         }
    ///         t.put("/account/a", (balances[0] - 10).to_string());
    ///         t.put("/account/b", (balances[1] + 10).to_string());
    ///         Ok(true)
    ///     })
    ///     .prefetch(["/account/a", "/account/b"])
    ///     .await?;
    /// println!("moved: {}, at revision {}", moved.value, moved.revision);
    /// # Ok(())
    /// # }
    /// ```
    pub fn stm<'f, T, F, R>(&self, mut function: F) -> Stm<'f, T>
    where
        F: FnMut(Transaction) -> R + Send + 'f,
        R: Future<Output = Result<T>> + Send + 'f,
    {
        let body: Body<'f, T> = Box::new(move |transaction| Box::pin(function(transaction)));
        Stm {
            client: self.clone(),
            body: Mutex::new(body),
            prefetch: Vec::new(),
            attempts: ATTEMPTS,
        }
    }
}

impl<T> Stm<'_, T> {
    /// Reads these keys in one call before the function runs. They count as read, even if the function doesn't use
    /// them.
    pub fn prefetch<I: IntoIterator<Item: IntoBytes>>(mut self, keys: I) -> Self {
        self.prefetch
            .extend(keys.into_iter().map(IntoBytes::into_bytes));
        self
    }

    /// Sets the maximum number of runs; 64 by default, with the increasing delays of a [`Backoff`](crate::Backoff) in
    /// between.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.attempts = attempts.max(1);
        self
    }

    async fn run(self) -> Result<Committed<T>> {
        let Stm {
            client,
            body,
            prefetch,
            attempts,
        } = self;
        let mut body = body.into_inner();
        let mut retry_delays = client.core.backoff.start();
        let mut sets = ReadWriteSets::default();

        for attempt in 1..=attempts {
            let transaction = Transaction::new(&client, sets);
            let result = match transaction.fetch(&prefetch).await {
                Ok(()) => body(transaction.clone()).await,
                Err(error) => Err(error),
            };
            let ended = transaction.end()?;

            sets = if ended.was_compacted {
                // A read failed because its revision was compacted. Ignore the function's result, and start afresh.
                ReadWriteSets::default()
            } else {
                let value = result?;
                let fenced = Client {
                    fences: ended.fences,
                    ..client.clone()
                };
                match commit(&fenced, ended.sets).await? {
                    CommitResult::Done(revision) => {
                        return Ok(Committed {
                            value,
                            revision,
                            attempts: attempt,
                        });
                    }
                    CommitResult::Conflict(sets) => sets,
                }
            };

            if attempt < attempts {
                client.core.back_off(&mut retry_delays).await;
            }
        }

        Err(Error::new(ErrorKind::Conflict).with_attempts(attempts))
    }
}

impl<'f, T: Send + 'f> IntoFuture for Stm<'f, T> {
    type Output = Result<Committed<T>>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'f>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

debug_fields!(Stm<'a, T> { prefetch, attempts });
