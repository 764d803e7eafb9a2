use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use stentor_conventions::debug_fields;
use tokio::time::{Instant, sleep};

use crate::controller::Controller;
use crate::controller::builder::{OnStart, Reruns, Shutdown};
use crate::controller::related::{Rerun, StartTrigger};
use crate::controller::schedule::{RunOutcome, Schedule, ScheduledRun};
use crate::controller::watched::WatchedCollections;
use crate::coordination::{self, Campaign};
use crate::error_policy::ErrorPolicy;
use crate::keyspace::Namespace;
use crate::reason::{BoxError, describe};
use crate::reflector::ChangedValues;
use crate::transport::{Random, bounded, catch_panic, runtime, sleep_until};
use crate::typed::Collection;
use crate::{
    Backoff, Client, Entry, Error, ErrorKind, Leadership, Reflector, Result, Snapshot, Subscription,
};

/// Says when a key is run again after a successful run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Next(Option<Duration>);

/// Information about the current run, and the controller's [state](Controller::with_state).
pub struct Context<S = ()> {
    state: Arc<S>,
    pub(super) watched: Arc<WatchedCollections>,
    failures: u32,
    leadership: Option<Arc<Leadership>>,
}

/// Period in which a controller runs: from the start, or from winning an election until the leadership is lost.
struct ControllerTerm<T: Send + Sync + 'static> {
    /// Local copy of the controller's collection.
    reflector: Reflector<Entry<T>>,
    leadership: Option<coordination::Term>,
}

/// Schedule and settings of a controller, for all of its terms.
struct ControllerState<'a, T, S> {
    client: Client,
    schedule: Schedule<Arc<Entry<T>>>,
    backoff: Backoff,
    random: Random,
    on_start: Option<OnStart<'a, T, S>>,
    state: Arc<S>,
    watched: Arc<WatchedCollections>,
    reruns: Reruns<'a>,
    shutdown: Shutdown,
}

/// Reason for the end of a term.
enum TermEnd {
    /// The leadership was lost.
    LeadershipLost,
    /// The controller exits with this result.
    Exit(Result<()>),
}

impl Next {
    /// Runs the key again when it changes.
    pub fn on_change() -> Next {
        Next(None)
    }

    /// Runs the key again after this time, or earlier if it changes.
    pub fn after(pause: Duration) -> Next {
        Next(Some(bounded(pause)))
    }
}

impl<S> Context<S> {
    /// Returns the state that was given to [`Controller::with_state`].
    pub fn state(&self) -> &S {
        &self.state
    }

    /// Returns a collection that writes only while this controller leads; see [`Collection::fenced`]. Without it, a
    /// delayed write could overwrite the work of the next leader.
    ///
    /// # Errors
    /// Returns [`InvalidArgument`](ErrorKind::InvalidArgument) if the controller doesn't run
    /// [`while_leading`](Controller::while_leading).
    pub fn fenced<U: Send + Sync + 'static>(
        &self,
        collection: &Collection<U>,
    ) -> Result<Collection<U>> {
        match self.leadership() {
            Some(leadership) => Ok(collection.fenced(leadership)),
            None => Err(Error::with(
                ErrorKind::InvalidArgument,
                "fenced writes need `Controller::while_leading`",
            )),
        }
    }

    pub(super) fn without_state(self) -> Context {
        Context {
            state: Arc::new(()),
            watched: self.watched,
            failures: self.failures,
            leadership: self.leadership,
        }
    }

    /// Returns how often this key's run has failed since its last success. In [`on_start`](Controller::on_start),
    /// returns how often that function has failed.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns the leadership, if the controller runs [`while_leading`](Controller::while_leading). The transactions of
    /// `leadership.txn()` fail when another program has become the leader.
    pub fn leadership(&self) -> Option<&Leadership> {
        self.leadership.as_deref()
    }
}

debug_fields!(Context<S> { failures, leadership });

