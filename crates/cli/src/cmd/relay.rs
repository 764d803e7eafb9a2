use stentor_client::raw::Error;
use stentor_proto::relaypb;

use super::{UNIMPLEMENTED, call_one};
use crate::failure::{CliFailure, Result};
use crate::print::show;
use crate::session::Session;

/// Inspect a relay of another cluster
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RelayCommand {
    /// Show the source, the lag and the watchers of each endpoint
    Status,
}

impl RelayCommand {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.require_simple_or_json()?;
        let RelayCommand::Status = self;
        status(session).await
    }
}

/// Prints the status of all endpoints that respond. Then returns the first failure, if any.
async fn status(session: &Session) -> Result<()> {
    let mut responses = Vec::new();
    let mut result = Ok(());
    for endpoint in session.given_endpoints()? {
        match call_one(session, endpoint, relaypb::StatusRequest {}).await {
            Ok(status) => responses.push((endpoint.clone(), status)),
            Err(error) => {
                let failure = to_failure(error).with_context(&format!("no status from {endpoint}"));
                result = result.and(Err(failure));
            }
        }
    }

    show(session.printer.relays(&responses))?;
    result
}

fn to_failure(error: Error) -> CliFailure {
    match error {
        Error::Server {
            code: UNIMPLEMENTED,
            ..
        } => CliFailure::unsupported(
            "this server is not a relay: use the endpoint of a `stentor relay`",
        ),
        Error::Server { message, .. } => CliFailure::error(message),
        other => other.into(),
    }
}
