//! `member set`: brings a cluster to a list of members.
//!
//! The command keeps no plan. Each round reads the members, and makes one change. So it doesn't matter whether an
//! earlier change has timed out, or was made by another run.

mod hold;
mod plan;

use std::time::Duration;

use clap::builder::StringValueParser;
use stentor_client::raw::{self, Client, Error};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberRemoveRequest, MoveLeaderRequest, StatusRequest,
};
use tokio::time::{Instant, sleep};

use self::plan::{Difference, MemberStep, Removals, WantedMember, describe};
use crate::failure::{self, CliFailure, Result};
use crate::flags::ListItem;
use crate::print::{OutputFormat, show};
use crate::session::Session;

/// Pause before the next attempt. A guess, which is short since a cluster of two survives no failure meanwhile.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Add, promote and remove members until the cluster has the given voters
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Adds one learner at a time, waits until it has caught up, and promotes it. Start the new members with
--initial-cluster-state=auto, before or while the command runs. You can interrupt the command, and run it again.

Examples:
  stentorctl member set a b=http://10.0.0.2:2380 c=http://10.0.0.3:2380
  stentorctl member set a --remove")]
pub(crate) struct SetArgs {
    /// All voters: a present member by its name or ID, and any member as NAME=PEER_URL, as in --initial-cluster
    #[arg(value_name = "MEMBER", value_delimiter = ',', required = true,
        value_parser = ListItem(StringValueParser::new()))]
    members: Vec<String>,
    /// Remove the members that aren't listed, provided that all listed ones are healthy
    #[arg(long)]
    remove: bool,
    /// For a job that runs at every deployment: wait for the cluster, tolerate members that aren't listed, and don't
    /// undo a recent --remove
    #[arg(long, conflicts_with = "remove")]
    automatic: bool,
}

/// Who runs the command, and what it may do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SetMode {
    Grow,
    GrowAndShrink,
    Automatic,
}

/// Reason why a round has changed nothing.
enum Obstacle {
    /// A later round may succeed. The text says what the command waits for.
    Temporary(String),
    Final(CliFailure),
}

impl From<CliFailure> for Obstacle {
    fn from(failure: CliFailure) -> Obstacle {
        Obstacle::Final(failure)
    }
}

impl From<Error> for Obstacle {
    fn from(error: Error) -> Obstacle {
        if is_temporary(&error) {
            Obstacle::Temporary(failure::text(&error))
        } else {
            Obstacle::Final(error.into())
        }
    }
}

/// Returns whether an error ends by itself or with a new login, or shows that the members have changed meanwhile.
fn is_temporary(error: &Error) -> bool {
    error.is_retryable()
        || matches!(
            error,
            Error::DeadlineExceeded
                | Error::Etcd(
                    EtcdError::AuthOldRevision
                        | EtcdError::InvalidAuthToken
                        | EtcdError::MemberNotEnoughStarted
                        | EtcdError::MemberNotFound
                        | EtcdError::MemberNotLearner
                        | EtcdError::PeerURLExist
                )
        )
}

/// The outcome of a round, with the line to print.
enum Round {
    Changed(String),
    Finished(String),
}

impl SetArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        // The output is a report of progress, for which there is no other format.
        session.printer.require_simple_or_json()?;
        session.printer.refuse_format(OutputFormat::Json)?;

        let mode = match (self.automatic, self.remove) {
            (true, _) => SetMode::Automatic,
            (false, true) => SetMode::GrowAndShrink,
            (false, false) => SetMode::Grow,
        };
        let wanted = plan::parse(&self.members)?;
        let mut change = MembershipChange {
            session,
            mode,
            endpoints: session.given_endpoints()?.to_vec(),
            cluster_id: None,
        };

        let connection = match mode {
            SetMode::Automatic => None,
            // A wrong endpoint should fail as it does for any command, rather than be waited for.
            SetMode::Grow | SetMode::GrowAndShrink => Some(session.connect().await?),
        };
        change.run(connection, &wanted).await
    }
}

/// One run of the command.
struct MembershipChange<'a> {
    session: &'a Session,
    mode: SetMode,
    /// The given endpoints, or those of the remaining members once a removal has begun.
    endpoints: Vec<String>,
    /// The cluster that has responded first.
    cluster_id: Option<u64>,
}

