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

use super::bootstrap::{BEFORE_FIRST, Joined, several_members};
use super::join::{JoinError, ask_unless_etcd, check, check_version, had_data, is_own, recency};
use super::rejoin::{LOG_INTERVAL, Rejoin, RejoinError, Remembered, lost_data};
use crate::environment::Dialer;
use crate::error::Damage;
use crate::settings::Settings;

/// Returns the status that a member returns to the others during [`create_or_join`], if it may create the cluster.
pub fn without_data(settings: &Settings) -> Status {
    let (own, _) = several_members(settings);
    Status::unavailable(no_data(own.cluster_id, own.member_id))
}

/// The ids show who has responded, since an outdated address may lead to another member or cluster.
fn no_data(cluster_id: u64, member_id: u64) -> String {
    format!("stentor: member {member_id:x} of cluster {cluster_id:x} has no data yet")
}

/// Returns whether `status` comes from the member with these ids, and says that it has neither a store nor a log.
pub(crate) fn says_empty(status: &Status, cluster_id: u64, member_id: u64) -> bool {
    [no_data, lost_data]
        .iter()
        .any(|text| status.message() == text(cluster_id, member_id))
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
    settings: &'a Settings,
    dialer: &'a Dialer,
    may_create: bool,
) -> BoxFuture<'a, Result<Option<Joined>, JoinError>> {
    Box::pin(async move {
        let (own, members) = several_members(settings);
        let mut next_warning = Instant::now() + settings.election_timeout;
        loop {
            let mut calls = Vec::new();
            for member in members.iter().filter(|member| member.id != own.member_id) {
                let urls = settings
                    .initial_cluster
                    .get(&member.name)
                    .into_iter()
                    .flatten();
                calls.extend(urls.map(|url| call(settings, member, url, dialer)));
            }
            let responses: Result<Vec<_>, _> = join_all(calls).await.into_iter().collect();
            let reason = match decide(settings, &own, responses?) {
                Decision::Create if may_create => return Ok(None),
                Decision::Create => {
                    "no other member has data, and this one must not begin an empty cluster"
                        .to_owned()
                }
                Decision::Wait(reason) => reason,
                Decision::Exists(response) => {
                    match join_existing(settings, dialer, &own, *response).await? {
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

async fn call<'a>(
    settings: &Settings,
    member: &'a MemberRecord,
    url: &Url,
    dialer: &Dialer,
) -> Result<MemberResponse<'a>, JoinError> {
    Ok((member, ask_unless_etcd(settings, url, dialer).await?))
}

#[derive(Debug)]
enum Decision {
    /// There has been no election, so this member has promised nothing.
    Create,
    /// The most recent response of the cluster.
    Exists(Box<MembersResponse>),
    /// The members that may have seen an election, each with the reason why that is unknown.
    Wait(String),
}

fn decide(settings: &Settings, own: &Identity, responses: Vec<MemberResponse<'_>>) -> Decision {
    let mut existing = Vec::new();
    // Why each member can't be confirmed as new; `None` if it is new.
    let mut blockers = BTreeMap::new();
    for (member, response) in responses {
        let blocker = match response {
            Err(status) if status.message() == no_data(own.cluster_id, member.id) => None,
            Err(status) => Some(status.message().to_owned()),
            Ok(response) => {
                let is_ours = response.cluster_id == own.cluster_id;
                if !is_ours
                    && !response
                        .members
                        .iter()
                        .any(|member| is_own(settings, member))
                {
                    Some(
                        "its cluster has no member with this peer URL: see `stentorctl member add`"
                            .to_owned(),
                    )
                } else if response.term > BEFORE_FIRST.term || had_data(settings, own, &response) {
                    existing.push(response);
                    continue;
                } else {
                    let is_expected = is_ours && response.member_id == member.id;
                    (!is_expected).then(|| {
                        "another member responds, or it has other initial flags".to_owned()
                    })
                }
            }
        };
        if blockers.get(&member.name) != Some(&None) {
            blockers.insert(&member.name, blocker);
        }
    }
    if let Some(newest) = existing.into_iter().max_by_key(recency) {
        return Decision::Exists(Box::new(newest));
    }
    let blockers: Vec<_> = blockers
        .into_iter()
        .filter_map(|(name, blocker)| Some(format!("{name}: {}", blocker?)))
        .collect();
    if blockers.is_empty() {
        Decision::Create
    } else {
        Decision::Wait(blockers.join("; "))
    }
}

/// Joins a cluster that has held an election. The inner error may go away, for example when the member is added.
async fn join_existing(
    settings: &Settings,
    dialer: &Dialer,
    own: &Identity,
    response: MembersResponse,
) -> Result<Result<Joined, RejoinError>, JoinError> {
    check_version(settings, &response)?;
    if had_data(settings, own, &response) {
        return Err(JoinError::Damaged(Damage::Empty));
    }
    // The member is probably just late. But it may have voted before the others learned that it runs, so it needs a
    // floor.
    match Rejoin::new(settings, dialer, &Remembered::default())
        .finish()
        .await
    {
        // Every majority includes the other voter, which therefore has all that was committed.
        Err(RejoinError::TooFewVoters { .. }) => check(settings, response).map(Ok),
        joined => Ok(joined.map(|joined| Joined {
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
        let settings = Settings {
            name: "c".to_owned(),
            initial_cluster: ["a", "b", "c"]
                .map(|name| (name.to_owned(), url(name)))
                .into(),
            initial_advertise_peer_urls: url("c"),
            ..Settings::default()
        };
        let (own, members) = several_members(&settings);
        let a = &members[0];
        let b = &members[1];
        let empty =
            |cluster_id, member_id| Err(Status::unavailable(no_data(cluster_id, member_id)));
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
