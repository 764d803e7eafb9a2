//! Initial contents of a store: the identity of the cluster and the member, and the membership before the first log
//! entry.

use stentor_mvcc::{Error, LogPosition};
use stentor_proto::storagepb::{Identity, MemberRecord, Repair, Restore};
use stentor_state::Store;
use stentor_transport::Url;
use tracing::warn;

use super::ids::{cluster_id, member_id, restore_id, restored_token};
use super::lineage::new_lineage_id;
use crate::environment::Environment;
use crate::settings::Settings;

/// Position that precedes a new log, as if the first term had contained one entry. etcd starts in the same way, and
/// then elects itself in the second term.
pub const BEFORE_FIRST: LogPosition = LogPosition { term: 1, index: 1 };

/// A cluster that this member has joined.
#[derive(Clone, Debug, Default)]
pub struct Joined {
    /// Id of the cluster.
    pub cluster_id: u64,
    /// Id with which the member was added.
    pub member_id: u64,
    /// Members of the cluster, including this one.
    pub members: Vec<MemberRecord>,
    /// If the member has [rejoined](crate::Rejoin), the entry that it must have before it votes. Otherwise the default.
    pub floor: LogPosition,
    /// True if the member is known to have lost data.
    pub is_repair: bool,
    /// Set if the member has lost only its store.
    pub kept_log: Option<KeptLog>,
}

/// The log of a member whose store is damaged, and what that store has recorded about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeptLog {
    /// Id of the log.
    pub id: u64,
    /// Id of its lineage, or 0 if that is unknown.
    pub lineage_id: u64,
    /// The [floor](Joined::floor) from an earlier repair.
    pub floor: LogPosition,
}

/// Returns the entry that a member must have before it votes.
pub(crate) fn floor(identity: &Identity) -> LogPosition {
    let repair = identity.repair.unwrap_or_default();
    LogPosition {
        term: repair.floor_term,
        index: repair.floor_index,
    }
}

/// Ensures that the store records which cluster and member it belongs to. The caller adds the ID of the log.
///
/// # Errors
/// Returns the errors of the store.
pub(crate) fn begin(
    store: &Store,
    settings: &Settings,
    joined: Option<&Joined>,
    environment: &Environment,
) -> Result<Identity, Error> {
    // The identity is always written last, so a start that was interrupted before it begins again.
    if let Some(identity) = store.identity()? {
        if store.view().members().is_empty() {
            return Err(Error::Inconsistent {
                detail: "a cluster without members".into(),
            });
        }
        warn_of_unknown_members(store, settings);
        return Ok(identity);
    }
    if let Some(joined) = joined {
        if let Some(kept) = joined.kept_log {
            // Record the log's lineage, so that the member refuses entries from any other.
            store.begin_alone(own(settings, joined.member_id), kept.lineage_id)?;
        }
        // Must happen before the first log entry is stored: the log lacks earlier entries, which arrive as a snapshot.
        store.set_members(&joined.members)?;
        let repair = (joined.is_repair || joined.floor != LogPosition::default()).then(|| Repair {
            floor_term: joined.floor.term,
            floor_index: joined.floor.index,
            time_unix_ms: if joined.is_repair {
                (environment.wall_unix_ms)()
            } else {
                0
            },
        });
        let identity = Identity {
            cluster_id: joined.cluster_id,
            member_id: joined.member_id,
            repair,
            ..Identity::default()
        };
        store.set_identity(&identity)?;
        return Ok(identity);
    }
    begin_at_first(store)?;
    let identity = if settings.initial_cluster.len() > 1 {
        let token = restored_token(
            &settings.initial_cluster_token,
            store.view().lineage().restore_id,
        );
        let (identity, members) = members_with_token(settings, &token);
        store.set_members(&members)?;
        identity
    } else {
        let identity = single_member(settings, environment);
        store.begin_alone(
            own(settings, identity.member_id),
            new_lineage_id(environment),
        )?;
        identity
    };
    store.set_identity(&identity)?;
    Ok(identity)
}

/// Warns if `--initial-cluster`, which is ignored now, names members that the cluster doesn't have. A member that was
/// started alone by mistake would otherwise seem to be one of several.
fn warn_of_unknown_members(store: &Store, settings: &Settings) {
    let view = store.view();
    let is_member = |name: &String, urls: &[Url]| {
        let has_url = |member: &MemberRecord| {
            urls.iter()
                .any(|url| member.peer_urls.contains(&url.to_string()))
        };
        *name == settings.name
            || view
                .members()
                .iter()
                .any(|member| member.name == *name || has_url(member))
    };
    let unknown = settings
        .initial_cluster
        .iter()
        .filter(|(name, urls)| !is_member(name, urls));
    let missing = unknown
        .map(|(name, _)| name.as_str())
        .collect::<Vec<_>>()
        .join(",");
    if missing.is_empty() || settings.force_new_cluster {
        return;
    }
    if view.members().iter().count() == 1 {
        warn!(
            missing,
            "THIS MEMBER RUNS ALONE: --initial-cluster is ignored, because the data directory belongs to a cluster of \
             one. To keep its data, add the others with `stentorctl member add`. To create the cluster in \
             --initial-cluster instead, stop this member and move its data directory away"
        );
    } else {
        warn!(
            missing,
            "--initial-cluster is ignored, because this member has data, and it names members that the cluster \
             doesn't have: add them with `stentorctl member add`, or remove them from the setting"
        );
    }
}

