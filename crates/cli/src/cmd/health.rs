//! Finds out whether an endpoint is healthy, and if not, why.

use std::time::{Duration, Instant};

use futures::future::join_all;
use stentor_client::raw::{Client, Error};
use stentor_proto::etcdserverpb::{
    Member, MemberListRequest, RangeRequest, StatusRequest, StatusResponse,
};
use stentor_proto::introspectionpb::{MemberProgress, ReplicationRequest};
use stentor_proto::{EtcdError, relaypb};
use tokio::time::timeout;

use super::{alarm, connect_to_endpoint};
use crate::failure::text;
use crate::print::alarm_name;
use crate::session::Session;

/// Timeout of the requests that diagnose a failure. A member itself waits up to a second for the other members.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);

const NO_LOGINS: &str =
    "it accepts connections but no logins, which happens if it has no leader or is overloaded";

/// After a command failed with a bare timeout or "no leader", prints which endpoints can't serve and why. The error
/// `message` itself keeps etcdctl's wording, for scripts.
pub(super) async fn explain_timeout(session: &Session, message: &str) {
    let vague_errors = [
        Error::DeadlineExceeded,
        Error::Etcd(EtcdError::Timeout),
        Error::Etcd(EtcdError::NoLeader),
    ];
    if !vague_errors
        .iter()
        .any(|error| message.contains(&text(error)))
    {
        return;
    }

    let mut session = session.clone();
    session.command_timeout = DIAGNOSIS_TIMEOUT;
    let causes = join_all(
        session
            .endpoints
            .iter()
            .map(|endpoint| why_not_serving(&session, endpoint)),
    )
    .await;

    for (endpoint, cause) in session.endpoints.iter().zip(&causes) {
        if let Some(cause) = cause {
            eprintln!("{endpoint} can't serve: {cause}");
        }
    }
    if causes.iter().any(Option::is_some) {
        eprintln!("For what to do, run: {}", session.command_line("doctor"));
    }
}

/// Returns why an endpoint has no leader or accepts no logins. Returns `None` if it is unreachable, or if it has a
/// leader, in which case the request may just have been slow.
async fn why_not_serving(session: &Session, endpoint: &str) -> Option<String> {
    let endpoint = [endpoint.to_owned()];
    let client = match timeout(2 * DIAGNOSIS_TIMEOUT, session.connect_once(&endpoint)).await {
        Ok(Ok(client)) => client,
        Ok(Err(error)) if is_vague(&error) => return Some(NO_LOGINS.to_owned()),
        Ok(Err(_)) | Err(_) => return None,
    };

    let status = client.call(StatusRequest {}).await.ok()?;
    if status.leader == 0 {
        diagnose(&client).await
    } else {
        None
    }
}

/// Connects to exactly this endpoint, or returns the reason why that fails.
pub(super) async fn connect(session: &Session, endpoint: &str) -> Result<Client, String> {
    let error = match connect_to_endpoint(session, endpoint).await {
        Ok(client) => return Ok(client),
        Err(error) if is_vague(&error) => text(&error),
        Err(error) => return Err(text(&error)),
    };

    // Logging in needs a leader, so a failed login hides the real problem. Reconnect without logging in.
    let anonymous = session.without_login();
    let endpoint = [endpoint.to_owned()];
    let diagnosis = match timeout(DIAGNOSIS_TIMEOUT, anonymous.connect_once(&endpoint)).await {
        Ok(Ok(client)) => diagnose(&client)
            .await
            .unwrap_or_else(|| NO_LOGINS.to_owned()),
        Ok(Err(error)) => text(&error),
        Err(_) => {
            "it doesn't complete connections: it hangs, or its machine is down or behind a firewall"
                .to_owned()
        }
    };
    Err(format!("{error}: {diagnosis}"))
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

    let problem = match read {
        // The member is healthy if it responds, even if it denies permission.
        Ok(_) | Err(Error::Etcd(EtcdError::PermissionDenied)) => alarm_problem(client).await,
        Err(error) if is_vague(&error) => match diagnose(client).await {
            Some(diagnosis) => Some(format!("{}: {diagnosis}", text(&error))),
            None => Some(text(&error)),
        },
        Err(error) => Some(text(&error)),
    };
    (took, problem)
}

