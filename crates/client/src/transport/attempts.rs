//! Retries and hedges the attempts of one call.
//!
//! A failed attempt is retried. An attempt that is *silent*, meaning that it has received no data for a while, keeps
//! running. The pool then decides whether the call gets a *hedge*: a second attempt in parallel with the first.

use std::any::Any;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_core::future::{BoxFuture, FusedFuture as _};
use futures_util::FutureExt as _;
use stentor_proto::etcdserverpb::ResponseHeader;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Request, Status};
use tracing::{Instrument as _, Span};

use crate::Error;
use crate::fault::{Fault, OUTDATED_AUTH_DELAY, Reaction};
use crate::transport::connection::Tracked;
use crate::transport::pool::{HEDGE_COOLDOWN, Silence};
use crate::transport::token::Token;
use crate::transport::{
    Completed, Core, Counter, LastActivity, Limit, Plan, PooledConnection, RetryDelays, RetryRule,
    WriteCount, require_leader, runtime, spans,
};

/// Minimum delay before a busy server is called again. It is also the interval at which a silent call asks for a hedge.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// How long before its deadline, at the most, a silent call has the endpoints checked, so that its error can name the
/// cause.
const CHECK_TIME: Duration = Duration::from_millis(500);

/// Maximum number of pending attempts of a call.
const MAX_PENDING_ATTEMPTS: usize = 3;

/// The response of any method. Its type is erased, so that the retries are compiled only once.
pub(super) type AnyResponse = Box<dyn Any + Send>;

type AttemptResult = Result<(Option<ResponseHeader>, AnyResponse), Status>;

/// Sends one attempt over a channel, with the given metadata.
pub(super) type SendAttempt<'a> =
    dyn Fn(Tracked, Request<()>) -> BoxFuture<'static, AttemptResult> + Sync + 'a;

/// An attempt that was sent.
#[derive(Clone)]
struct SentAttempt {
    connection: PooledConnection,
    at: Instant,
    /// [`Token::number`] of the token that the attempt carried.
    token: u64,
    /// Number of socket writes on the connection before this attempt. If it stays the same, the request was never sent.
    writes: WriteCount,
}

/// An attempt that waits for its response.
struct PendingAttempt {
    sent: SentAttempt,
    outcome: BoxFuture<'static, AttemptResult>,
}

/// State of a call across its attempts.
struct RetryingCall<'a> {
    core: &'a Core,
    plan: Plan,
    /// Start of the timeout.
    timeout_start: Instant,
    /// Pending attempts, oldest first.
    pending: Vec<PendingAttempt>,
    /// The newest attempt, even if it has ended.
    newest_attempt: Option<SentAttempt>,
    /// The last failure, if no retry fits before the deadline. The call then reports this failure instead of a timeout.
    last_fault: Option<Fault>,
    activity: LastActivity,
    retry_delays: RetryDelays,
    /// Number of attempts so far.
    attempt_count: u32,
    /// Number of hedges so far.
    hedge_count: u32,
    /// Endpoint that the next attempt should avoid.
    avoided_endpoint: Option<usize>,
    /// Number of the last refused token.
    refused_token: Option<u64>,
    /// True if the token was replaced after a refusal, which happens only once.
    token_replaced: bool,
    /// True if an attempt of a write ended without a response, so that the server may have applied it.
    maybe_applied: bool,
    span: Span,
}

/// Makes attempts until one succeeds, or the call has failed.
pub(super) fn run<'a>(
    core: &'a Core,
    plan: Plan,
    send: &'a SendAttempt<'a>,
) -> BoxFuture<'a, Result<Completed<AnyResponse>, Error>> {
    Box::pin(async move {
        runtime::current()?;
        core.lifetime.check_open()?;
        core.endpoint_sync.start(core);
        core.observer.count(Counter::Calls, 1);

        let span = spans::call(plan.request);
        let mut call = RetryingCall {
            core,
            plan,
            timeout_start: Instant::now(),
            pending: Vec::with_capacity(1),
            newest_attempt: None,
            last_fault: None,
            activity: LastActivity::default(),
            retry_delays: core.backoff.start(),
            attempt_count: 0,
            hedge_count: 0,
            avoided_endpoint: None,
            refused_token: None,
            token_replaced: false,
            maybe_applied: false,
            span: span.clone(),
        };
        call.run(send).instrument(span).await
    })
}

