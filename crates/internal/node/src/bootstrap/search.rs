//! Decides whether a member without data creates its cluster or returns to it. See docs/design/integrity.md.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join, join_all};
use stentor_proto::peerpb::MembersResponse;
use stentor_proto::storagepb::{Identity, MemberRecord};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;
use tracing::warn;

use super::evidence::{Evidence, Founders, Sighting, no_data_message, says_lost_data};
use super::identity::{BEFORE_FIRST, Joined, initial_membership};
use super::join::{
    JoinError, ask, ask_unless_etcd, check_can_join, check_version, had_data, has_own_peer_urls,
    lists_own_peer_urls, recency,
};
use super::rejoin::{LOG_INTERVAL, Rejoin, RejoinError, Remembered, find_own};
use crate::environment::Dialer;
use crate::error::Damage;
use crate::settings::NodeSettings;

/// Advice for a member that has evidence of an earlier cluster.
const HELP_WITH_EVIDENCE: &str = "if --data-dir is wrong or not mounted, correct that, and restart this member. If other \
    members have the data, start them, and give this one the --name that it has among them: it then repairs itself. If \
    none has, restore a backup (docs/guides/recovery.md). To begin an empty cluster on purpose, run `stentor init` with \
    this member's flags, and restart it";

/// Advice for a member that waits only for the others.
const HELP_WITHOUT_EVIDENCE: &str = "start the other members in --initial-cluster, and delete none of their data: if a \
    cluster has existed, they may have the only copy. To join a running cluster, add this member there with `stentorctl \
    member add`";

/// Waits until it is certain whether the cluster of a member without data exists. Returns the cluster that has admitted
/// the member, or `None` if it is to be created. Cancel safe.
///
/// The cluster is created only if the member has no `evidence`, the other [`Founders`] report that they have seen no
/// election, and no cluster has called within `listen_time`. Meanwhile, the caller must serve [`Evidence::routes`].
/// `remember` is called with each new sighting.
///
/// # Errors
/// Returns [`JoinError::Damaged`] if the member has had data, and another [`JoinError`] if waiting doesn't help.
pub fn create_or_join<'a>(
    evidence: &'a Evidence,
    dialer: &'a Dialer,
    listen_time: Duration,
    remember: &'a (dyn Fn(&Sighting) + Sync),
) -> BoxFuture<'a, Result<Option<Joined>, JoinError>> {
    Box::pin(async move {
        let mut sightings = evidence.sighting.subscribe();
        // A call may have arrived already.
        sightings.mark_changed();
        let remember_latest = |sightings: &mut watch::Receiver<Option<Sighting>>| {
            let latest = sightings.borrow_and_update().clone();
            if let Some(sighting) = latest {
                remember(&sighting);
            }
        };

        let remembering = async {
            while sightings.changed().await.is_ok() {
                remember_latest(&mut sightings);
                // Limits the writes that callers can cause.
                sleep(evidence.settings.heartbeat_interval).await;
            }
            std::future::pending().await
        };

        let outcome = tokio::select! {
            biased;
            never = remembering => never,
            outcome = search(evidence, dialer, listen_time) => outcome,
        };
        // The search may end in the same step that makes a sighting.
        if sightings.has_changed().unwrap_or(false) {
            remember_latest(&mut sightings);
        }
        outcome
    })
}

async fn search(
    evidence: &Evidence,
    dialer: &Dialer,
    listen_time: Duration,
) -> Result<Option<Joined>, JoinError> {
    let settings = &evidence.settings;
    let (identity, members) = initial_membership(settings);
    let listen_until = Instant::now() + listen_time;
    // Members that start together shouldn't warn about each other.
    let patient_until = Instant::now() + settings.election_timeout;
    let mut next_warning = Instant::now();

    loop {
        let (initial, sighted) = join(
            ask_initial(settings, dialer, &identity, &members),
            ask_sighted(evidence, dialer),
        )
        .await;

        let reason = match decide(evidence, &identity, initial?, sighted) {
            Decision::Create if is_called_before(evidence, listen_until).await => continue,
            Decision::Create => return Ok(None),
            Decision::Wait(reason) => reason,
            Decision::Exists(response) => {
                check_version(settings, &response)?;
                add_response(evidence, &response);
                let urls = sighted_urls(evidence);
                match join_existing(settings, dialer, &identity, *response, urls).await? {
                    Ok(joined) => return Ok(Some(joined)),
                    Err(error) => error.to_string(),
                }
            }
        };

        let objection = evidence.objection();
        let is_unusual = objection.is_some() || Instant::now() >= patient_until;
        if is_unusual && Instant::now() >= next_warning {
            next_warning = Instant::now() + LOG_INTERVAL;
            let help = match objection {
                Some(_) => HELP_WITH_EVIDENCE,
                None => HELP_WITHOUT_EVIDENCE,
            };
            warn!(
                reason,
                help,
                "this member has no data: waiting until its cluster runs, or all members are new"
            );
        }
        sleep(settings.election_timeout / 4).await;
    }
}

