//! The flags that matter only at the first start of a member. After that, the membership is read from its data.

use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;

use stentor_transport::Url;

use super::flags::{self, Flag, Text};
use super::values::{Values, list};

const DISCOVERY_FLAGS: [Flag<Text>; 4] = [
    flags::DISCOVERY,
    flags::DISCOVERY_ENDPOINTS,
    flags::DISCOVERY_SRV,
    flags::DISCOVERY_TOKEN,
];

/// Returns whether the data directory and the directory of the log contain a membership.
pub(crate) type KnowsMembers = fn(&Path, &Path) -> bool;

/// Returns whether two URLs lead to the same address, or `None` if a host name can't be resolved. May block.
pub(super) fn is_same_address(a: &Url, b: &Url) -> Option<bool> {
    if a.host() == b.host() || (a.is_secure(), a.port()) != (b.is_secure(), b.port()) {
        return Some(a.as_str() == b.as_str());
    }

    let addresses_of_a = resolve(a)?;
    let addresses_of_b = resolve(b)?;
    Some(
        addresses_of_b
            .iter()
            .any(|address| addresses_of_a.contains(address)),
    )
}

fn resolve(url: &Url) -> Option<Vec<SocketAddr>> {
    let addresses = (url.host(), url.port()).to_socket_addrs().ok()?;
    Some(addresses.collect())
}

/// Removes or corrects outdated bootstrap flags if the member already has data, so that they don't prevent a restart.
pub(super) fn relax_if_done(
    values: &mut Values,
    knows_members: KnowsMembers,
    warnings: &mut Vec<String>,
) {
    if values.is_given(flags::JOURNAL) {
        return;
    }

    let (data_dir, wal_dir) = super::build::directories(values);
    if knows_members(&data_dir, &wal_dir) {
        remove_discovery(values, warnings);
        correct_initial_cluster(values, warnings);
    }
}

fn remove_discovery(values: &mut Values, warnings: &mut Vec<String>) {
    for flag in DISCOVERY_FLAGS {
        if values.take(flag).is_some_and(|text| !text.is_empty()) {
            warnings.push(format!(
                "--{flag} is not supported, but not needed either, because this member has data"
            ));
        }
    }
}

/// Rewrites `--initial-cluster` without the entries that validation would reject. The valid entries are kept, since a
/// repair uses them to find the other members.
fn correct_initial_cluster(values: &mut Values, warnings: &mut Vec<String>) {
    let given_cluster = values.take(flags::INITIAL_CLUSTER).unwrap_or_default();
    let advertised = values.take(flags::INITIAL_ADVERTISE_PEER_URLS);
    let entries = usable_entries(values, &given_cluster, advertised.as_deref());

    let is_unchanged = list(&given_cluster).count() == entries.len()
        && entries
            .iter()
            .all(|new| list(&given_cluster).any(|old| old == new));
    if !given_cluster.is_empty() && !is_unchanged {
        warnings.push(
            "--initial-cluster is invalid, or doesn't match --name and --initial-advertise-peer-urls. It is ignored \
             while this member has data: correct it, so that the member can come back after losing its disk"
                .to_owned(),
        );
    }

    values.derive(flags::INITIAL_CLUSTER, &entries.join(","));
}

/// Returns the usable `NAME=URL` entries of `cluster`, without duplicates, and with this member's entries first. This
/// member's URLs come from `advertised` if that flag is given.
fn usable_entries(values: &Values, cluster: &str, advertised: Option<&str>) -> Vec<String> {
    let name = values.text(flags::NAME);
    let (listed_own_urls, other_entries): (Vec<_>, Vec<_>) = list(cluster)
        .filter_map(|item| item.split_once('='))
        .filter(|(_, url)| is_usable(values, url))
        .partition(|(member, _)| *member == name);
    let listed_own_urls: Vec<_> = listed_own_urls.into_iter().map(|(_, url)| url).collect();

    let mut own_urls = match advertised {
        Some(urls) => list(urls)
            .filter(|url| is_usable(values, url))
            .map(|url| listed_spelling(url, &listed_own_urls))
            .collect(),
        None => listed_own_urls,
    };
    if own_urls.is_empty() {
        own_urls.push(flags::INITIAL_ADVERTISE_PEER_URLS.default);
    }
    let own_entries = own_urls.into_iter().map(|url| (name, url));

    let mut seen_urls = BTreeSet::new();
    let mut entries = Vec::new();
    for (member, url) in own_entries.chain(other_entries) {
        if seen_urls.insert(url.trim_end_matches('/')) {
            entries.push(format!("{member}={url}"));
        }
    }
    entries
}

/// Returns whether a peer URL is valid, and this member has a certificate if the URL needs one.
fn is_usable(values: &Values, url: &str) -> bool {
    let has_tls = values.has(flags::PEER_CERT_FILE) || values.bool(flags::PEER_AUTO_TLS);
    Url::parse_peer(url).is_ok_and(|url| has_tls || !url.is_secure())
}

/// Returns the URL in `listed` that resolves to the same address as `url`, or `url` itself if there is none.
fn listed_spelling<'a>(url: &'a str, listed: &[&'a str]) -> &'a str {
    if listed.contains(&url) {
        return url;
    }

    for candidate in listed {
        if let (Ok(a), Ok(b)) = (Url::parse_peer(candidate), Url::parse_peer(url))
            && is_same_address(&a, &b) == Some(true)
        {
            return candidate;
        }
    }
    url
}
