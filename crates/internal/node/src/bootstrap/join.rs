//! Joins an existing cluster: asks its members for the membership, which must include this member.

use futures::future::{BoxFuture, join_all};
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{MembersRequest, MembersResponse};
use stentor_proto::storagepb::{Identity, MemberRecord};
use stentor_transport::Url;
use tokio::time::timeout;
use tonic::{Code, Status};
use tracing::info;

use super::identity::Joined;
use crate::environment::Dialer;
use crate::error::Damage;
use crate::settings::NodeSettings;

/// The message with which a member refuses calls while it compares its data from etcd with that of the others.
pub const MIGRATING: &str = "this member is migrating from etcd";

/// Reason why a cluster could not be joined.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// `--initial-cluster` names only this member.
    #[error(
        "can't join the cluster, because --initial-cluster names no other member, and this one has no data. Check \
         --data-dir. After a loss of data, restore a backup. For a move from etcd, run `stentor migrate` first. To create \
         an empty cluster, set --initial-cluster-state=auto"
    )]
    Alone,
    /// No other member has responded.
    #[error(
        "can't join the cluster, because no other member in --initial-cluster responds: start one of them, or check \
         their peer URLs"
    )]
    NoResponse,
    /// No other member has responded, and one of them has a loopback address, which only its own machine can reach.
    #[error(
        "can't join the cluster, because no other member in --initial-cluster responds. {0} can only be reached from \
         its own machine: restart that member with --listen-peer-urls set to a reachable address, update its URL in \
         the cluster (`stentorctl member update ID --peer-urls=URL`), and use the new URL in --initial-cluster here"
    )]
    LocalUrl(String),
    /// A member in `--initial-cluster` runs etcd.
    #[error(
        "{0} is a member of etcd, and etcd and Stentor can't be mixed in one cluster. To move the data, use \
         `stentor migrate` on all members (docs/guides/from-etcd.md)"
    )]
    Etcd(String),
    /// A member in `--initial-cluster` has imported the data of etcd, and this one hasn't.
    #[error(
        "{0} is migrating from etcd, but this member has no data: check --data-dir, and that `stentor migrate` has run \
         on this machine too (docs/guides/from-etcd.md)"
    )]
    Migrating(String),
    /// The cluster has no member with these peer URLs.
    #[error(
        "the cluster has no member with the peer URLs {0}: add this member first (`stentorctl member add`), with the \
         same URLs as in --initial-advertise-peer-urls"
    )]
    NotAdded(String),
    /// This member has been part of the cluster before, but its data is missing. It must [`rejoin`](crate::Rejoin).
    #[error(transparent)]
    Damaged(Damage),
    /// The cluster needs a newer program.
    #[error(
        "the cluster has version {cluster}, but this program supports only {supported}: run the same release as \
         the other members"
    )]
    TooOld {
        /// Version of the cluster.
        cluster: u32,
        /// Highest version that this member supports.
        supported: u32,
    },
    /// The data and the flags belong to different clusters.
    #[error(
        "the data belongs to cluster {own:x}, but the peer URLs in the flags are those of a member of cluster \
         {theirs:x}: correct --data-dir or the flags. To run that member without this data, give it a new --data-dir"
    )]
    OtherCluster {
        /// Id of the cluster that the data belongs to.
        own: u64,
        /// Id of the cluster that has responded.
        theirs: u64,
    },
    /// The member was told to continue alone, although its cluster works.
    #[error(
        "--force-new-cluster would split a cluster that is running, and lose its latest writes: start this one \
         without the flag, and without a variable such as STENTOR_FORCE_NEW_CLUSTER. To give up the other members \
         nevertheless, stop them first"
    )]
    StillRunning,
    /// `--initial-cluster` doesn't match the members of the cluster.
    #[error(
        "--initial-cluster doesn't match the members of the cluster, which are {0}: correct the flag, or the URLs of \
         a member with `stentorctl member update ID --peer-urls=URL`"
    )]
    MembersDiffer(String),
}

/// Asks the cluster given by `--initial-cluster` for its members.
///
/// # Errors
/// Returns a [`JoinError`] if no member responds, or if this member can't join.
pub fn join<'a>(
    settings: &'a NodeSettings,
    dialer: &'a Dialer,
) -> BoxFuture<'a, Result<Joined, JoinError>> {
    Box::pin(async move {
        let responses = ask_all(settings, dialer).await?;
        match responses.into_iter().max_by_key(recency) {
            Some(newest) => check_can_join(settings, newest),
            None => Err(no_response(settings)),
        }
    })
}