impl<T: Send + Sync + 'static, S: Send + Sync> Controller<'_, T, S> {
    /// Runs the handler for each key, until the [shutdown](Self::shutdown). Deleted keys are ignored.
    ///
    /// The handler is an asynchronous function or closure with any error type; see the
    /// [module](crate::controller#handlers). It is cloned for each run.
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::controller::Next;
    ///
    /// let limits = client.json::<u32>("/limits/");
    /// let copies = client.json::<u32>("/copies/");
    /// let controller = limits.controller().run(async move |limit, _| -> stentor_client::Result<Next> {
    ///     copies.put(limit.key(), limit.value()).await?;
    ///     Ok(Next::on_change())
    /// });
    /// controller.await
    /// # }
    /// ```
    ///
    /// All runs share the task that awaits this method, so a handler must not block it. Use [`tokio::task::spawn_blocking`]
    /// in the handler for long computations.
    ///
    /// # Errors
    /// Returns [`Closed`](ErrorKind::Closed) if the client was closed, and an error of a collection or of the election that
    /// [needs an operator](crate#errors-in-the-background), after the current runs have ended.
    /// Returns [`LeaseLost`](ErrorKind::LeaseLost) if the candidacy is attached to an
    /// [existing lease](Campaign::lease) and that is lost. Outages and errors of the handler are logged and retried.
    ///
    /// # Cancel safety
    /// If the future is dropped, all runs are cancelled, and the controller resigns in the background.
    pub fn run<H, R, E>(self, handler: H) -> impl Future<Output = Result<()>> + Send
    where
        H: FnOnce(Arc<Entry<T>>, Context<S>) -> R + Clone + Send + Sync,
        R: Future<Output = std::result::Result<Next, E>> + Send,
        E: Into<BoxError>,
    {
        self.run_with_cleanup(handler, |_, _| std::future::ready(Ok::<(), Error>(())))
    }

    /// Like [`run`](Self::run), and runs `cleanup` with the last value of each deleted key. See the
    /// [module](crate::controller#deleted-keys) for what it may miss.
    ///
    /// # Errors
    /// Returns the errors of [`run`](Self::run).
    ///
    /// # Cancel safety
    /// The same as for [`run`](Self::run).
    #[allow(
        clippy::manual_async_fn,
        reason = "the future is `Send` whatever the functions borrow"
    )]
    pub fn run_with_cleanup<H, R, E, C, D, F>(
        self,
        handler: H,
        cleanup: C,
    ) -> impl Future<Output = Result<()>> + Send
    where
        H: FnOnce(Arc<Entry<T>>, Context<S>) -> R + Clone + Send + Sync,
        R: Future<Output = std::result::Result<Next, E>> + Send,
        E: Into<BoxError>,
        C: FnOnce(Arc<Entry<T>>, Context<S>) -> D + Clone + Send + Sync,
        D: Future<Output = std::result::Result<(), F>> + Send,
        F: Into<BoxError>,
    {
        async move {
            let handler = &handler;
            let cleanup = &cleanup;
            let namespace = &self.collection.client.namespace.clone();
            let state = &self.state.clone();
            let watched = &Arc::new(self.watched.clone());

            self.drive(|run, leadership| {
                let context = Context {
                    state: Arc::clone(state),
                    watched: Arc::clone(watched),
                    failures: run.failures,
                    leadership,
                };
                execute_run(run, context, handler, cleanup, namespace)
            })
            .await
        }
    }

    /// Runs one [term](ControllerTerm) after another, until a shutdown or an error. `execute` performs one *run*: a
    /// call of the handler or the cleanup for one key.
    async fn drive<X, F>(self, execute: X) -> Result<()>
    where
        X: Fn(ScheduledRun<Arc<Entry<T>>>, Option<Arc<Leadership>>) -> F,
        F: Future<Output = (Bytes, RunOutcome)>,
    {
        runtime::current()?;

        let Controller {
            collection,
            concurrency,
            backoff,
            campaign,
            on_start,
            state,
            related,
            watched,
            reruns,
            shutdown,
        } = self;
        let mut controller = ControllerState {
            client: collection.client.clone(),
            schedule: Schedule::new(concurrency, backoff),
            backoff,
            random: collection.client.core.fork_random(),
            on_start,
            state,
            watched: Arc::new(watched),
            reruns: reruns.into_inner(),
            shutdown: shutdown.into_inner(),
        };

        let reflector = collection.reflect().start();
        tokio::select! {
            biased;
            () = &mut controller.shutdown => return Ok(()),
            started = start_related(related, &reflector, &mut controller.reruns) => started?,
        }

        let mut election = campaign
            .as_ref()
            .map(|campaign| (campaign, campaign.error_policy()));
        loop {
            let term = tokio::select! {
                biased;
                () = &mut controller.shutdown => return Ok(()),
                error = reflector.failed() => return Err(error),
                term = ControllerTerm::begin(&reflector, election.as_mut()) => term?,
                error = discard_reruns_until_error(&mut controller.reruns) => return Err(error),
            };

            if let TermEnd::Exit(result) = term.run(&mut controller, &execute).await {
                term.resign().await;
                return result;
            }
        }
    }
}

/// Starts following the related collections. Once this returns, none of their changes can be missed.
async fn start_related<'a, T: Send + Sync + 'static>(
    related: Vec<StartTrigger<'a, T>>,
    reflector: &Reflector<Entry<T>>,
    reruns: &mut Reruns<'a>,
) -> Result<()> {
    for start in related {
        reruns.push(start(reflector.clone()).await?);
    }
    Ok(())
}

