//! Returns to a cluster without data, under the same id. See docs/design/integrity.md.
//!
//! Raft forbids that, since the member has forgotten its votes and what it has acknowledged. These steps make it safe:
//!
//! 1. The member stops. If it still ran, it could vote or acknowledge entries, which the next step doesn't cover.
//! 2. The leader commits a new entry without it. The position of that entry is the member's *minimum vote position*:
//!    all that the member has helped to commit precedes it.
//! 3. The caller sets the data aside. Only step 2 has shown that a majority is intact, so until then this data may be
//!    the best copy that is left.
//! 4. The member stores the minimum vote position together with its id, so that no crash leaves it with the id alone.
//!    From then on, it votes only for logs that reach that position.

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

use super::evidence::lost_data_message;
use super::identity::{Joined, KeptLog, initial_membership};
use super::join::{ask, has_own_peer_urls, is_described, recency};
use crate::environment::Dialer;
use crate::settings::NodeSettings;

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
        if self.member_id == Some(id) {
            self.log
        } else {
            None
        }
    }

    /// Checks that the responding member has the same cluster and lineage as the lost data.
    fn check_same_history(&self, response: &MembersResponse) -> Result<(), RejoinError> {
        if let Some(own) = self.cluster_id
            && own != response.cluster_id
        {
            return Err(RejoinError::OtherCluster {
                own,
                theirs: response.cluster_id,
            });
        }

        // Lineage 0 is no mismatch: it means that the responding member is being repaired itself.
        let Lineage { id, parent, .. } = response.lineage.unwrap_or_default();
        if let Some(own) = self.lineage_id
            && id != 0
            && own != id
            && own != parent
        {
            return Err(RejoinError::OtherLineage);
        }
        Ok(())
    }

    /// Like [`Remembered::check_same_history`], without the reason.
    fn has_same_history(&self, response: &MembersResponse) -> bool {
        self.check_same_history(response).is_ok()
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
/// A member that [keeps its log](Joined::kept_log) still knows its votes and acknowledgements, so the
/// response of any other member is enough. Start it with that log and an empty store in memory, and keep the
/// damaged store until another one is adopted.
pub struct Rejoin<'a> {
    settings: &'a NodeSettings,
    dialer: &'a Dialer,
    remembered: &'a Remembered,
    /// Peer URLs of the other members, including any learned from their responses.
    urls: BTreeSet<String>,
    /// Ids of the cluster and of this member, once a response has shown them.
    ids: Option<(u64, u64)>,
    next_warning: Instant,
}

fn is_advertised(settings: &NodeSettings, url: &str) -> bool {
    settings
        .initial_advertise_peer_urls
        .iter()
        .map(Url::as_str)
        .any(|own| own == url)
}

/// Reason why an attempt has failed.
enum RejoinFailure {
    Refused(RejoinError),
    Unavailable(String),
}

