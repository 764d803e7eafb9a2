use stentor_client::raw::Error;
use stentor_proto::relaypb::{self, DetachRequest, PromoteRequest};

use super::{UNIMPLEMENTED, call_one};
use crate::failure::{Failure, Result};
use crate::print::show;
use crate::progress::waiting;
use crate::session::Session;

/// Inspect a relay of another cluster, or let it take over
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Show the source, the lag and the watchers of each endpoint
    Status,
    /// Make the source refuse writes, and continue its history in the relay
    Promote {
        /// Run all checks, but change nothing
        #[arg(long)]
        dry_run: bool,
        /// Promote even if the source doesn't answer. Changes that were not copied are lost
        #[arg(long)]
        force: bool,
        /// TTL for leases that a forced promotion knows only from their keys, in seconds or with a unit
        #[arg(long, value_name = "TTL", value_parser = crate::flags::seconds::<u32>, default_value_t = 600, requires = "force")]
        lease_ttl: u32,
    },
    /// Declare that the source of a promoted relay has stopped for good, so that the leases inherited from it expire
    Detach {
        /// Detach even if the source still answers. Locks that its clients hold can then be granted twice
        #[arg(long)]
        force: bool,
    },
}

impl Command {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.require_simple_or_json()?;
        match self {
            Command::Status => status(session).await,
            Command::Promote { dry_run, force, lease_ttl } => {
                let request = PromoteRequest { dry_run, force, lease_ttl_seconds: lease_ttl.into() };
                let client = session.connect().await?;
                let response =
                    waiting("checking the copy", client.without_timeout().call(request)).await.map_err(explain)?;
                show(session.printer.promotion(&response, dry_run))
            }
            Command::Detach { force } => {
                let response = session.connect().await?.call(DetachRequest { force }).await;
                show(session.printer.detached(response.map_err(explain)?.leases))
            }
        }
    }
}

/// Prints the status of all endpoints that answer. Fails afterwards if one didn't.
async fn status(session: &Session) -> Result<()> {
    let mut answers = Vec::new();
    let mut result = Ok(());
    for endpoint in session.given_endpoints()? {
        match call_one(session, endpoint, relaypb::StatusRequest {}).await {
            Ok(status) => answers.push((endpoint.clone(), status)),
            Err(error) => result = result.and(Err(explain(error).within(&format!("no status from {endpoint}")))),
        }
    }
    show(session.printer.relays(&answers))?;
    result
}

fn explain(error: Error) -> Failure {
    match error {
        Error::Server { code: UNIMPLEMENTED, .. } => {
            Failure::unsupported("this server is not Stentor: use the endpoint of a `stentor relay`")
        }
        Error::Server { message, .. } => Failure::error(message),
        other => other.into(),
    }
}