/// Returns the error if no member responds. A member that was started with the default peer URL advertises `localhost`,
/// which other machines can't use to reach it.
fn no_response(settings: &NodeSettings) -> JoinError {
    if settings.initial_cluster.len() == 1 {
        return JoinError::Alone;
    }

    let advertises_remote_urls = settings
        .initial_advertise_peer_urls
        .iter()
        .all(|url| !url.is_loopback());
    let loopback_url = settings
        .initial_cluster
        .values()
        .flatten()
        .find(|url| url.is_loopback());

    match loopback_url {
        Some(url) if advertises_remote_urls => JoinError::LocalUrl(url.to_string()),
        _ => JoinError::NoResponse,
    }
}

/// Returns a sort key for finding the most recent response: the numbers of membership changes and of started members.
pub(super) fn recency(response: &MembersResponse) -> (usize, usize) {
    // A removed member stands for two changes: its addition and its removal.
    let changes = response.members.len() + 2 * response.removed.len();
    let started = response.members.iter().filter(|member| has_started(member));
    (changes, started.count())
}

/// Returns whether a response shows that this member, whose initial ids are `identity`, has had data.
pub(super) fn had_data(
    settings: &NodeSettings,
    identity: &Identity,
    response: &MembersResponse,
) -> bool {
    // The members that a restore names have data before they start. Those added later have no name until then.
    let is_restored = response.lineage.is_some_and(|lineage| lineage.is_restored);
    let mut with_data = response
        .members
        .iter()
        .filter(|member| has_started(member) || (is_restored && !member.name.is_empty()));

    with_data.any(|member| {
        let has_own_id =
            response.cluster_id == identity.cluster_id && member.id == identity.member_id;
        has_own_id || has_own_peer_urls(settings, member) || is_described(settings, member)
    })
}

/// Ensures that the flags don't describe a member of a cluster other than `own`, which the data belongs to.
/// Members that don't respond are ignored, since `--initial-cluster` may be outdated.
///
/// # Errors
/// Returns [`JoinError::OtherCluster`] if they do.
pub fn ensure_cluster<'a>(
    settings: &'a NodeSettings,
    dialer: &'a Dialer,
    own: u64,
) -> BoxFuture<'a, Result<(), JoinError>> {
    Box::pin(async move {
        let responses = ask_all(settings, dialer).await.unwrap_or_default();
        if responses.iter().any(|response| response.cluster_id == own) {
            return Ok(());
        }

        let claimant = responses
            .iter()
            .find(|response| lists_own_peer_urls(settings, response));
        match claimant {
            Some(response) => Err(JoinError::OtherCluster {
                own,
                theirs: response.cluster_id,
            }),
            None => Ok(()),
        }
    })
}

/// Ensures that the other voters of a cluster, at these peer URLs, don't form a running majority. Otherwise
/// `--force-new-cluster` was most likely left over from an earlier start.
///
/// # Errors
/// Returns [`JoinError::StillRunning`] if they do.
pub fn ensure_no_majority<'a>(
    settings: &'a NodeSettings,
    urls: &'a [String],
    dialer: &'a Dialer,
    cluster_id: u64,
) -> BoxFuture<'a, Result<(), JoinError>> {
    Box::pin(async move {
        let responses = join_all(urls.iter().map(|url| ask(settings, url, dialer))).await;
        let responses: Vec<_> = responses
            .into_iter()
            .flatten()
            .filter(|response| response.cluster_id == cluster_id)
            .collect();
        let Some(newest) = responses.iter().max_by_key(|response| recency(response)) else {
            return Ok(());
        };

        let voters = newest.members.iter().filter(|member| !member.is_learner);
        let running = voters.clone().filter(|voter| {
            responses
                .iter()
                .any(|response| response.member_id == voter.id)
        });

        if running.count() > voters.count() / 2 {
            Err(JoinError::StillRunning)
        } else {
            Ok(())
        }
    })
}

/// Returns whether another member of `--initial-cluster` knows of a member with this one's peer URLs that was added, but
/// has never started. Cancel safe.
pub fn is_expected<'a>(settings: &'a NodeSettings, dialer: &'a Dialer) -> BoxFuture<'a, bool> {
    Box::pin(async move {
        let calls = other_urls(settings).map(|url| ask(settings, url.as_str(), dialer));
        let responses = join_all(calls).await.into_iter().flatten();

        responses
            .flat_map(|response| response.members)
            .any(|member| has_own_peer_urls(settings, &member) && !has_started(&member))
    })
}

