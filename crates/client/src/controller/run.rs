use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use stentor_proto::debug_fields;
use tokio::time::{Instant, sleep};

use crate::controller::builder::{OnStart, Reruns, Shutdown};
use crate::controller::related::{Related, Rerun};
use crate::controller::schedule::{Outcome, Run, Schedule};
use crate::controller::{Controller, RunResult};
use crate::coordination::{self, Campaign};
use crate::error_policy::ErrorPolicy;
use crate::reason::{BoxError, describe};
use crate::reflector::Changed;
use crate::transport::{Random, bounded, caught, runtime, sleep_until};
use crate::typed::Collection;
use crate::{
    Backoff, Client, Entry, Error, ErrorKind, Leadership, Reflector, Result, Snapshot, Subscription,
};

/// Time in which the copy usually catches up after an election.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);

/// Says when a key is run again after a successful run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Next(Option<Duration>);

/// Circumstances of a run, and the [state](Controller::with_state) of the program.
pub struct Context<S = ()> {
    state: Arc<S>,
    failures: u32,
    leadership: Option<Arc<Leadership>>,
}

/// Period in which a controller runs: from the start, or from winning an election until the leadership is lost.
struct Term<T: Send + Sync + 'static> {
    copy: Reflector<Entry<T>>,
    leadership: Option<coordination::Term>,
}

/// Schedule and settings of a controller, for all of its terms.
struct Work<'a, T, S> {
    client: Client,
    schedule: Schedule<Arc<Entry<T>>>,
    backoff: Backoff,
    random: Random,
    on_start: Option<OnStart<'a, T, S>>,
    state: Arc<S>,
    reruns: Reruns<'a>,
    shutdown: Shutdown,
}

/// Reason for the end of a term.
enum End {
    /// The leadership was lost.
    Lost,
    /// The controller has ended, after all of its runs.
    Final(Result<()>),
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
            failures: self.failures,
            leadership: self.leadership,
        }
    }

    /// Returns how often the run has failed since its last success, or how often the function
    /// [at the start](Controller::on_start) has failed.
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
            let execute = |Run {
                               key,
                               value,
                               exists,
                               failures,
                           },
                           leadership| async move {
                let context = Context {
                    state: Arc::clone(state),
                    failures,
                    leadership,
                };
                let run = async {
                    match exists {
                        true => H::clone(handler)(value, context).await.map_err(Into::into),
                        false => C::clone(cleanup)(value, context)
                            .await
                            .map(|()| Next::on_change())
                            .map_err(Into::into),
                    }
                };
                let outcome = outcome(run, || namespace.text(&key), failures).await;
                (key, outcome)
            };
            self.drive(execute).await
        }
    }

    /// Runs the controller with a function that executes a run.
    async fn drive<X, F>(self, execute: X) -> Result<()>
    where
        X: Fn(Run<Arc<Entry<T>>>, Option<Arc<Leadership>>) -> F,
        F: Future<Output = (Bytes, Outcome)>,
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
            reruns,
            shutdown,
        } = self;
        let mut work = Work {
            client: collection.client.clone(),
            schedule: Schedule::new(concurrency, backoff),
            backoff,
            random: collection.client.core.fork_random(),
            on_start,
            state,
            reruns: reruns.into_inner(),
            shutdown: shutdown.into_inner(),
        };
        let copy = collection.reflect().start();
        tokio::select! {
            biased;
            () = &mut work.shutdown => return Ok(()),
            started = start_related(related, &copy, &mut work.reruns) => started?,
        }

        let mut election = campaign
            .as_ref()
            .map(|campaign| (campaign, campaign.error_policy()));
        loop {
            let term = tokio::select! {
                biased;
                () = &mut work.shutdown => return Ok(()),
                error = copy.failed() => return Err(error),
                term = Term::begin(&copy, election.as_mut()) => term?,
                error = skip(&mut work.reruns) => return Err(error),
            };
            if let End::Final(result) = term.run(&mut work, &execute).await {
                term.resign().await;
                return result;
            }
        }
    }
}

/// Waits until no change of a related collection can be missed.
async fn start_related<'a, T: Send + Sync + 'static>(
    related: Vec<Related<'a, T>>,
    copy: &Reflector<Entry<T>>,
    reruns: &mut Reruns<'a>,
) -> Result<()> {
    for start in related {
        reruns.push(start(copy.clone()).await?);
    }
    Ok(())
}

/// Discards reruns until one is an error. Related collections thus stay up to date while another program leads.
async fn skip(reruns: &mut Reruns<'_>) -> Error {
    while let Some(rerun) = reruns.next().await {
        if let Err(error) = rerun {
            return error;
        }
    }
    std::future::pending().await
}

