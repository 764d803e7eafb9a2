use std::ffi::{OsStr, OsString};
use std::time::Duration;

use stentor_client::KeyValue;
use stentor_proto::etcdserverpb::RangeResponse;

use super::lease_holder::{LeaseHolder, read_own_key};
use crate::cmd::bytes;
use crate::failure::{CliFailure, Result};
use crate::interrupts::Interrupts;
use crate::print::{OutputFormat, Show, pair_message, show};
use crate::session::Session;

/// Campaign in an election and lead until interrupted, or observe the leader
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Candidates lead in the order of their arrival. etcdctl and other programs can take part in the same election.

Examples:
  stentorctl elect billing 10.0.0.1:80
  stentorctl elect --listen billing")]
pub(crate) struct ElectArgs {
    /// Name of the election, and the value that other clients see while this one leads
    #[arg(value_name = "NAME [PROPOSAL]")]
    name_and_proposal: Vec<OsString>,
    /// Print the current leader, and each new one
    #[arg(short, long)]
    listen: bool,
}

/// TTL of the leader's lease, equal to etcdctl's. If the leader dies, the other candidates wait this long.
const TTL: Duration = Duration::from_secs(60);

impl ElectArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let (name, proposal) = match self.name_and_proposal.as_slice() {
            [name] if self.listen => (name, None),
            [_] => return Err(CliFailure::args("no proposal argument but -l not set")),
            [_, _] if self.listen => return Err(CliFailure::args("proposal given but -l is set")),
            [name, proposal] => (name, Some(proposal)),
            _ => {
                let message =
                    "elect takes one election name argument and an optional proposal argument";
                return Err(CliFailure::args(message));
            }
        };
        session.printer.refuse_format(OutputFormat::Table)?;

        let Some(proposal) = proposal else {
            let mut interrupts = Interrupts::listen()?;
            return tokio::select! {
                failed = listen(name, session) => failed,
                () = interrupts.next() => Ok(()),
            };
        };

        let mut holder = LeaseHolder::begin(session, TTL).await?;
        let result = lead(&mut holder, name, proposal, session).await;
        let release_result = holder.end().await;
        result.and(release_result)
    }
}

/// Campaigns, prints the leader key, and then leads until a signal arrives or the leadership is lost.
async fn lead(
    holder: &mut LeaseHolder,
    name: &OsStr,
    proposal: &OsStr,
    session: &Session,
) -> Result<()> {
    let campaign = holder
        .client
        .election(bytes(name))
        .campaign(bytes(proposal))
        .lease(&holder.lease);
    let leadership = holder.wait_for(campaign).await?;

    let own_key = read_own_key(leadership.key(), session).await?;
    show(session.printer.get(&own_key, Show::Pairs))?;

    holder
        .hold(leadership.lost())
        .await
        .map_err(|why| CliFailure::error(format!("elect: {why}")))
}

/// Prints each new leader and each new proposal.
async fn listen(name: &OsStr, session: &Session) -> Result<()> {
    // Connect first to report an unreachable server. `observe` would wait for it silently.
    session.connect().await?;

    let mut leaders = session.client()?.election(bytes(name)).observe().await?;
    while let Some(leader) = leaders.next().await {
        if let Some(pair) = leader? {
            let response = range_response(&pair, session).await?;
            show(session.printer.get(&response, Show::Pairs))?;
        }
    }
    Err(CliFailure::error("elect: observer lost"))
}

/// Wraps the pair in a response, since all formats except `simple` print its header.
async fn range_response(pair: &KeyValue, session: &Session) -> Result<RangeResponse> {
    let header = match session.printer.format {
        OutputFormat::Simple => None,
        _ => read_own_key(pair.key(), session).await?.header,
    };
    Ok(RangeResponse {
        header,
        kvs: vec![pair_message(pair)],
        ..Default::default()
    })
}
