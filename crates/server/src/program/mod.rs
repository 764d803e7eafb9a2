//! What the program `stentor` adds to a [`Server`]: the logger, limits, signals, systemd and the exit status.
//!
//! Its other commands have a module each: `check` (`--check-config`), `demo`, `init`, `journal`, `migrate` and `salvage`.

mod check;
mod demo;
mod init;
#[cfg(feature = "postgres")]
mod journal;
mod migrate;
mod output;
mod salvage;
mod systemd;

use std::env;
use std::process::ExitCode;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::interval;
use tracing::{error, info, warn};

use self::output::{complain, print};
use crate::config::{self, Config, ConfigError, ServerCommand};
use crate::lifecycle::{Error, Host, Lifecycle, Server, ServerFailure, Threads};
use crate::ops::logging::{self, Logger};
use crate::os::{fd_limit, permissions};
use crate::{data_dir, version};

/// Maximum time for tasks and blocking calls to end after the shutdown. Only a large read can take that long.
const RUNTIME_STOP_TIME: Duration = Duration::from_millis(200);

/// Runs the command in the arguments of this process, and returns its exit status.
pub fn main() -> ExitCode {
    let command = match read_command() {
        Ok(command) => command,
        Err(error) => {
            complain(&error);
            return error.exit_code().into();
        }
    };

    let outcome = match command {
        ServerCommand::Run { config, warnings } => return run(&config, &warnings),
        ServerCommand::Check { config, warnings } => return check::run(&config, warnings),
        ServerCommand::Print(text) => Ok(text),
        ServerCommand::Init { config } => init::run(&config),
        ServerCommand::Salvage {
            config,
            is_forced,
            accepted,
        } => salvage::run(&config, is_forced, accepted),
        ServerCommand::Migrate {
            command,
            config,
            warnings,
        } => migrate::run(&command, &config, warnings),
        ServerCommand::Demo { listen } => match demo::run(listen) {
            Ok(()) => return ExitCode::SUCCESS,
            Err(error) => Err(format!("the demo has failed: {error}").into()),
        },
        #[cfg(feature = "postgres")]
        ServerCommand::Journal { command, journal } => journal::run(&command, &journal),
        #[cfg(not(feature = "postgres"))]
        ServerCommand::Journal { .. } => unreachable!("--journal is refused without the feature"),
    };

    match outcome {
        Ok(text) => {
            print(&text);
            ExitCode::SUCCESS
        }
        Err(error) => {
            complain(error);
            ExitCode::FAILURE
        }
    }
}

/// Reads the command from the arguments and the environment of this process.
///
/// # Errors
/// Returns a [`ConfigError`] with a message of one line and the exit status.
pub fn read_command() -> Result<ServerCommand, ConfigError> {
    config::load_with(
        env::args_os().skip(1),
        env::vars_os(),
        data_dir::knows_members,
    )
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
    // Set the umask only after the log is open. The log holds no stored data, and other users may have to collect it.
    permissions::set_umask();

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

    fd_limit::raise_limit();
    let Err(error) = serve_in_new_runtime(config, log) else {
        info!("stopped");
        return ExitCode::SUCCESS;
    };

    match &*error.0 {
        ServerFailure::Unrepaired { damage, help } => error!(error = damage, help, "server failed"),
        _ => error!(%error, "server failed"),
    }
    ExitCode::FAILURE
}

fn serve_in_new_runtime(config: &Config, log: &Logger) -> Result<(), Error> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(ServerFailure::Io)?;
    runtime.block_on(serve(config, log))
}

/// Starts the server, and connects it to signals and systemd until it has stopped.
async fn serve(config: &Config, log: &Logger) -> Result<(), Error> {
    let mut terminate = signal(SignalKind::terminate()).map_err(ServerFailure::Io)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(ServerFailure::Io)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(ServerFailure::Io)?;

    let threads = Threads {
        stop_time: Some(RUNTIME_STOP_TIME),
        watchdog: Some(|| Box::pin(systemd::ping_watchdog())),
        ..Threads::default()
    };
    let server = Server::spawn(config.clone(), Host::default(), threads)?;

    let mut states = server.states();
    let mut timer = interval(logging::REPORT_SUPPRESSED_EVERY);
    // The state may have changed before the subscription, so handle the current one too.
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
                // Also report a member that waits for its cluster as ready, or systemd would eventually time out and
                // kill it.
                Lifecycle::Waiting | Lifecycle::Serving => systemd::notify(NotifyState::Ready),
                Lifecycle::Ended(ended) => return ended,
            },
        }
    };

    info!(signal, "stopping");
    systemd::notify(NotifyState::Stopping);
    server.shutdown().await
}
