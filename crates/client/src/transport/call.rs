//! Unary calls: endpoint selection, retries and deadlines.

use std::any::{Any, type_name};
use std::fmt;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_core::future::BoxFuture;
use stentor_invariants::bug;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tracing::{Instrument as _, Span};

use crate::endpoint::Endpoint;
use crate::error::{Error, ErrorKind, Result};
use crate::fault::{Fault, OUTDATED_PAUSE, Reaction};
use crate::keyspace::NewestRevision;
use crate::transport::auth::Auth;
use crate::transport::backoff::{Backoff, Pauses};
use crate::transport::connection::{Connection, Purpose};
use crate::transport::in_flight::InFlight;
use crate::transport::lifetime::Lifetime;
use crate::transport::methods::Unary;
use crate::transport::observe::{Counter, Observer};
use crate::transport::pool::{Pool, Route};
use crate::transport::random::Random;
use crate::transport::sync::EndpointSync;
use crate::transport::{grpc, runtime, spans};

/// State shared by all parts of a client. Clones share most of it, but may have different settings.
#[derive(Clone)]
pub(crate) struct Core {
    pub(crate) pool: Pool,
    pub(crate) auth: Arc<Auth>,
    pub(crate) backoff: Backoff,
    pub(crate) call_timeout: Option<Duration>,
    /// True if no attempt has a time limit once it is sent.
    pub(crate) waits_for_answers: bool,
    pub(crate) random: Arc<Mutex<Random>>,
    pub(crate) observer: Observer,
    pub(crate) endpoint_sync: Arc<EndpointSync>,
    /// Minimum interval between moves of watch streams to recovered endpoints.
    pub(crate) rebalance: Option<Duration>,
    /// Newest revision that the client has seen, for monotonic reads.
    pub(crate) newest_revision: Arc<NewestRevision>,
    /// Runtime for lease renewal; `None` for the one on which a lease is granted.
    pub(crate) lease_runtime: Option<Handle>,
    /// True for calls about a single member, which are sent even if it is unhealthy.
    pub(crate) pinned: bool,
    pub(crate) lifetime: Lifetime,
    pub(crate) in_flight: Arc<InFlight>,
}

/// Determines whether a call may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    /// The call is idempotent: it changes nothing, or has the same effect if it is sent twice.
    Always,
    /// Retried only if it is certain that the previous attempt was not applied.
    IfNotApplied,
    /// A write with a condition that at most one of several attempts can meet.
    Guarded,
}

/// Time limits of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Limit for all attempts and pauses together.
    pub(crate) call: Option<Duration>,
    /// Limit for one attempt of a repeatable call. `None` if the answer may take arbitrarily long: once sent, the
    /// attempt has no deadline, not even that of the call. Keepalive pings detect a dead server.
    pub(crate) attempt_timeout: Option<Duration>,
}

impl Timeouts {
    /// Limits the time to reach a server, but not the time until it answers.
    pub(crate) fn unlimited_answer(self) -> Timeouts {
        Timeouts { attempt_timeout: None, ..self }
    }
}

/// How a call is made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// Type of the request, for the span.
    request: &'static str,
    purpose: Purpose,
    retry: Retry,
    /// `None` for a call that waits for its turn, and then has the client's timeouts.
    timeouts: Option<Timeouts>,
}

impl Plan {
    /// Plans a call with a request of type `Q`.
    pub(crate) fn new<Q>(purpose: Purpose, retry: Retry) -> Plan {
        Plan { request: type_name::<Q>(), purpose, retry, timeouts: None }
    }

    /// Gives the call its own time limits, and lets it start without queueing.
    pub(crate) fn within(self, timeouts: Timeouts) -> Plan {
        Plan { timeouts: Some(timeouts), ..self }
    }
}

/// The answer to a call.
pub(crate) struct Answered<A> {
    pub(crate) answer: A,
    pub(crate) connection: Connection,
    /// Time at which the answered attempt was sent.
    pub(crate) sent: Instant,
    /// True if an earlier attempt without a response may have been applied. Only for guarded calls.
    pub(crate) maybe_applied_before: bool,
}

/// Minimum delay before a busy server is called again.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// Maximum time before the deadline of a call in which the endpoints are asked for their status.
const SURVEY_TIME: Duration = Duration::from_millis(500);

/// The answer of any method. Its type is erased, so that the retries are compiled only once.
type AnyAnswer = Box<dyn Any + Send>;

/// Sends one attempt over a channel, with the given metadata.
type SendAttempt<'a> =
    dyn Fn(Channel, Request<()>) -> BoxFuture<'static, std::result::Result<AnyAnswer, Status>> + Sync + 'a;

