use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use stentor_client::raw::{Client, Error};
use stentor_proto::etcdserverpb::{MoveLeaderRequest, StatusRequest};

use super::{connect_one, member};
use crate::failure::{CliFailure, Result};
use crate::print::{OutputFormat, show};
use crate::session::Session;

/// Transfer leadership to another member
#[derive(Debug, clap::Args)]
#[command(after_help = "\
--endpoints must include the current leader.

Example:
  stentorctl --endpoints=10.0.0.1:2379,10.0.0.2:2379 move-leader 8e9e05c52164694d")]
pub(crate) struct MoveLeaderArgs {
    /// Name or ID of the new leader, as printed by `member list`
    #[arg(value_name = "MEMBER")]
    id: Vec<String>,
}

impl MoveLeaderArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_format(OutputFormat::Table)?;
        let [id] = self.id.as_slice() else {
            return Err(CliFailure::args("move-leader command needs 1 argument"));
        };

        let (leader, client) = find_leader(session).await?;
        let target_id = member::resolve(&client, id, CliFailure::args).await?;
        let response = client.call(MoveLeaderRequest { target_id }).await?;

        let message = format!("Leadership transferred from {leader:x} to {target_id:x}");
        show(session.printer.change(response.header, message))
    }
}

/// Returns the first endpoint that reports itself as the leader. Queries all at once, since some may be down.
async fn find_leader(session: &Session) -> Result<(u64, Client)> {
    let endpoints = session.given_endpoints()?;
    let mut statuses: FuturesUnordered<_> = endpoints
        .iter()
        .map(|endpoint| connect_if_leader(session, endpoint))
        .collect();

    let mut failure = None;
    while let Some(status) = statuses.next().await {
        match status {
            Ok(Some(leader)) => return Ok(leader),
            Ok(None) => {}
            Err(error) => failure = Some(error),
        }
    }

    Err(match failure {
        Some(error) => error.into(),
        None => CliFailure::args(format!(
            "no leader endpoint given at [{}]",
            endpoints.join(" ")
        )),
    })
}

/// Returns the id of the member at an endpoint and a connection to it, if that member is the leader.
async fn connect_if_leader(
    session: &Session,
    endpoint: &str,
) -> Result<Option<(u64, Client)>, Error> {
    let client = connect_one(session, endpoint).await?;
    let status = client.call(StatusRequest {}).await?;
    let id = status.header.unwrap_or_default().member_id;
    Ok((status.leader == id).then_some((id, client)))
}
