//! Leads whenever the election is won, for tasks that campaign again after a loss.

use std::sync::Arc;
use std::time::Duration;

use crate::coordination::election::Campaign;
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
    /// Returns errors of the candidacy that need a change of the configuration, such as
    /// [`PermissionDenied`](ErrorKind::PermissionDenied), and [`Closed`](ErrorKind::Closed). Returns
    /// [`LeaseLost`](ErrorKind::LeaseLost) if the candidacy is attached to an [existing lease](Self::lease) and that is
    /// lost. All others are retried with backoff.
    ///
    /// If the function fails with an error that is [retryable](Error::is_retryable) or
    /// [ambiguous](Error::may_have_applied), or with [`LeaseLost`](ErrorKind::LeaseLost), this resigns and campaigns
    /// again. Other errors of the function are returned. To return errors of your own, let the function return
    /// `Ok(Err(error))`.
    ///
    /// # Cancel safety
    /// If the future is dropped, the function is cancelled, and the leadership or candidacy ends in the background.
    #[allow(
        clippy::manual_async_fn,
        reason = "the future is `Send` whatever the function borrows"
    )]
    pub fn lead<W, F, R>(self, work: W) -> impl Future<Output = Result<R>> + Send
    where
        W: Fn(Arc<Leadership>) -> F + Send + Sync,
        F: Future<Output = Result<R>> + Send,
        R: Send,
    {
        async move {
            let mut pauses = self.election.client.core.backoff.start();
            loop {
                let error = match self.clone().await {
                    Ok(leadership) => {
                        let term = Term::begin(&self, leadership);
                        let worked = tokio::select! {
                            biased;
                            () = term.lost() => continue,
                            worked = work(term.leadership.clone()) => worked,
                        };
                        term.resign().await;
                        match worked {
                            Err(error) if may_succeed_later(&error) => error,
                            worked => return worked,
                        }
                    }
                    Err(error) if self.is_ended_by(&error) => return Err(error),
                    Err(error) => error,
                };
                let election = self.election.client.namespace.text(&self.election.name);
                tracing::warn!(
                    election,
                    error = format_args!("{error:#}"),
                    "campaigning again"
                );
                self.election.client.core.back_off(&mut pauses).await;
            }
        }
    }

    /// Returns whether another attempt can't succeed after this error.
    pub(crate) fn is_ended_by(&self, error: &Error) -> bool {
        is_final(error) || (error.kind() == ErrorKind::LeaseLost && self.session.is_over())
    }
}

impl Term {
    pub(crate) fn begin(campaign: &Campaign, leadership: Leadership) -> Term {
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

/// Returns whether an error of a candidacy can't resolve itself, unlike, for example, a full disk.
pub(crate) fn is_final(error: &Error) -> bool {
    error.is_final() || (error.kind() == ErrorKind::PermissionDenied && !error.is_recoverable())
}

/// Returns whether another call of the program's function may succeed, here or in another program.
fn may_succeed_later(error: &Error) -> bool {
    error.is_recoverable() || error.may_have_applied() || error.kind() == ErrorKind::LeaseLost
}
