//! Signals that ask a command to stop.

#[cfg(unix)]
use tokio::signal::unix::{Signal as Interrupt, Signal as Terminate, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::{CtrlBreak as Terminate, CtrlC as Interrupt, ctrl_break, ctrl_c};

use crate::failure::Result;

/// Receives SIGINT and SIGTERM, which then no longer end the process.
pub(crate) struct Interrupts {
    int: Interrupt,
    term: Terminate,
}

impl Interrupts {
    pub(crate) fn listen() -> Result<Interrupts> {
        #[cfg(unix)]
        return Ok(Interrupts {
            int: signal(SignalKind::interrupt())?,
            term: signal(SignalKind::terminate())?,
        });
        #[cfg(windows)]
        return Ok(Interrupts {
            int: ctrl_c()?,
            term: ctrl_break()?,
        });
    }

    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.int.recv() => {}
            _ = self.term.recv() => {}
        }
    }
}
