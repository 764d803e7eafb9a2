//! Leads whenever the election is won, for tasks that campaign again after a loss.

use std::error::Error as StdError;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::coordination::election::Campaign;
use crate::error_policy::ErrorPolicy;
use crate::reason::{chain, describe};
use crate::{Client, Error, ErrorKind, Leadership, Result};

/// Maximum time to wait for a resignation. It continues in the background, and `Client::close` waits for it, so both
/// together take hardly longer than the call timeout.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(1);

/// Leadership that is lent to a function of the program. Logs its beginning and its end. It ends when this is dropped, even
/// if the program still has references.
pub(crate) struct Term {
    client: Client,
    /// Name of the election, for logs.
    election: String,
    pub(crate) leadership: Arc<Leadership>,
}

impl Campaign {
    /// Runs a function while this program leads, and campaigns again by itself: when the leadership is lost or in doubt,
    /// the future of the function is dropped, and the function is called again after the next victory. When it succeeds,
    /// this resigns and returns the result.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use std::time::Duration;
    ///
    /// use stentor_client::txn::put;
    ///
    /// let campaign = client.election("/leader/reports").campaign("10.0.0.1:80");
    /// let work = campaign.lead(async |leadership| {
    ///     loop {
    ///         // Writes nothing if another program has become the leader.
    ///         leadership.txn().then(put("/reports/latest", "all is well")).await?;
    ///         tokio::time::sleep(Duration::from_secs(60)).await;
    ///     }
    /// });
    /// tokio::select! {
    ///     ended = work => ended,
    ///     _ = tokio::signal::ctrl_c() => Ok(()),
    /// }
    /// # }
    /// ```
    ///
    /// The function may be interrupted at any `.await` and called again, so its work should be idempotent. A
    /// controller does the same for each key of a collection.
    ///
    /// The leadership ends with the future of the function. Tasks that the function has spawned must end then too: a
    /// clone of the [`Leadership`] doesn't keep it.
    ///
    /// # Errors
    /// Returns an error of the candidacy that [needs an operator](crate#errors-in-the-background),
    /// and [`Closed`](ErrorKind::Closed). Returns
    /// [`LeaseLost`](ErrorKind::LeaseLost) if the candidacy is attached to an [existing lease](Self::lease) and that is
    /// lost. All others are retried with backoff.
    ///
    /// If the function fails with an error that is [retryable](Error::is_retryable) or
    /// [ambiguous](Error::may_have_applied), or with [`LeaseLost`](ErrorKind::LeaseLost), this resigns and campaigns
    /// again. That also holds for an error that has one of these among its causes. Other errors are returned.
    ///
    /// The function's error type may be [`Error`], `anyhow::Error`, `Box<dyn Error + Send + Sync>`, or your own with
    /// the two conversions that these have.
    ///
    /// # Cancel safety
    /// If the future is dropped, the function is cancelled, and the leadership or candidacy ends in the background.
    #[allow(
        clippy::manual_async_fn,
        reason = "the future is `Send` whatever the function borrows"
    )]
    pub fn lead<W, F, R, E>(self, work: W) -> impl Future<Output = std::result::Result<R, E>> + Send
    where
        W: Fn(Arc<Leadership>) -> F + Send + Sync,
        F: Future<Output = std::result::Result<R, E>> + Send,
        R: Send,
        // Converting an `anyhow::Error` into a box would hide the type of the error in it.
        E: From<Error> + AsRef<dyn StdError + Send + Sync> + Send,
    {
        async move {
            let client = &self.election.client;
            let mut pauses = client.core.backoff.start();
            let mut errors = self.error_policy();
            loop {
                let term = self.win(&mut errors, || self.clone().into_future()).await?;
                let worked = tokio::select! {
                    biased;
                    () = term.lost() => continue,
                    worked = work(term.leadership.clone()) => worked,
                };
                term.resign().await;

                match worked {
                    Err(error) if may_succeed_later(error.as_ref()) => tracing::warn!(
                        election = client.namespace.text(&self.election.name),
                        error = %describe(error.as_ref()),
                        "campaigning again"
                    ),
                    worked => return worked,
                }
                client.core.back_off(&mut pauses).await;
            }
        }
    }

    pub(crate) fn error_policy(&self) -> ErrorPolicy {
        let election = self.election.client.namespace.text(&self.election.name);
        ErrorPolicy::new(format!("campaigning for {election}"))
    }

    /// Repeats an attempt to win the election, until it succeeds or its error must reach the program.
    pub(crate) async fn win<F>(
        &self,
        errors: &mut ErrorPolicy,
        attempt: impl Fn() -> F,
    ) -> Result<Term>
    where
        F: Future<Output = Result<Leadership>>,
    {
        let core = &self.election.client.core;
        let mut pauses = core.backoff.start();
        loop {
            let begun = Instant::now();
            match attempt().await {
                Ok(leadership) => {
                    errors.succeeded();
                    return Ok(Term::begin(self, leadership));
                }
                Err(error) if error.kind() == ErrorKind::LeaseLost && self.session.is_over() => {
                    return Err(error);
                }
                Err(error) => {
                    errors.waited(begun.elapsed());
                    errors.failed(&error, Instant::now())?;
                }
            }
            core.back_off(&mut pauses).await;
        }
    }
}

impl Term {
    fn begin(campaign: &Campaign, leadership: Leadership) -> Term {
        let client = campaign.election.client.clone();
        let election = client.namespace.text(&campaign.election.name);
        tracing::info!(election, "elected");
        Term {
            client,
            election,
            leadership: Arc::new(leadership),
        }
    }

    /// Waits until the leadership is lost or in doubt.
    pub(crate) async fn lost(&self) {
        let reason = self.leadership.lost().await;
        tracing::warn!(election = self.election, %reason, "leadership lost");
    }

    /// Resigns. If that fails, or no server is available, it ends in the background.
    pub(crate) async fn resign(self) {
        let resigned = match self.client.core.is_unavailable() {
            true => None,
            false => tokio::time::timeout(RESIGN_TIMEOUT, self.leadership.release())
                .await
                .ok(),
        };
        match resigned {
            Some(Ok(())) => tracing::info!(election = self.election, "resigned"),
            Some(Err(error)) => {
                tracing::info!(
                    election = self.election,
                    error = format_args!("{error:#}"),
                    "not resigned yet"
                )
            }
            None => tracing::info!(
                election = self.election,
                "not resigned yet: no response from a server"
            ),
        }
    }
}

impl Drop for Term {
    fn drop(&mut self) {
        // Other tasks may still have references to the leadership, so dropping it is not enough.
        self.leadership.key.clean_up();
    }
}

/// Returns whether another call of the program's function may succeed, here or in another program.
fn may_succeed_later(error: &(dyn StdError + 'static)) -> bool {
    let cause = chain(error).find_map(|cause| cause.downcast_ref::<Error>());
    cause.is_some_and(|error| {
        error.is_recoverable() || error.may_have_applied() || error.kind() == ErrorKind::LeaseLost
    })
}