/// Returns whether a member has started: only then does it announce its client URLs.
pub(crate) fn has_started(member: &MemberRecord) -> bool {
    !member.client_urls.is_empty()
}

/// Returns whether the cluster that has responded has a member with the peer URLs that this one advertises.
pub(super) fn lists_own_peer_urls(settings: &NodeSettings, response: &MembersResponse) -> bool {
    response
        .members
        .iter()
        .any(|member| has_own_peer_urls(settings, member))
}

/// Returns whether a member has the peer URLs that this one advertises.
pub(crate) fn has_own_peer_urls(settings: &NodeSettings, member: &MemberRecord) -> bool {
    let mut own_urls: Vec<_> = settings
        .initial_advertise_peer_urls
        .iter()
        .map(Url::as_str)
        .collect();
    let mut urls: Vec<_> = member.peer_urls.iter().map(String::as_str).collect();

    own_urls.sort_unstable();
    urls.sort_unstable();
    urls == own_urls
}

/// Returns whether a call for `member` is meant for this one. An outdated address may lead a caller to any machine.
pub(crate) fn is_meant(settings: &NodeSettings, member: &MemberRecord) -> bool {
    let mut own_urls = settings.initial_advertise_peer_urls.iter();
    own_urls.any(|url| member.peer_urls.iter().any(|known| known == url.as_str()))
        || is_described(settings, member)
}

/// Returns whether the flags unambiguously describe `member`: by its name, and by its peer URLs or a client
/// URL.
///
/// Members may be renamed, so the name alone is no proof. The initial peer URLs may be outdated, but each
/// start announces the client URLs again.
pub(crate) fn is_described(settings: &NodeSettings, member: &MemberRecord) -> bool {
    member.name == settings.name
        && (has_own_peer_urls(settings, member) || shares_client_url(settings, member))
}

/// Returns whether a member has announced one of this member's client URLs, other than a loopback address.
fn shares_client_url(settings: &NodeSettings, member: &MemberRecord) -> bool {
    settings
        .advertise_client_urls
        .iter()
        .filter(|url| !url.is_loopback())
        .any(|url| member.client_urls.iter().any(|known| known == url.as_str()))
}

/// Iterates over the peer URLs of the other members in `--initial-cluster`.
fn other_urls(settings: &NodeSettings) -> impl Iterator<Item = &Url> {
    settings
        .initial_cluster
        .iter()
        .filter(|(name, _)| **name != settings.name)
        .flat_map(|(_, urls)| urls)
}

/// Asks all other members of `--initial-cluster` and returns the responses. Fails if there are only responses from
/// etcd.
async fn ask_all(
    settings: &NodeSettings,
    dialer: &Dialer,
) -> Result<Vec<MembersResponse>, JoinError> {
    let calls = other_urls(settings).map(|url| ask_or_log(settings, url, dialer));
    let mut results: Vec<_> = join_all(calls).await.into_iter().flatten().collect();

    // The errors concern what is left of etcd, which doesn't matter if a running member has responded.
    if results.iter().any(Result::is_ok) {
        results.retain(Result::is_ok);
    }
    results.into_iter().collect()
}

/// Like [`ask_unless_etcd`], but logs a failed call, and returns `None` for it.
async fn ask_or_log(
    settings: &NodeSettings,
    url: &Url,
    dialer: &Dialer,
) -> Option<Result<MembersResponse, JoinError>> {
    match ask_unless_etcd(settings, url, dialer).await {
        Ok(Ok(response)) => Some(Ok(response)),
        Ok(Err(error)) => {
            info!(%url, error = error.message(), "can't get the member list from another member");
            None
        }
        Err(error) => Some(Err(error)),
    }
}

/// Asks one member for the membership. The outer error means that the member runs etcd or is migrating from it, the
/// inner one that the call failed.
pub(super) async fn ask_unless_etcd(
    settings: &NodeSettings,
    url: &Url,
    dialer: &Dialer,
) -> Result<Result<MembersResponse, Status>, JoinError> {
    let response = ask(settings, url.as_str(), dialer).await;

    if matches!(&response, Err(error) if error.message() == MIGRATING) {
        return Err(JoinError::Migrating(url.to_string()));
    }
    // Only a server that was reached, but has failed the call, may be etcd.
    if let Err(error) = &response
        && !matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded)
    {
        let is_etcd = timeout(settings.first_response_timeout(), dialer.is_etcd(url)).await;
        if is_etcd == Ok(true) {
            return Err(JoinError::Etcd(url.to_string()));
        }
    }
    Ok(response)
}

