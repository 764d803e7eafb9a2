//! Decides whether a member without data creates its cluster or returns to it: `--initial-cluster-state auto`. See
//! docs/design/integrity.md.

use std::collections::BTreeMap;

use futures::future::{BoxFuture, join_all};
use stentor_proto::peerpb::MembersResponse;
use stentor_proto::storagepb::{Identity, MemberRecord};
use stentor_transport::Url;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tracing::warn;

use super::identity::{BEFORE_FIRST, Joined, initial_membership};
use super::join::{
    JoinError, ask_unless_etcd, check_can_join, check_version, had_data, lists_own_peer_urls,
    recency,
};
use super::rejoin::{LOG_INTERVAL, Rejoin, RejoinError, Remembered, lost_data_message};
use crate::environment::Dialer;
use crate::error::Damage;
use crate::settings::NodeSettings;

/// Returns the status with which a member responds to the others during [`create_or_join`], if it may create
/// the cluster.
pub fn without_data(settings: &NodeSettings) -> Status {
    let (identity, _) = initial_membership(settings);
    Status::unavailable(no_data_message(identity.cluster_id, identity.member_id))
}

/// Returns the status message of a new member. The ids show who has responded, since an outdated address may lead to
/// another member or cluster.
fn no_data_message(cluster_id: u64, member_id: u64) -> String {
    format!("stentor: member {member_id:x} of cluster {cluster_id:x} has no data yet")
}

/// Returns whether `status` comes from the member with these ids, and says that it has neither a store nor a log.
pub(crate) fn says_empty(status: &Status, cluster_id: u64, member_id: u64) -> bool {
    let message = status.message();
    message == no_data_message(cluster_id, member_id)
        || message == lost_data_message(cluster_id, member_id)
}

/// Waits until it is certain whether the cluster of a member without data exists. Returns the cluster that has admitted
/// the member, or `None` if it is to be created. Cancel safe.
///
/// The cluster is created only if `may_create` is true, and **all** other members in `--initial-cluster` report that
/// they have seen no election. Meanwhile, the caller must respond to their calls with [`without_data`].
///
/// # Errors
/// Returns [`JoinError::Damaged`] if the member has had data, and another [`JoinError`] if waiting doesn't help.
pub fn create_or_join<'a>(
    settings: &'a NodeSettings,
    dialer: &'a Dialer,
    may_create: bool,
) -> BoxFuture<'a, Result<Option<Joined>, JoinError>> {
    Box::pin(async move {
        let (identity, members) = initial_membership(settings);
        let mut next_warning = Instant::now() + settings.election_timeout;

        loop {
            let responses = ask_others(settings, dialer, &identity, &members).await?;
            let reason = match decide(settings, &identity, responses) {
                BootstrapDecision::Create if may_create => return Ok(None),
                BootstrapDecision::Create => {
                    "no other member has data, and this one must not begin an empty cluster"
                        .to_owned()
                }
                BootstrapDecision::Wait(reason) => reason,
                BootstrapDecision::Exists(response) => {
                    match join_existing(settings, dialer, &identity, *response).await? {
                        Ok(joined) => return Ok(Some(joined)),
                        Err(error) => error.to_string(),
                    }
                }
            };

            if Instant::now() >= next_warning {
                next_warning = Instant::now() + LOG_INTERVAL;
                warn!(
                    reason,
                    "this member has no data: waiting until its cluster runs, or all members are new"
                );
            }
            sleep(settings.election_timeout / 4).await;
        }
    })
}

/// A member of `--initial-cluster`, and the response from one of its URLs.
type MemberResponse<'a> = (&'a MemberRecord, Result<MembersResponse, Status>);

/// Asks the other `members` at all their URLs at once.
async fn ask_others<'a>(
    settings: &NodeSettings,
    dialer: &Dialer,
    identity: &Identity,
    members: &'a [MemberRecord],
) -> Result<Vec<MemberResponse<'a>>, JoinError> {
    let mut calls = Vec::new();
    for member in members
        .iter()
        .filter(|member| member.id != identity.member_id)
    {
        if let Some(urls) = settings.initial_cluster.get(&member.name) {
            calls.extend(
                urls.iter()
                    .map(|url| ask_member(settings, member, url, dialer)),
            );
        }
    }

    join_all(calls).await.into_iter().collect()
}

async fn ask_member<'a>(
    settings: &NodeSettings,
    member: &'a MemberRecord,
    url: &Url,
    dialer: &Dialer,
) -> Result<MemberResponse<'a>, JoinError> {
    Ok((member, ask_unless_etcd(settings, url, dialer).await?))
}

/// What a member without data does after it has asked the others.
#[derive(Debug)]
enum BootstrapDecision {
    /// There has been no election, so this member can't have voted or acknowledged entries.
    Create,
    /// The most recent response of the cluster.
    Exists(Box<MembersResponse>),
    /// The members that may have seen an election, each with the reason why that is unknown.
    Wait(String),
}

