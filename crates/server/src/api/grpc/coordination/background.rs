//! Tasks that outlive the call that started them.

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Tasks that outlive the call that started them, but not the member.
#[derive(Clone)]
pub(crate) struct Background {
    tasks: TaskTracker,
    runtime: Handle,
    stop: CancellationToken,
}

impl Background {
    /// Creates an empty set of tasks, which run in the current runtime until `stop`.
    pub(crate) fn new(stop: CancellationToken) -> Background {
        Background {
            tasks: TaskTracker::new(),
            runtime: Handle::current(),
            stop,
        }
    }

    /// Runs `work` to completion even if the handle is dropped. The task returns `None` if the member stops first.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<Option<T>> {
        let work = self.stop.clone().run_until_cancelled_owned(work);
        self.tasks.spawn_on(work, &self.runtime)
    }

    /// Waits until the member stops and all tasks have ended.
    pub(crate) async fn ended(self) {
        self.stop.cancelled().await;
        self.tasks.close();
        self.tasks.wait().await;
    }
}
