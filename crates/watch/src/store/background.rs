//! The threads of a store.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use stentor_mvcc::{CompactionStep, Store};

use super::{Error, Result};

/// Number of records in a step of reclaiming space. A store that is dropped waits for one step.
const STEP_RECORDS: usize = 1000;

/// Pauses of the upkeep: between two steps, when there is nothing to do, and after a failure.
const STEP_PAUSE: Duration = Duration::from_millis(1);
const IDLE_PAUSE: Duration = Duration::from_secs(1);
const FAILURE_PAUSE: Duration = Duration::from_secs(30);

/// A thread that receives messages. Dropping it waits until the thread has ended.
pub(crate) struct Worker<M> {
    /// `None` tells the thread to end.
    pub(crate) sender: Sender<Option<M>>,
    thread: Option<JoinHandle<()>>,
}

impl<M: Send + 'static> Worker<M> {
    pub(crate) fn start(
        name: &str,
        run: impl FnOnce(Receiver<Option<M>>) + Send + 'static,
    ) -> Result<Worker<M>> {
        let (sender, receiver) = mpsc::channel();
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || run(receiver))
            .map_err(|source| Error::Io {
                doing: "start a thread".to_owned(),
                source,
            })?;

        Ok(Worker {
            sender,
            thread: Some(thread),
        })
    }
}

impl<M> Drop for Worker<M> {
    fn drop(&mut self) {
        let _ = self.sender.send(None);

        // A thread can't join itself. That case arises if a waker runs its task inline, and the task drops the store.
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != thread::current().id()
        {
            // A panic was reported already.
            let _ = thread.join();
        }
    }
}

/// Reclaims compacted space and saves the index. A message ends the current pause.
pub(crate) fn upkeep(store: &Arc<Store>, messages: &Receiver<Option<()>>) {
    loop {
        let pause = upkeep_step(store).unwrap_or_else(|error| {
            tracing::warn!(%error, "the upkeep of the store has failed, and is tried again later");
            FAILURE_PAUSE
        });

        if let Ok(None) | Err(RecvTimeoutError::Disconnected) = messages.recv_timeout(pause) {
            return;
        }
    }
}

/// Does one step of the upkeep, and returns the pause until the next step.
fn upkeep_step(store: &Store) -> Result<Duration, stentor_mvcc::Error> {
    match store.compact_step(STEP_RECORDS)? {
        CompactionStep::Worked { .. } => return Ok(STEP_PAUSE),
        CompactionStep::Finished(_) => {
            store.shrink_files()?;
            return Ok(STEP_PAUSE);
        }
        CompactionStep::Idle if store.wants_index_checkpoint() => store.checkpoint_index()?,
        CompactionStep::Idle | CompactionStep::Waiting => {}
    }
    Ok(IDLE_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{empty_store, put_key};

    #[test]
    fn the_index_is_saved_once_history_would_take_long_to_replay() {
        let store = empty_store();
        put_key(&store, "small", 0);
        assert_eq!(upkeep_step(&store).unwrap(), IDLE_PAUSE);
        assert_eq!(store.index_checkpoint(), None);

        put_key(&store, "huge", 100 << 20);
        assert_eq!(upkeep_step(&store).unwrap(), IDLE_PAUSE);
        assert_eq!(store.index_checkpoint(), Some(store.view().revision()));
    }
}
