use std::time::Instant;

use futures::future::join_all;
use stentor_proto::etcdserverpb::{HashKvRequest, StatusRequest};

use super::{all_endpoints, call_one, client_urls, health, known_members};
use crate::failure::{CliFailure, Exit, Result, text};
use crate::flags::int;
use crate::go;
use crate::print::{Health, OutputFormat, show};
use crate::progress::with_spinner;
use crate::session::Session;

/// Query endpoints individually
#[derive(Debug, clap::Args)]
pub(crate) struct EndpointArgs {
    #[command(subcommand)]
    command: EndpointCommand,
    /// Use the endpoints of all cluster members
    #[arg(long, global = true)]
    cluster: bool,
}

#[derive(Debug, clap::Subcommand)]
enum EndpointCommand {
    /// Show version, size, leader and Raft position of each endpoint
    #[command(after_help = "Example:\n  stentorctl endpoint status --cluster -w table")]
    Status {
        #[arg(hide = true)]
        ignored: Vec<String>,
    },
    /// Check that each endpoint serves reads, and say why if it doesn't
    #[command(after_help = "Example:\n  stentorctl endpoint health --cluster")]
    Health {
        #[arg(hide = true)]
        ignored: Vec<String>,
    },
    /// Show a hash of the keys, which is equal on all members of a healthy cluster
    #[command(after_help = "Example:\n  stentorctl endpoint hashkv --cluster --rev 1200")]
    Hashkv {
        #[arg(hide = true)]
        ignored: Vec<String>,
        /// Revision up to which to hash; 0 for the current one
        #[arg(long, value_parser = int, default_value = "0")]
        rev: i64,
    },
}

impl EndpointArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_format(OutputFormat::Protobuf)?;
        let (EndpointCommand::Status { ignored }
        | EndpointCommand::Health { ignored }
        | EndpointCommand::Hashkv { ignored, .. }) = &self.command;
        super::refuse_stray_endpoints(ignored)?;

        let endpoints = match all_endpoints(session, self.cluster).await {
            Err(failure)
                if self.cluster && matches!(self.command, EndpointCommand::Health { .. }) =>
            {
                // Listing the members needs a quorum, and a lost quorum is exactly what this command should explain. So
                // report on the members that an endpoint knows locally, and then fail.
                let known_urls = known_members(session, session.command_timeout)
                    .await
                    .map(client_urls);
                let _ = health(known_urls.as_ref().unwrap_or(&session.endpoints), session).await;
                return Err(failure);
            }
            endpoints => endpoints?,
        };

        let result = match self.command {
            EndpointCommand::Status { .. } => status(&endpoints, session).await,
            EndpointCommand::Health { .. } => health(&endpoints, session).await,
            EndpointCommand::Hashkv { rev, .. } => {
                hashkv(&endpoints, rev, &session.long_running()).await
            }
        };

        if !self.cluster {
            super::mention_other_members(session).await;
        }
        result
    }
}

async fn status(endpoints: &[String], session: &Session) -> Result<()> {
    let calls = endpoints
        .iter()
        .map(|endpoint| call_one(session, endpoint, StatusRequest {}));
    let mut responses = Vec::new();
    for (endpoint, response) in endpoints.iter().zip(join_all(calls).await) {
        match response {
            Ok(response) => responses.push((endpoint.clone(), response)),
            Err(error) => eprintln!(
                "Failed to get the status of endpoint {endpoint} ({})",
                text(&error)
            ),
        }
    }

    show(session.printer.status(&responses))?;
    if responses.len() < endpoints.len() {
        Err(CliFailure::silent(Exit::Error))
    } else {
        Ok(())
    }
}

async fn hashkv(endpoints: &[String], revision: i64, session: &Session) -> Result<()> {
    let mut responses = Vec::new();
    let mut failure = None;
    for endpoint in endpoints {
        let call = call_one(session, endpoint, HashKvRequest { revision });
        match with_spinner(format!("hashing the keys of {endpoint}"), call).await {
            Ok(response) => responses.push((endpoint.clone(), response)),
            Err(error) => {
                eprintln!(
                    "Failed to get the hash of endpoint {endpoint} ({})",
                    text(&error)
                );
                failure = Some(error);
            }
        }
    }

    if failure.is_none() || !responses.is_empty() {
        show(session.printer.hashes(&responses))?;
    }
    match failure {
        Some(error) => Err(error.into()),
        None => Ok(()),
    }
}

async fn health(endpoints: &[String], session: &Session) -> Result<()> {
    let probes = join_all(
        endpoints
            .iter()
            .map(|endpoint| probe_endpoint(endpoint, session)),
    )
    .await;

    show(session.printer.health(&probes))?;
    if session.printer.format == OutputFormat::Simple {
        for Health {
            endpoint, error, ..
        } in probes.iter().filter(|probe| !probe.health)
        {
            eprintln!("{endpoint} is unhealthy: failed to commit proposal: {error}");
        }
    }

    if probes.iter().all(|probe| probe.health) {
        Ok(())
    } else {
        Err(CliFailure::error("unhealthy cluster"))
    }
}

/// Checks an endpoint. It is healthy if it responds to a linearizable read and has no alarm.
async fn probe_endpoint(endpoint: &str, session: &Session) -> Health {
    let start = Instant::now();
    let (took, error) = match health::connect(session, endpoint).await {
        Err(why) => (start.elapsed(), Some(why)),
        Ok(client) => health::probe(&client).await,
    };

    Health {
        endpoint: endpoint.to_owned(),
        health: error.is_none(),
        took: go::duration(took),
        error: error.unwrap_or_default(),
    }
}
