//! Finds out whether an endpoint is healthy, and if not, why.

use std::time::{Duration, Instant};

use futures::future::join_all;
use stentor_client::raw::{Client, Error};
use stentor_proto::etcdserverpb::{Member, MemberListRequest, RangeRequest, StatusRequest};
use stentor_proto::introspectionpb::{MemberProgress, ReplicationRequest};
use stentor_proto::{EtcdError, relaypb};
use tokio::time::timeout;

use super::{alarm, reach_one};
use crate::failure::text;
use crate::print::alarm_name;
use crate::session::Session;

/// Time limit for the questions that explain a failure. A member itself waits up to a second for the others.
const EXPLANATION_TIME: Duration = Duration::from_secs(2);

const NO_LOGINS: &str =
    "it accepts connections but no logins, which happens if it has no leader or is overloaded";

/// Prints which endpoints can't serve and why, if a command has failed with a message that doesn't tell. The message
/// itself stays etcdctl's, for scripts.
pub(super) async fn explain_timeout(session: &Session, message: &str) {
    let vague = [
        Error::DeadlineExceeded,
        Error::Etcd(EtcdError::Timeout),
        Error::Etcd(EtcdError::NoLeader),
    ];
    if !vague.iter().any(|error| message.contains(&text(error))) {
        return;
    }
    let mut session = session.long_running_if(false);
    session.command_timeout = EXPLANATION_TIME;
    let causes = join_all(
        session
            .endpoints
            .iter()
            .map(|endpoint| why_not_serving(&session, endpoint)),
    )
    .await;
    for (endpoint, cause) in session.endpoints.iter().zip(&causes) {
        cause
            .iter()
            .for_each(|cause| eprintln!("{endpoint} can't serve: {cause}"));
    }
    if causes.iter().any(Option::is_some) {
        eprintln!("For what to do, run: {}", session.command("doctor"));
    }
}

/// Returns `None` if the endpoint is unreachable or has a leader, since the request may have been merely slow.
async fn why_not_serving(session: &Session, endpoint: &str) -> Option<String> {
    let client = match timeout(
        2 * EXPLANATION_TIME,
        session.connect_once(&[endpoint.to_owned()]),
    )
    .await
    .ok()?
    {
        Ok(client) => client,
        Err(error) => return is_vague(&error).then(|| NO_LOGINS.to_owned()),
    };
    let status = client.call(StatusRequest {}).await.ok()?;
    if status.leader == 0 {
        explain(&client).await
    } else {
        None
    }
}

/// Connects to exactly this endpoint, or returns the reason why that fails.
pub(super) async fn connect(session: &Session, endpoint: &str) -> Result<Client, String> {
    let error = match reach_one(session, endpoint).await {
        Ok(client) => return Ok(client),
        Err(error) if is_vague(&error) => text(&error),
        Err(error) => return Err(text(&error)),
    };
    // A login needs a leader, so it hides what else is wrong.
    let anonymous = session.without_login();
    let endpoint = [endpoint.to_owned()];
    let why = match timeout(EXPLANATION_TIME, anonymous.connect_once(&endpoint)).await {
        Ok(Ok(client)) => explain(&client)
            .await
            .unwrap_or_else(|| NO_LOGINS.to_owned()),
        Ok(Err(error)) => text(&error),
        Err(_) => {
            "it doesn't complete connections: it hangs, or its machine is down or behind a firewall"
                .to_owned()
        }
    };
    Err(format!("{error}: {why}"))
}

/// Checks that the endpoint responds to a linearizable read and has no alarm. Returns the duration of the read, and the
/// reason if it is unhealthy.
pub(super) async fn probe(client: &Client) -> (Duration, Option<String>) {
    let start = Instant::now();
    let read = client
        .call(RangeRequest {
            key: "health".into(),
            ..Default::default()
        })
        .await;
    let took = start.elapsed();
    match read {
        // The member is healthy if it responds, even if it denies permission.
        Ok(_) | Err(Error::Etcd(EtcdError::PermissionDenied)) => {}
        Err(error) if is_vague(&error) => {
            let why = explain(client)
                .await
                .map(|why| format!(": {why}"))
                .unwrap_or_default();
            return (took, Some(text(&error) + &why));
        }
        Err(error) => return (took, Some(text(&error))),
    }
    let error = match alarm::list(client).await {
        Ok(response) if response.alarms.is_empty() => None,
        Ok(response) => {
            let names: String = response
                .alarms
                .iter()
                .map(|a| alarm_name(a) + " ")
                .collect();
            Some(format!("Active Alarm(s): {names}"))
        }
        // A learner that serves reads leaves the alarms to the voters.
        Err(Error::Etcd(EtcdError::NotSupportedForLearner)) => None,
        Err(error) => Some(format!("Unable to fetch the alarm list: {}", text(&error))),
    };
    (took, error)
}

