//! The process: what `stentor` adds to a [`Server`]. That is the logger, limits, signals, systemd and the exit status.

#[cfg(feature = "postgres")]
mod journal;
mod salvage;

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::interval;
use tracing::{error, info, warn};

#[cfg(feature = "postgres")]
pub use self::journal::journal;
pub use self::salvage::salvage;
use crate::config::Config;
use crate::logging::{self, Logger};
use crate::server::{Failure, Host, Lifecycle, Threads};
use crate::{Error, Server, descriptors, private, systemd, version};

/// Maximum time for tasks and blocking calls to end after the shutdown. Only a large read can take that long.
const RUNTIME_STOP_TIME: Duration = Duration::from_millis(200);

/// The text that a command prints, or why it has failed.
pub type Outcome = Result<String, Box<dyn std::error::Error>>;

/// Writes to standard output. `print!` would panic if the reader has gone.
pub fn print(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

/// Reports a problem on standard error, which may be closed.
pub fn complain(problem: impl std::fmt::Display) {
    let _ = writeln!(std::io::stderr(), "stentor: {problem}");
}

/// Runs the server until SIGTERM or SIGINT. Returns status 0 after an orderly stop, and 1 if the server could not start
/// or its disk has failed.
pub fn run(config: &Config, warnings: &[String]) -> ExitCode {
    let log = match logging::init(&config.log) {
        Ok(log) => log,
        Err(error) => {
            complain(format!("can't open the log output: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let status = run_with_log(config, warnings, &log);
    log.flush();
    status
}

fn run_with_log(config: &Config, warnings: &[String], log: &Logger) -> ExitCode {
    // Only now, since the log holds no data, and other users may collect it.
    private::set_umask();
    for warning in warnings {
        warn!("{warning}");
    }
    info!(
        version = version::STENTOR_VERSION,
        etcd_version = version::ETCD_VERSION,
        name = config.node.name,
        data_dir = %config.data_dir.display(),
        journal = config.journal.as_ref().map(tracing::field::display),
        "starting"
    );
    descriptors::raise_limit();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::Io);
    let Err(error) = runtime.map_err(Error::from).and_then(|runtime| runtime.block_on(serve(config, log))) else {
        info!("stopped");
        return ExitCode::SUCCESS;
    };
    match &*error.0 {
        Failure::Unrepaired { damage, help } => error!(error = damage, help, "server failed"),
        _ => error!(%error, "server failed"),
    }
    ExitCode::FAILURE
}

async fn serve(config: &Config, log: &Logger) -> Result<(), Error> {
    let listen = |kind| signal(kind).map_err(Failure::Io);
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut hangup = listen(SignalKind::hangup())?;
    let threads = Threads {
        stop_time: Some(RUNTIME_STOP_TIME),
        watchdog: Some(|| Box::pin(systemd::ping_watchdog())),
        ..Threads::default()
    };
    let server = Server::spawn(config.clone(), Host::default(), threads)?;
    let mut states = server.states();
    let mut timer = interval(logging::REPORT_SUPPRESSED_EVERY);
    states.mark_changed();
    let signal = loop {
        tokio::select! {
            _ = terminate.recv() => break "SIGTERM",
            _ = interrupt.recv() => break "SIGINT",
            _ = hangup.recv() => {
                server.reopen_audit_log();
                log.reopen();
            }
            _ = timer.tick() => {
                log.report_suppressed();
                if matches!(*states.borrow(), Lifecycle::Starting) {
                    systemd::extend_start(timer.period());
                }
            }
            _ = states.changed() => match states.borrow_and_update().clone() {
                Lifecycle::Starting => {}
                // `systemctl start` must not block on a member that waits for others, since it would end the member
                // after a while.
                Lifecycle::Waiting | Lifecycle::Serving => systemd::notify(NotifyState::Ready),
                Lifecycle::Ended(ended) => return ended,
            },
        }
    };
    info!(signal, "stopping");
    systemd::notify(NotifyState::Stopping);
    server.shutdown().await
}
