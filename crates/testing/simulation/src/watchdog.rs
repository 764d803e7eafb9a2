//! Notices a run that hangs. A busy loop or a deadlock stops simulated time, so no timeout within the run can expire.

use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::thread;
use std::time::Duration;

/// Calls a function unless it is dropped in time. Its thread ends within a second of the drop.
pub(crate) struct Watchdog {
    _running: Sender<()>,
}

impl Watchdog {
    /// Calls `on_timeout` on another thread after `limit`, in whole seconds of real time.
    pub(crate) fn start(limit: Duration, on_timeout: impl FnOnce() + Send + 'static) -> Watchdog {
        let (sender, running) = mpsc::channel();
        thread::spawn(move || {
            if outlasts(&running, limit) {
                on_timeout();
            }
        });
        Watchdog { _running: sender }
    }
}

fn outlasts(running: &Receiver<()>, limit: Duration) -> bool {
    // `recv_timeout` would compute its deadline from the simulated clock.
    for _ in 0..limit.as_secs() {
        thread::sleep(Duration::from_secs(1));
        if running.try_recv() == Err(TryRecvError::Disconnected) {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(limit: Duration) -> (Watchdog, Receiver<()>) {
        let (sender, timed_out) = mpsc::channel();
        let watchdog = Watchdog::start(limit, move || sender.send(()).unwrap());
        (watchdog, timed_out)
    }

    #[test]
    fn a_run_that_exceeds_its_limit_is_reported() {
        let (_watchdog, timed_out) = start(Duration::ZERO);
        assert!(timed_out.recv().is_ok());
    }

    #[test]
    fn a_run_that_has_ended_is_not_reported() {
        let (watchdog, timed_out) = start(Duration::MAX);
        drop(watchdog);
        assert!(timed_out.recv().is_err());
    }
}
