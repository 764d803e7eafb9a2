//! Runs an attack on its own thread, so that the attacker's own CPU usage doesn't add to the measured latency.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use rustix::process::nice;
use tokio::sync::oneshot;

use super::full_disk;
use crate::attacks::{Attack, Attacker, Victim};
use crate::chaos::disk::Disk;

/// Niceness of the attacker's thread. The servers come first, since a real attacker would use another machine.
const NICENESS: i32 = 10;

/// What an attack hits.
pub(super) enum Targets {
    Servers(Vec<Victim>),
    Disks(Vec<Arc<Disk>>),
}

/// A running attack, which stops when this is dropped.
pub(super) struct AttackThread {
    stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<Result<usize>>,
}

impl AttackThread {
    pub(super) fn start(attack: &'static Attack, targets: Targets) -> Result<AttackThread> {
        let (stop, stopped) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let thread = std::thread::Builder::new().name(attack.name.to_owned());
        // The receiver is gone if the run was aborted.
        thread.spawn(move || drop(end.send(run(attack, targets, stopped))))?;
        Ok(AttackThread { stop, ended })
    }

    /// Stops the attack and closes its connections. Returns the number of bytes that it has sent and received.
    ///
    /// # Errors
    /// A server has accepted a call that it must refuse, or a call hasn't arrived.
    pub(super) async fn end(self) -> Result<usize> {
        drop(self.stop);
        self.ended.await.context("the attack has panicked")?
    }
}

fn run(attack: &Attack, targets: Targets, stopped: oneshot::Receiver<()>) -> Result<usize> {
    nice(NICENESS)?;
    let victims = match targets {
        Targets::Servers(victims) => victims,
        Targets::Disks(disks) => return full_disk::run(&disks).map(|()| 0),
    };

    // Dropping the runtime at the end of this function cancels all tasks and closes all connections.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let attackers: Vec<_> = victims
            .iter()
            .map(|victim| Attacker::start(attack, victim))
            .collect();
        let _ = stopped.await;

        for attacker in &attackers {
            attacker.check_refusals()?;
            let missing = attacker.missing();
            ensure!(missing.is_empty(), "calls haven't arrived: {missing:?}");
        }
        ensure!(
            attackers.iter().any(Attacker::has_begun),
            "the attack has no call for these servers"
        );
        Ok(attackers.iter().map(Attacker::bytes).sum())
    })
}
