//! The file `identity`, which says whose data a directory contains.
//!
//! It consists of a JSON object and a line with the SHA-1 of everything before that line. Later formats must keep this
//! line and the field `format`, so that this version can tell them from damage.

use std::fs;
use std::io::{self, ErrorKind};
use std::num::ParseIntError;
use std::path::Path;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha1::{Digest as _, Sha1};
use stentor_conventions::durable;
use stentor_conventions::layout::{MEMBER_FILE, RESTORE_NOTE};
use stentor_mvcc::LogPosition;
use stentor_mvcc::engine::Engine;
use stentor_mvcc::engine::rocksdb::stays_unreadable;
use stentor_node::Node;
use stentor_proto::storagepb::{Identity, MemberRecord};
use stentor_state::StateView;

/// Version of the layout of the data directory. The store and the log have versions of their own.
pub(super) const FORMAT: u32 = 1;

/// The result of reading the file.
#[derive(Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "there is one at a time")]
pub(super) enum MemberFileState {
    Missing,
    /// The placeholder that `stentorctl snapshot restore` writes in place of the file.
    RestoreNote,
    /// An empty or damaged file.
    Invalid,
    /// A file in a newer format, with that format's number.
    Newer(u32),
    Valid(MemberFile),
}

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberFile {
    /// `None` until the first start is complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) member: Option<Ownership>,
    /// The value of `--wal-dir`, so that a salvage without that flag still finds the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) wal_dir: Option<String>,
    /// Damage that was found while the member was running. It is recorded because a start might not detect it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) damage: Option<String>,
    /// Damage that was found in the store. A start reads all of the store before it uses it again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) store_damage: Option<String>,
}

/// The member that a directory belongs to, and its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ownership {
    pub(crate) id: Id,
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) cluster_id: Id,
    /// Id of the cluster's lineage, its unbroken sequence of writes. `None` until the member learns it.
    pub(crate) lineage: Option<Id>,
    /// Whether the cluster [began empty](began_empty). It is kept here, since it matters when the store is lost. `None`
    /// while the member has no data, and in files that were written before this field existed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) began_empty: Option<bool>,
    /// Id of the member's log. `None` after a repair moved the old files aside, until a new log exists.
    pub(crate) log_id: Option<Id>,
    /// Term and index that a candidate's log must reach to get this member's vote. A repair sets them. They are kept
    /// here as well as in the store, since they must survive the loss of the store.
    #[serde(rename = "floor", skip_serializing_if = "Option::is_none")]
    pub(crate) min_vote_position: Option<(u64, u64)>,
    /// Peer URLs of the other members.
    pub(crate) others: Vec<String>,
}

impl Ownership {
    /// Describes one of the members of a cluster, without its history.
    pub(super) fn new<'a>(
        identity: &Identity,
        members: impl IntoIterator<Item = &'a MemberRecord>,
    ) -> Ownership {
        let (own, others): (Vec<_>, Vec<_>) = members
            .into_iter()
            .partition(|member| member.id == identity.member_id);

        Ownership {
            id: Id(identity.member_id),
            name: own.first().map(|own| own.name.clone()).unwrap_or_default(),
            peer_urls: peer_urls(&own),
            cluster_id: Id(identity.cluster_id),
            lineage: None,
            began_empty: None,
            log_id: identity.log_id.map(Id),
            min_vote_position: identity
                .repair
                .map(|repair| (repair.min_vote_term, repair.min_vote_index)),
            others: peer_urls(&others),
        }
    }

    /// Describes a running member.
    pub(crate) fn of(node: &Node) -> Ownership {
        let view = node.view();
        let member = Ownership::new(node.identity(), view.members().iter());
        Ownership {
            lineage: Id::unless_zero(view.lineage().id),
            began_empty: began_empty(&view),
            ..member
        }
    }

    /// Describes the member that a store belongs to, if any. After a crash, this may be outdated.
    pub(crate) fn stored(engine: &dyn Engine) -> Result<Option<Ownership>, stentor_mvcc::Error> {
        let Some(identity) = stentor_state::identity(engine)? else {
            return Ok(None);
        };

        let member = Ownership::new(&identity, stentor_state::members(engine)?.iter());
        Ok(Some(Ownership {
            lineage: Id::unless_zero(stentor_state::lineage(engine)?.id),
            ..member
        }))
    }
}

/// Returns whether the cluster of a store began empty, and not with data from etcd or from a backup, which no log has.
/// Returns `None` if the store has yet to receive the cluster's data.
pub(super) fn began_empty(view: &StateView) -> Option<bool> {
    // A move from etcd that has lost members has no predecessor, but counts as a restore.
    let was_given_data = view.predecessor().is_some() || view.lineage().restore_id != 0;
    (view.applied() != LogPosition::default()).then_some(!was_given_data)
}

