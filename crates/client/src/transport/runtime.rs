//! The runtime that owns a client's tasks, and that of the caller.

use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

use crate::error::{Error, ErrorKind, Result};

/// The runtime on which a client runs its connections and background tasks.
#[derive(Clone)]
pub(crate) struct Owner {
    pub(crate) handle: Handle,
    /// The sender belongs to a task, so the channel closes when the runtime shuts down.
    alive: watch::Receiver<()>,
}

impl Owner {
    /// Uses the `chosen` runtime, or else the caller's. If there is neither, starts a runtime on its own thread, which
    /// ends when the last clone is dropped.
    pub(crate) fn new(chosen: Option<Handle>) -> std::io::Result<Owner> {
        let (sender, alive) = watch::channel(());
        let until_unused = async move { sender.closed().await };

        if let Some(handle) = chosen.or_else(|| Handle::try_current().ok()) {
            handle.spawn(until_unused);
            return Ok(Owner { handle, alive });
        }

        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        std::thread::Builder::new()
            .name("stentor-client".to_owned())
            .spawn(move || runtime.block_on(until_unused))?;
        Ok(Owner { handle, alive })
    }

    /// Waits until the runtime has shut down.
    pub(crate) async fn ended(&self) {
        self.alive.clone().changed().await.ok();
    }
}

/// Returns the caller's runtime, which timers need.
pub(crate) fn current() -> Result<Handle> {
    Handle::try_current()
        .map_err(|_| Error::with(ErrorKind::Closed, "called outside of a tokio runtime"))
}
