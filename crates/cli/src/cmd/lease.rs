use std::time::Duration;

use stentor_client::raw::{Client, Error};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
};
use tokio::time::{Instant, sleep, timeout};

use super::lease_id;
use crate::failure::{CliFailure, Exit, Result};
use crate::go;
use crate::print::{OutputFormat, hint, show};
use crate::session::Session;

/// Manage leases
#[derive(Debug, clap::Subcommand)]
pub(crate) enum LeaseCommand {
    /// Create a lease
    #[command(after_help = "Example:\n  stentorctl lease grant 60")]
    Grant {
        /// Lifetime unless the lease is renewed, in seconds or with a unit, such as 10m
        ttl: Vec<String>,
    },
    /// Revoke a lease, which deletes its keys
    #[command(after_help = "Example:\n  stentorctl lease revoke 694d5765fc71500b")]
    Revoke {
        /// Lease ID in hexadecimal
        id: Vec<String>,
    },
    /// Show the remaining time of a lease
    #[command(after_help = "Example:\n  stentorctl lease timetolive 694d5765fc71500b --keys")]
    #[command(aliases = ["ttl", "get"])]
    Timetolive {
        /// Lease ID in hexadecimal
        id: Vec<String>,
        /// Show the attached keys as well
        #[arg(long)]
        keys: bool,
    },
    /// List all leases
    #[command(alias = "ls")]
    List {
        #[arg(hide = true)]
        ignored: Vec<String>,
    },
    /// Renew a lease repeatedly until interrupted
    #[command(after_help = "Example:\n  stentorctl lease keep-alive --once 694d5765fc71500b")]
    KeepAlive {
        /// Lease ID in hexadecimal
        id: Vec<String>,
        /// Renew the lease only once
        #[arg(long)]
        once: bool,
    },
}

impl LeaseCommand {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_format(OutputFormat::Table)?;
        match self {
            LeaseCommand::Grant { ttl } => grant(&ttl, session).await,
            LeaseCommand::Revoke { id } => revoke(&id, session).await,
            LeaseCommand::Timetolive { id, keys } => time_to_live(&id, keys, session).await,
            LeaseCommand::List { .. } => list(session).await,
            LeaseCommand::KeepAlive { id, once } => keep_alive(&id, once, session).await,
        }
    }
}

async fn grant(args: &[String], session: &Session) -> Result<()> {
    let [ttl] = args else {
        return Err(CliFailure::args("lease grant command needs TTL argument"));
    };
    let ttl = match crate::flags::duration_in_seconds(ttl) {
        Some(seconds) => seconds,
        None => go::parse_int(ttl, 10)
            .map_err(|cause| CliFailure::args(format!("bad TTL ({cause})")))?,
    };

    let response = session.call(LeaseGrantRequest { ttl, id: 0 }).await;
    let response =
        response.map_err(|error| CliFailure::from(error).with_context("failed to grant lease"))?;
    show(session.printer.grant(&response))
}

async fn revoke(args: &[String], session: &Session) -> Result<()> {
    let [id] = args else {
        return Err(CliFailure::args("lease revoke command needs 1 argument"));
    };
    let id = lease_id(id, "arg ")?;

    let response = session.long_running().call(LeaseRevokeRequest { id }).await;
    let response =
        response.map_err(|error| CliFailure::from(error).with_context("failed to revoke lease"))?;

    let message = format!("lease {id:016x} revoked");
    show(session.printer.change(response.header, message))
}

async fn time_to_live(args: &[String], keys: bool, session: &Session) -> Result<()> {
    let [id] = args else {
        return Err(CliFailure::args(
            "lease timetolive command needs lease ID as argument",
        ));
    };
    let request = LeaseTimeToLiveRequest {
        id: lease_id(id, "arg ")?,
        keys,
    };

    let response = session.long_running_if(keys).call(request).await?;
    show(session.printer.time_to_live(&response, keys))
}

async fn list(session: &Session) -> Result<()> {
    let response = session.long_running().call(LeaseLeasesRequest {}).await?;
    show(session.printer.leases(&response))?;
    if !response.leases.is_empty() {
        hint("`lease timetolive ID --keys` shows the remaining time and the keys of a lease.");
    }
    Ok(())
}

