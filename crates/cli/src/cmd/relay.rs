use stentor_client::raw::Error;
use stentor_proto::relaypb;

use super::{UNIMPLEMENTED, call_one};
use crate::failure::{Failure, Result};
use crate::print::show;
use crate::session::Session;

/// Inspect a relay of another cluster
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Show the source, the lag and the watchers of each endpoint
    Status,
}

impl Command {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.require_simple_or_json()?;
        let Command::Status = self;
        status(session).await
    }
}

/// Prints the status of all endpoints that respond. Fails afterwards if one didn't.
async fn status(session: &Session) -> Result<()> {
    let mut responses = Vec::new();
    let mut result = Ok(());
    for endpoint in session.given_endpoints()? {
        match call_one(session, endpoint, relaypb::StatusRequest {}).await {
            Ok(status) => responses.push((endpoint.clone(), status)),
            Err(error) => {
                result = result.and(Err(
                    explain(error).within(&format!("no status from {endpoint}"))
                ))
            }
        }
    }
    show(session.printer.relays(&responses))?;
    result
}

fn explain(error: Error) -> Failure {
    match error {
        Error::Server {
            code: UNIMPLEMENTED,
            ..
        } => Failure::unsupported(
            "this server is not a relay: use the endpoint of a `stentor relay`",
        ),
        Error::Server { message, .. } => Failure::error(message),
        other => other.into(),
    }
}