/// Asks one member, with a time limit.
pub(super) async fn ask(
    settings: &NodeSettings,
    url: &str,
    dialer: &Dialer,
) -> Result<MembersResponse, Status> {
    let mut client = PeerClient::new(dialer.channel(url, settings)?);
    let call = client.members(MembersRequest {});

    match timeout(settings.first_response_timeout(), call).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(_) => Err(Status::deadline_exceeded("no response in time")),
    }
}

pub(super) fn check_version(
    settings: &NodeSettings,
    response: &MembersResponse,
) -> Result<(), JoinError> {
    if response.version > settings.supported_version {
        return Err(JoinError::TooOld {
            cluster: response.version,
            supported: settings.supported_version,
        });
    }
    Ok(())
}

/// Checks that this member may join the cluster that has responded, as a member that has never started.
pub(super) fn check_can_join(
    settings: &NodeSettings,
    response: MembersResponse,
) -> Result<Joined, JoinError> {
    check_version(settings, &response)?;

    let member = find_own(settings, &response.members)?;
    if has_started(member) {
        return Err(JoinError::Damaged(Damage::Empty));
    }
    check_all_named(settings, &response.members)?;

    Ok(Joined {
        cluster_id: response.cluster_id,
        member_id: member.id,
        members: response.members,
        ..Joined::default()
    })
}

/// Finds this member among the members of a cluster.
fn find_own<'a>(
    settings: &NodeSettings,
    members: &'a [MemberRecord],
) -> Result<&'a MemberRecord, JoinError> {
    if let Some(member) = members
        .iter()
        .find(|member| has_own_peer_urls(settings, member))
    {
        return Ok(member);
    }

    // The peer URLs of a member that has lost its data may have been updated since its flags were written.
    if let Some(member) = members.iter().find(|member| is_described(settings, member)) {
        return Ok(member);
    }

    let own_urls: Vec<_> = settings
        .initial_advertise_peer_urls
        .iter()
        .map(Url::as_str)
        .collect();
    Err(JoinError::NotAdded(own_urls.join(",")))
}

