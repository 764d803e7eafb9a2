//! What one step of a migration tells the later ones. It is stored as JSON.

use std::fmt;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use stentor_proto::storagepb::MemberRecord;

use super::EtcdDir;

/// What `migrate prepare` has learned about etcd, and what `migrate finish` has added.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct MigrationNote {
    pub(crate) etcd: EtcdDir,
    /// Id of etcd's cluster.
    pub(crate) cluster_id: u64,
    /// The member on this machine.
    pub(crate) own: EtcdMember,
    pub(crate) others: Vec<EtcdMember>,
    /// `None` for a learner, which imports nothing.
    pub(crate) baseline: Option<Baseline>,
    /// `None` until `migrate finish` has succeeded.
    pub(crate) finish: Option<FinishNote>,
}

/// A member of etcd, as etcd's API has described it.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct EtcdMember {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) client_urls: Vec<String>,
    pub(crate) is_learner: bool,
}

/// The state of etcd at the time of the snapshot, with which `migrate finish` compares the stopped member.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Baseline {
    pub(crate) log: LogBaseline,
    pub(crate) applied_index: u64,
    pub(crate) revision: i64,
    pub(crate) membership_checksum: u32,
}

/// The directory of etcd's log, while etcd was running.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct LogBaseline {
    pub(super) inode: u64,
    /// Tells the directory from a later one that reuses its inode. `None` if the file system doesn't record it.
    pub(super) created: Option<SystemTime>,
    /// If an earlier crash has left a spare segment that etcd wasn't using, the name of the newest segment. The spare one
    /// stays unused until etcd begins another segment.
    pub(super) stale_spare_beside: Option<String>,
}

/// The result of `migrate finish`.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct FinishNote {
    pub(crate) stamp: DatabaseStamp,
    /// The voters that the operator has declared lost, in the order of their ids.
    pub(crate) lost: Vec<u64>,
}

/// Identifies the content of etcd's database. Every run of etcd changes it.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct DatabaseStamp {
    pub(super) transaction: u64,
    pub(super) applied_index: u64,
}

impl MigrationNote {
    /// Iterates over all members, beginning with this one.
    pub(crate) fn members(&self) -> impl Iterator<Item = &EtcdMember> {
        std::iter::once(&self.own).chain(&self.others)
    }

    pub(crate) fn other_voters(&self) -> impl Iterator<Item = &EtcdMember> {
        self.others.iter().filter(|member| !member.is_learner)
    }

    /// Returns the initial members of the new cluster, in the order of their ids. They have no client URLs, which a
    /// member announces once it has started.
    pub(crate) fn member_records(&self) -> Vec<MemberRecord> {
        let records = self.members().map(|member| MemberRecord {
            id: member.id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            is_learner: member.is_learner,
            ..MemberRecord::default()
        });

        let mut records: Vec<_> = records.collect();
        records.sort_by_key(|member| member.id);
        records
    }
}

impl fmt::Display for EtcdMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A member has no name until it has started.
        match self.name.as_str() {
            "" => write!(f, "{:x}", self.id),
            name => f.write_str(name),
        }
    }
}
