//! The binary `stentor`.

use std::io::Write as _;
use std::process::ExitCode;

#[cfg(feature = "jemalloc")]
use stentor_allocator as _;
use stentor_server::config::{self, Command};
use stentor_server::version;

fn main() -> ExitCode {
    // `println!` would panic if the reader of the output has gone.
    let (text, code) = match config::load(std::env::args_os().skip(1), std::env::vars_os()) {
        Ok(Command::Version) => (version::text(), 0),
        Ok(Command::Help(text)) => (text, 0),
        Ok(Command::Run { config, warnings }) => return stentor_server::process::run(&config, &warnings),
        Ok(Command::Check { config, warnings }) => return stentor_server::check::run(&config, warnings),
        Ok(Command::Salvage { config, is_forced }) => return stentor_server::process::salvage(&config, is_forced),
        Ok(Command::Demo { listen }) => return stentor_server::demo::run(listen),
        #[cfg(feature = "postgres")]
        Ok(Command::Journal { command, journal }) => return stentor_server::process::journal(&command, &journal),
        #[cfg(not(feature = "postgres"))]
        Ok(Command::Journal { .. }) => unreachable!("--journal is refused without the feature"),
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "stentor: {error}");
            return ExitCode::from(error.exit_code());
        }
    };
    let _ = std::io::stdout().write_all(text.as_bytes());
    ExitCode::from(code)
}
