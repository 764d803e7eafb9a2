//! Futures and streams that Python polls.

use std::panic;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::PyEOFError;
use pyo3::prelude::*;
use stentor_client::{ErrorKind, Result};
use tokio::runtime::Handle;
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;

use crate::errors::raise;
use crate::notifier::{Notifier, Waiters};
use crate::runtime::{self, ProcessBound};

/// A Rust value that is converted when Python takes it, so that the client's thread holds no Python objects.
pub(crate) trait Item: Send + 'static {
    fn into_python(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>>;
}

impl<T: for<'py> IntoPyObject<'py> + Send + 'static> Item for T {
    fn into_python(self: Box<Self>, py: Python<'_>) -> PyResult<Py<PyAny>> {
        (*self).into_py_any(py)
    }
}

type Items = BoxStream<'static, Result<Box<dyn Item>>>;

/// The items of a stream, or the single result of a call. Closing or dropping it cancels the work.
#[pyclass(frozen, module = "stentor._native")]
pub(crate) struct Source(ProcessBound<SourceState>);

struct SourceState {
    items: Mutex<Items>,
    waiters: Arc<Waiters>,
    waker: Waker,
    runtime: Handle,
}

impl Source {
    /// Wraps a stream. It has no buffer of its own, so the stream's limits on memory still hold.
    pub(crate) fn stream<T: Item>(
        items: impl Stream<Item = Result<T>> + Send + 'static,
    ) -> PyResult<Source> {
        let items = items.map_ok(|item| Box::new(item) as Box<dyn Item>);
        let waiters = Arc::new(Waiters::default());

        Ok(Source(ProcessBound::new(SourceState {
            items: Mutex::new(items.fuse().boxed()),
            waker: Waker::from(waiters.clone()),
            waiters,
            runtime: runtime::handle()?,
        })))
    }

    /// Runs a call on the client's thread, where it makes progress while Python is busy.
    pub(crate) fn call<T: Item>(
        call: impl Future<Output = Result<T>> + Send + 'static,
    ) -> PyResult<Source> {
        Source::stream(spawn(&runtime::handle()?, call).into_stream())
    }

    /// Runs a call that releases something. It continues until its timeout even if Python stops waiting for it.
    pub(crate) fn cleanup(
        call: impl Future<Output = Result<()>> + Send + 'static,
    ) -> PyResult<Source> {
        let task = runtime::handle()?.spawn(call);
        Source::stream(task.map(task_result).into_stream())
    }
}

/// Starts a task, which ends when the returned future is dropped.
pub(crate) fn spawn<T, F>(runtime: &Handle, call: F) -> impl Future<Output = Result<T>> + use<T, F>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    AbortOnDropHandle::new(runtime.spawn(call)).map(task_result)
}

fn task_result<T>(joined: std::result::Result<Result<T>, JoinError>) -> Result<T> {
    match joined {
        Ok(result) => result,
        Err(error) if error.is_panic() => panic::resume_unwind(error.into_panic()),
        Err(_) => Err(ErrorKind::Closed.into()),
    }
}

#[pymethods]
impl Source {
    /// Takes the next item, or raises `EOFError` after the last. If none is ready, it returns `...`, and `notifier`
    /// will report when to try again.
    #[pyo3(signature = (notifier=None))]
    fn poll(&self, py: Python<'_>, notifier: Option<&Notifier>) -> PyResult<Py<PyAny>> {
        let state = self.0.get()?;
        if let Some(notifier) = notifier {
            state.waiters.add(notifier)?;
        }

        // The lock must be free again before objects are created. That can run finalizers, and thus other threads,
        // which would wait for the lock while they hold the GIL.
        let polled = {
            let _runtime = state.runtime.enter();
            let mut context = Context::from_waker(&state.waker);
            state.items.lock().poll_next_unpin(&mut context)
        };

        match polled {
            Poll::Pending => Ok(py.Ellipsis()),
            Poll::Ready(Some(Ok(item))) => item.into_python(py),
            Poll::Ready(Some(Err(error))) => Err(raise(py, error)),
            Poll::Ready(None) => Err(PyEOFError::new_err("the stream has ended")),
        }
    }

    /// Returns the number by which notifiers report this source.
    fn id(&self) -> PyResult<usize> {
        Ok(self.0.get()?.waiters.id())
    }

    /// Cancels the work, and wakes all waiters.
    fn close(&self) {
        if let Some(state) = self.0.if_own() {
            *state.items.lock() = stream::empty().boxed();
            state.waker.wake_by_ref();
        }
    }
}
