//! Ids that all members compute independently, in the same way as etcd: from the peer URLs and the cluster token.

use sha1::{Digest, Sha1};
use stentor_proto::storagepb::Restore;
use stentor_proto::{LogPosition, Revision};
use stentor_state::Members;

/// Computes the id of a member from its peer URLs. `now`, in seconds since 1970, distinguishes a member added later
/// from an earlier one with the same URLs; it is `None` for the initial members.
pub(crate) fn member_id(peer_urls: &[String], token: &str, now: Option<u64>) -> u64 {
    let mut urls: Vec<_> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();

    let mut hash = Sha1::new();
    for url in urls {
        hash.update(url);
    }
    hash.update(token);
    if let Some(now) = now {
        hash.update(now.to_string());
    }
    id_from_hash(hash)
}

/// Computes the id of a member that is added at `now`, in seconds since 1970. Ids of removed members are never reused:
/// if the id is taken, the id for a later second is returned.
pub(crate) fn new_member_id(
    peer_urls: &[String],
    token: &str,
    now: u64,
    is_taken: impl Fn(u64) -> bool,
) -> u64 {
    let mut at = now;
    loop {
        let id = member_id(peer_urls, token, Some(at));
        if !is_taken(id) {
            return id;
        }
        at = at.wrapping_add(1);
    }
}

/// Computes the id of a cluster from the ids of its initial members.
pub(crate) fn cluster_id(members: impl IntoIterator<Item = u64>) -> u64 {
    let mut members: Vec<_> = members.into_iter().collect();
    members.sort_unstable();

    let mut hash = Sha1::new();
    for id in members {
        hash.update(id.to_be_bytes());
    }
    id_from_hash(hash)
}

/// Computes a hash that stays the same from the creation of a cluster until it gains a voter, or removes a member that
/// was added later.
pub(crate) fn founders(members: &Members) -> u64 {
    cluster_id(members.voters().chain(members.removed()))
}

/// Computes the id of a restore that has left a store at `revision` and `applied`. Members get the same id if they
/// restore the same snapshot in the same way.
pub(crate) fn restore_id(restore: &Restore, revision: Revision, applied: LogPosition) -> u64 {
    let mut hash = Sha1::new();
    hash.update(&restore.sha256);
    hash.update([
        u8::from(restore.bump_by_time),
        u8::from(restore.mark_compacted),
    ]);
    hash.update(revision.get().to_be_bytes());
    hash.update(applied.index.to_be_bytes());
    id_from_hash(hash)
}

/// Computes an origin for the clusters that are restored from a snapshot of etcd or kine. It stands for that very file:
/// etcd's cluster id wouldn't do, since all etcds with default settings have the same one.
pub(crate) fn origin_of_file(restore: &Restore) -> u64 {
    id_from_hash(Sha1::new_with_prefix(&restore.sha256))
}

/// Returns the token from which a cluster derives its ids. After a restore, they differ from those of the original
/// cluster and of clusters started from other snapshots. `restore_id` is 0 if there was none.
pub(crate) fn restored_token(token: &str, restore_id: u64) -> String {
    if restore_id == 0 {
        token.to_owned()
    } else {
        format!("{token}/{restore_id:x}")
    }
}

/// Returns the first bytes of the hash as an id. Never returns 0, which stands for no member.
fn id_from_hash(hash: Sha1) -> u64 {
    let bytes = hash.finalize();
    bytes
        .iter()
        .take(8)
        .fold(0, |id, byte| id << 8 | u64::from(*byte))
        .max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ids printed by etcd 3.5 for a single-member cluster with default settings: `8e9e05c52164694d` and
    /// `cdf818194e3a8c32`.
    #[test]
    fn ids_match_etcd() {
        let id = member_id(&["http://localhost:2380".to_owned()], "etcd-cluster", None);
        assert_eq!(id, 0x8e9e_05c5_2164_694d);
        assert_eq!(cluster_id([id]), 0xcdf8_1819_4e3a_8c32);
    }

    #[test]
    fn restored_members_have_new_ids() {
        let id = |restore_id| {
            member_id(
                &["http://a:1".to_owned()],
                &restored_token("t", restore_id),
                None,
            )
        };
        let restored = |sha256: &'static str, bump_by_time, revision| {
            let restore = Restore {
                sha256: sha256.into(),
                bump_by_time,
                ..Restore::default()
            };
            id(restore_id(
                &restore,
                Revision::new(revision).unwrap(),
                LogPosition::default(),
            ))
        };

        let ids = [
            id(0),
            restored("one", true, 7),
            restored("two", true, 7),
            restored("one", false, 7),
            restored("one", false, 8),
        ];
        assert_eq!(
            std::collections::BTreeSet::from(ids).len(),
            ids.len(),
            "{ids:?}"
        );
    }

    #[test]
    fn new_members_get_the_first_unused_id() {
        let urls = ["http://a:1".to_owned()];
        let of = |now| member_id(&urls, "t", Some(now));
        assert_eq!(new_member_id(&urls, "t", 7, |_| false), of(7));
        assert_eq!(
            new_member_id(&urls, "t", 7, |id| [of(7), of(8)].contains(&id)),
            of(9)
        );
    }

    #[test]
    fn ids_depend_on_the_time_but_not_on_the_order_of_urls() {
        let urls = ["http://b:1".to_owned(), "http://a:1".to_owned()];
        let swapped = [urls[1].clone(), urls[0].clone()];
        assert_eq!(member_id(&urls, "t", None), member_id(&swapped, "t", None));
        assert_ne!(member_id(&urls, "t", None), member_id(&urls, "t", Some(1)));
        assert_ne!(
            member_id(&urls, "t", Some(2)),
            member_id(&urls, "t", Some(1))
        );
        assert_eq!(cluster_id([2, 1]), cluster_id([1, 2]));
    }
}
