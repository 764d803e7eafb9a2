//! Signals that ask a command to stop.

use std::sync::atomic::{AtomicBool, Ordering};

#[cfg(unix)]
use tokio::signal::unix::{Signal as Interrupt, Signal as Terminate, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::{CtrlBreak as Terminate, CtrlC as Interrupt, ctrl_break, ctrl_c};

use crate::failure::Result;

/// True once a command handles the signals itself.
static IS_HANDLED: AtomicBool = AtomicBool::new(false);

/// Lets SIGINT and SIGTERM end the first process of a container, which the kernel spares signals without a handler.
#[cfg(unix)]
pub(crate) fn restore_default_for_first_process() -> Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }

    // A command may block its own runtime, for example while it reads standard input.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let entered = runtime.enter();
    let mut int = signal(SignalKind::interrupt())?;
    let mut term = signal(SignalKind::terminate())?;
    drop(entered);

    std::thread::spawn(move || {
        let received = runtime.block_on(async {
            tokio::select! {
                _ = int.recv() => SignalKind::interrupt(),
                _ = term.recv() => SignalKind::terminate(),
            }
        });
        if !IS_HANDLED.load(Ordering::Relaxed) {
            // The status that a shell reports for a process that a signal has ended.
            std::process::exit(128 + received.as_raw_value());
        }
    });
    Ok(())
}

/// Receives SIGINT and SIGTERM, which then no longer end the process.
pub(crate) struct Interrupts {
    int: Interrupt,
    term: Terminate,
}

impl Interrupts {
    pub(crate) fn listen() -> Result<Interrupts> {
        IS_HANDLED.store(true, Ordering::Relaxed);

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