/// Returns whether an error only says that the member didn't get something done.
fn is_vague(error: &Error) -> bool {
    match error {
        Error::DeadlineExceeded => true,
        Error::Etcd(EtcdError::NotSupportedForLearner) => false,
        Error::Etcd(_) => error.is_retryable() || error.may_have_applied(),
        _ => false,
    }
}

/// Asks the member what it knows by itself. Returns `None` if it refuses to tell.
async fn explain(client: &Client) -> Option<String> {
    let (status, relay, replication, list) = tokio::join!(
        timeout(EXPLANATION_TIME, client.call(StatusRequest {})),
        timeout(EXPLANATION_TIME, client.call(relaypb::StatusRequest {})),
        timeout(EXPLANATION_TIME, client.call(ReplicationRequest::default())),
        timeout(
            EXPLANATION_TIME,
            client.call(MemberListRequest {
                linearizable: false
            })
        ),
    );
    let status = match status {
        Ok(Ok(status)) => status,
        Err(_) | Ok(Err(Error::DeadlineExceeded)) => {
            return Some("it doesn't even report its status: it hangs or is overloaded".to_owned());
        }
        Ok(Err(Error::Etcd(EtcdError::NoLeader))) => {
            return Some(
                "it serves no clients, because its data may not belong to its cluster; see its log"
                    .to_owned(),
            );
        }
        Ok(Err(_)) => return None,
    };
    if let Ok(Ok(relay)) = relay {
        let state = relay.state().as_str_name().to_lowercase();
        let source = relay.source.join(",");
        return Some(format!(
            "it is a relay in the state {state}, and needs a response from its source {source}"
        ));
    }
    let unapplied = status.raft_index.saturating_sub(status.raft_applied_index);
    let mut why = match status.leader {
        0 => "it has no leader".to_owned(),
        _ if unapplied > 0 => format!("it has yet to apply {unapplied} committed log entries"),
        leader => format!("its leader {leader:x} didn't confirm the read in time"),
    };
    let members = list
        .ok()
        .and_then(Result::ok)
        .map(|list| list.members)
        .unwrap_or_default();
    let progress = replication
        .ok()
        .and_then(Result::ok)
        .map(|replication| replication.members)
        .unwrap_or_default();
    why += &cause(&members, &progress, &status.errors);
    Some(why)
}

/// Describes what a member lacks, as the end of a sentence. On a journal, that is never a majority.
fn cause(members: &[Member], progress: &[MemberProgress], errors: &[String]) -> String {
    if !members.iter().any(is_on_journal) {
        return missing_voters(progress);
    }
    let no_leader = EtcdError::NoLeader.to_string();
    errors
        .iter()
        .filter(|error| **error != no_leader)
        .flat_map(|error| ["; ".to_owned(), crate::escape::text(error)])
        .collect()
}

/// Returns whether a member's log is in a database. Unlike the diagnostics, the list of members needs no permission.
pub(super) fn is_on_journal(member: &Member) -> bool {
    member.peer_ur_ls.is_empty()
}

/// Describes the voters that don't respond, as the end of a sentence.
fn missing_voters(members: &[MemberProgress]) -> String {
    let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
    let name = |member: &MemberProgress| member_name(member.id, &member.name);
    let missing: Vec<_> = voters
        .iter()
        .filter(|voter| !voter.reachable)
        .map(|voter| name(voter))
        .collect();
    if missing.is_empty() {
        return String::new();
    }
    let needed = voters.len() / 2 + 1;
    let all = voters.len();
    format!(
        "; it can't reach {}, and the cluster needs {needed} of its {all} voters",
        missing.join(", ")
    )
}

/// Returns the name of a member, or its id if it has never started.
pub(super) fn member_name(id: u64, name: &str) -> String {
    if name.is_empty() {
        format!("{id:x}")
    } else {
        crate::escape::text(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_on_a_journal_lacks_its_database_and_no_majority() {
        let progress = [MemberProgress {
            name: "b".into(),
            ..MemberProgress::default()
        }];
        let errors = [
            EtcdError::NoLeader.to_string(),
            "the database is full".into(),
        ];
        assert_eq!(
            cause(&[Member::default()], &progress, &errors),
            "; the database is full"
        );
        let with_raft = Member {
            peer_ur_ls: vec!["http://b:2380".into()],
            ..Member::default()
        };
        assert!(cause(&[with_raft], &progress, &errors).contains("can't reach b"));
    }
}