async fn keep_alive(args: &[String], once: bool, session: &Session) -> Result<()> {
    let [id] = args else {
        return Err(CliFailure::args(
            "lease keep-alive command needs lease ID as argument",
        ));
    };
    let id = lease_id(id, "arg ")?;

    if once {
        renew_once(id, session).await
    } else {
        renew_until_gone(id, session).await
    }
}

async fn renew_once(id: i64, session: &Session) -> Result<()> {
    let client = session.connect().await?;

    // etcdctl uses this exit code for all errors here.
    let response = client.renew(id).await.map_err(|error| CliFailure {
        exit: Exit::BadConnection,
        ..error.into()
    })?;
    if response.ttl <= 0 {
        return Err(CliFailure::new(
            Exit::BadConnection,
            EtcdError::LeaseNotFound,
        ));
    }

    show(session.printer.keep_alive(&response))
}

/// Renews the lease every third of its TTL, until a member reports that it is gone or no renewal succeeded for a whole
/// TTL.
async fn renew_until_gone(id: i64, session: &Session) -> Result<()> {
    let mut renewals = Renewals {
        session,
        endpoints: session.endpoints.clone(),
        client: None,
    };

    // Allow each member to use the full command timeout for the first response.
    let endpoint_count = u32::try_from(session.endpoints.len())
        .unwrap_or(u32::MAX)
        .max(1);
    let first_timeout = session.command_timeout.saturating_mul(endpoint_count);
    let first_response = timeout(
        first_timeout,
        renewals.renew_with_retries(id, session.command_timeout),
    )
    .await;
    let mut response = first_response.unwrap_or_else(|_| Err(Error::DeadlineExceeded.into()))?;

    while response.ttl > 0 {
        let renewed_at = Instant::now();
        show(session.printer.keep_alive(&response))?;
        let ttl = Duration::from_secs(response.ttl.unsigned_abs());
        sleep(ttl / 3).await;

        let remaining_ttl = ttl.saturating_sub(renewed_at.elapsed());
        // With several endpoints, give an attempt only half of the remaining time, so that another member can still
        // renew the lease.
        response = match timeout(
            remaining_ttl,
            renewals.renew_with_retries(id, remaining_ttl / endpoint_count.min(2)),
        )
        .await
        {
            Ok(renewed) => renewed?,
            Err(_) => break,
        };
    }

    // etcdctl prints this line only in the `simple` format.
    match session.printer.format {
        OutputFormat::Simple => show(format!("lease {id:016x} expired or revoked.\n")),
        _ => Ok(()),
    }
}

/// Renews a lease through one member, and switches to the next if that fails.
struct Renewals<'a> {
    session: &'a Session,
    /// Endpoints in the order of the next attempts.
    endpoints: Vec<String>,
    client: Option<Client>,
}

const FIRST_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(1);

impl Renewals<'_> {
    /// Tries the members in turn until one responds.
    async fn renew_with_retries(
        &mut self,
        id: i64,
        attempt_timeout: Duration,
    ) -> Result<LeaseKeepAliveResponse> {
        let mut pause = FIRST_PAUSE;
        loop {
            let error = match timeout(attempt_timeout, self.renew(id)).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => error,
                Err(_) => Error::DeadlineExceeded,
            };
            if !error.is_retryable()
                && !matches!(error, Error::DeadlineExceeded | Error::Protocol(_))
            {
                return Err(error.into());
            }

            // Report each outage only once.
            if pause == FIRST_PAUSE {
                eprintln!("the lease was not renewed: {error}; retrying");
            }
            sleep(pause).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    /// Renews the lease over the open connection, or over a new one. Drops a connection that fails or times out.
    async fn renew(&mut self, id: i64) -> Result<LeaseKeepAliveResponse, Error> {
        if let Some(client) = self.client.take() {
            match client.renew(id).await {
                // The token is stale. Fall through to a new connection, which logs in again.
                Err(Error::Etcd(EtcdError::InvalidAuthToken | EtcdError::AuthOldRevision)) => {}
                Err(error) => return Err(error),
                Ok(response) => {
                    self.client = Some(client);
                    return Ok(response);
                }
            }
        }

        let client = self.session.connect_in_turn(&mut self.endpoints).await?;
        let response = client.renew(id).await?;
        self.client = Some(client);
        Ok(response)
    }
}
