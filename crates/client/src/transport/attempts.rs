//! The attempts of one call. One that fails is retried; one that is silent goes on, and is reported to the pool,
//! which decides whether it gets a *hedge*: a second attempt beside the first.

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
use crate::fault::{Fault, OUTDATED_PAUSE, Reaction};
use crate::transport::connection::Tracked;
use crate::transport::pool::{HEDGE_COOLDOWN, Silence};
use crate::transport::token::Token;
use crate::transport::{
    Activity, Completed, Connection, Core, Counter, Limit, Pauses, Plan, Retry, WriteCount,
    require_leader, runtime, spans,
};

/// Minimum delay before a busy server is called again. A silent call waits as long before it asks again to hedge.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// Maximum time before the deadline of a call in which the endpoints are checked.
const CHECK_TIME: Duration = Duration::from_millis(500);

/// Maximum number of pending attempts of a call.
const MAX_OPEN: usize = 3;

/// The response of any method. Its type is erased, so that the retries are compiled only once.
pub(super) type AnyResponse = Box<dyn Any + Send>;

type Outcome = Result<(Option<ResponseHeader>, AnyResponse), Status>;

/// Sends one attempt over a channel, with the given metadata.
pub(super) type SendAttempt<'a> =
    dyn Fn(Tracked, Request<()>) -> BoxFuture<'static, Outcome> + Sync + 'a;

/// An attempt that was sent.
#[derive(Clone)]
struct Sent {
    connection: Connection,
    at: Instant,
    /// Number of its token.
    token: u64,
    /// Writes on the connection before this attempt.
    writes: WriteCount,
}

/// State of a call across its attempts.
struct Call<'a> {
    core: &'a Core,
    plan: Plan,
    /// Start of the timeout.
    begun: Instant,
    /// Pending attempts, oldest first.
    open: Vec<(Sent, BoxFuture<'static, Outcome>)>,
    last: Option<Sent>,
    /// Failure whose pause lasts until the deadline.
    last_fault: Option<Fault>,
    activity: Activity,
    pauses: Pauses,
    count: u32,
    hedged: u32,
    avoid: Option<usize>,
    /// Number of the last refused token.
    refused: Option<u64>,
    refreshed: bool,
    /// True if a write ended without a response.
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
        core.lifetime.check()?;
        core.endpoint_sync.start(core);
        core.observer.count(Counter::Calls, 1);
        let span = spans::call(plan.request);
        let mut call = Call {
            core,
            plan,
            begun: Instant::now(),
            open: Vec::with_capacity(1),
            last: None,
            last_fault: None,
            activity: Activity::default(),
            pauses: core.backoff.start(),
            count: 0,
            hedged: 0,
            avoid: None,
            refused: None,
            refreshed: false,
            maybe_applied: false,
            span: span.clone(),
        };
        call.run(send).instrument(span).await
    })
}

impl<'a> Call<'a> {
    async fn run(&mut self, send: &SendAttempt<'_>) -> Result<Completed<AnyResponse>, Error> {
        let mut next = pin!(self.prepare(Duration::ZERO).fuse());
        loop {
            let wake_at = self.wake_at();
            // Responses come first: one that arrives together with the deadline must not make a write ambiguous.
            let (sent, fault) = tokio::select! {
                biased;
                (sent, outcome) = first_outcome(&mut self.open) => match self.accept(&sent, outcome) {
                    Ok(completed) => return Ok(completed),
                    Err(fault) => (Some(sent), fault),
                },
                prepared = &mut next => match prepared {
                    // A write that is sent now would only become ambiguous.
                    Ok(_) if self.is_overdue() => return Err(self.timed_out()),
                    Ok((token, connection)) => {
                        if !self.open.is_empty() && self.core.pool.is_behind_proxy() {
                            // The proxy may choose the silent member again, but hardly twice in a row.
                            self.send(send, &token, connection.clone());
                        }
                        self.send(send, &token, connection);
                        continue;
                    }
                    Err(fault) => (None, fault),
                },
                () = sleep_until(wake_at) => {
                    if self.is_overdue() {
                        return Err(self.timed_out());
                    }
                    self.suspect_if_late();
                    if next.is_terminated() && self.starts_hedge() {
                        next.set(self.prepare(Duration::ZERO).fuse());
                    }
                    continue;
                }
            };
            let pause = self.failed(sent.as_ref(), fault)?;
            let is_superseded = sent
                .zip(self.open.last())
                .is_some_and(|(failed, (open, _))| open.at > failed.at);
            if !is_superseded {
                next.set(self.prepare(pause).fuse());
            }
        }
    }