fn peer_urls(members: &[&MemberRecord]) -> Vec<String> {
    members
        .iter()
        .flat_map(|member| member.peer_urls.clone())
        .collect()
}

/// An id, which is written in hexadecimal as in logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct Id(pub(crate) u64);

impl Id {
    fn unless_zero(id: u64) -> Option<Id> {
        (id != 0).then_some(Id(id))
    }
}

impl From<Id> for String {
    fn from(id: Id) -> String {
        format!("{:x}", id.0)
    }
}

impl TryFrom<String> for Id {
    type Error = ParseIntError;

    fn try_from(text: String) -> Result<Id, ParseIntError> {
        u64::from_str_radix(&text, 16).map(Id)
    }
}

/// The part of the file that all formats have.
#[derive(Deserialize)]
struct AnyFormat {
    format: u32,
}

impl MemberFile {
    /// Reads the file in a directory.
    pub(super) fn read(directory: &Path) -> io::Result<MemberFileState> {
        match fs::read(directory.join(MEMBER_FILE)) {
            Ok(bytes) if bytes == RESTORE_NOTE.as_bytes() => Ok(MemberFileState::RestoreNote),
            Ok(bytes) => Ok(decode(&bytes).unwrap_or(MemberFileState::Invalid)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(MemberFileState::Missing),
            Err(_) if stays_unreadable(&directory.join(MEMBER_FILE)) => {
                Ok(MemberFileState::Invalid)
            }
            Err(error) => Err(error),
        }
    }

    /// Replaces the file in a directory, atomically and durably.
    pub(super) fn write(&self, directory: &Path) -> io::Result<()> {
        let text = self.encode()?;
        durable::replace(&directory.join(MEMBER_FILE), text.as_bytes(), 0o666)
    }

    fn encode(&self) -> serde_json::Result<String> {
        #[derive(Serialize)]
        struct WithHeader<'a> {
            about: &'a str,
            format: u32,
            #[serde(flatten)]
            file: &'a MemberFile,
        }

        let content = WithHeader {
            about: "This is a data directory of Stentor. Don't edit or remove this file.",
            format: FORMAT,
            file: self,
        };
        let text = serde_json::to_string_pretty(&content)? + "\n";
        Ok(format!("{text}{}", checksum_line(&text)))
    }
}

fn checksum_line(text: &str) -> String {
    format!("sha1 {:x}\n", Bytes::from_owner(Sha1::digest(text)))
}

/// Parses the file. Returns `None` if its checksum or its JSON is invalid.
fn decode(bytes: &[u8]) -> Option<MemberFileState> {
    let content = std::str::from_utf8(bytes).ok()?;
    let last_line_start = content.strip_suffix('\n')?.rfind('\n')? + 1;
    let (json, last_line) = content.split_at_checked(last_line_start)?;
    if last_line != checksum_line(json) {
        return None;
    }

    match serde_json::from_str::<AnyFormat>(json).ok()?.format {
        format if format > FORMAT => Some(MemberFileState::Newer(format)),
        _ => serde_json::from_str(json).ok().map(MemberFileState::Valid),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> MemberFile {
        let member = |id, name: &str| MemberRecord {
            id,
            name: name.to_owned(),
            peer_urls: vec![format!("http://{name}:2380")],
            ..MemberRecord::default()
        };
        let identity = Identity {
            cluster_id: 0xc1,
            member_id: 0xa,
            log_id: Some(u64::MAX),
            ..Identity::default()
        };
        let member = Ownership::new(&identity, &[member(0xa, "a"), member(0xb, "b")]);
        MemberFile {
            member: Some(member),
            damage: Some("two \"lines\"\nsha1 0".to_owned()),
            ..MemberFile::default()
        }
    }

    #[test]
    fn every_change_is_noticed() {
        let good = example().encode().unwrap().into_bytes();
        assert_eq!(decode(&good), Some(MemberFileState::Valid(example())));
        for at in 0..good.len() {
            assert_eq!(decode(&good[..at]), None, "cut at {at}");
            for bit in 0..8 {
                let mut bad = good.clone();
                bad[at] ^= 1 << bit;
                assert_eq!(decode(&bad), None, "bit {bit} of byte {at}");
            }
        }
    }

    #[test]
    fn a_later_format_is_no_damage() {
        let text = "{\"format\": 7, \"member\": \"something else\"}\n";
        assert_eq!(
            decode(format!("{text}{}", checksum_line(text)).as_bytes()),
            Some(MemberFileState::Newer(7))
        );
    }
}