/// Combines the responses: one member that knows the cluster proves that it exists, but creating it needs all
/// members to be new.
fn decide(
    settings: &NodeSettings,
    identity: &Identity,
    responses: Vec<MemberResponse<'_>>,
) -> BootstrapDecision {
    let mut existing = Vec::new();
    // Why each member can't be confirmed as new; `None` if it is new.
    let mut blockers = BTreeMap::new();
    for (member, response) in responses {
        let blocker = match interpret(settings, identity, member, response) {
            ResponseMeaning::MemberIsNew => None,
            ResponseMeaning::Inconclusive(reason) => Some(reason),
            ResponseMeaning::ClusterExists(response) => {
                existing.push(response);
                continue;
            }
        };

        // A member is new if it says so at any of its URLs.
        if blockers.get(&member.name) != Some(&None) {
            blockers.insert(&member.name, blocker);
        }
    }

    if let Some(newest) = existing.into_iter().max_by_key(recency) {
        return BootstrapDecision::Exists(Box::new(newest));
    }

    let blockers: Vec<_> = blockers
        .into_iter()
        .filter_map(|(name, blocker)| Some(format!("{name}: {}", blocker?)))
        .collect();
    if blockers.is_empty() {
        BootstrapDecision::Create
    } else {
        BootstrapDecision::Wait(blockers.join("; "))
    }
}

/// What a single response shows.
enum ResponseMeaning {
    /// The member has seen no election.
    MemberIsNew,
    /// The cluster has held an election, or knows that this member has had data.
    ClusterExists(MembersResponse),
    /// The response shows neither, for this reason.
    Inconclusive(String),
}

/// Interprets the response from one of the URLs of `member`.
fn interpret(
    settings: &NodeSettings,
    identity: &Identity,
    member: &MemberRecord,
    response: Result<MembersResponse, Status>,
) -> ResponseMeaning {
    let response = match response {
        Ok(response) => response,
        Err(status) if status.message() == no_data_message(identity.cluster_id, member.id) => {
            return ResponseMeaning::MemberIsNew;
        }
        Err(status) => return ResponseMeaning::Inconclusive(status.message().to_owned()),
    };

    let is_own_cluster = response.cluster_id == identity.cluster_id;
    if !is_own_cluster && !lists_own_peer_urls(settings, &response) {
        let reason = "its cluster has no member with this peer URL: see `stentorctl member add`";
        return ResponseMeaning::Inconclusive(reason.to_owned());
    }

    if response.term > BEFORE_FIRST.term || had_data(settings, identity, &response) {
        ResponseMeaning::ClusterExists(response)
    } else if is_own_cluster && response.member_id == member.id {
        ResponseMeaning::MemberIsNew
    } else {
        ResponseMeaning::Inconclusive(
            "another member responds, or it has other initial flags".to_owned(),
        )
    }
}

/// Joins a cluster that has held an election.
///
/// The outer error is fatal. The inner error is a reason to try again: an operator may still add the member,
/// for example.
async fn join_existing(
    settings: &NodeSettings,
    dialer: &Dialer,
    identity: &Identity,
    response: MembersResponse,
) -> Result<Result<Joined, RejoinError>, JoinError> {
    check_version(settings, &response)?;
    if had_data(settings, identity, &response) {
        return Err(JoinError::Damaged(Damage::Empty));
    }

    // This member is probably just starting late. But it may have voted and then lost its data before the
    // others recorded it as started, so it rejoins as if it had.
    let remembered = Remembered::default();
    match Rejoin::new(settings, dialer, &remembered).finish().await {
        // Rejoining is impossible with two voters, and unnecessary: every majority includes the other voter,
        // which therefore has all committed entries.
        Err(RejoinError::TooFewVoters { .. }) => check_can_join(settings, response).map(Ok),
        Err(error) => Ok(Err(error)),
        Ok(joined) => Ok(Ok(Joined {
            is_repair: false,
            ..joined
        })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_created_only_if_every_other_member_is_new() {
        let url = |name: &str| vec![Url::parse_peer(&format!("http://{name}:1")).unwrap()];
        let settings = NodeSettings {
            name: "c".to_owned(),
            initial_cluster: ["a", "b", "c"]
                .map(|name| (name.to_owned(), url(name)))
                .into(),
            initial_advertise_peer_urls: url("c"),
            ..NodeSettings::default()
        };

        let (own, members) = initial_membership(&settings);
        let a = &members[0];
        let b = &members[1];

        let empty = |cluster_id, member_id| {
            Err(Status::unavailable(no_data_message(cluster_id, member_id)))
        };
        let running = |cluster_id, member_id, term, members: &[MemberRecord]| {
            Ok(MembersResponse {
                cluster_id,
                member_id,
                term,
                members: members.to_vec(),
                ..MembersResponse::default()
            })
        };
        let cluster = own.cluster_id;
        let down = || Err(Status::unavailable("down"));

        for (of_b, expected) in [
            (vec![empty(cluster, b.id)], "Create"),
            (vec![running(cluster, b.id, 1, &members)], "Create"),
            (vec![down(), empty(cluster, b.id), down()], "Create"),
            (vec![down()], "Wait"),
            // The name of `b` leads to `a`, or to a member of another cluster.
            (vec![empty(cluster, a.id)], "Wait"),
            (vec![running(cluster, a.id, 1, &members)], "Wait"),
            (vec![empty(9, b.id)], "Wait"),
            (vec![running(9, b.id, 2, &members[..2])], "Wait"),
            // Nobody knows that `c` has started, but it may have voted.
            (vec![running(cluster, b.id, 2, &members)], "Exists"),
            (vec![running(9, b.id, 2, &members)], "Exists"),
        ] {
            let case = format!("{of_b:?}");
            let responses = of_b
                .into_iter()
                .map(|response| (b, response))
                .chain([(a, empty(cluster, a.id))]);
            let decision = format!("{:?}", decide(&settings, &own, responses.collect()));
            assert!(decision.starts_with(expected), "{decision} after {case}");
        }
    }
}
