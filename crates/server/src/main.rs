//! The binary `stentor`.

use std::process::ExitCode;

use stentor_server::config::{self, Command};
use stentor_server::{check, demo, process};

#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Lets jemalloc return free pages within a second instead of ten, in which a burst could exceed a container's limit. The
/// environment variable `MALLOC_CONF` overrides this.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[allow(unsafe_code)]
// SAFETY: jemalloc declares this symbol as a weak pointer to a C string.
#[unsafe(export_name = "malloc_conf")]
#[used]
static ALLOCATOR_OPTIONS: &[u8; 20] = b"dirty_decay_ms:1000\0";

fn main() -> ExitCode {
    let command = match config::load(std::env::args_os().skip(1), std::env::vars_os()) {
        Ok(command) => command,
        Err(error) => {
            process::complain(&error);
            return error.exit_code().into();
        }
    };
    let outcome = match command {
        Command::Run { config, warnings } => return process::run(&config, &warnings),
        Command::Check { config, warnings } => return check::run(&config, warnings),
        Command::Print(text) => Ok(text),
        Command::Salvage { config, is_forced, accepted } => process::salvage(&config, is_forced, accepted),
        Command::Demo { listen } => match demo::run(listen) {
            Ok(()) => return ExitCode::SUCCESS,
            Err(error) => Err(format!("the demo has failed: {error}").into()),
        },
        #[cfg(feature = "postgres")]
        Command::Journal { command, journal } => process::journal(&command, &journal),
        #[cfg(not(feature = "postgres"))]
        Command::Journal { .. } => unreachable!("--journal is refused without the feature"),
    };
    match outcome {
        Ok(text) => {
            process::print(&text);
            ExitCode::SUCCESS
        }
        Err(error) => {
            process::complain(error);
            ExitCode::FAILURE
        }
    }
}
