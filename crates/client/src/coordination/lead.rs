//! Leads whenever the election is won, for tasks that campaign again after a loss.

use std::error::Error as StdError;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::coordination::election::Campaign;
use crate::error_policy::ErrorPolicy;
use crate::reason::{chain, describe};
use crate::{Client, Error, ErrorKind, Leadership, Result};

/// Maximum time to wait for a resignation. It is short, since the resignation continues in the background, and
/// `Client::close` then waits up to the call timeout for it.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(1);

/// One period of leadership, whose beginning and end are logged. Dropping the term ends the leadership, even if the
/// program still has references to it.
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
    ///         // If another program has become the leader, this fails, and `lead` campaigns again.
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
    /// The function's error type may be [`Error`], `anyhow::Error`, `Box<dyn Error + Send + Sync>`, or any other that
    /// implements `From<Error>` and `AsRef<dyn Error + Send + Sync>`.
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
        // This is `AsRef` rather than `Into<Box<_>>`, since boxing an `anyhow::Error` would hide the type of the error
        // inside.
        E: From<Error> + AsRef<dyn StdError + Send + Sync> + Send,
    {
        async move {
            let client = &self.election.client;
            let mut retry_delays = client.core.backoff.start();
            let mut errors = self.error_policy();

            loop {
                let term = self.win(&mut errors, || self.clone().into_future()).await?;
                let result = tokio::select! {
                    biased;
                    () = term.lost() => continue,
                    result = work(term.leadership.clone()) => result,
                };
                term.resign().await;

                match result {
                    Err(error) if may_succeed_later(error.as_ref()) => tracing::warn!(
                        election = client.namespace.text(&self.election.name),
                        error = %describe(error.as_ref()),
                        "campaigning again"
                    ),
                    result => return result,
                }
                client.core.back_off(&mut retry_delays).await;
            }
        }
    }

    pub(crate) fn error_policy(&self) -> ErrorPolicy {
        let election = self.election.client.namespace.text(&self.election.name);
        ErrorPolicy::new(format!("campaigning for {election}"))
    }

    /// Calls `attempt` until it wins the election, or fails with an error that must be reported to the program.
    pub(crate) async fn win<F>(
        &self,
        errors: &mut ErrorPolicy,
        attempt: impl Fn() -> F,
    ) -> Result<Term>
    where
        F: Future<Output = Result<Leadership>>,
    {
        let core = &self.election.client.core;
        let mut retry_delays = core.backoff.start();

        loop {
            let started_at = Instant::now();
            match attempt().await {
                Ok(leadership) => {
                    errors.record_success();
                    return Ok(Term::begin(self, leadership));
                }
                Err(error)
                    if error.kind() == ErrorKind::LeaseLost
                        && self.session.is_given_lease_lost() =>
                {
                    return Err(error);
                }
                Err(error) => {
                    errors.record_wait(started_at.elapsed());
                    errors.record_failure(&error, Instant::now())?;
                }
            }

            core.back_off(&mut retry_delays).await;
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

    /// Resigns. If that fails, or no server is available, the resignation continues in the background.
    pub(crate) async fn resign(self) {
        let resigned = if self.client.core.is_unavailable() {
            None
        } else {
            let release = self.leadership.release();
            tokio::time::timeout(RESIGN_TIMEOUT, release).await.ok()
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

/// Returns whether the leader's work may succeed if it is repeated, by this process or by another leader.
fn may_succeed_later(error: &(dyn StdError + 'static)) -> bool {
    let Some(cause) = chain(error).find_map(|cause| cause.downcast_ref::<Error>()) else {
        return false;
    };
    cause.is_recoverable() || cause.may_have_applied() || cause.kind() == ErrorKind::LeaseLost
}
