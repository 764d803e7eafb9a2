//! Runs an attack on its own thread, so that the attacker's own CPU usage doesn't add to the measured latency.

use anyhow::{Context, Result};
use rustix::process::nice;
use tokio::sync::oneshot;

use super::attacks::{Attack, Targets};

/// Niceness of the attacker's thread. The servers come first, since a real attacker would use another machine.
const NICENESS: i32 = 10;

/// A running attack, which stops when this is dropped.
pub(super) struct Attacker {
    _stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<Result<()>>,
    result: Option<Result<()>>,
}

impl Attacker {
    pub(super) fn start(attack: &'static Attack, targets: Targets) -> Result<Attacker> {
        let (stop, stopped) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let thread = std::thread::Builder::new().name(attack.name.to_owned());
        thread.spawn(move || {
            // The receiver is gone if the run was aborted.
            let _ = end.send(run(attack, targets, stopped));
        })?;
        Ok(Attacker { _stop: stop, ended, result: None })
    }

    /// Returns whether the attack has finished.
    pub(super) fn has_ended(&mut self) -> bool {
        if self.result.is_none() {
            self.result = self.ended.try_recv().ok();
        }
        self.result.is_some()
    }

    /// Stops the attack and closes its connections.
    ///
    /// # Errors
    /// A server has accepted a request that it must refuse.
    pub(super) async fn end(self) -> Result<()> {
        drop(self._stop);
        match self.result {
            Some(result) => result,
            None => self.ended.await.context("the attack has panicked")?,
        }
    }
}

fn run(attack: &Attack, targets: Targets, stopped: oneshot::Receiver<()>) -> Result<()> {
    nice(NICENESS)?;
    // Dropping the runtime at the end of this function cancels all tasks and closes all connections.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        tokio::select! {
            ended = (attack.run)(targets) => ended,
            _ = stopped => Ok(()),
        }
    })
}
