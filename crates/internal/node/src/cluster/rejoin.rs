//! Returns to a cluster without data, under the same id. See docs/design/integrity.md.
//!
//! Raft forbids that, since the member has forgotten its votes and what it has acknowledged. These steps make it safe:
//!
//! 1. The member stops. If it still ran, it could make promises that the floor doesn't cover.
//! 2. The leader commits a new entry without it, the *floor*. All that the member has helped to commit precedes it.
//! 3. The caller sets the data aside. Only step 2 has shown that a majority is intact, so until then this data may be
//!    the best copy that is left.
//! 4. The member stores the floor together with its id, so that no crash leaves it with the id alone. From then on, it
//!    votes only for logs that reach the floor.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use stentor_mvcc::LogPosition;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{Lineage, MembersResponse, RejoinRequest, Sender};
use stentor_proto::storagepb::MemberRecord;
use stentor_transport::Url;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tracing::{info, warn};

use super::bootstrap::{Joined, KeptLog, several_members};
use super::join::{ask, is_described, is_own, recency};
use crate::environment::Dialer;
use crate::settings::Settings;

/// Interval of log lines that say what the member is waiting for.
pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Number of election timeouts for which a refusal must persist to be final, since its sender may still be catching up.
const REFUSAL_TIMEOUTS: u32 = 5;

/// The identity and peers that a member remembers after losing its data. Anything may be missing: the flags fill the
/// gaps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remembered {
    /// Id of the cluster. Other clusters are not joined.
    pub cluster_id: Option<u64>,
    /// Id of the lineage, once it has begun. Other lineages are not joined.
    pub lineage_id: Option<u64>,
    /// Id of this member.
    pub member_id: Option<u64>,
    /// Peer URLs of the other members, in addition to those in `--initial-cluster`.
    pub peer_urls: Vec<String>,
    /// The log of this member, if only its store is damaged.
    pub log: Option<KeptLog>,
}

impl Remembered {
    /// Returns the log if it is that of the member with this id.
    fn log_of(&self, id: u64) -> Option<KeptLog> {
        self.log.filter(|_| self.member_id == Some(id))
    }

    /// Checks that the responding member has the same cluster and lineage as the lost data.
    fn check(&self, response: &MembersResponse) -> Result<(), RejoinError> {
        if let Some(own) = self.cluster_id.filter(|own| *own != response.cluster_id) {
            return Err(RejoinError::OtherCluster {
                own,
                theirs: response.cluster_id,
            });
        }
        // A member that is being repaired has no lineage, and is not the leader.
        let Lineage { id, parent, .. } = response.lineage.unwrap_or_default();
        let is_other = id != 0
            && self
                .lineage_id
                .is_some_and(|own| own != id && own != parent);
        if is_other {
            Err(RejoinError::OtherLineage)
        } else {
            Ok(())
        }
    }
}

/// Reason why a member can't return to its cluster, however long it waits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RejoinError {
    /// No other member is known.
    #[error("no other member is known that could supply the data")]
    Alone,
    /// This member is the only voter, or one of two, so the others can't form a majority.
    #[error(
        "the other members are no majority without this one, since the cluster has only {voters} voting members"
    )]
    TooFewVoters {
        /// Number of voters, including this member.
        voters: usize,
    },
    /// This member was removed, or has never been added.
    #[error("this member is not part of the cluster: it was removed, or has other peer URLs there")]
    NotAMember,
    /// The members that respond belong to another cluster.
    #[error(
        "the other members belong to cluster {theirs:x}, but this one belongs to cluster {own:x}"
    )]
    OtherCluster {
        /// Id of the cluster of this member.
        own: u64,
        /// Id of the cluster that has responded.
        theirs: u64,
    },
    /// The members that respond have another lineage.
    #[error(
        "the other members have the data of another lineage: they or this member were restored or forced"
    )]
    OtherLineage,
}