    /// Obtains the token and the connection for an attempt, after a pause.
    fn prepare(
        &self,
        pause: Duration,
    ) -> impl Future<Output = Result<(Token, Connection), Fault>> + use<'a> {
        let Call {
            core,
            refused,
            avoid,
            plan: Plan { purpose, .. },
            ..
        } = *self;
        async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            // Subscribes before connecting, or it could miss the failure that this very attempt causes.
            let mut distrust = core.pool.distrust();
            let prepared = async {
                let token = core.auth.token(refused).await?;
                let connection = match core.pinned {
                    true => core.pool.first(purpose).await?,
                    false => core.pool.connection(purpose, avoid).await,
                };
                Ok((token, connection))
            };
            tokio::select! {
                biased;
                prepared = prepared => match prepared {
                    // The only member that the call is about.
                    Err(Fault::Tls { .. }) => Err(Fault::Untrusted),
                    prepared => prepared,
                },
                Ok(()) = distrust.changed() => Err(Fault::Untrusted),
                () = core.pool.owner().ended() => Err(Fault::Closed),
            }
        }
    }

    fn send(&mut self, send: &SendAttempt<'_>, token: &Token, connection: Connection) {
        let writes = connection.state.writes();
        let sent = Sent {
            connection,
            at: Instant::now(),
            token: token.number,
            writes,
        };
        let mut head = Request::new(());
        token.sign(&mut head);
        if !self.open.is_empty() {
            require_leader(&mut head);
        }
        if let (Some(deadline), Limit::Whole) = (self.deadline(), self.plan.timeouts.limit) {
            head.set_timeout(deadline - sent.at);
        }
        self.count += 1;
        self.core
            .observer
            .count(Counter::Retries, u64::from(self.count > 1));
        if self.open.len() == MAX_OPEN {
            // A busy server responds to the oldest one first.
            self.maybe_applied = self.may_have_applied();
            drop(self.open.remove(1));
        }
        let outcome = send(self.activity.track(&sent.connection.channel), head);
        self.last = Some(sent.clone());
        self.open.push((sent, outcome));
    }

    /// Returns the response of an attempt, unless it has failed or comes from another cluster.
    fn accept(&self, sent: &Sent, outcome: Outcome) -> Result<Completed<AnyResponse>, Fault> {
        let connection = sent.connection.clone();
        let (header, response) =
            outcome.map_err(|status| connection.state.fault_since(sent.writes, &status))?;
        // Identified first, or an endpoint of another cluster would count as recovered.
        if !self.core.pinned {
            self.core.pool.identify(&connection, header)?;
        }
        self.core.pool.succeeded(&connection);
        let now = Instant::now();
        let is_prompt = now < sent.at + self.plan.timeouts.silence;
        match self.open.first() {
            Some((other, _)) if other.at < sent.at && is_prompt => {
                self.core.pool.health().was_lost(connection.purpose, now)
            }
            Some(_) if !is_prompt => self.core.pool.health().was_slow(connection.purpose, now),
            _ => {}
        }
        Ok(Completed {
            response,
            connection,
            sent: sent.at,
            maybe_applied_before: self.may_have_applied(),
        })
    }

    fn deadline(&self) -> Option<Instant> {
        let start = match self.plan.timeouts.limit {
            Limit::Sending if !self.open.is_empty() => return None,
            // A response that breaks off again and again must not keep the call alive.
            Limit::Silence if !self.open.is_empty() => self.activity.last().unwrap_or(self.begun),
            _ => self.begun,
        };
        Some(start + self.plan.timeouts.call?)
    }

    fn is_overdue(&self) -> bool {
        self.deadline()
            .is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Returns since when a response has been expected in vain, and the connection of the newest attempt.
    fn silence(&self) -> Option<(Instant, &Connection)> {
        let (sent, _) = self
            .open
            .last()
            .filter(|_| self.plan.timeouts.limit != Limit::Sending)?;
        Some((
            self.activity
                .last()
                .map_or(sent.at, |last| last.max(sent.at)),
            &sent.connection,
        ))
    }

    /// Returns when the response counts as late. That is early enough to find out why before the deadline.
    fn late_at(&self) -> Option<Instant> {
        let (since, _) = self.silence()?;
        let silent = since + self.plan.timeouts.silence;
        let last_chance = |deadline: Instant| deadline - ((deadline - since) / 4).min(CHECK_TIME);
        Some(self.deadline().map_or(silent, last_chance).min(silent))
    }

    fn wake_at(&self) -> Instant {
        let now = Instant::now();
        let check = match self.late_at() {
            Some(late) if late > now => late,
            Some(_) => now + BUSY_PAUSE,
            None => now + HEDGE_COOLDOWN,
        };
        self.deadline()
            .map_or(check, |deadline| deadline.min(check))
    }

    fn suspect_if_late(&self) {
        if let Some((_, connection)) = self
            .silence()
            .filter(|_| self.late_at() <= Some(Instant::now()))
        {
            self.core.pool.suspect(Some(connection));
        }
    }

    /// Decides whether to add an attempt to the silent ones.
    fn starts_hedge(&mut self) -> bool {
        let Some((since, connection)) = self.silence() else {
            return false;
        };
        let silence = Silence {
            purpose: self.plan.purpose,
            since,
            timeout: self.plan.timeouts.silence,
            hedges: self.hedged,
            has_failed: connection.has_failed(),
        };
        if self.plan.retry == Retry::IfNotApplied
            || !self
                .core
                .pool
                .health()
                .admits_hedge(&silence, Instant::now())
        {
            return false;
        }
        // A new connection to the same address may lead to another member.
        self.core.pool.discard(connection);
        self.avoid = Some(connection.index);
        self.hedged += 1;
        true
    }

    /// Decides whether to retry after a failure. Returns the delay before the retry, or the final error.
    fn failed(&mut self, sent: Option<&Sent>, fault: Fault) -> Result<Duration, Error> {
        let core = self.core;
        let reaction = fault.reaction();
        if let Some(sent) = sent {
            core.pool.report(&sent.connection, &fault);
            self.maybe_applied |= self.plan.retry != Retry::Always && fault.may_have_applied();
            // A member that is cut off fails the attempt after the deadline, but another one may respond.
            if self.plan.timeouts.limit != Limit::Whole && (self.count as usize) < core.pool.len() {
                self.begun += match self.plan.timeouts.limit {
                    Limit::Silence => self
                        .activity
                        .last()
                        .map_or(Duration::ZERO, |last| last - sent.at),
                    _ => sent.at.elapsed(),
                };
            }
        }
        // Checked before the reaction, which says whether a retry could succeed, but not whether it is safe.
        if (self.maybe_applied && self.plan.retry == Retry::IfNotApplied) || self.is_overdue() {
            return Err(self.error(sent, &fault));
        }
        let token = sent.map(|sent| sent.token);
        let pause = match reaction {
            // The program's source has no other token yet.
            Reaction::RetryWithNewToken if self.refreshed && self.refused == token => {
                return Err(self.error(sent, &fault).temporary());
            }
            Reaction::RetryWithNewToken if !self.refreshed && core.auth.has_credentials() => {
                self.refreshed = true;
                self.refused = token;
                Duration::ZERO
            }
            Reaction::RetryWhenAuthSettles if core.auth.can_catch_up() => {
                self.refused = token.or(self.refused);
                core.pause(&mut self.pauses).max(OUTDATED_PAUSE)
            }
            Reaction::RetryElsewhere(_) => {
                self.avoid = sent.map(|sent| sent.connection.index);
                core.pause(&mut self.pauses)
            }
            Reaction::RetryLater => core.pause(&mut self.pauses).max(BUSY_PAUSE) * 2,
            _ => return Err(self.error(sent, &fault)),
        };
        let is_last = self
            .deadline()
            .is_some_and(|deadline| deadline <= Instant::now() + pause);
        self.last_fault = is_last.then_some(fault);
        Ok(pause)
    }

    /// Returns whether an attempt without a response may have changed data.
    fn may_have_applied(&self) -> bool {
        self.maybe_applied || (self.plan.retry != Retry::Always && !self.open.is_empty())
    }

    fn timed_out(&self) -> Error {
        match &self.last_fault {
            Some(fault) => self.error(self.last.as_ref(), fault),
            None => self.error(
                self.open.last().map(|(sent, _)| sent),
                &Fault::DeadlineExceeded,
            ),
        }
    }

    fn error(&self, sent: Option<&Sent>, fault: &Fault) -> Error {
        let mut error = Error::from_fault(fault);
        match (sent, fault) {
            // The call waited in vain for an endpoint or a token. The reason for that is more specific.
            (None, Fault::DeadlineExceeded | Fault::Untrusted) => {
                error = self.core.why_unavailable().unwrap_or(error)
            }
            (Some(_), Fault::DeadlineExceeded)
                if self
                    .activity
                    .last()
                    .is_some_and(|last| last.elapsed() < CHECK_TIME)
                    && !self.open.is_empty() =>
            {
                error = error.with_findings(Some(
                    "the response was still arriving: raise the call timeout".into(),
                ));
            }
            // The cause is probably not at the endpoint of the last attempt.
            (Some(sent), Fault::DeadlineExceeded | Fault::Etcd(_) | Fault::Dropped)
                if matches!(fault.reaction(), Reaction::RetryElsewhere(_)) =>
            {
                error = error.with_findings(self.core.pool.findings(Some(sent.at)));
            }
            _ => {}
        }
        if self.may_have_applied() {
            error = error.ambiguous();
        }
        if let Some(sent) = sent {
            error = error.at(&sent.connection.endpoint);
        }
        error.after(self.count)
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if let Some(sent) = &self.last {
            spans::called(&self.span, &sent.connection.endpoint, self.count);
        }
    }
}

/// Waits for the end of any attempt, and removes it. Cancel safe.
async fn first_outcome(open: &mut Vec<(Sent, BoxFuture<'static, Outcome>)>) -> (Sent, Outcome) {
    poll_fn(|context| {
        for index in 0..open.len() {
            if let Poll::Ready(outcome) = open[index].1.poll_unpin(context) {
                return Poll::Ready((open.remove(index).0, outcome));
            }
        }
        Poll::Pending
    })
    .await
}