impl<'a> RetryingCall<'a> {
    /// Drives the call. Each iteration handles one of three events: an attempt ends, the next attempt is ready to be
    /// sent, or the timer for silence and the deadline fires.
    async fn run(&mut self, send: &SendAttempt<'_>) -> Result<Completed<AnyResponse>, Error> {
        let mut next_attempt = pin!(self.prepare_attempt(Duration::ZERO).fuse());
        loop {
            let wake_at = self.wake_at();
            // Responses come first: a response that arrives together with the deadline must not make a write ambiguous.
            let (sent, fault) = tokio::select! {
                biased;
                (sent, outcome) = first_outcome(&mut self.pending) => match self.check_outcome(&sent, outcome) {
                    Ok(completed) => return Ok(completed),
                    Err(fault) => (Some(sent), fault),
                },
                prepared = &mut next_attempt => match prepared {
                    // Don't send past the deadline: a write would time out with an unknown outcome.
                    Ok(_) if self.is_overdue() => return Err(self.timeout_error()),
                    Ok((token, connection)) => {
                        if !self.pending.is_empty() && self.core.pool.is_behind_proxy() {
                            // Send the hedge twice. The proxy may pick the silent member again, but is unlikely to do
                            // so twice in a row.
                            self.send(send, &token, connection.clone());
                        }
                        self.send(send, &token, connection);
                        continue;
                    }
                    Err(fault) => (None, fault),
                },
                () = sleep_until(wake_at) => {
                    if self.is_overdue() {
                        return Err(self.timeout_error());
                    }
                    self.check_endpoints_if_late();
                    if next_attempt.is_terminated() && self.try_start_hedge() {
                        next_attempt.set(self.prepare_attempt(Duration::ZERO).fuse());
                    }
                    continue;
                }
            };

            let pause = self.handle_failure(sent.as_ref(), fault)?;
            if !self.has_newer_attempt_than(sent) {
                next_attempt.set(self.prepare_attempt(pause).fuse());
            }
        }
    }

    /// Returns whether a hedge was sent after a failed attempt and is still pending, so that no retry is needed.
    fn has_newer_attempt_than(&self, failed: Option<SentAttempt>) -> bool {
        match (failed, self.pending.last()) {
            (Some(failed), Some(newest)) => newest.sent.at > failed.at,
            _ => false,
        }
    }

    /// Obtains the token and the connection for an attempt, after a pause.
    fn prepare_attempt(
        &self,
        pause: Duration,
    ) -> impl Future<Output = Result<(Token, PooledConnection), Fault>> + use<'a> {
        let core = self.core;
        let refused_token = self.refused_token;
        let avoided_endpoint = self.avoided_endpoint;
        let purpose = self.plan.purpose;