/// Waits for a call that speaks against a new cluster, and returns whether there was one before the deadline.
async fn is_called_before(evidence: &Evidence, deadline: Instant) -> bool {
    let mut sightings = evidence.sighting.subscribe();
    while evidence.objection().is_none() {
        if timeout_at(deadline, sightings.changed()).await.is_err() {
            return false;
        }
    }
    true
}

/// Adds the cluster that has responded to the evidence, unless this member has no place in it.
fn add_response(evidence: &Evidence, response: &MembersResponse) {
    let Some(own) = find_own(&evidence.settings, &Remembered::default(), response) else {
        return;
    };
    evidence.add(Sighting::new(
        response.cluster_id,
        &response.members,
        Some(own),
    ));
}

/// A member of `--initial-cluster`, and the response from one of its URLs.
type MemberResponse<'a> = (&'a MemberRecord, Result<MembersResponse, Status>);

/// Asks the other `members` at all their URLs at once.
async fn ask_initial<'a>(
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
            calls.extend(urls.iter().map(|url| {
                ask_unless_etcd(settings, url, dialer).map(move |result| (member, result))
            }));
        }
    }
    let results = join_all(calls).await;

    // What is left of etcd is no reason to give up if a running member has responded.
    let has_response = results
        .iter()
        .any(|(_, result)| matches!(result, Ok(Ok(_))));
    let responses = results.into_iter().map(|(member, result)| match result {
        Ok(response) => Ok((member, response)),
        Err(error) if has_response => Ok((member, Err(Status::unavailable(error.to_string())))),
        Err(error) => Err(error),
    });
    responses.collect()
}

/// Returns the peer URLs that only a sighting has shown, unless the operator has given that cluster up.
fn sighted_urls(evidence: &Evidence) -> Vec<String> {
    let settings = &evidence.settings;
    match &*evidence.sighting.borrow() {
        Some(sighting) if !settings.starts_afresh => sighting.urls_for(settings).to_vec(),
        _ => Vec::new(),
    }
}

/// Asks the members of a sighted cluster, which `--initial-cluster` may lack, and returns their responses.
async fn ask_sighted(evidence: &Evidence, dialer: &Dialer) -> Vec<MembersResponse> {
    let urls = sighted_urls(evidence);
    let calls = urls.iter().map(|url| ask(&evidence.settings, url, dialer));
    join_all(calls).await.into_iter().flatten().collect()
}

/// What a member without data does after it has asked the others.
#[derive(Debug)]
enum Decision {
    /// Nothing shows that this member has voted or acknowledged entries.
    Create,
    /// The most recent response of the cluster.
    Exists(Box<MembersResponse>),
    /// The evidence, and the members that may have seen an election, each with the reason why that is unknown.
    Wait(String),
}