/// Describes the active alarms, or the failure to list them. Returns `None` if there are none.
async fn alarm_problem(client: &Client) -> Option<String> {
    match alarm::list(client).await {
        Ok(response) if response.alarms.is_empty() => None,
        Ok(response) => {
            let names: String = response
                .alarms
                .iter()
                .map(|alarm| alarm_name(alarm) + " ")
                .collect();
            Some(format!("Active Alarm(s): {names}"))
        }
        // A learner may serve reads, but only voters list alarms.
        Err(Error::Etcd(EtcdError::NotSupportedForLearner)) => None,
        Err(error) => Some(format!("Unable to fetch the alarm list: {}", text(&error))),
    }
}

/// Returns whether an error, such as a timeout, says that the request didn't complete but not why.
fn is_vague(error: &Error) -> bool {
    match error {
        Error::DeadlineExceeded => true,
        Error::Etcd(EtcdError::NotSupportedForLearner) => false,
        Error::Etcd(_) => error.is_retryable() || error.may_have_applied(),
        _ => false,
    }
}

/// Works out why a member can't serve, using only requests that need no leader. Returns `None` if the member rejects
/// the status request.
async fn diagnose(client: &Client) -> Option<String> {
    let (status, relay, replication, member_list) = tokio::join!(
        timeout(DIAGNOSIS_TIMEOUT, client.call(StatusRequest {})),
        timeout(DIAGNOSIS_TIMEOUT, client.call(relaypb::StatusRequest {})),
        timeout(
            DIAGNOSIS_TIMEOUT,
            client.call(ReplicationRequest::default())
        ),
        timeout(
            DIAGNOSIS_TIMEOUT,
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

    let members = match member_list {
        Ok(Ok(member_list)) => member_list.members,
        _ => Vec::new(),
    };
    let progress = match replication {
        Ok(Ok(replication)) => replication.members,
        _ => Vec::new(),
    };
    Some(describe_symptom(&status) + &describe_cause(&members, &progress, &status.errors))
}

/// Describes what keeps a member from serving linearizable reads.
fn describe_symptom(status: &StatusResponse) -> String {
    let unapplied = status.raft_index.saturating_sub(status.raft_applied_index);
    match status.leader {
        0 => "it has no leader".to_owned(),
        _ if unapplied > 0 => format!("it has yet to apply {unapplied} committed log entries"),
        leader => format!("its leader {leader:x} didn't confirm the read in time"),
    }
}

/// Returns a clause to append to the symptom. With Raft, it names the unreachable voters. With a log in a database,
/// which needs no quorum, it lists the errors in the member's status.
fn describe_cause(members: &[Member], progress: &[MemberProgress], errors: &[String]) -> String {
    if !members.iter().any(is_on_journal) {
        return describe_missing_voters(progress);
    }

    let no_leader = EtcdError::NoLeader.to_string();
    errors
        .iter()
        .filter(|error| **error != no_leader)
        .flat_map(|error| ["; ".to_owned(), crate::escape::text(error)])
        .collect()
}

/// Returns whether a member's log is in a database: only such members have no peer URLs. The diagnostics say so too,
/// but reading them needs a permission.
pub(super) fn is_on_journal(member: &Member) -> bool {
    member.peer_ur_ls.is_empty()
}

/// Returns a clause that names the unreachable voters, or an empty string if there are none.
fn describe_missing_voters(members: &[MemberProgress]) -> String {
    let voters: Vec<_> = members.iter().filter(|member| !member.is_learner).collect();
    let missing: Vec<_> = voters
        .iter()
        .filter(|voter| !voter.reachable)
        .map(|voter| member_name(voter.id, &voter.name))
        .collect();
    if missing.is_empty() {
        return String::new();
    }

    let quorum = voters.len() / 2 + 1;
    let voter_count = voters.len();
    format!(
        "; it can't reach {}, and the cluster needs {quorum} of its {voter_count} voters",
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
            describe_cause(&[Member::default()], &progress, &errors),
            "; the database is full"
        );
        let with_raft = Member {
            peer_ur_ls: vec!["http://b:2380".into()],
            ..Member::default()
        };
        assert!(describe_cause(&[with_raft], &progress, &errors).contains("can't reach b"));
    }
}