        async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }

            // Subscribe before connecting, or the failure that this very attempt causes could be missed.
            let mut trust_failures = core.pool.trust_failures();
            let prepared = async {
                let token = core.auth.token(refused_token).await?;
                let connection = if core.pinned {
                    core.pool.connect_to(0, purpose).await?
                } else {
                    core.pool.connection(purpose, avoided_endpoint).await
                };
                Ok((token, connection))
            };

            tokio::select! {
                biased;
                prepared = prepared => match prepared {
                    // The call is about a single member, so there is no other endpoint to try.
                    Err(Fault::Tls { .. }) => Err(Fault::Untrusted),
                    prepared => prepared,
                },
                Ok(()) = trust_failures.changed() => Err(Fault::Untrusted),
                () = core.pool.owner().ended() => Err(Fault::Closed),
            }
        }
    }

    /// Sends an attempt, and adds it to the pending attempts.
    fn send(&mut self, send: &SendAttempt<'_>, token: &Token, connection: PooledConnection) {
        let writes = connection.state.writes();
        let sent = SentAttempt {
            connection,
            at: Instant::now(),
            token: token.number,
            writes,
        };

        let mut metadata = Request::new(());
        token.attach_to(&mut metadata);
        let is_hedge = !self.pending.is_empty();
        if is_hedge {
            require_leader(&mut metadata);
        }
        if self.plan.timeouts.limit == Limit::Whole
            && let Some(deadline) = self.deadline()
        {
            metadata.set_timeout(deadline - sent.at);
        }

        self.attempt_count += 1;
        if self.attempt_count > 1 {
            self.core.observer.count(Counter::Retries, 1);
        }

        if self.pending.len() == MAX_PENDING_ATTEMPTS {
            self.maybe_applied = self.may_have_applied();
            // Abandon the second oldest attempt. The oldest is worth more, since a busy server responds to it first.
            drop(self.pending.remove(1));
        }

        let outcome = send(self.activity.track(&sent.connection.channel), metadata);
        self.newest_attempt = Some(sent.clone());
        self.pending.push(PendingAttempt { sent, outcome });
    }

    /// Returns the response of an attempt, unless it has failed or comes from another cluster.
    fn check_outcome(
        &self,
        sent: &SentAttempt,
        outcome: AttemptResult,
    ) -> Result<Completed<AnyResponse>, Fault> {
        let connection = sent.connection.clone();
        let (header, response) =
            outcome.map_err(|status| connection.state.fault_since(sent.writes, &status))?;

        // Identify the member first, or an endpoint of another cluster would count as recovered.
        if !self.core.pinned {
            self.core.pool.identify(&connection, header)?;
        }
        self.core.pool.mark_healthy(&connection);
        self.report_hedge_outcome(sent);

        Ok(Completed {
            response,
            connection,
            sent: sent.at,
            maybe_applied_before: self.may_have_applied(),
        })
    }

    /// If several attempts have competed, tells the pool whether the silent one was lost or the server is merely slow.
    fn report_hedge_outcome(&self, winner: &SentAttempt) {
        let Some(oldest_pending) = self.pending.first() else {
            return;
        };

        let now = Instant::now();
        let purpose = winner.connection.purpose;
        let is_prompt = now < winner.at + self.plan.timeouts.silence;
        if !is_prompt {
            self.core.pool.health().record_slow_server(purpose, now);
        } else if oldest_pending.sent.at < winner.at {
            self.core.pool.health().record_lost_call(purpose, now);
        }
    }

    /// Returns when the call times out, or `None` if no time limit applies at the moment.
    fn deadline(&self) -> Option<Instant> {
        let start = match self.plan.timeouts.limit {
            Limit::Sending if !self.pending.is_empty() => return None,
            // Data extends the deadline only while an attempt is pending. Otherwise, responses that keep breaking off
            // would keep the call alive for ever.
            Limit::Silence if !self.pending.is_empty() => {
                self.activity.last().unwrap_or(self.timeout_start)
            }
            _ => self.timeout_start,
        };
        Some(start + self.plan.timeouts.call?)
    }

    fn is_overdue(&self) -> bool {
        self.deadline()
            .is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Returns the time since which the newest attempt has received nothing, and its connection. Returns `None` if no
    /// attempt is pending, or if the response may take any time.
    fn silent_since(&self) -> Option<(Instant, &PooledConnection)> {
        if self.plan.timeouts.limit == Limit::Sending {
            return None;
        }

        let newest = &self.pending.last()?.sent;
        let since = match self.activity.last() {
            Some(last_data) => last_data.max(newest.at),
            None => newest.at,
        };
        Some((since, &newest.connection))
    }

    /// Returns when the response counts as late: after the silence timeout, but early enough to check the endpoints
    /// before the deadline.
    fn late_at(&self) -> Option<Instant> {
        let (since, _) = self.silent_since()?;
        let silent_at = since + self.plan.timeouts.silence;
        let Some(deadline) = self.deadline() else {
            return Some(silent_at);
        };

        let time_for_check = ((deadline - since) / 4).min(CHECK_TIME);
        Some(silent_at.min(deadline - time_for_check))
    }

    /// Returns when to look at the deadline and the silence of the call again.
    fn wake_at(&self) -> Instant {
        let now = Instant::now();
        let next_check = match self.late_at() {
            Some(late) if late > now => late,
            Some(_) => now + BUSY_PAUSE,
            None => now + HEDGE_COOLDOWN,
        };

        match self.deadline() {
            Some(deadline) => deadline.min(next_check),
            None => next_check,
        }
    }

    fn check_endpoints_if_late(&self) {
        if let Some((_, connection)) = self.silent_since()
            && self.late_at().is_some_and(|late| late <= Instant::now())
        {
            self.core.pool.check_endpoints(Some(connection));
        }
    }

    /// Asks the pool whether this silent call may hedge. If so, steers the next attempt away from the silent
    /// connection.
    fn try_start_hedge(&mut self) -> bool {
        if self.plan.retry == RetryRule::IfNotApplied {
            return false;
        }
        let Some((since, connection)) = self.silent_since() else {
            return false;
        };

        let silence = Silence {
            purpose: self.plan.purpose,
            since,
            timeout: self.plan.timeouts.silence,
            hedges: self.hedge_count,
            has_failed: connection.has_failed(),
        };
        let pool = &self.core.pool;
        if !pool.health().try_admit_hedge(&silence, Instant::now()) {
            return false;
        }

        // A new connection to the same address may lead to another member.
        pool.discard(connection);
        self.avoided_endpoint = Some(connection.index);
        self.hedge_count += 1;
        true
    }

    /// Decides whether to retry after a failure. Returns the delay before the retry, or the final error.
    fn handle_failure(
        &mut self,
        sent: Option<&SentAttempt>,
        fault: Fault,
    ) -> Result<Duration, Error> {
        if let Some(sent) = sent {
            self.core.pool.report_fault(&sent.connection, &fault);
            self.maybe_applied |= self.plan.retry != RetryRule::Always && fault.may_have_applied();
            self.extend_deadline(sent);
        }

        // The reaction to a fault says whether a retry could succeed, but not whether it is safe.
        let is_unsafe = self.maybe_applied && self.plan.retry == RetryRule::IfNotApplied;
        if is_unsafe || self.is_overdue() {
            return Err(self.final_error(sent, &fault));
        }
        let pause = self.prepare_retry(sent, &fault)?;

        // If no retry fits before the deadline, this fault explains the timeout.
        let is_last = self
            .deadline()
            .is_some_and(|deadline| deadline <= Instant::now() + pause);
        self.last_fault = is_last.then_some(fault);
        Ok(pause)
    }

    /// Postpones the deadline by the part of a failed attempt that the timeout doesn't cover, as long as there are
    /// untried endpoints. A partitioned member may fail an attempt only after the deadline, although another member
    /// would respond.
    fn extend_deadline(&mut self, failed: &SentAttempt) {
        let limit = self.plan.timeouts.limit;
        if limit == Limit::Whole || self.attempt_count as usize >= self.core.pool.len() {
            return;
        }

        if limit == Limit::Sending {
            self.timeout_start += failed.at.elapsed();
        } else if let Some(last_data) = self.activity.last() {
            self.timeout_start += last_data - failed.at;
        }
    }

    /// Records which token or endpoint the next attempt should avoid, and returns the delay before that attempt. Fails if
    /// no retry can get past the fault.
    fn prepare_retry(
        &mut self,
        sent: Option<&SentAttempt>,
        fault: &Fault,
    ) -> Result<Duration, Error> {
        let core = self.core;
        let token = sent.map(|sent| sent.token);

        let pause = match fault.reaction() {
            // The same token was refused twice: the credentials callback has not supplied a new token yet.
            Reaction::RetryWithNewToken if self.token_replaced && self.refused_token == token => {
                return Err(self.final_error(sent, fault).temporary());
            }
            Reaction::RetryWithNewToken
                if !self.token_replaced && core.auth.can_replace_token() =>
            {
                self.token_replaced = true;
                self.refused_token = token;
                Duration::ZERO
            }
            Reaction::RetryWhenAuthSettles if core.auth.can_retry_outdated_auth() => {
                self.refused_token = token.or(self.refused_token);
                core.next_retry_delay(&mut self.retry_delays)
                    .max(OUTDATED_AUTH_DELAY)
            }
            Reaction::RetryElsewhere(_) => {
                self.avoided_endpoint = sent.map(|sent| sent.connection.index);
                core.next_retry_delay(&mut self.retry_delays)
            }
            Reaction::RetryLater => {
                core.next_retry_delay(&mut self.retry_delays)
                    .max(BUSY_PAUSE)
                    * 2
            }
            _ => return Err(self.final_error(sent, fault)),
        };
        Ok(pause)
    }

    /// Returns whether an attempt without a response may have changed data.
    fn may_have_applied(&self) -> bool {
        self.maybe_applied || (self.plan.retry != RetryRule::Always && !self.pending.is_empty())
    }

    fn timeout_error(&self) -> Error {
        match &self.last_fault {
            Some(fault) => self.final_error(self.newest_attempt.as_ref(), fault),
            None => {
                let newest = self.pending.last().map(|attempt| &attempt.sent);
                self.final_error(newest, &Fault::DeadlineExceeded)
            }
        }
    }

    /// Returns the error for a fault, with what the client knows about its cause.
    fn explain(&self, sent: Option<&SentAttempt>, fault: &Fault) -> Error {
        let error = Error::from_fault(fault);
        match (sent, fault) {
            // The call never got a connection or a token. Report why, which says more than a timeout.
            (None, Fault::DeadlineExceeded | Fault::Untrusted) => {
                self.core.why_unavailable().unwrap_or(error)
            }
            (Some(_), Fault::DeadlineExceeded) if self.is_receiving() => {
                let advice = "the response was still arriving: raise the call timeout";
                error.with_findings(Some(advice.into()))
            }
            // The cause may lie with any member, so report the state of all endpoints.
            (Some(sent), Fault::DeadlineExceeded | Fault::Etcd(_) | Fault::Dropped)
                if matches!(fault.reaction(), Reaction::RetryElsewhere(_)) =>
            {
                error.with_findings(self.core.pool.findings(Some(sent.at)))
            }
            _ => error,
        }
    }

    /// Returns whether a pending attempt has just received data.
    fn is_receiving(&self) -> bool {
        let last_data = self.activity.last();
        !self.pending.is_empty() && last_data.is_some_and(|at| at.elapsed() < CHECK_TIME)
    }

    /// Returns the final error of the call.
    fn final_error(&self, sent: Option<&SentAttempt>, fault: &Fault) -> Error {
        let mut error = self.explain(sent, fault);

        if self.may_have_applied() {
            error = error.ambiguous();
        }
        if let Some(sent) = sent {
            error = error.at(&sent.connection.endpoint);
        }
        error.with_attempts(self.attempt_count)
    }
}

impl Drop for RetryingCall<'_> {
    fn drop(&mut self) {
        if let Some(sent) = &self.newest_attempt {
            spans::called(&self.span, &sent.connection.endpoint, self.attempt_count);
        }
    }
}

/// Waits for the end of any attempt, and removes it. Cancel safe.
async fn first_outcome(pending: &mut Vec<PendingAttempt>) -> (SentAttempt, AttemptResult) {
    poll_fn(|context| {
        for index in 0..pending.len() {
            if let Poll::Ready(outcome) = pending[index].outcome.poll_unpin(context) {
                return Poll::Ready((pending.remove(index).sent, outcome));
            }
        }
        Poll::Pending
    })
    .await
}
