//! Initial contents of a store: the identity of the cluster and the member, and the membership before the first log
//! entry.

use stentor_mvcc::{Error, LogPosition};
use stentor_proto::storagepb::{Identity, MemberRecord, Repair, Restore};
use stentor_state::{Members, StateStore};
use stentor_transport::Url;
use tracing::warn;

use super::ids::{cluster_id, founders, member_id, origin_of_file, restore_id, restored_token};
use super::lineage::new_lineage_id;
use crate::environment::Environment;
use crate::local_state::LocalState;
use crate::settings::NodeSettings;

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
    pub min_vote_position: LogPosition,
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
    /// The [minimum vote position](Joined::min_vote_position) from an earlier repair.
    pub min_vote_position: LogPosition,
}

/// Returns the entry that a member must have before it votes.
pub(crate) fn min_vote_position(identity: &Identity) -> LogPosition {
    let repair = identity.repair.unwrap_or_default();
    LogPosition {
        term: repair.min_vote_term,
        index: repair.min_vote_index,
    }
}

/// Ensures that the store records which cluster and member it belongs to. The caller adds the ID of the log.
///
/// # Errors
/// Returns the errors of the store.
pub(crate) fn ensure_identity(
    store: &StateStore,
    settings: &NodeSettings,
    joined: Option<&Joined>,
    environment: &Environment,
) -> Result<Identity, Error> {
    if let Some(identity) = store.identity()? {
        if store.view().members().is_empty() {
            return Err(Error::Inconsistent {
                detail: "a cluster without members".into(),
            });
        }
        // A removed member is missing from its own list of members, so the warning could claim that it runs alone.
        if !store.view().members().is_removed(identity.member_id) {
            warn_of_unknown_members(store, settings);
        }
        return Ok(identity);
    }

    let identity = match joined {
        Some(joined) => prepare_joined(store, settings, joined, environment)?,
        None => prepare_new_cluster(store, settings, environment)?,
    };

    // The identity is written last, so a start that was interrupted before this point begins again.
    store.set_identity(&identity)?;
    Ok(identity)
}

/// Stores the members of the cluster that this member has joined, and returns its identity there.
fn prepare_joined(
    store: &StateStore,
    settings: &NodeSettings,
    joined: &Joined,
    environment: &Environment,
) -> Result<Identity, Error> {
    if let Some(kept) = joined.kept_log {
        // Record the log's lineage, so that the member refuses entries from any other.
        store.begin_alone(own_record(settings, joined.member_id), kept.lineage_id)?;
    }

    // Store the members now. This member doesn't replay the entries that added them, but receives a snapshot
    // later.
    store.set_members(&joined.members)?;

    Ok(Identity {
        cluster_id: joined.cluster_id,
        member_id: joined.member_id,
        repair: repair_record(joined, environment),
        ..Identity::default()
    })
}

/// Returns what a member must remember about rejoining its cluster, or `None` if it has joined as a new member.
fn repair_record(joined: &Joined, environment: &Environment) -> Option<Repair> {
    if !joined.is_repair && joined.min_vote_position == LogPosition::default() {
        return None;
    }

    let time_unix_ms = if joined.is_repair {
        (environment.wall_unix_ms)()
    } else {
        0
    };
    Some(Repair {
        min_vote_term: joined.min_vote_position.term,
        min_vote_index: joined.min_vote_position.index,
        time_unix_ms,
    })
}

/// Stores the initial members of a new cluster, and returns this member's identity.
fn prepare_new_cluster(
    store: &StateStore,
    settings: &NodeSettings,
    environment: &Environment,
) -> Result<Identity, Error> {
    set_initial_position(store)?;

    let restore_id = store.view().lineage().restore_id;
    let mut identity = if settings.initial_cluster.len() > 1 {
        let token = restored_token(&settings.initial_cluster_token, restore_id);
        let (identity, members) = members_with_token(settings, &token);
        store.set_members(&members)?;
        identity
    } else {
        let identity = single_member(settings, environment);
        let own_member = own_record(settings, identity.member_id);
        store.begin_alone(own_member, new_lineage_id(environment))?;
        identity
    };

    // An empty cluster that nobody has asked for may turn out to be a mistake.
    if restore_id == 0 && !settings.starts_afresh {
        identity.founders = founders(store.view().members());
    }
    Ok(identity)
}

