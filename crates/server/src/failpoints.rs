//! Sets failpoints from environment variables, and serves them over HTTP.

use std::io;
use std::time::Duration;

use stentor_failpoints::Registry;
use tokio::runtime::{Handle, RuntimeFlavor};
use tracing::warn;

/// Environment variable with the initial failpoints: `name=terms;name=terms`.
const SET: &str = "GOFAIL_FAILPOINTS";
/// Environment variable with the address of the HTTP endpoint: `host:port`.
const SERVE: &str = "GOFAIL_HTTP";

/// Sets the failpoints in `GOFAIL_FAILPOINTS`, and serves all failpoints over HTTP at the address in `GOFAIL_HTTP`.
///
/// # Errors
/// Returns an error if a variable is malformed or names an unknown failpoint, or if the address can't be bound.
pub(crate) fn start() -> io::Result<()> {
    stentor_failpoints::sleep_by(wait);
    let points = Registry::new(&[
        stentor_mvcc::failpoints::ALL,
        stentor_raft::failpoints::ALL,
        stentor_node::failpoints::ALL,
        stentor_dataplane::failpoints::ALL,
    ]);
    if let Some(text) = variable(SET)? {
        points.set_all(&text).map_err(|error| invalid(SET, &error))?;
    }
    let address = variable(SERVE)?.map(|address| {
        let served = stentor_failpoints::serve(points, &address);
        served.map_err(|error| io::Error::new(error.kind(), format!("{SERVE}={address}: {error}")))
    });
    let address = address.transpose()?.map(|address| address.to_string());
    warn!(address, "this is a test build with failpoints: anyone who can reach them can crash the server");
    Ok(())
}

fn variable(name: &'static str) -> io::Result<Option<String>> {
    let Some(value) = std::env::var_os(name).filter(|value| !value.is_empty()) else { return Ok(None) };
    value.into_string().map(Some).map_err(|_| invalid(name, &"not a text"))
}

fn invalid(name: &str, why: &dyn std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("{name}: {why}"))
}

/// Blocks the current thread for this time. On a runtime with several threads, the other tasks continue.
fn wait(time: Duration) {
    let is_shared = Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_shared {
        tokio::task::block_in_place(|| std::thread::sleep(time));
    } else {
        std::thread::sleep(time);
    }
}