/// Asks the leader to let this member return without its data.
///
/// The member must have stopped, and its data must stay in place until it is admitted. Then set the data aside, and
/// pass the result to [`Node::start`](crate::Node::start) with empty storage.
///
/// A member that [keeps its log](Joined::kept_log) has forgotten no promise, so the response of any other member is
/// enough. Start it with that log and an empty store in memory, and keep the damaged store until another one is
/// adopted.
pub struct Rejoin<'a> {
    settings: &'a Settings,
    dialer: &'a Dialer,
    remembered: &'a Remembered,
    /// Peer URLs of the other members, including any learned from their responses.
    urls: BTreeSet<String>,
    /// Ids of the cluster and of this member, once a response has shown them.
    ids: Option<(u64, u64)>,
    next_warning: Instant,
}

/// Returns the status message of a member that has lost all its data. Unlike that of a new member, it doesn't allow a
/// new cluster.
pub(super) fn lost_data(cluster_id: u64, member_id: u64) -> String {
    format!("stentor: member {member_id:x} of cluster {cluster_id:x} has lost all its data")
}

fn is_advertised(settings: &Settings, url: &str) -> bool {
    settings
        .initial_advertise_peer_urls
        .iter()
        .map(Url::as_str)
        .any(|own| own == url)
}

/// Reason why an attempt has failed.
enum Failure {
    Refused(RejoinError),
    Unavailable(String),
}

