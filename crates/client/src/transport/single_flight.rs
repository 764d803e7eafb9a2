//! Shares one background fetch between all callers that need its result. Dropping a caller does not cancel it.

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::fault::Fault;

/// A value that is fetched on demand, with at most one fetch running. Dropping it cancels the fetch.
pub(crate) struct SingleFlight<T>(Mutex<Flight<T>>);

struct Flight<T> {
    /// The current or last fetch.
    fetch: Option<Fetch<T>>,
    task: JoinSet<()>,
}

/// Result of a fetch, for every caller that waits for it.
#[derive(Clone)]
pub(crate) struct Fetch<T>(watch::Receiver<Option<Result<T, Fault>>>);

impl<T: Clone + Send + Sync + 'static> SingleFlight<T> {
    /// Returns the fetch in progress, or the last fetch if its value `is_valid`. Otherwise spawns `fetch` on the
    /// runtime.
    pub(crate) fn get<F>(
        &self,
        is_valid: impl FnOnce(&T) -> bool,
        runtime: &Handle,
        fetch: impl FnOnce() -> F,
    ) -> Fetch<T>
    where
        F: Future<Output = Result<T, Fault>> + Send + 'static,
    {
        let flight = &mut *self.0.lock();

        // `is_pending` comes first: in the other order, a fetch that ends in between would look like a failed one.
        if let Some(fetch) = &flight.fetch
            && (fetch.is_pending() || fetch.value().as_ref().is_some_and(is_valid))
        {
            return fetch.clone();
        }

        let (sender, receiver) = watch::channel(None);
        let result = fetch();
        let task = async move {
            sender.send_replace(Some(result.await));
        };

        // The set keeps finished tasks until they are joined.
        while flight.task.try_join_next().is_some() {}
        flight.task.spawn_on(task, runtime);
        flight.fetch.insert(Fetch(receiver)).clone()
    }

    /// Returns the last fetched value.
    pub(crate) fn value(&self) -> Option<T> {
        self.0.lock().fetch.as_ref()?.value()
    }

    /// Returns the fetch in progress, or else the last one.
    pub(crate) fn last_fetch(&self) -> Option<Fetch<T>> {
        self.0.lock().fetch.clone()
    }

    pub(crate) fn is_fetching(&self) -> bool {
        self.0.lock().fetch.as_ref().is_some_and(Fetch::is_pending)
    }

    /// Discards the last value if it `is_obsolete`. Returns false if it has been replaced, or is being replaced.
    pub(crate) fn discard(&self, is_obsolete: impl FnOnce(&T) -> bool) -> bool {
        let fetch = &mut self.0.lock().fetch;
        if let Some(last) = fetch
            && (last.is_pending() || last.value().is_some_and(|value| !is_obsolete(&value)))
        {
            return false;
        }

        *fetch = None;
        true
    }
}

impl<T: Clone> Fetch<T> {
    /// Waits for the result. Returns `None` if the task was aborted, because its runtime or the [`SingleFlight`] is
    /// gone.
    pub(crate) async fn wait(mut self) -> Option<Result<T, Fault>> {
        self.0.wait_for(Option::is_some).await.ok()?.clone()
    }

    fn value(&self) -> Option<T> {
        self.0.borrow().as_ref()?.as_ref().ok().cloned()
    }

    /// Returns whether the result is still outstanding.
    fn is_pending(&self) -> bool {
        // `has_changed` fails once the sender is gone, which detects an aborted task.
        self.0.has_changed().is_ok() && self.0.borrow().is_none()
    }
}

impl<T> Default for SingleFlight<T> {
    fn default() -> SingleFlight<T> {
        SingleFlight(Mutex::new(Flight {
            fetch: None,
            task: JoinSet::new(),
        }))
    }
}