/// Discards rerun requests, and completes only if a trigger fails. Polling the triggers keeps the related collections
/// up to date while another process leads.
async fn discard_reruns_until_error(reruns: &mut Reruns<'_>) -> Error {
    while let Some(rerun) = reruns.next().await {
        if let Err(error) = rerun {
            return error;
        }
    }
    std::future::pending().await
}

impl<T: Send + Sync + 'static> ControllerTerm<T> {
    /// Waits until the reflector has loaded the collection and, if there is an election, until it is won.
    async fn begin(
        reflector: &Reflector<Entry<T>>,
        election: Option<&mut (&Campaign, ErrorPolicy)>,
    ) -> Result<ControllerTerm<T>> {
        reflector.ready().await?;
        let leadership = match election {
            Some((campaign, errors)) => Some(
                campaign
                    .win(errors, || win_and_catch_up(reflector, campaign))
                    .await?,
            ),
            None => None,
        };
        Ok(ControllerTerm {
            reflector: reflector.clone(),
            leadership,
        })
    }

    /// Calls `execute` for every key, and again whenever the schedule says so, until the leadership is lost or the
    /// controller exits.
    async fn run<S, X, F>(&self, controller: &mut ControllerState<'_, T, S>, execute: &X) -> TermEnd
    where
        X: Fn(ScheduledRun<Arc<Entry<T>>>, Option<Arc<Leadership>>) -> F,
        F: Future<Output = (Bytes, RunOutcome)>,
    {
        let mut leadership_lost = std::pin::pin!(self.lost());
        let started = tokio::select! {
            biased;
            () = &mut leadership_lost => return TermEnd::LeadershipLost,
            started = self.call_on_start(controller) => started,
        };
        let (snapshot, mut changes) = match started {
            Ok(started) => started,
            Err(end) => return end,
        };

        let ControllerState {
            client,
            schedule,
            random,
            reruns,
            shutdown,
            ..
        } = controller;
        // Every key runs at the start of a term anyway, so drain the rerun requests that are already queued, without
        // waiting for more.
        if let Some(error) = discard_reruns_until_error(reruns).now_or_never() {
            return TermEnd::Exit(Err(error));
        }
        let keys = snapshot
            .iter()
            .map(|entry| (entry.key().clone(), entry.clone()));
        schedule.begin(keys);

        let mut active_runs = FuturesUnordered::new();
        // A shutdown or an error sets `exit_result`. From then on no new run starts, and the result is returned once
        // the active runs have finished. A shutdown may have been requested already.
        let mut exit_result = (&mut *shutdown).now_or_never().map(Ok);
        loop {
            if exit_result.is_none() {
                while let Some(run) = schedule.next_run(Instant::now()) {
                    if schedule.has_just_reached_loop_limit(&run.key) {
                        warn_of_loop(&client.namespace, &run.key);
                    }
                    active_runs.push(execute(run, self.leadership()));
                }
            } else if active_runs.is_empty()
                && let Some(result) = exit_result.take()
            {
                return TermEnd::Exit(result);
            }

            tokio::select! {
                biased;
                // Returning cancels all runs, since another leader may start.
                () = &mut leadership_lost => return exit_result.map_or(TermEnd::LeadershipLost, TermEnd::Exit),
                () = &mut *shutdown, if exit_result.is_none() => exit_result = Some(Ok(())),
                Some((key, outcome)) = active_runs.next(), if !active_runs.is_empty() => {
                    // Take pending changes first: the key's next run may start at once, and should get the newest
                    // value.
                    if let Some(Ok(changed)) = changes.changed().now_or_never() {
                        schedule_changes(schedule, changed);
                    }
                    if let Err(violation) = schedule.finished(&key, outcome, Instant::now(), random) {
                        exit_result = Some(Err(Error::internal(violation)));
                    }
                }
                changed = changes.changed(), if exit_result.is_none() => match changed {
                    Ok(changed) => schedule_changes(schedule, changed),
                    Err(error) => exit_result = Some(Err(error)),
                },
                Some(rerun) = reruns.next(), if exit_result.is_none() => match rerun {
                    Ok(rerun) => schedule_rerun(schedule, rerun),
                    Err(error) => exit_result = Some(Err(error)),
                },
                () = sleep_until(schedule.wake_at()), if exit_result.is_none() => {}
            }
        }
    }

    /// Calls the [`on_start`](Controller::on_start) callback until it succeeds. Returns the snapshot that the callback
    /// saw and a subscription to all later changes, so that no deletion is missed between the callback and the first
    /// run.
    async fn call_on_start<S>(
        &self,
        controller: &mut ControllerState<'_, T, S>,
    ) -> std::result::Result<(Snapshot<Entry<T>>, Subscription<Entry<T>>), TermEnd> {
        let mut failures = 0_u32;
        let mut retry_delays = controller.backoff.start();
        loop {
            let (snapshot, changes) = self.reflector.subscribe();
            let Some(on_start) = &controller.on_start else {
                return Ok((snapshot, changes));
            };

            let context = Context {
                state: controller.state.clone(),
                watched: controller.watched.clone(),
                failures,
                leadership: self.leadership(),
            };
            // The function is called inside the future, so that a panic before its first `.await` is caught too.
            let error = match catch_panic(async { on_start(snapshot.clone(), context).await }).await
            {
                Ok(Ok(())) => return Ok((snapshot, changes)),
                Ok(Err(error)) => error,
                Err(panicked) => panicked.into(),
            };

            failures = failures.saturating_add(1);
            tracing::warn!(failures, error = %describe(&*error), "the start of the controller has failed");
            tokio::select! {
                biased;
                () = &mut controller.shutdown => return Err(TermEnd::Exit(Ok(()))),
                error = self.reflector.failed() => return Err(TermEnd::Exit(Err(error))),
                () = sleep(retry_delays.next_delay(&mut controller.random)) => {}
            }
        }
    }

    fn leadership(&self) -> Option<Arc<Leadership>> {
        self.leadership.as_ref().map(|term| term.leadership.clone())
    }

    /// Waits until the leadership is lost. Never completes without an election.
    async fn lost(&self) {
        match &self.leadership {
            Some(leadership) => leadership.lost().await,
            None => std::future::pending().await,
        }
    }

    async fn resign(self) {
        if let Some(leadership) = self.leadership {
            leadership.resign().await;
        }
    }
}