/// Prepares a store that was restored from a snapshot for a new cluster, which begins a lineage of its own. If
/// `restore` names no members, [`Node::start`](crate::Node::start) takes those of its settings.
///
/// # Errors
/// Returns a [`RestoredError`] if the snapshot can't become the store of this member.
pub fn begin_restored(store: &Store, restore: &Restore) -> Result<(), RestoredError> {
    let view = store.view();
    let restore_id = restore_id(restore, view.revision(), view.applied());
    store.mark_restored(restore_id, restore.bump_by_time)?;
    if restore.members.is_empty() {
        return Ok(());
    }
    let token = restored_token(&restore.token, restore_id);
    let with_id = |member: &MemberRecord| {
        let peer_urls = member
            .peer_urls
            .iter()
            .map(|url| match Url::parse_peer(url) {
                Ok(url) => Ok(url.to_string()),
                Err(why) => Err(RestoredError::Url(format!("{url} {why}"))),
            });
        let peer_urls = peer_urls.collect::<Result<Vec<_>, _>>()?;
        let id = member_id(&peer_urls, &token, None);
        Ok(MemberRecord {
            id,
            name: member.name.clone(),
            peer_urls,
            ..MemberRecord::default()
        })
    };
    let members = restore
        .members
        .iter()
        .map(with_id)
        .collect::<Result<Vec<_>, RestoredError>>()?;
    let own = members.iter().find(|member| member.name == restore.name);
    let own = own
        .ok_or_else(|| RestoredError::Name(restore.name.clone()))?
        .id;
    let cluster_id = cluster_id(members.iter().map(|member| member.id));
    begin_at_first(store)?;
    store.set_members(&members)?;
    Ok(store.set_identity(&Identity {
        cluster_id,
        member_id: own,
        ..Identity::default()
    })?)
}

/// Reason why a snapshot can't become the store of a member of a new cluster.
#[derive(Debug, thiserror::Error)]
pub enum RestoredError {
    /// A peer URL is invalid.
    #[error(
        "its --initial-cluster has an invalid peer URL ({0}): restore the snapshot again with a valid one"
    )]
    Url(String),
    /// The member's own name is missing from the list of members.
    #[error(
        "its --initial-cluster doesn't contain its member {0:?}: restore the snapshot again with a complete list"
    )]
    Name(String),
    /// The store can't be written.
    #[error(transparent)]
    Store(#[from] Error),
}

fn begin_at_first(store: &Store) -> Result<(), Error> {
    if store.view().applied() == LogPosition::default() {
        store.apply(&[], BEFORE_FIRST)?;
    }
    Ok(())
}

/// Returns the identity of a new single-member cluster. The ids are random unless they are configured, so that clients
/// can tell the cluster from an earlier one.
fn single_member(settings: &Settings, environment: &Environment) -> Identity {
    let some_id = || (environment.random)().max(1);
    Identity {
        cluster_id: settings.cluster_id.unwrap_or_else(some_id),
        member_id: settings.member_id.unwrap_or_else(some_id),
        ..Identity::default()
    }
}

/// Returns the identity and the members of a new cluster with several members. They all compute the same ids.
pub(super) fn several_members(settings: &Settings) -> (Identity, Vec<MemberRecord>) {
    members_with_token(settings, &settings.initial_cluster_token)
}

fn members_with_token(settings: &Settings, token: &str) -> (Identity, Vec<MemberRecord>) {
    let member = |(name, urls): (&String, &Vec<Url>)| {
        let peer_urls = texts(urls);
        let id = member_id(&peer_urls, token, None);
        // Every member must start with the same records, and announces its client URLs after it has started.
        MemberRecord {
            id,
            name: name.clone(),
            peer_urls,
            ..MemberRecord::default()
        }
    };
    let members: Vec<_> = settings.initial_cluster.iter().map(member).collect();
    let own = members
        .iter()
        .find(|member| member.name == settings.name)
        .map_or(0, |member| member.id);
    let cluster_id = settings
        .cluster_id
        .unwrap_or_else(|| cluster_id(members.iter().map(|member| member.id)));
    (
        Identity {
            cluster_id,
            member_id: own,
            ..Identity::default()
        },
        members,
    )
}

pub(crate) fn own(settings: &Settings, id: u64) -> MemberRecord {
    MemberRecord {
        id,
        name: settings.name.clone(),
        peer_urls: texts(&settings.initial_advertise_peer_urls),
        client_urls: texts(&settings.advertise_client_urls),
        version: settings.supported_version,
        ..MemberRecord::default()
    }
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}