/// Combines the responses: one member that knows the cluster proves that it exists, but creating it needs all
/// [`Founders`] to be new.
fn decide(
    evidence: &Evidence,
    identity: &Identity,
    initial: Vec<MemberResponse<'_>>,
    sighted: Vec<MembersResponse>,
) -> Decision {
    let settings = &evidence.settings;
    let mut existing = sighted;
    existing.retain(|response| {
        lists_own_peer_urls(settings, response) || had_data(settings, identity, response)
    });

    // Why each member can't be confirmed as new; `None` if it is new.
    let mut blockers = BTreeMap::new();
    for (member, response) in initial {
        let blocker = match interpret(settings, identity, member, response) {
            ResponseMeaning::MemberIsNew => None,
            ResponseMeaning::Silent(_) if evidence.founders == Founders::Responding => continue,
            ResponseMeaning::Silent(reason) | ResponseMeaning::Inconclusive(reason) => Some(reason),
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

    let objection = evidence.objection();
    if let Some(newest) = existing.into_iter().max_by_key(recency) {
        let is_late_start = objection.is_none()
            && !had_data(settings, identity, &newest)
            && evidence.may_start_late(newest.cluster_id, &newest.members);
        if !is_late_start {
            return Decision::Exists(Box::new(newest));
        }
    }

    let blockers = blockers
        .into_iter()
        .filter_map(|(name, blocker)| Some(format!("{name}: {}", blocker?)));
    let reasons = Vec::from_iter(objection.into_iter().chain(blockers));
    if reasons.is_empty() {
        Decision::Create
    } else {
        Decision::Wait(reasons.join("; "))
    }
}

/// What a single response shows.
enum ResponseMeaning {
    /// The member has seen no election.
    MemberIsNew,
    /// The cluster has held an election, or knows that this member has had data.
    ClusterExists(MembersResponse),
    /// The member can't be asked, for this reason.
    Silent(String),
    /// The member isn't new, but can't admit this one, for this reason.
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
        Err(status) if says_lost_data(&status) => {
            return ResponseMeaning::Inconclusive(status.message().to_owned());
        }
        Err(status) => return ResponseMeaning::Silent(status.message().to_owned()),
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
    sighted_urls: Vec<String>,
) -> Result<Result<Joined, RejoinError>, JoinError> {
    if had_data(settings, identity, &response) {
        return Err(JoinError::Damaged(Damage::Empty));
    }

    if needs_added_voters(settings, &response) {
        return check_can_join(settings, response).map(Ok);
    }

    // This member is probably just starting late. But it may have voted and then lost its data before the
    // others recorded it as started, so it rejoins as if it had.
    let remembered = Remembered {
        peer_urls: sighted_urls,
        ..Remembered::default()
    };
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

/// Returns whether this member was added, and the cluster has no majority until such members start. They would wait for a
/// leader forever, so they join as with `--initial-cluster-state existing`.
fn needs_added_voters(settings: &NodeSettings, response: &MembersResponse) -> bool {
    let voters = response.members.iter().filter(|member| !member.is_learner);
    // An added member has no name until it starts.
    let unstarted = Vec::from_iter(voters.clone().filter(|voter| voter.name.is_empty()));

    let is_among_them = unstarted
        .iter()
        .any(|voter| has_own_peer_urls(settings, voter));
    is_among_them && 2 * unstarted.len() >= voters.count()
}

#[cfg(test)]
mod tests {
    use stentor_transport::Url;

    use super::*;
    use crate::bootstrap::evidence::lost_data_message;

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

        let lost = || Err(Status::unavailable(lost_data_message(cluster, b.id)));
        let mut started = members.clone();
        started[2].client_urls = vec!["http://c:2".to_owned()];

        // The responses of `b`, and the decisions if all members must be new, and if only those that respond.
        for (of_b, expected) in [
            (vec![empty(cluster, b.id)], ["Create"; 2]),
            (vec![running(cluster, b.id, 1, &members)], ["Create"; 2]),
            (vec![down(), empty(cluster, b.id), down()], ["Create"; 2]),
            (vec![down()], ["Wait", "Create"]),
            (vec![lost(), down()], ["Wait"; 2]),
            // The name of `b` leads to `a`, or to a member of another cluster.
            (vec![empty(cluster, a.id)], ["Wait", "Create"]),
            (vec![running(cluster, a.id, 1, &members)], ["Wait"; 2]),
            (vec![empty(9, b.id)], ["Wait", "Create"]),
            (vec![running(9, b.id, 2, &members[..2])], ["Wait"; 2]),
            // Nobody knows that `c` has started, but it may have voted.
            (
                vec![running(cluster, b.id, 2, &members)],
                ["Exists", "Create"],
            ),
            (vec![running(cluster, b.id, 2, &started)], ["Exists"; 2]),
            (vec![running(9, b.id, 2, &members)], ["Exists"; 2]),
        ] {
            for (founders, expected) in [Founders::All, Founders::Responding]
                .into_iter()
                .zip(expected)
            {
                let decide_with = |on_disk| {
                    let evidence = Evidence::new(&settings, founders, on_disk, None);
                    let responses = of_b
                        .iter()
                        .map(|response| (b, response.clone()))
                        .chain([(a, empty(cluster, a.id))]);
                    format!(
                        "{:?}",
                        decide(&evidence, &own, responses.collect(), Vec::new())
                    )
                };

                let decision = decide_with(None);
                assert!(
                    decision.starts_with(expected),
                    "{decision} after {of_b:?} with {founders:?}"
                );
                assert_ne!(decide_with(Some("a backup".to_owned())), "Create");
            }
        }
    }
}
