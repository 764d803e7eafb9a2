//! Compares the server's settings with etcd's members. Where they disagree about the cluster, the members decide.

use std::collections::{BTreeMap, BTreeSet};

use stentor_transport::Url;

use super::note::{EtcdMember, MigrationNote};
use crate::config::{Config, InitialClusterState};

/// Returns the [`problems`], and those that matter only before etcd's data is imported.
pub(crate) fn problems_before_import(config: &Config, note: &MigrationNote) -> Vec<String> {
    let mut problems = problems(config, note);
    if config.initial_cluster_state != InitialClusterState::Existing {
        problems.push(
            "set --initial-cluster-state=existing on all machines. Otherwise, members that are started without an import \
             would create an empty cluster without authentication"
                .to_owned(),
        );
    }
    if !note.etcd.can_be_sealed() {
        problems.push(format!(
            "{} can't be sealed, because the folder `member` there can't be renamed. Run this command as root or as \
             etcd's user. The directory must not be read-only, and that folder must not be a mount point",
            note.etcd.data().display()
        ));
    }
    if let Some(log) = note.etcd.unsealable_log() {
        problems.push(format!(
            "etcd's log in {} can't be sealed. Run this command as root or as etcd's user. The directory must not be \
             read-only",
            log.display()
        ));
    }
    problems
}

/// Returns the reasons why this member can't take etcd's place with these settings.
pub(crate) fn problems(config: &Config, note: &MigrationNote) -> Vec<String> {
    let mut problems = Vec::new();
    let own = &note.own;
    let name = &config.node.name;

    if *name != own.name && note.others.iter().any(|other| other.name == *name) {
        problems.push(format!(
            "--name is that of the member {name}, but etcd's directory belongs to {own}: use the settings of this machine"
        ));
    }
    if config.node.force_new_cluster {
        problems.push(
            "--force-new-cluster is set: remove it. To go on without lost machines, use `stentor migrate finish --without`"
                .to_owned(),
        );
    }

    for member in note.members() {
        for url in &member.peer_urls {
            match Url::parse_peer(url) {
                Ok(url) if url.is_secure() && config.peer_tls.is_none() => problems.push(format!(
                    "{member} has the peer URL {url}, which needs TLS: set --peer-cert-file, --peer-key-file and \
                     --peer-trusted-ca-file as for etcd"
                )),
                Ok(_) => {}
                Err(why) => problems.push(format!(
                    "the peer URL {url} of {member} {why}: change it with `etcdctl member update`"
                )),
            }
        }
    }
    problems
}

/// Returns the settings that contradict etcd's members, but don't stop the migration.
pub(crate) fn warnings(config: &Config, note: &MigrationNote) -> Vec<String> {
    let mut warnings = Vec::new();
    let own = &note.own;

    let actual = format_cluster(initial_cluster(config, note));
    if format_cluster(config.node.initial_cluster.clone()) != actual {
        warnings.push(format!(
            "--initial-cluster doesn't match etcd's members, which count instead. Set it to {actual}, so that this \
             member finds its cluster if it ever loses its disk"
        ));
    }
    if config.node.name != own.name {
        warnings.push(format!(
            "--name renames this member from {own} to {}",
            config.node.name
        ));
    }

    if note.finish.is_none() && note.etcd.stays_erasable() {
        warnings.push(format!(
            "etcd's old data will stay within {}, because it can't be moved to the parent directory. If etcd runs from \
             Bitnami's image, never start that image again: its script may erase the directory",
            note.etcd.data().display()
        ));
    }

    // These are no errors, since a proxy may forward the addresses.
    if !note.others.is_empty() && !serves_any(&config.listen_peer_urls, &own.peer_urls) {
        warnings.push(format!(
            "the other members connect to {}, which --listen-peer-urls doesn't seem to serve",
            own.peer_urls.join(",")
        ));
    }
    if !own.client_urls.is_empty() && !serves_any(&config.listen_client_urls, &own.client_urls) {
        warnings.push(format!(
            "etcd's clients connect to {}, which --listen-client-urls doesn't seem to serve",
            own.client_urls.join(",")
        ));
    }
    warnings
}

/// Changes the settings for the first start.
pub(crate) fn adapt(config: &mut Config, note: &MigrationNote) {
    config.node.initial_cluster = initial_cluster(config, note);
    config.node.initial_advertise_peer_urls = peer_urls(&note.own).collect();
    config.needs_peer_sockets |= !note.others.is_empty();

    // The voters compare their imports anyway, and this check would read the whole store while clients wait.
    config.node.corruption_checks.initial = false;
}

fn initial_cluster(config: &Config, note: &MigrationNote) -> BTreeMap<String, Vec<Url>> {
    let own_urls: Vec<_> = peer_urls(&note.own).collect();
    let mut members = BTreeMap::from([(config.node.name.clone(), own_urls)]);
    for member in &note.others {
        let urls = members.entry(member.to_string()).or_default();
        urls.extend(peer_urls(member));
    }
    members
}

/// Iterates over the valid peer URLs of a member. [`problems`] reports the others.
pub(crate) fn peer_urls(member: &EtcdMember) -> impl Iterator<Item = Url> {
    member.peer_urls.iter().flat_map(|url| Url::parse_peer(url))
}

/// Formats members as the value of `--initial-cluster`, in a fixed order.
pub(super) fn format_cluster(members: impl IntoIterator<Item = (String, Vec<Url>)>) -> String {
    let mut entries = BTreeSet::new();
    for (name, urls) in members {
        entries.extend(urls.iter().map(|url| format!("{name}={url}")));
    }
    Vec::from_iter(entries).join(",")
}

/// Returns whether a connection to one of the `advertised` URLs could arrive at one of the `listeners`.
fn serves_any(listeners: &[Url], advertised: &[String]) -> bool {
    let mut advertised = advertised.iter().flat_map(|url| Url::parse(url));
    advertised.any(|url| {
        listeners.iter().any(|listener| {
            listener.port() == url.port()
                && listener.is_secure() == url.is_secure()
                && (url.is_loopback() || !listener.is_loopback())
        })
    })
}