impl<'a> Rejoin<'a> {
    /// Prepares the search for the leader.
    pub fn new(
        settings: &'a Settings,
        dialer: &'a Dialer,
        remembered: &'a Remembered,
    ) -> Rejoin<'a> {
        let initial = settings
            .initial_cluster
            .values()
            .flatten()
            .map(ToString::to_string);
        let urls = initial
            .chain(remembered.peer_urls.iter().cloned())
            .filter(|url| !is_advertised(settings, url));
        Rejoin {
            settings,
            dialer,
            remembered,
            urls: urls.collect(),
            ids: None,
            next_warning: Instant::now(),
        }
    }

    /// Asks the other members. Returns `None` after a pause if they have no leader, or can't be reached. Cancel safe.
    ///
    /// # Errors
    /// Returns a [`RejoinError`] if asking again doesn't help.
    pub fn ask(&mut self) -> BoxFuture<'_, Result<Option<Joined>, RejoinError>> {
        Box::pin(async move {
            if self.urls.is_empty() {
                return Err(RejoinError::Alone);
            }
            let pause = self.settings.election_timeout / 4;
            let give_up_at = Instant::now() + self.settings.election_timeout * REFUSAL_TIMEOUTS;
            let reason = loop {
                match self.attempt().await {
                    Ok(joined) if joined.kept_log.is_some() => return Ok(Some(joined)),
                    Ok(joined) => {
                        info!(
                            floor = joined.floor.index,
                            "the leader lets this member rejoin the cluster"
                        );
                        return Ok(Some(joined));
                    }
                    Err(Failure::Refused(error)) if Instant::now() >= give_up_at => {
                        return Err(error);
                    }
                    Err(Failure::Refused(_)) => sleep(pause).await,
                    Err(Failure::Unavailable(reason)) => break reason,
                }
            };
            if Instant::now() >= self.next_warning {
                self.next_warning = Instant::now() + LOG_INTERVAL;
                warn!(
                    reason,
                    "can't rejoin the cluster yet: waiting for a majority of intact members"
                );
            }
            sleep(pause).await;
            Ok(None)
        })
    }

    /// Asks until this member is admitted. Cancel safe.
    pub(super) async fn finish(mut self) -> Result<Joined, RejoinError> {
        loop {
            if let Some(joined) = self.ask().await? {
                return Ok(joined);
            }
        }
    }

    /// Returns the status that this member returns to the others if it has neither a store nor a log, once it knows
    /// its id. They then stop waiting for its data, so a member whose files are only damaged must not return this.
    pub fn status_if_empty(&self) -> Option<Status> {
        self.ids
            .map(|(cluster_id, member_id)| Status::unavailable(lost_data(cluster_id, member_id)))
    }

    /// Asks all members at once, so that those which don't respond cause no delay.
    async fn attempt(&mut self) -> Result<Joined, Failure> {
        let mut calls: FuturesUnordered<_> = self.urls.iter().map(|url| self.call(url)).collect();
        let mut responses = Vec::new();
        while let Some(call) = calls.next().await {
            match call {
                Some((_, Ok(joined))) => return Ok(joined),
                Some((response, Err(failure))) => responses.push((response, failure)),
                None => {}
            }
        }
        drop(calls);
        let is_ours = |response: &MembersResponse| self.remembered.check(response).is_ok();
        let Some((newest, failure)) = responses
            .into_iter()
            .max_by_key(|(response, _)| (is_ours(response), recency(response)))
        else {
            return Err(Failure::Unavailable("no other member responds".to_owned()));
        };
        if is_ours(&newest) {
            self.ids = own_id(self.settings, self.remembered, &newest)
                .ok()
                .map(|id| (newest.cluster_id, id));
            // The leader may have joined after this member was configured.
            let urls = newest
                .members
                .into_iter()
                .flat_map(|member| member.peer_urls);
            self.urls
                .extend(urls.filter(|url| !is_advertised(self.settings, url)));
        }
        Err(failure)
    }

    /// Asks one member for the membership, and then to rejoin. Returns `None` if it doesn't respond.
    async fn call(&self, url: &str) -> Option<(MembersResponse, Result<Joined, Failure>)> {
        let response = ask(self.settings, url, self.dialer).await.ok()?;
        let joined = match own_id(self.settings, self.remembered, &response) {
            Ok(id) => {
                let joined =
                    timeout(self.settings.time_limit(), self.request(url, id, &response)).await;
                let joined = joined
                    .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")));
                joined
                    .map_err(|status| Failure::Unavailable(format!("{url}: {}", status.message())))
            }
            Err(error) => Err(Failure::Refused(error)),
        };
        Some((response, joined))
    }

    async fn request(
        &self,
        url: &str,
        member_id: u64,
        of: &MembersResponse,
    ) -> Result<Joined, Status> {
        let kept_log = self.remembered.log_of(member_id);
        let joined = |members, floor| Joined {
            cluster_id: of.cluster_id,
            member_id,
            members,
            floor,
            is_repair: true,
            kept_log,
        };
        if let Some(kept) = kept_log {
            return Ok(joined(of.members.clone(), kept.floor));
        }
        let sender = Sender {
            cluster_id: of.cluster_id,
            member_id,
            to: of.member_id,
            ..Sender::default()
        };
        let mut client = PeerClient::new(self.dialer.channel(url, self.settings)?);
        let response = client
            .rejoin(RejoinRequest {
                sender: Some(sender),
            })
            .await?
            .into_inner();
        Ok(joined(
            response.members,
            LogPosition {
                term: response.floor_term,
                index: response.floor_index,
            },
        ))
    }
}