impl Core {
    /// Runs a unary call with the client's timeout.
    ///
    /// If the future is dropped, a write may or may not have been applied.
    pub(crate) fn call<Q: Unary>(
        &self,
        purpose: Purpose,
        retry: Retry,
        request: Q,
    ) -> impl Future<Output = Result<Answered<Q::Answer>>> {
        self.unary(Plan::new::<Q>(purpose, retry), request)
    }

    /// Like [`call`](Self::call), with a separate deadline, and without queueing.
    pub(crate) fn call_within<Q: Unary>(
        &self,
        timeouts: Timeouts,
        purpose: Purpose,
        retry: Retry,
        request: Q,
    ) -> impl Future<Output = Result<Answered<Q::Answer>>> {
        self.unary(Plan::new::<Q>(purpose, retry).within(timeouts), request)
    }

    fn unary<Q: Unary>(&self, plan: Plan, request: Q) -> impl Future<Output = Result<Answered<Q::Answer>>> {
        let request = Arc::new(request);
        self.call_with(plan, move |channel, head| grpc::unary(channel, head, request.clone()))
    }

    /// Runs a call whose attempts are made by `send`, which receives a channel and the metadata of the request.
    pub(crate) async fn call_with<A: Send + 'static, F>(
        &self,
        plan: Plan,
        send: impl Fn(Channel, Request<()>) -> F + Sync,
    ) -> Result<Answered<A>>
    where
        F: Future<Output = std::result::Result<A, Status>> + Send + 'static,
    {
        let send: &SendAttempt<'_> = &|channel, head| {
            let answer = send(channel, head);
            Box::pin(async move { Ok(Box::new(answer.await?) as AnyAnswer) })
        };
        let Answered { answer, connection, sent, maybe_applied_before } = self.attempts(plan, send).await?;
        let answer = *answer.downcast().map_err(|_| mistyped(plan))?;
        Ok(Answered { answer, connection, sent, maybe_applied_before })
    }

    /// Makes attempts until one is answered, or the call has failed.
    fn attempts<'a>(&'a self, plan: Plan, send: &'a SendAttempt<'a>) -> BoxFuture<'a, Result<Answered<AnyAnswer>>> {
        Box::pin(async move {
            runtime::current()?;
            let (_turn, timeouts) = match plan.timeouts {
                None => (Some(self.turn(plan.purpose, self.call_timeout).await?), self.timeouts()),
                Some(timeouts) => (None, timeouts),
            };
            self.lifetime.check()?;
            let mut deadline = timeouts.call.map(|timeout| Instant::now() + timeout);
            let span = spans::call(plan.request);
            let mut attempt = Attempt::new(plan.retry, timeouts.attempt_timeout, self.backoff.start(), span.clone());
            self.endpoint_sync.start(self);
            self.observer.count(Counter::Calls, 1);
            let attempts = async {
                loop {
                    match self.attempt(deadline, &mut attempt, plan.purpose, send).await {
                        Ok(answered) => return Ok(answered),
                        Err(fault) => {
                            // A member that is cut off fails the attempt after the deadline, but each of the others may answer.
                            if self.waits_for_answers
                                && attempt.sent_to.is_some()
                                && (attempt.count as usize) < self.pool.endpoints().len()
                            {
                                deadline = deadline.map(|deadline| deadline + attempt.sent_at.elapsed());
                            }
                            attempt.handle_failure(self, &fault, deadline).await?;
                        }
                    }
                }
            };
            attempts.instrument(span).await
        })
    }

    /// Makes one attempt.
    async fn attempt(
        &self,
        deadline: Option<Instant>,
        attempt: &mut Attempt,
        purpose: Purpose,
        send: &SendAttempt<'_>,
    ) -> std::result::Result<Answered<AnyAnswer>, Fault> {
        attempt.sent_to = None;
        let mut distrust = self.pool.distrust();
        let prepared = async {
            let token = self.auth.token(attempt.refused).await?;
            Ok((token, self.connection(purpose, attempt.avoid).await?))
        };
        let (token, connection) = tokio::select! {
            biased;
            prepared = until(deadline, prepared) => match prepared {
                Some(Ok(prepared)) => prepared,
                // The only member that the call is about.
                Some(Err(Fault::Tls { .. })) => return Err(Fault::Untrusted),
                Some(Err(fault)) => return Err(fault),
                None => return Err(Fault::DeadlineExceeded),
            },
            Ok(()) = distrust.changed() => return Err(Fault::Untrusted),
        };
        let mut request = Request::new(());
        token.sign(&mut request);
        attempt.token = Some(token.number);
        // The only attempt of a write may use all the time, since its outcome is unknown after a timeout.
        let due = attempt.attempt_timeout.and_then(|attempt_timeout| {
            let limit = (attempt.retry != Retry::IfNotApplied).then(|| Instant::now() + attempt_timeout);
            [limit, deadline].into_iter().flatten().min()
        });
        if let Some(due) = due {
            request.set_timeout(due.saturating_duration_since(Instant::now()));
        }
        attempt.count += 1;
        self.observer.count(Counter::Retries, u64::from(attempt.count > 1));
        (attempt.sent_to, attempt.sent_at) = (Some(connection.clone()), Instant::now());
        if !attempt.span.is_disabled() {
            attempt.last_endpoint = Some(connection.endpoint.clone());
        }
        let answer = send(connection.channel.clone(), request);
        let answer = match due {
            Some(due) if Some(due) == deadline => self.last_answer(due, answer).await,
            _ => until(due, answer).await,
        };
        match answer {
            Some(Ok(answer)) => {
                self.pool.succeeded(&connection);
                let (sent, maybe_applied_before) = (attempt.sent_at, attempt.maybe_applied_before);
                Ok(Answered { answer, connection, sent, maybe_applied_before })
            }
            Some(Err(status)) => Err(connection.fault(&status)),
            None => Err(Fault::DeadlineExceeded),
        }
    }

    /// Waits for the answer that decides a call. If it is late, finds out why, while there is still time for that.
    async fn last_answer<F: Future + Unpin>(&self, deadline: Instant, mut answer: F) -> Option<F::Output> {
        let now = Instant::now();
        let last_chance = deadline - (deadline.saturating_duration_since(now) / 4).min(SURVEY_TIME);
        // The server may give up long before the deadline.
        for late in [last_chance.min(now + self.pool.try_timeout()), last_chance] {
            if let Some(answer) = until(Some(late), &mut answer).await {
                return Some(answer);
            }
            self.pool.survey();
        }
        until(Some(deadline), answer).await
    }

    async fn connection(&self, purpose: Purpose, avoid: Option<usize>) -> std::result::Result<Connection, Fault> {
        let route = Route { avoid, ..Route::default() };
        if self.pinned { self.pool.first(purpose).await } else { Ok(self.pool.connection(purpose, route).await) }
    }

    /// Returns a core for calls about a single member.
    pub(crate) fn for_endpoint(&self, endpoint: &Endpoint) -> Core {
        Core {
            pool: self.pool.for_endpoint(endpoint.clone(), self.backoff, self.fork_random()),
            auth: self.auth.clone(),
            backoff: self.backoff,
            call_timeout: self.call_timeout,
            waits_for_answers: self.waits_for_answers,
            random: Arc::new(Mutex::new(self.fork_random())),
            observer: self.observer.clone(),
            endpoint_sync: Arc::default(),
            rebalance: None,
            // These calls return the state of this member, even if it is stale.
            newest_revision: Arc::default(),
            lease_runtime: self.lease_runtime.clone(),
            pinned: true,
            lifetime: self.lifetime.clone(),
            in_flight: self.in_flight.clone(),
        }
    }

    /// Waits until an etcd-compatible server has answered and accepted the credentials.
    pub(crate) fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            runtime::current()?;
            self.lifetime.check()?;
            let deadline = self.call_timeout.map(|timeout| Instant::now() + timeout);
            self.endpoint_sync.start(self);
            let checked = async {
                self.auth.token(None).await.map_err(|fault| Error::from_fault(&fault, false))?;
                self.pool.answers().await;
                Ok(())
            };
            let mut distrust = self.pool.distrust();
            let checked = tokio::select! {
                biased;
                checked = until(deadline, checked) => checked,
                Ok(()) = distrust.changed() => None,
            };
            checked.unwrap_or_else(|| {
                Err(self.why_unavailable().unwrap_or_else(|| Error::new(ErrorKind::DeadlineExceeded)))
            })
        })
    }

    /// Returns the reason why no call can succeed, if there is one.
    pub(crate) fn why_unavailable(&self) -> Option<Error> {
        self.pool.why_unavailable().or_else(|| self.auth.why_unavailable())
    }

    /// Returns the default time limits.
    pub(crate) fn timeouts(&self) -> Timeouts {
        Timeouts {
            call: self.call_timeout,
            attempt_timeout: (!self.waits_for_answers).then(|| self.pool.try_timeout()),
        }
    }

    /// Returns a separate random number generator.
    pub(crate) fn fork_random(&self) -> Random {
        self.random.lock().unwrap_or_else(PoisonError::into_inner).fork()
    }

    pub(crate) fn pause(&self, pauses: &mut Pauses) -> Duration {
        pauses.after_failure(&mut self.random.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// State of a call across its attempts.
struct Attempt {
    retry: Retry,
    attempt_timeout: Option<Duration>,
    pauses: Pauses,
    count: u32,
    /// Connection of the current attempt; `None` before anything is sent.
    sent_to: Option<Connection>,
    /// Time of the last attempt.
    sent_at: Instant,
    avoid: Option<usize>,
    /// Number of the token sent last.
    token: Option<u64>,
    /// Number of the last refused token.
    refused: Option<u64>,
    refreshed: bool,
    /// True if a write ended without a response.
    maybe_applied_before: bool,
    span: Span,
    /// Endpoint of the last attempt, for the span.
    last_endpoint: Option<Endpoint>,
}

impl Attempt {
    fn new(retry: Retry, attempt_timeout: Option<Duration>, pauses: Pauses, span: Span) -> Attempt {
        Attempt {
            retry,
            attempt_timeout,
            pauses,
            count: 0,
            sent_to: None,
            sent_at: Instant::now(),
            avoid: None,
            token: None,
            refused: None,
            refreshed: false,
            maybe_applied_before: false,
            span,
            last_endpoint: None,
        }
    }

    /// Decides whether to retry after a failure. Returns after the delay before the retry, or with the final error.
    async fn handle_failure(&mut self, core: &Core, fault: &Fault, deadline: Option<Instant>) -> Result<()> {
        let reaction = fault.reaction();
        if let (Some(connection), Reaction::RetryElsewhere(Some(problem))) = (&self.sent_to, &reaction)
            // If the call timed out early, the endpoint had less time than an attempt should have.
            && (!overdue(deadline) || self.attempt_timeout.is_none_or(|limit| self.sent_at.elapsed() >= limit))
        {
            core.pool.failed(connection, problem.clone());
        }
        self.maybe_applied_before |= self.wrote() && fault.may_have_applied();
        if (self.maybe_applied_before && self.retry == Retry::IfNotApplied) || overdue(deadline) {
            return Err(self.error(core, fault));
        }
        match reaction {
            Reaction::Fail => return Err(self.error(core, fault)),
            // The program's source has no other token yet.
            Reaction::RetryWithNewToken if self.refreshed && self.refused == self.token => {
                return Err(self.error(core, fault).passing());
            }
            Reaction::RetryWithNewToken if self.refreshed || !core.auth.has_credentials() => {
                return Err(self.error(core, fault));
            }
            Reaction::RetryWithNewToken => {
                self.refreshed = true;
                self.refused = self.token;
                return Ok(());
            }
            Reaction::RetryWhenAuthSettles if !core.auth.can_catch_up() => return Err(self.error(core, fault)),
            Reaction::RetryWhenAuthSettles => self.refused = self.token,
            Reaction::RetryElsewhere(_) => self.avoid = self.sent_to.as_ref().map(|c| c.index),
            Reaction::RetryLater => {}
        }
        let mut pause = core.pause(&mut self.pauses);
        match reaction {
            Reaction::RetryLater => pause = pause.max(BUSY_PAUSE) * 2,
            Reaction::RetryWhenAuthSettles => pause = pause.max(OUTDATED_PAUSE),
            _ => {}
        }
        match until(deadline, tokio::time::sleep(pause)).await {
            Some(()) => Ok(()),
            None => Err(self.error(core, fault)),
        }
    }

    /// Returns whether the current attempt was sent and can change data.
    fn wrote(&self) -> bool {
        self.retry != Retry::Always && self.sent_to.is_some()
    }

    fn error(&self, core: &Core, fault: &Fault) -> Error {
        let error = match (&self.sent_to, core.why_unavailable()) {
            // The call waited in vain for an endpoint or a token. The reason for that is more specific.
            (None, Some(why)) if matches!(fault, Fault::DeadlineExceeded | Fault::Untrusted) => why,
            // The cause is probably not at the endpoint of the last attempt.
            _ if matches!(fault, Fault::DeadlineExceeded | Fault::Etcd(_) | Fault::Dropped)
                && matches!(fault.reaction(), Reaction::RetryElsewhere(_)) =>
            {
                Error::from_fault(fault, self.wrote()).with_findings(core.pool.findings(self.sent_at))
            }
            _ => Error::from_fault(fault, self.wrote()),
        };
        let error = if self.maybe_applied_before { error.ambiguous() } else { error };
        let error = error.after(self.count);
        match &self.sent_to {
            Some(connection) => error.at(&connection.endpoint),
            None => error,
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if let Some(endpoint) = &self.last_endpoint {
            spans::called(&self.span, endpoint, self.count);
        }
    }
}

fn mistyped(plan: Plan) -> Error {
    bug!("the answer to {} has another type", plan.request);
    Error::internal()
}

fn overdue(deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| deadline <= Instant::now())
}

/// Runs a future until the deadline. Returns `None` if that passed first.
pub(crate) async fn until<T>(deadline: Option<Instant>, future: impl Future<Output = T>) -> Option<T> {
    match deadline {
        None => Some(future.await),
        Some(deadline) => tokio::time::timeout_at(deadline, future).await.ok(),
    }
}

impl fmt::Debug for Core {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Core").field("endpoints", &self.pool).field("auth", &self.auth).finish_non_exhaustive()
    }
}
