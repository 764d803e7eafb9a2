//! The server with failpoints. They are set by an environment variable, and over HTTP.

use std::env::{self, VarError};
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use stentor_conventions::failpoints::{HANDLER, Handler};
use stentor_gofail::Registry;
use stentor_server::config::ServerCommand;
use stentor_server::program;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Environment variable with the initial failpoints: `name=terms;name=terms`.
const SET: &str = "GOFAIL_FAILPOINTS";
/// Environment variable with the address of the HTTP endpoint: `host:port`.
const SERVE: &str = "GOFAIL_HTTP";

static POINTS: LazyLock<Registry> = LazyLock::new(|| {
    Registry::new(&[
        stentor_mvcc::internal::failpoints::ALL,
        stentor_raft::failpoints::ALL,
        stentor_node::failpoints::ALL,
        stentor_kv_watch::failpoints::ALL,
    ])
});

struct ByTerms;

impl Handler for ByTerms {
    fn hit(&self, name: &str) {
        if let Ok(point) = POINTS.point(name) {
            point.hit();
        }
    }

    fn hit_value(&self, name: &str) -> Option<String> {
        POINTS.point(name).ok()?.hit_value()
    }
}

fn main() -> Result<ExitCode> {
    let (config, mut warnings) = match program::read_command()? {
        ServerCommand::Run { config, warnings } => (config, warnings),
        ServerCommand::Print(text) => {
            print!("{text}");
            return Ok(ExitCode::SUCCESS);
        }
        _ => bail!("this program only runs a member: use `stentor` for other commands"),
    };

    stentor_gofail::sleep_by(wait);
    HANDLER.get_or_init(|| &ByTerms);
    if let Some(text) = variable(SET)? {
        POINTS.set_all(&text).context(SET)?;
    }

    warnings.push(
        "this is a test build with failpoints: anyone who can reach them can crash the server"
            .to_owned(),
    );
    if let Some(address) = variable(SERVE)? {
        let address = stentor_gofail::serve(&POINTS, &address)
            .with_context(|| format!("{SERVE}={address}"))?;
        warnings.push(format!("serving failpoints at {address}"));
    }

    Ok(program::run(&config, &warnings))
}

fn variable(name: &'static str) -> Result<Option<String>> {
    match env::var(name) {
        Err(VarError::NotPresent) => Ok(None),
        value => Ok(Some(value.context(name)?).filter(|value| !value.is_empty())),
    }
}

/// Blocks the current thread for this time. On a runtime with several threads, the other tasks continue.
fn wait(time: Duration) {
    let is_shared =
        Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_shared {
        tokio::task::block_in_place(|| std::thread::sleep(time));
    } else {
        std::thread::sleep(time);
    }
}