impl<'a> Rejoin<'a> {
    /// Prepares the search for the leader.
    pub fn new(
        settings: &'a NodeSettings,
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
            // A refusal is final only if it persists, since the refusing member may still be catching up.
            let reason = loop {
                match self.ask_all_members().await {
                    Ok(joined) if joined.kept_log.is_some() => return Ok(Some(joined)),
                    Ok(joined) => {
                        info!(
                            min_vote_index = joined.min_vote_position.index,
                            "the leader lets this member rejoin the cluster"
                        );
                        return Ok(Some(joined));
                    }
                    Err(RejoinFailure::Refused(error)) if Instant::now() >= give_up_at => {
                        return Err(error);
                    }
                    Err(RejoinFailure::Refused(_)) => sleep(pause).await,
                    Err(RejoinFailure::Unavailable(reason)) => break reason,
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

    /// Returns the status with which to respond to the other members while this one has neither a store nor a
    /// log, or `None` until its id is known. The status makes them stop waiting for this member's data, so
    /// don't use it if the files are merely damaged.
    pub fn status_if_empty(&self) -> Option<Status> {
        self.ids.map(|(cluster_id, member_id)| {
            Status::unavailable(lost_data_message(cluster_id, member_id))
        })
    }

    /// Asks all members at once, so that those which don't respond cause no delay.
    async fn ask_all_members(&mut self) -> Result<Joined, RejoinFailure> {
        let mut calls: FuturesUnordered<_> =
            self.urls.iter().map(|url| self.ask_member(url)).collect();
        let mut responses = Vec::new();
        while let Some(call) = calls.next().await {
            match call {
                Some((_, Ok(joined))) => return Ok(joined),
                Some((response, Err(failure))) => responses.push((response, failure)),
                None => {}
            }
        }
        drop(calls);

        // No member admitted this one. Report the failure of the best-informed member of the right cluster.
        let have_most_responded = responses.len() > self.urls.len() / 2;
        let newest = responses.into_iter().max_by_key(|(response, _)| {
            (
                self.remembered.has_same_history(response),
                recency(response),
            )
        });
        let Some((newest, failure)) = newest else {
            return Err(RejoinFailure::Unavailable(
                "no other member responds".to_owned(),
            ));
        };

        if self.remembered.has_same_history(&newest) {
            self.learn_from(newest);
        } else if !have_most_responded {
            // The strangers may be the ones that are wrong, such as a single member that was restored by mistake.
            return Err(RejoinFailure::Unavailable(
                "only members of another cluster or lineage respond".to_owned(),
            ));
        }
        Err(failure)
    }

    /// Takes this member's ids and further peer URLs from a response of its cluster.
    fn learn_from(&mut self, response: MembersResponse) {
        let member_id = own_id(self.settings, self.remembered, &response).ok();
        self.ids = member_id.map(|member_id| (response.cluster_id, member_id));

        // The leader may have joined after this member was configured.
        let urls = response
            .members
            .into_iter()
            .flat_map(|member| member.peer_urls)
            .filter(|url| !is_advertised(self.settings, url));
        self.urls.extend(urls);
    }

    /// Asks one member for the membership, and then to rejoin. Returns `None` if it doesn't respond.
    async fn ask_member(
        &self,
        url: &str,
    ) -> Option<(MembersResponse, Result<Joined, RejoinFailure>)> {
        let response = ask(self.settings, url, self.dialer).await.ok()?;
        let id = match own_id(self.settings, self.remembered, &response) {
            Ok(id) => id,
            Err(error) => return Some((response, Err(RejoinFailure::Refused(error)))),
        };

        let joined = timeout(
            self.settings.time_limit(),
            self.request_rejoin(url, id, &response),
        )
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")))
        .map_err(|status| RejoinFailure::Unavailable(format!("{url}: {}", status.message())));
        Some((response, joined))
    }

    /// Rejoins through the member at `url`, which has given the response `peer`.
    async fn request_rejoin(
        &self,
        url: &str,
        member_id: u64,
        peer: &MembersResponse,
    ) -> Result<Joined, Status> {
        let joined = Joined {
            cluster_id: peer.cluster_id,
            member_id,
            is_repair: true,
            kept_log: self.remembered.log_of(member_id),
            ..Joined::default()
        };

        // A member that keeps its log still knows its votes and acknowledgements, so it needs nothing from
        // the leader.
        if let Some(kept) = joined.kept_log {
            return Ok(Joined {
                members: peer.members.clone(),
                min_vote_position: kept.min_vote_position,
                ..joined
            });
        }

        let sender = Some(Sender {
            cluster_id: peer.cluster_id,
            member_id,
            to: peer.member_id,
            ..Sender::default()
        });
        let mut client = PeerClient::new(self.dialer.channel(url, self.settings)?);
        let response = client.rejoin(RejoinRequest { sender }).await?.into_inner();

        Ok(Joined {
            members: response.members,
            min_vote_position: LogPosition {
                term: response.min_vote_term,
                index: response.min_vote_index,
            },
            ..joined
        })
    }
}

/// Returns the id under which this member can return to the cluster that has given this response.
fn own_id(
    settings: &NodeSettings,
    remembered: &Remembered,
    response: &MembersResponse,
) -> Result<u64, RejoinError> {
    remembered.check_same_history(response)?;
    let own_member = find_own(settings, remembered, response).ok_or(RejoinError::NotAMember)?;

    let voters = response
        .members
        .iter()
        .filter(|member| !member.is_learner)
        .count();
    // The others must commit a new entry by themselves, which one voter of two can't.
    let needs_majority = !own_member.is_learner && remembered.log_of(own_member.id).is_none();
    if needs_majority && voters < 3 {
        Err(RejoinError::TooFewVoters { voters })
    } else {
        Ok(own_member.id)
    }
}

/// Finds this member in a response, by the most reliable evidence that there is.
pub(super) fn find_own<'a>(
    settings: &NodeSettings,
    remembered: &Remembered,
    response: &'a MembersResponse,
) -> Option<&'a MemberRecord> {
    let members = &response.members;

    // The flags come first if they are unambiguous, since the data may have been copied from another member.
    if let Some(own_member) = members.iter().find(|member| is_described(settings, member)) {
        return Some(own_member);
    }
    if let Some(id) = remembered.member_id
        && let Some(own_member) = members.iter().find(|member| member.id == id)
    {
        return Some(own_member);
    }
    if let Some(own_member) = members
        .iter()
        .find(|member| has_own_peer_urls(settings, member))
    {
        return Some(own_member);
    }

    // An initial member keeps the id that its flags yield, even if its URLs were updated.
    let (initial, _) = initial_membership(settings);
    if initial.cluster_id != response.cluster_id {
        return None;
    }
    members.iter().find(|member| member.id == initial.member_id)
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
        let settings = NodeSettings {
            name: "b".to_owned(),
            initial_advertise_peer_urls,
            advertise_client_urls,
            ..NodeSettings::default()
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
            .check_same_history(&MembersResponse {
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
