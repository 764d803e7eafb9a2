use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use futures_util::stream::{self, SelectAll};
use parking_lot::Mutex;
use stentor_conventions::debug_fields;
use tokio::sync::watch;

use crate::controller::Context;
use crate::controller::related::{Rerun, StartTrigger, Trigger};
use crate::controller::watched::WatchedCollections;
use crate::coordination::Campaign;
use crate::reason::BoxError;
use crate::typed::Collection;
use crate::{Backoff, Election, Entry, Snapshot};

/// Options of a controller; see [`Collection::controller`] and the [module](crate::controller).
#[must_use = "a controller does nothing until it runs"]
pub struct Controller<'a, T, S = ()> {
    pub(super) collection: Collection<T>,
    pub(super) concurrency: usize,
    pub(super) backoff: Backoff,
    pub(super) campaign: Option<Campaign>,
    pub(super) on_start: Option<OnStart<'a, T, S>>,
    pub(super) state: Arc<S>,
    pub(super) related: Vec<StartTrigger<'a, T>>,
    pub(super) watched: WatchedCollections,
    // The mutexes make the type `Sync`. They are never contended.
    pub(super) reruns: Mutex<Reruns<'a>>,
    pub(super) shutdown: Mutex<Shutdown>,
}

/// Function that is called before the first run.
pub(super) type OnStart<'a, T, S> =
    Box<dyn Fn(Snapshot<Entry<T>>, Context<S>) -> Started<'a> + Send + Sync + 'a>;
type Started<'a> = BoxFuture<'a, Result<(), BoxError>>;

/// The merged streams of all [triggers](Trigger).
pub(super) type Reruns<'a> = SelectAll<Trigger<'a>>;

/// Completes when the controller should end.
pub(super) type Shutdown = BoxFuture<'static, ()>;

/// Default number of concurrent runs.
const CONCURRENCY: usize = 8;

/// Default delays between retries of a run.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

impl<T: Send + Sync + 'static> Collection<T> {
    /// Returns a controller, which runs a function for each key whenever it changes; see the
    /// [module](crate::controller).
    pub fn controller<'a>(&self) -> Controller<'a, T> {
        Controller {
            collection: self.clone(),
            concurrency: CONCURRENCY,
            backoff: Backoff::default().first(FIRST_PAUSE).longest(LONGEST_PAUSE),
            campaign: None,
            on_start: None,
            state: Arc::new(()),
            related: Vec::new(),
            watched: Vec::new(),
            reruns: Mutex::default(),
            shutdown: Mutex::new(Box::pin(std::future::pending())),
        }
    }
}

impl<'a, T: 'a> Controller<'a, T> {
    /// Gives the controller a state, which its functions get from [`Context::state`]: clients, settings, caches. Runs
    /// share it, so parts that they change need a mutex or atomics. Call this before [`on_start`](Self::on_start) if that
    /// needs the state. See the [module](crate::controller#handlers) for an example.
    pub fn with_state<S: 'a>(self, state: S) -> Controller<'a, T, S> {
        let on_start = self.on_start.map(|start| -> OnStart<'a, T, S> {
            Box::new(move |keys, context: Context<S>| start(keys, context.without_state()))
        });

        Controller {
            collection: self.collection,
            concurrency: self.concurrency,
            backoff: self.backoff,
            campaign: self.campaign,
            on_start,
            state: Arc::new(state),
            related: self.related,
            watched: self.watched,
            reruns: self.reruns,
            shutdown: self.shutdown,
        }
    }
}

impl<'a, T, S> Controller<'a, T, S> {
    /// Sets the maximum number of keys that are run at the same time; 8 by default.
    pub fn concurrency(mut self, runs: usize) -> Self {
        self.concurrency = runs.max(1);
        self
    }

    /// Sets the delays before a failed run is retried. By default, the first retry is immediate, and the delays then grow
    /// from 100 ms to 5 minutes. A change of the key ends the delay after at most 100 ms.
    pub fn backoff(mut self, backoff: Backoff) -> Self {
        self.backoff = backoff;
        self
    }

    /// Runs only while this program is the leader of an election. Pass an [`Election`], or a [`Campaign`] to set the TTL
    /// and the value that observers see.
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # fn example(client: stentor_client::Client) {
    /// use std::time::Duration;
    ///
    /// let campaign = client.election("/leader/jobs").campaign("10.0.0.1:80").ttl(Duration::from_secs(5));
    /// let controller = client.json::<String>("/jobs/").controller().while_leading(campaign);
    /// # }
    /// ```
    pub fn while_leading(mut self, campaign: impl Into<Campaign>) -> Self {
        self.campaign = Some(campaign.into());
        self
    }

    /// Calls a function before the first run, with all keys: once when the controller starts, or whenever it is elected if
    /// it runs [`while_leading`](Self::while_leading). Use it to remove what belongs to keys that were deleted while no
    /// controller ran; see the [module](crate::controller#deleted-keys) for an example.
    ///
    /// An error or a panic is logged, and the function is called again with the current keys, after the delays of the
    /// [`backoff`](Self::backoff). No key is run before it succeeds.
    pub fn on_start<F, R, E>(mut self, start: F) -> Self
    where
        F: FnOnce(Snapshot<Entry<T>>, Context<S>) -> R + Clone + Send + Sync + 'a,
        R: Future<Output = Result<(), E>> + Send + 'a,
        E: Into<BoxError>,
    {
        self.on_start = Some(Box::new(move |keys, context| {
            let started = start.clone()(keys, context);
            Box::pin(async move { started.await.map_err(Into::into) })
        }));
        self
    }

    /// Runs all keys again whenever the value in a channel changes, for example the configuration from
    /// [`Client::latest`](crate::Client::latest). Can be called several times, for several channels.
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::controller::Next;
    ///
    /// let limit = client.json::<u32>("/config/").latest("limit").await?;
    /// let controller = client.json::<u32>("/jobs/").controller().rerun_when_changed(&limit);
    /// let run = controller.run(async |job, _| -> stentor_client::Result<Next> {
    ///     let limit = limit.borrow().clone()?.map_or(10, |limit| *limit.value());
    ///     println!("{:?} gets {}", job.key_str(), limit.min(*job.value()));
    ///     Ok(Next::on_change())
    /// });
    /// run.await
    /// # }
    /// ```
    pub fn rerun_when_changed<C: Send + Sync + 'static>(
        mut self,
        channel: &watch::Receiver<C>,
    ) -> Self {
        let changes = stream::unfold(channel.clone(), async |mut channel| {
            channel.changed().await.ok()?;
            Some((Ok(Rerun::All), channel))
        });
        self.reruns.get_mut().push(Box::pin(changes));
        self
    }

    /// Shuts the controller down gracefully when this future completes: no new runs start, and the current ones are
    /// finished.
    ///
    /// ```no_run
    /// # #[cfg(feature = "json")]
    /// # fn example(client: stentor_client::Client) {
    /// let controller = client.json::<String>("/jobs/").controller().shutdown(tokio::signal::ctrl_c());
    /// # }
    /// ```
    pub fn shutdown(mut self, requested: impl Future + Send + 'static) -> Self {
        self.shutdown = Mutex::new(Box::pin(async {
            requested.await;
        }));
        self
    }
}

/// A candidacy with an empty value.
impl From<&Election> for Campaign {
    fn from(election: &Election) -> Campaign {
        election.campaign("")
    }
}

debug_fields!(Controller<'a, T, S> { collection, concurrency, campaign });