/// Checks that `--initial-cluster` names every member. It may name more, which are added later.
fn check_all_named(settings: &NodeSettings, members: &[MemberRecord]) -> Result<(), JoinError> {
    let named: Vec<_> = settings
        .initial_cluster
        .values()
        .flatten()
        .map(Url::as_str)
        .collect();
    let mut actual: Vec<_> = members
        .iter()
        .flat_map(|member| &member.peer_urls)
        .map(String::as_str)
        .collect();
    actual.sort_unstable();

    if !actual.iter().all(|url| named.contains(url)) {
        return Err(JoinError::MembersDiffer(actual.join(",")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::bootstrap::{Evidence, Founders, create_or_join};

    fn member(id: u64, url: &str) -> MemberRecord {
        MemberRecord {
            id,
            peer_urls: vec![url.to_owned()],
            ..MemberRecord::default()
        }
    }

    /// Settings of member `b`, with another member written as `NAME=URL`.
    fn settings(other: &str, own: &str) -> NodeSettings {
        let own = vec![Url::parse_peer(own).unwrap()];
        let (name, url) = other.split_once('=').unwrap();
        let other = (name.to_owned(), vec![Url::parse_peer(url).unwrap()]);
        NodeSettings {
            name: "b".to_owned(),
            initial_cluster: [other, ("b".to_owned(), own.clone())].into(),
            initial_advertise_peer_urls: own,
            ..NodeSettings::default()
        }
    }

    #[test]
    fn only_the_configured_cluster_is_joined() {
        let settings = settings("a=http://a:1", "http://b:1");
        let response = |members: &[MemberRecord]| MembersResponse {
            cluster_id: 9,
            members: members.to_vec(),
            ..MembersResponse::default()
        };
        let a = member(1, "http://a:1");
        let b = member(2, "http://b:1");
        let c = member(3, "http://c:1");

        let joined = check_can_join(&settings, response(&[a.clone(), b.clone()])).unwrap();
        assert_eq!(
            (joined.cluster_id, joined.member_id, joined.members.len()),
            (9, 2, 2)
        );

        let newer = MembersResponse {
            version: settings.supported_version + 1,
            ..response(&[a.clone(), b.clone()])
        };
        assert!(matches!(
            check_can_join(&settings, newer),
            Err(JoinError::TooOld { .. })
        ));

        assert!(matches!(
            check_can_join(&settings, response(std::slice::from_ref(&a))),
            Err(JoinError::NotAdded(_))
        ));
        assert!(matches!(
            check_can_join(&settings, response(&[a, b.clone(), c])),
            Err(JoinError::MembersDiffer(_))
        ));

        assert!(
            check_can_join(&settings, response(std::slice::from_ref(&b))).is_ok(),
            "a is added later"
        );

        let started = MemberRecord {
            client_urls: vec!["http://b:2".to_owned()],
            ..b
        };
        assert!(matches!(
            check_can_join(&settings, response(&[member(1, "http://a:1"), started])),
            Err(JoinError::Damaged(_))
        ));
    }

    #[test]
    fn a_member_that_was_moved_and_has_lost_its_data_is_recognized() {
        let advertise_client_urls = vec![Url::parse_peer("http://b:2").unwrap()];
        let settings = NodeSettings {
            advertise_client_urls,
            ..settings("a=http://a:1", "http://b:1")
        };
        let moved = MemberRecord {
            name: "b".into(),
            client_urls: vec!["http://b:2".into()],
            ..member(2, "http://b:3")
        };
        let response = MembersResponse {
            members: vec![member(1, "http://a:1"), moved],
            ..MembersResponse::default()
        };

        assert!(had_data(&settings, &Identity::default(), &response));
        assert!(matches!(
            check_can_join(&settings, response),
            Err(JoinError::Damaged(Damage::Empty))
        ));
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_of_etcd_is_recognized() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let dialer = Dialer::new(|_| {
            let (ours, mut etcd) = tokio::io::duplex(1 << 16);
            tokio::spawn(async move {
                let response = match etcd.read_u8().await.unwrap() {
                    b'G' => "HTTP/1.0 200 OK\r\n\r\n{\"OK\":true,\"Now\":\"2026-01-01T00:00:00Z\"}",
                    _ => "HTTP/1.1 404 Not Found\r\n\r\n",
                };
                etcd.write_all(response.as_bytes()).await.unwrap();
                // The connection stays open.
                std::future::pending::<()>().await;
            });
            Box::pin(async { Ok(Box::new(ours) as Box<dyn crate::environment::PeerIo>) })
        });

        let settings = settings("a=http://a:1", "http://b:1");
        assert!(
            matches!(join(&settings, &dialer).await, Err(JoinError::Etcd(url)) if url == "http://a:1")
        );
        let evidence = Evidence::new(&settings, Founders::Responding, None, None);
        assert!(matches!(
            create_or_join(&evidence, &dialer, Duration::ZERO, &|_| {}).await,
            Err(JoinError::Etcd(_))
        ));
    }

    #[test]
    fn members_with_loopback_peer_urls_are_reported() {
        let error = |others: &str, own: &str| no_response(&settings(others, own)).to_string();
        let hint = error("default=http://localhost:2380", "http://10.0.0.2:2380");
        assert!(
            hint.contains("http://localhost:2380 can only be reached")
                && hint.contains("member update ID"),
            "{hint}"
        );
        for (others, own) in [
            ("a=http://localhost:1", "http://127.0.0.1:2"),
            ("a=http://10.0.0.1:1", "http://10.0.0.2:1"),
        ] {
            assert!(error(others, own).contains("start one"));
        }
    }

    #[test]
    fn the_most_recent_membership_is_used() {
        let response = |members: &[MemberRecord], removed: &[u64]| {
            recency(&MembersResponse {
                members: members.to_vec(),
                removed: removed.to_vec(),
                ..Default::default()
            })
        };
        let a = member(1, "http://a:1");
        let b = member(2, "http://b:1");
        let again = member(3, "http://b:1");
        let started = MemberRecord {
            client_urls: vec!["http://b:2".to_owned()],
            ..b.clone()
        };

        let history = [
            response(std::slice::from_ref(&a), &[]),
            response(&[a.clone(), b], &[]),
            response(&[a.clone(), started], &[]),
            response(std::slice::from_ref(&a), &[2]),
            response(&[a, again], &[2]),
        ];
        assert!(history.is_sorted_by(|a, b| a < b), "{history:?}");
    }
}
