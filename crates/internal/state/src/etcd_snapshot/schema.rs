//! The buckets of etcd's database, and the encoding of their contents.

use stentor_mvcc::ChangeId;
use stentor_proto::Revision;

/// History: each change under its [`ChangeKey`].
pub(crate) const KEY: &str = "key";
pub(crate) const META: &str = "meta";
/// Leases, under their ids.
pub(crate) const LEASE: &str = "lease";
/// Alarms, encoded in the keys.
pub(crate) const ALARM: &str = "alarm";
pub(crate) const CLUSTER: &str = "cluster";
pub(crate) const AUTH: &str = "auth";
/// Users, under their names.
pub(crate) const AUTH_USERS: &str = "authUsers";
/// Roles, under their names.
pub(crate) const AUTH_ROLES: &str = "authRoles";
pub(crate) const MEMBERS: &str = "members";
pub(crate) const MEMBERS_REMOVED: &str = "members_removed";

/// Keys of the bucket [`META`]. The values are encoded like a [`ChangeKey`].
pub(crate) const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
pub(crate) const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
/// Key of the bucket [`META`]. The value has 8 bytes, big endian.
pub(crate) const APPLIED_INDEX: &[u8] = b"consistent_index";
/// Key of the bucket [`META`], since etcd 3.5: the voters and learners according to Raft.
pub(crate) const RAFT_MEMBERS: &[u8] = b"confState";
/// Key of the bucket [`META`], since etcd 3.6.
pub(crate) const STORAGE_VERSION: &[u8] = b"storageVersion";
/// Key of the bucket [`CLUSTER`].
pub(crate) const CLUSTER_VERSION: &[u8] = b"clusterVersion";
/// Keys of the bucket [`AUTH`]. Enabled is 0 or 1 in one byte; the revision has 8 bytes, big endian.
pub(crate) const AUTH_ENABLED: &[u8] = b"authEnabled";
pub(crate) const AUTH_REVISION: &[u8] = b"authRevision";

/// Key of a change in history: revision and sub-revision as 8 bytes each, big endian, with an underscore in between. A
/// `t` follows if the change is a delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChangeKey {
    pub(crate) id: ChangeId,
    pub(crate) is_delete: bool,
}

impl ChangeKey {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut key = self.id.revision.get().to_be_bytes().to_vec();
        key.push(b'_');
        key.extend(u64::from(self.id.sub).to_be_bytes());
        if self.is_delete {
            key.push(b't');
        }
        key
    }

    pub(crate) fn decode(key: &[u8]) -> Option<ChangeKey> {
        let (revision, rest) = key.split_first_chunk()?;
        let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
        let is_delete = match mark {
            [] => false,
            b"t" => true,
            _ => return None,
        };

        let revision = Revision::new(i64::from_be_bytes(*revision))?;
        let sub = u32::try_from(u64::from_be_bytes(*sub)).ok()?;
        Some(ChangeKey {
            id: ChangeId { revision, sub },
            is_delete,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_changes_survive_encoding() {
        let id = ChangeId {
            revision: Revision::new(0x0102).unwrap(),
            sub: 3,
        };
        let put = ChangeKey {
            id,
            is_delete: false,
        };
        assert_eq!(put.encode(), b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03");
        assert_eq!(ChangeKey::decode(&put.encode()), Some(put));
        let delete = ChangeKey {
            id,
            is_delete: true,
        };
        assert_eq!(ChangeKey::decode(&delete.encode()), Some(delete));
        assert_eq!(ChangeKey::decode(&[&put.encode()[..], b"x"].concat()), None);
        assert_eq!(ChangeKey::decode(&[0xff; 17]), None);
    }
}
