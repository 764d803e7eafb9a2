//! The members of etcd according to its database, which can be outdated in details but lists every voter.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek};

use serde::{Deserialize, Serialize};
use stentor_state::etcd_snapshot::{EtcdDatabase, ImportError};
use stentor_transport::Url;

use super::MigrationError;
use super::note::EtcdMember;
use super::settings::{format_cluster, peer_urls};

/// A row of etcd's table of members.
#[derive(Deserialize)]
struct MemberRow {
    id: u64,
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "clientURLs")]
    client_urls: Option<Vec<String>>,
    #[serde(default, rename = "isLearner")]
    is_learner: bool,
}

/// The ids of the members according to Raft. etcd 3.7 stores them in another order after a restart.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct RaftMembers {
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
}

/// What etcd's database says about the members.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StoredMembership {
    /// In the order of their ids.
    members: Vec<EtcdMember>,
    raft: RaftMembers,
}

impl StoredMembership {
    pub(crate) fn read(
        database: &mut EtcdDatabase<impl Read + Seek>,
    ) -> Result<StoredMembership, ImportError> {
        let malformed = |error| ImportError::Damaged(format!("the members are malformed: {error}"));
        let raft: RaftMembers = match database.raft_members()? {
            Some(json) => serde_json::from_slice(&json).map_err(malformed)?,
            None => RaftMembers::default(),
        };

        let mut members = Vec::new();
        for json in database.members()? {
            let row: MemberRow = serde_json::from_slice(&json).map_err(malformed)?;
            members.push(EtcdMember {
                id: row.id,
                name: row.name,
                peer_urls: row.peer_urls.unwrap_or_default(),
                client_urls: row.client_urls.unwrap_or_default(),
                // Raft's list shows a promotion even if the table doesn't. It is used for nothing else, since after a
                // restore it may describe the old cluster.
                is_learner: row.is_learner && !raft.voters.contains(&row.id),
            });
        }
        members.sort_by_key(|member| member.id);
        Ok(StoredMembership { members, raft })
    }

    /// Returns false if a member was added, removed, promoted or given other peer URLs.
    pub(crate) fn is_same_as(&self, other: &StoredMembership) -> bool {
        let places = |membership: &StoredMembership| -> Vec<_> {
            let members = membership.members.iter();
            members
                .map(|member| (member.id, member.is_learner, url_set(peer_urls(member))))
                .collect()
        };
        self.raft == other.raft && places(self) == places(other)
    }

    /// Returns the members of `--initial-cluster` with their stored ids and roles, in the order of those ids.
    ///
    /// Fails unless the settings and the database have the same members. A member is recognised by its peer URLs, or
    /// else by its name, since the database may have outdated values for either.
    pub(crate) fn identify(
        &self,
        initial_cluster: &BTreeMap<String, Vec<Url>>,
    ) -> Result<Vec<EtcdMember>, MigrationError> {
        let mut unknown = initial_cluster.clone();
        let mut unlisted = Vec::new();
        let mut found = Vec::new();

        for member in &self.members {
            let urls = url_set(peer_urls(member));
            let listed = unknown
                .iter()
                .find(|(_, listed)| url_set(listed.iter().cloned()) == urls);
            match listed.map(|(name, _)| name.clone()) {
                Some(name) => {
                    unknown.remove(&name);
                    found.push(EtcdMember {
                        name,
                        ..member.clone()
                    });
                }
                None => unlisted.push(member),
            }
        }

        // A single etcd starts with any name and URL, and may keep those of its first start.
        let is_single = self.members.len() == 1 && initial_cluster.len() == 1;
        let mut problems = Vec::new();
        for member in unlisted {
            let listed = if is_single {
                unknown.pop_first()
            } else {
                unknown.remove_entry(&member.name)
            };
            match listed {
                Some((name, urls)) => found.push(EtcdMember {
                    name,
                    peer_urls: url_set(urls).into_iter().collect(),
                    ..member.clone()
                }),
                None => problems.push(format!("it lacks the {} {member}", member.role())),
            }
        }
        problems.extend(unknown.keys().map(|name| format!("{name} is not in etcd")));

        if !problems.is_empty() {
            return Err(MigrationError::WrongMembers {
                problems: problems.join(", and "),
                stored: format_cluster(self.members.iter().map(EtcdMember::entry)),
            });
        }
        found.sort_by_key(|member| member.id);
        Ok(found)
    }
}

fn url_set(urls: impl IntoIterator<Item = Url>) -> BTreeSet<String> {
    urls.into_iter().map(|url| url.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the members with the ids from 1 on, given the names and hosts in etcd's database and in the settings.
    fn identify<const N: usize>(
        stored: [(&str, &str); N],
        listed: &[(&str, &str)],
    ) -> Result<String, String> {
        let url = |host| format!("http://{host}:2380");
        let members = stored.iter().zip(1..).map(|((name, host), id)| EtcdMember {
            id,
            name: name.to_string(),
            peer_urls: vec![url(host)],
            client_urls: Vec::new(),
            is_learner: false,
        });
        let membership = StoredMembership {
            members: members.collect(),
            raft: RaftMembers::default(),
        };

        let listed = listed.iter().map(|(name, host)| {
            let url = Url::parse_peer(&url(host)).unwrap();
            (name.to_string(), vec![url])
        });
        let found = membership.identify(&listed.collect());
        let found = found.map_err(|error| error.to_string())?;
        let found = found.iter().map(|m| format!("{m}={}", m.peer_urls[0]));
        Ok(Vec::from_iter(found).join(","))
    }

    #[test]
    fn the_settings_correct_an_outdated_name_or_url() {
        let listed = [("b", "y"), ("a", "x")];
        for stored in [("b", "y"), ("", "y"), ("a", "y"), ("b", "old")] {
            let found = identify([("a", "x"), stored], &listed).unwrap();
            assert_eq!(found, "a=http://x:2380,b=http://y:2380");
        }
    }

    #[test]
    fn the_settings_correct_both_name_and_url_of_a_single_member() {
        let found = identify([("default", "localhost")], &[("a", "x")]);
        assert_eq!(found.unwrap(), "a=http://x:2380");
    }

    #[test]
    fn missing_and_unknown_members_are_named() {
        let stored = [("a", "x"), ("b", "y")];
        let error = identify(stored, &[("a", "x"), ("c", "z")]).unwrap_err();
        for part in [
            "it lacks the voter b, and c is not in etcd",
            "a=http://x:2380,b=http://y:2380",
        ] {
            assert!(error.contains(part), "{error}");
        }
    }

    /// The test with real members can miss this, since etcd sometimes happens to keep the order.
    #[test]
    fn the_order_in_which_etcd_stores_the_voters_is_no_change() {
        let stored = |json| StoredMembership {
            members: Vec::new(),
            raft: serde_json::from_str(json).unwrap(),
        };
        let prepared = stored(r#"{"voters":[1,2,3]}"#);
        assert!(prepared.is_same_as(&stored(r#"{"voters":[3,1,2]}"#)));
        assert!(!prepared.is_same_as(&stored(r#"{"voters":[1,2],"learners":[3]}"#)));
    }

    #[test]
    fn one_entry_never_stands_for_two_members() {
        for second in [("a", "x"), ("a", "y"), ("b", "x")] {
            assert!(identify([("a", "x"), second], &[("a", "x")]).is_err());
        }
    }
}