/// Warns if `--initial-cluster`, which is ignored now, names members that the cluster doesn't have. A member that was
/// started alone by mistake would otherwise seem to be one of several.
fn warn_of_unknown_members(store: &StateStore, settings: &NodeSettings) {
    let view = store.view();
    let missing = settings
        .initial_cluster
        .iter()
        .filter(|(name, urls)| **name != settings.name && !has_member(view.members(), name, urls))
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

/// Returns whether any member has this name, or one of these peer URLs.
fn has_member(members: &Members, name: &str, urls: &[Url]) -> bool {
    let urls = url_strings(urls);
    members
        .iter()
        .any(|member| member.name == name || urls.iter().any(|url| member.peer_urls.contains(url)))
}

/// Prepares a store that was restored from a snapshot for a new cluster, with a new lineage and new ids. If
/// `restore` names no members, [`Node::start`](crate::Node::start) takes them from its settings.
///
/// # Errors
/// Returns a [`RestoredError`] if the snapshot can't become the store of this member.
pub fn begin_restored(store: &StateStore, restore: &Restore) -> Result<(), RestoredError> {
    let view = store.view();
    let restore_id = restore_id(restore, view.revision(), view.applied());
    store.ensure_origin(origin_of_file(restore))?;
    store.mark_restored(restore_id, restore.bump_by_time)?;
    if restore.members.is_empty() {
        return Ok(());
    }

    let token = restored_token(&restore.token, restore_id);
    let mut members = Vec::new();
    for member in &restore.members {
        let peer_urls = normalize_peer_urls(&member.peer_urls)?;
        members.push(initial_record(&member.name, peer_urls, &token));
    }

    let Some(own_member) = members.iter().find(|member| member.name == restore.name) else {
        return Err(RestoredError::Name(restore.name.clone()));
    };
    let identity = Identity {
        cluster_id: cluster_id(members.iter().map(|member| member.id)),
        member_id: own_member.id,
        ..Identity::default()
    };

    set_initial_position(store)?;
    store.set_members(&members)?;
    store.set_identity(&identity)?;
    Ok(())
}

fn normalize_peer_urls(urls: &[String]) -> Result<Vec<String>, RestoredError> {
    urls.iter()
        .map(|url| match Url::parse_peer(url) {
            Ok(url) => Ok(url.to_string()),
            Err(why) => Err(RestoredError::Url(format!("{url} {why}"))),
        })
        .collect()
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

/// Moves a store that has applied nothing to the position [`BEFORE_FIRST`].
fn set_initial_position(store: &StateStore) -> Result<(), Error> {
    if store.view().applied() == LogPosition::default() {
        store.apply(&[], BEFORE_FIRST)?;
    }
    Ok(())
}

/// Returns the identity of a new single-member cluster. The ids are random unless they are configured, so that clients
/// can tell the cluster from an earlier one.
fn single_member(settings: &NodeSettings, environment: &Environment) -> Identity {
    Identity {
        cluster_id: configured_or_random(settings.cluster_id, environment),
        member_id: configured_or_random(settings.member_id, environment),
        ..Identity::default()
    }
}

fn configured_or_random(id: Option<u64>, environment: &Environment) -> u64 {
    id.unwrap_or_else(|| (environment.random)().max(1))
}

/// Returns the identity and the members of a new cluster with several members. They all compute the same ids.
pub(super) fn initial_membership(settings: &NodeSettings) -> (Identity, Vec<MemberRecord>) {
    members_with_token(settings, &settings.initial_cluster_token)
}

fn members_with_token(settings: &NodeSettings, token: &str) -> (Identity, Vec<MemberRecord>) {
    let members: Vec<_> = settings
        .initial_cluster
        .iter()
        .map(|(name, urls)| initial_record(name, url_strings(urls), token))
        .collect();

    let member_id = members
        .iter()
        .find(|member| member.name == settings.name)
        .map_or(0, |member| member.id);
    let cluster_id = settings
        .cluster_id
        .unwrap_or_else(|| cluster_id(members.iter().map(|member| member.id)));

    let identity = Identity {
        cluster_id,
        member_id,
        ..Identity::default()
    };
    (identity, members)
}

/// Returns the record of an initial member. All members must start with the same records, so it has no client URLs:
/// the member announces those after it has started.
fn initial_record(name: &str, peer_urls: Vec<String>, token: &str) -> MemberRecord {
    MemberRecord {
        id: member_id(&peer_urls, token, None),
        name: name.to_owned(),
        peer_urls,
        ..MemberRecord::default()
    }
}

/// Returns the record of this member, as its settings describe it.
pub(crate) fn own_record(settings: &NodeSettings, id: u64) -> MemberRecord {
    MemberRecord {
        id,
        name: settings.name.clone(),
        peer_urls: url_strings(&settings.initial_advertise_peer_urls),
        client_urls: url_strings(&settings.advertise_client_urls),
        version: settings.supported_version,
        ..MemberRecord::default()
    }
}

/// Returns what a running member publishes about itself.
pub(crate) fn announcement(local: &LocalState) -> MemberRecord {
    MemberRecord {
        peer_urls: Vec::new(),
        // An applied entry is both committed and durable in this member's log.
        durable_index: local.view().applied().index,
        ..own_record(&local.settings, local.id())
    }
}

fn url_strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}