impl<T: Send + Sync + 'static> Term<T> {
    /// Waits until the copy is complete and, if there is an election, until it is won.
    async fn begin(
        copy: &Reflector<Entry<T>>,
        election: Option<&mut (&Campaign, ErrorPolicy)>,
    ) -> Result<Term<T>> {
        copy.ready().await?;
        let leadership = match election {
            Some((campaign, errors)) => Some(campaign.win(errors, || lead(copy, campaign)).await?),
            None => None,
        };
        Ok(Term {
            copy: copy.clone(),
            leadership,
        })
    }

    /// Runs all keys until the leadership is lost or the controller ends.
    async fn run<S, X, F>(&self, work: &mut Work<'_, T, S>, execute: &X) -> End
    where
        X: Fn(Run<Arc<Entry<T>>>, Option<Arc<Leadership>>) -> F,
        F: Future<Output = (Bytes, Outcome)>,
    {
        let mut lost = std::pin::pin!(self.lost());
        let started = tokio::select! {
            biased;
            () = &mut lost => return End::Lost,
            started = self.start(work) => started,
        };
        let (content, mut changes) = match started {
            Ok(started) => started,
            Err(end) => return end,
        };
        let Work {
            client,
            schedule,
            random,
            reruns,
            shutdown,
            ..
        } = work;
        // Every key is run anyway.
        if let Some(error) = skip(reruns).now_or_never() {
            return End::Final(Err(error));
        }
        schedule.begin(
            content
                .iter()
                .map(|entry| (entry.pair().key().clone(), entry.clone())),
        );
        let mut runs = FuturesUnordered::new();
        // Result of the controller, once it has stopped starting runs.
        let mut ending = (&mut *shutdown).now_or_never().map(Ok);
        loop {
            if ending.is_none() {
                while let Some(run) = schedule.next_run(Instant::now()) {
                    if schedule.begins_to_loop(&run.key) {
                        tracing::warn!(
                            key = client.namespace.text(&run.key),
                            "a key changes with each of its runs: unless others keep writing it, the handler \
                             triggers itself, and should write only what differs"
                        );
                    }
                    runs.push(execute(run, self.leadership()));
                }
            } else if let Some(result) = ending.take_if(|_| runs.is_empty()) {
                return End::Final(result);
            }
            tokio::select! {
                biased;
                // Cancels all runs, since another leader may start.
                () = &mut lost => return ending.map_or(End::Lost, End::Final),
                () = &mut *shutdown, if ending.is_none() => ending = Some(Ok(())),
                Some((key, outcome)) = runs.next(), if !runs.is_empty() => {
                    // The next run may start at once, and should get the newest value.
                    if let Some(Ok(changed)) = changes.changed().now_or_never() {
                        apply(schedule, changed);
                    }
                    schedule.finished(&key, outcome, Instant::now(), random);
                }
                changed = changes.changed(), if ending.is_none() => match changed {
                    Ok(changed) => apply(schedule, changed),
                    Err(error) => ending = Some(Err(error)),
                },
                Some(rerun) = reruns.next(), if ending.is_none() => match rerun {
                    Ok(Rerun::All) => schedule.rerun_all(Instant::now()),
                    Ok(Rerun::Keys(keys)) => {
                        for key in &keys {
                            schedule.rerun(key, Instant::now());
                        }
                    }
                    Err(error) => ending = Some(Err(error)),
                },
                () = sleep_until(schedule.wake()), if ending.is_none() => {}
            }
        }
    }

    /// Calls the program's function for the start until it succeeds. Returns the content that it has seen, and all later
    /// changes, so that no deletion falls between the function and the first run.
    async fn start<S>(
        &self,
        work: &mut Work<'_, T, S>,
    ) -> std::result::Result<(Snapshot<Entry<T>>, Subscription<Entry<T>>), End> {
        let mut failures = 0_u32;
        let mut pauses = work.backoff.start();
        loop {
            let (content, changes) = self.copy.subscribe();
            let Some(on_start) = &work.on_start else {
                return Ok((content, changes));
            };
            let context = Context {
                state: work.state.clone(),
                failures,
                leadership: self.leadership(),
            };
            // The function is called inside the future, so that a panic before its first `.await` is caught too.
            let error = match caught(async { on_start(content.clone(), context).await }).await {
                Ok(Ok(())) => return Ok((content, changes)),
                Ok(Err(error)) => error,
                Err(panicked) => panicked.into(),
            };
            failures = failures.saturating_add(1);
            tracing::warn!(failures, error = %describe(&*error), "the start of the controller has failed");
            tokio::select! {
                biased;
                () = &mut work.shutdown => return Err(End::Final(Ok(()))),
                error = self.copy.failed() => return Err(End::Final(Err(error))),
                () = sleep(pauses.after_failure(&mut work.random)) => {}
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

/// Waits until this program leads, and its copy includes everything written before.
async fn lead<V>(copy: &Reflector<V>, campaign: &Campaign) -> Result<Leadership> {
    let leadership = campaign.clone().await?;
    let proof = leadership.txn().await?;
    if proof.succeeded {
        tokio::select! {
            caught_up = copy.wait_for(proof.revision) => return caught_up.map(|()| leadership),
            () = compare(copy) => return Ok(leadership),
            // `Leadership::lost` would start a watch that delays progress notifications; see `compare`.
            _ = leadership.lease().doubted() => {}
        }
    }
    Err(Error::new(ErrorKind::LeaseLost))
}

/// Waits until the copy has the same keys as the store, in case no progress notification comes. Some servers send
/// none while a watch of the same stream waits for the next revision, and those of old versions are unreliable.
async fn compare<V>(copy: &Reflector<V>) {
    loop {
        sleep(CATCH_UP_TIME).await;
        match copy.matches_store().await {
            Ok(()) => return,
            // The copy reports errors that need an operator.
            Err(error) => tracing::debug!(
                error = format_args!("{error:#}"),
                "the controller can't compare its copy"
            ),
        }
    }
}

fn apply<V>(schedule: &mut Schedule<Arc<V>>, changed: Changed<V>) {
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

/// Waits for a run, and logs its error.
async fn outcome(
    run: impl Future<Output = RunResult>,
    key: impl FnOnce() -> String,
    failures: u32,
) -> Outcome {
    let error = match caught(run).await {
        Ok(Ok(Next(None))) => return Outcome::Done,
        Ok(Ok(Next(Some(pause)))) => return Outcome::Again(pause),
        Ok(Err(error)) => error,
        Err(panicked) => panicked.into(),
    };
    let error = describe(&*error);
    tracing::warn!(key = key(), failures = failures.saturating_add(1), %error, "a run of the controller has failed");
    Outcome::Failed
}