impl MembershipChange<'_> {
    async fn run(&mut self, mut connection: Option<Client>, wanted: &[WantedMember]) -> Result<()> {
        let mut reported = String::new();

        loop {
            match self.round(&mut connection, wanted).await {
                Ok(Round::Finished(line)) => return show(line + "\n"),
                Ok(Round::Changed(line)) => show(line + "\n")?,
                Err(Obstacle::Final(failure)) => return Err(failure),
                Err(Obstacle::Temporary(reason)) => {
                    if reason != reported {
                        eprintln!("Waiting: {reason}");
                        reported = reason;
                    }
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Reads the members, and makes the next change. While a learner catches up, it leaves the connection for the next
    /// round, since each new one costs a login.
    async fn round(
        &mut self,
        connection: &mut Option<Client>,
        wanted: &[WantedMember],
    ) -> Result<Round, Obstacle> {
        let client = match connection.take() {
            Some(client) => client,
            None => self.session.connect_in_turn(&mut self.endpoints).await?,
        };
        let members = self.read_members(&client).await?;
        let difference = Difference::of(wanted, &members)?;
        self.refuse_unlisted_voters(&difference)?;

        let removals = match self.mode {
            SetMode::GrowAndShrink => Removals::Allowed,
            SetMode::Grow | SetMode::Automatic => Removals::Forbidden,
        };
        match difference.next_step(removals) {
            Some(MemberStep::Add(entry)) => self.add(&client, entry).await,
            Some(MemberStep::Promote(entry, learner)) => {
                if !promote(&client, learner).await? {
                    *connection = Some(client);
                    let name = &entry.name;
                    return Err(Obstacle::Temporary(format!(
                        "{name} has to start and catch up. If that takes long, read its log"
                    )));
                }
                Ok(Round::Changed(format!("Promoted {}", entry.name)))
            }
            Some(MemberStep::RemoveLearner(learner)) => remove(&client, learner).await,
            Some(MemberStep::RemoveVoter) => self.remove_voter(&client, &difference).await,
            None => self.finish(&client, &difference).await,
        }
    }

    async fn read_members(&mut self, client: &Client) -> Result<Vec<Member>, Obstacle> {
        let list = list_members(client).await?;

        let responding = list.header.unwrap_or_default().cluster_id;
        let first = *self.cluster_id.get_or_insert(responding);
        if responding != first {
            return Err(Obstacle::Final(CliFailure::error(format!(
                "the endpoints lead to two clusters, {first:x} and {responding:x}"
            ))));
        }
        Ok(list.members)
    }

    /// Refuses a list that lacks voters, unless they are to be removed. The operator might stop them otherwise.
    fn refuse_unlisted_voters(&self, difference: &Difference<'_>) -> Result<()> {
        let unlisted = difference.unlisted.iter().copied();
        let voters = names(unlisted.filter(|member| !member.is_learner));
        if self.mode == SetMode::Grow && !voters.is_empty() {
            return Err(CliFailure::args(format!(
                "the list lacks {voters}: name all voters, or pass --remove"
            )));
        }
        Ok(())
    }

    async fn add(&self, client: &Client, entry: &WantedMember) -> Result<Round, Obstacle> {
        let name = &entry.name;
        // The hold is placed before a removal, and read after the members, so a removal can't slip in between.
        if self.mode == SetMode::Automatic && hold::exists(client).await? {
            return Ok(Round::Finished(format!(
                "Not adding {name}, because members were removed on purpose. To add it, run this command without \
                 --automatic"
            )));
        }

        let request = MemberAddRequest {
            peer_ur_ls: Vec::from_iter(entry.peer_urls.iter().cloned()),
            is_learner: true,
        };
        match client.call(request).await {
            Ok(_) => Ok(Round::Changed(format!("Added {name} as a learner"))),
            // Another run may be about to promote that learner.
            Err(Error::Etcd(EtcdError::TooManyLearners)) => Err(Obstacle::Temporary(format!(
                "other learners leave no room for {name}: remove one of them, or raise --max-learners"
            ))),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes one of the unlisted voters, if all listed ones are healthy.
    async fn remove_voter(
        &mut self,
        client: &Client,
        difference: &Difference<'_>,
    ) -> Result<Round, Obstacle> {
        // From here on, only remaining members are used, since the given endpoints may be those that are removed.
        let mut client = client.clone();
        let mut endpoints = Vec::new();
        for (_, voter) in &difference.listed {
            client = self.connect_if_healthy(&client, voter).await?;
            endpoints.extend_from_slice(&voter.client_ur_ls);
        }
        self.endpoints = endpoints;

        // A voter that is down goes first, since the removal of a healthy one could cost the majority until then.
        let mut leaving = None;
        for voter in &difference.unlisted {
            leaving = Some(voter);
            if self.check_health(&client, voter).await.is_err() {
                break;
            }
        }
        let Some(leaving) = leaving else {
            return self.finish(&client, difference).await;
        };

        self.take_leadership_from(&client, leaving).await?;
        remove(&client, leaving).await
    }

    /// Returns a connection to a voter that is to remain. Fails unless it serves within the command timeout.
    async fn connect_if_healthy(&self, login: &Client, voter: &Member) -> Result<Client> {
        let deadline = Instant::now() + self.session.command_timeout;
        loop {
            match self.check_health(login, voter).await {
                Ok(client) => return Ok(client),
                Err(fault) if Instant::now() >= deadline => {
                    return Err(CliFailure::error(format!(
                        "no further member is removed, because {} would remain and isn't healthy: {}",
                        describe(voter),
                        fault.message.unwrap_or_default()
                    )));
                }
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn check_health(&self, login: &Client, voter: &Member) -> Result<Client> {
        if voter.client_ur_ls.is_empty() {
            return Err(CliFailure::error("it has never started"));
        }
        let client = self.connect_to(login, voter).await?;

        // A linearizable read shows that the member has a leader, and has caught up.
        let header = list_members(&client).await?.header.unwrap_or_default();
        if header.member_id != voter.id {
            let endpoint = client.endpoint().as_str();
            return Err(CliFailure::error(format!(
                "another member responds at {endpoint}"
            )));
        }
        Ok(client)
    }

    /// Makes the member behind `successor` the leader if `leaving` leads, so that no write waits for an election.
    async fn take_leadership_from(&self, successor: &Client, leaving: &Member) -> raw::Result<()> {
        let status = successor.call(StatusRequest {}).await?;
        if status.leader != leaving.id {
            return Ok(());
        }

        let target_id = status.header.unwrap_or_default().member_id;
        if let Ok(leader) = self.connect_to(successor, leaving).await {
            // If this fails, the removal only causes an election.
            let _ = leader.call(MoveLeaderRequest { target_id }).await;
        }
        Ok(())
    }

    async fn connect_to(&self, login: &Client, member: &Member) -> raw::Result<Client> {
        self.session
            .connect_with_login_of(login, &member.client_ur_ls)
            .await
    }

    async fn finish(
        &self,
        client: &Client,
        difference: &Difference<'_>,
    ) -> Result<Round, Obstacle> {
        let listed = names(difference.listed.iter().map(|(_, member)| *member));
        let unlisted = names(difference.unlisted.iter().copied());
        if !unlisted.is_empty() {
            return Ok(Round::Finished(format!(
                "The cluster has {listed}. It also has {unlisted}, which only --remove would remove"
            )));
        }

        // The list that is deployed now agrees with the cluster, so a longer one will be meant.
        if self.mode != SetMode::GrowAndShrink {
            hold::lift(client).await?;
        }
        Ok(Round::Finished(format!("The members are {listed}")))
    }
}

async fn list_members(client: &Client) -> raw::Result<MemberListResponse> {
    client.call(MemberListRequest { linearizable: true }).await
}

/// Promotes a learner. Returns false if it isn't ready.
async fn promote(client: &Client, learner: &Member) -> raw::Result<bool> {
    // A learner announces its name once it has the data.
    if learner.name.is_empty() {
        return Ok(false);
    }

    match client.call(MemberPromoteRequest { id: learner.id }).await {
        Ok(_) => Ok(true),
        Err(Error::Etcd(EtcdError::LearnerNotReady)) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn remove(client: &Client, member: &Member) -> Result<Round, Obstacle> {
    hold::place(client).await?;
    client.call(MemberRemoveRequest { id: member.id }).await?;
    Ok(Round::Changed(format!("Removed {}", describe(member))))
}

fn names<'a>(members: impl Iterator<Item = &'a Member>) -> String {
    Vec::from_iter(members.map(describe)).join(", ")
}