/// Returns the id under which this member can return to the cluster that has given this response.
fn own_id(
    settings: &Settings,
    remembered: &Remembered,
    response: &MembersResponse,
) -> Result<u64, RejoinError> {
    remembered.check(response)?;
    let with_id = |id| response.members.iter().find(|member| member.id == id);
    let at_own_urls = response
        .members
        .iter()
        .find(|member| is_own(settings, member));
    let (initial, _) = several_members(settings);
    // The flags come first if they are unambiguous, since the data may have been copied from another member.
    let own: Option<&MemberRecord> = response
        .members
        .iter()
        .find(|member| is_described(settings, member))
        .or_else(|| with_id(remembered.member_id?))
        .or(at_own_urls)
        .or_else(|| {
            with_id(initial.member_id).filter(|_| initial.cluster_id == response.cluster_id)
        });
    let own = own.ok_or(RejoinError::NotAMember)?;
    let voters = response
        .members
        .iter()
        .filter(|member| !member.is_learner)
        .count();
    // The others must commit the floor by themselves, which one voter of two can't.
    let needs_majority = !own.is_learner && remembered.log_of(own.id).is_none();
    if needs_majority && voters < 3 {
        Err(RejoinError::TooFewVoters { voters })
    } else {
        Ok(own.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str) -> MemberRecord {
        MemberRecord {
            id,
            name: name.into(),
            peer_urls: vec![format!("http://{name}:1")],
            ..MemberRecord::default()
        }
    }

    /// Returns the id of member `b` in cluster 9.
    fn id_of_b(
        remembered: (Option<u64>, Option<u64>),
        members: &[MemberRecord],
    ) -> Result<u64, RejoinError> {
        let initial_advertise_peer_urls = vec![Url::parse_peer("http://b:1").unwrap()];
        let advertise_client_urls = vec![Url::parse_peer("http://b:2").unwrap()];
        let settings = Settings {
            name: "b".to_owned(),
            initial_advertise_peer_urls,
            advertise_client_urls,
            ..Settings::default()
        };
        let remembered = Remembered {
            cluster_id: remembered.0,
            member_id: remembered.1,
            ..Remembered::default()
        };
        own_id(
            &settings,
            &remembered,
            &MembersResponse {
                cluster_id: 9,
                members: members.to_vec(),
                ..Default::default()
            },
        )
    }

    #[test]
    fn a_member_finds_its_id() {
        let all = [member(1, "a"), member(2, "b"), member(3, "c")];
        assert_eq!(id_of_b((None, None), &all), Ok(2));
        assert_eq!(
            id_of_b((Some(9), Some(3)), &all),
            Ok(2),
            "it has the data of c"
        );
        let moved = [member(1, "a"), member(2, "elsewhere"), member(3, "c")];
        assert_eq!(id_of_b((Some(9), Some(2)), &moved), Ok(2));
        let mut started = moved.clone();
        started[1].name = "b".to_owned();
        started[1].client_urls = vec!["http://b:2".to_owned()];
        assert_eq!(
            id_of_b((Some(9), Some(3)), &started),
            Ok(2),
            "it was moved, and has the data of c"
        );
        assert_eq!(
            id_of_b((Some(9), Some(4)), &moved),
            Err(RejoinError::NotAMember)
        );
        assert_eq!(
            id_of_b((Some(8), Some(2)), &all),
            Err(RejoinError::OtherCluster { own: 8, theirs: 9 })
        );
    }

    #[test]
    fn another_lineage_is_not_joined() {
        let check = |id, parent| {
            let lineage = Some(Lineage {
                id,
                parent,
                ..Lineage::default()
            });
            Remembered {
                lineage_id: Some(1),
                ..Remembered::default()
            }
            .check(&MembersResponse {
                lineage,
                ..Default::default()
            })
        };
        assert_eq!(
            [check(1, 0), check(2, 1), check(2, 0)],
            [Ok(()), Ok(()), Err(RejoinError::OtherLineage)]
        );
    }

    #[test]
    fn the_other_voters_must_be_a_majority() {
        let a = member(1, "a");
        let b = member(2, "b");
        let learner = |member: &MemberRecord| MemberRecord {
            is_learner: true,
            ..member.clone()
        };
        assert_eq!(id_of_b((None, None), &[a.clone(), learner(&b)]), Ok(2));
        assert_eq!(
            id_of_b((None, None), &[learner(&a), b.clone()]),
            Err(RejoinError::TooFewVoters { voters: 1 })
        );
        assert_eq!(
            id_of_b((None, None), &[a, b]),
            Err(RejoinError::TooFewVoters { voters: 2 })
        );
    }
}