/// Wins the election, and waits until the reflector has everything that was written before.
async fn win_and_catch_up<V>(reflector: &Reflector<V>, campaign: &Campaign) -> Result<Leadership> {
    let leadership = campaign.clone().await?;

    // This empty transaction succeeds only while the leadership is held, so its revision includes all writes of the
    // previous leader.
    let fenced_txn = leadership.txn().await?;

    tokio::select! {
        caught_up = reflector.wait_for(fenced_txn.revision) => caught_up.map(|()| leadership),
        // Check only the lease. `Leadership::lost` would start a watch at the next revision, which can hold up the
        // progress notification that `wait_for` needs.
        _ = leadership.lease().doubted() => Err(Error::new(ErrorKind::LeaseLost)),
    }
}

fn schedule_changes<V>(schedule: &mut Schedule<Arc<V>>, changed: ChangedValues<V>) {
    let now = Instant::now();
    let mut values = Vec::from_iter(changed);
    // Deletions come first, because new keys may depend on their cleanup.
    values.sort_by_key(|(_, value)| value.is_some());

    for (key, value) in values {
        match value {
            None => schedule.removed(&key, now),
            Some(value) => schedule.changed(key, value, now),
        }
    }
}

fn schedule_rerun<V>(schedule: &mut Schedule<Arc<V>>, rerun: Rerun) {
    match rerun {
        Rerun::All => schedule.rerun_all(Instant::now()),
        Rerun::Keys(keys) => {
            for key in &keys {
                schedule.rerun(key, Instant::now());
            }
        }
    }
}

fn warn_of_loop(namespace: &Namespace, key: &Bytes) {
    tracing::warn!(
        key = namespace.text(key),
        "a key changes with each of its runs: unless others keep writing it, the handler \
         triggers itself, and should write only what differs"
    );
}

/// Calls the handler, or the cleanup for a deleted key. Logs errors and panics.
async fn execute_run<V, S, H, R, E, C, D, F>(
    run: ScheduledRun<V>,
    context: Context<S>,
    handler: &H,
    cleanup: &C,
    namespace: &Namespace,
) -> (Bytes, RunOutcome)
where
    H: FnOnce(V, Context<S>) -> R + Clone,
    R: Future<Output = std::result::Result<Next, E>>,
    E: Into<BoxError>,
    C: FnOnce(V, Context<S>) -> D + Clone,
    D: Future<Output = std::result::Result<(), F>>,
    F: Into<BoxError>,
{
    let call = async {
        if run.exists {
            handler.clone()(run.value, context).await.map_err(E::into)
        } else {
            cleanup.clone()(run.value, context).await.map_err(F::into)?;
            Ok(Next::on_change())
        }
    };

    let error: BoxError = match catch_panic(call).await {
        Ok(Ok(Next(None))) => return (run.key, RunOutcome::Done),
        Ok(Ok(Next(Some(pause)))) => return (run.key, RunOutcome::Again(pause)),
        Ok(Err(error)) => error,
        Err(panicked) => panicked.into(),
    };

    let error = describe(&*error);
    let failures = run.failures.saturating_add(1);
    tracing::warn!(key = namespace.text(&run.key), failures, %error, "a run of the controller has failed");
    (run.key, RunOutcome::Failed)
}
