//! The flags that matter only at the first start of a member. After that, the membership is read from its data.

use std::net::ToSocketAddrs as _;
use std::path::Path;

use stentor_transport::Url;

use super::values::{Values, list};

const CLUSTER: &str = "initial-cluster";
const OWN_URLS: &str = "initial-advertise-peer-urls";
const DISCOVERY: [&str; 4] = [
    "discovery",
    "discovery-endpoints",
    "discovery-srv",
    "discovery-token",
];

/// Returns whether the data directory and the directory of the log contain a membership.
pub(crate) type KnowsMembers = fn(&Path, &Path) -> bool;

/// Returns whether two URLs lead to the same address, or `None` if a host name can't be resolved. May block.
pub(super) fn is_same_address(a: &Url, b: &Url) -> Option<bool> {
    if a.host() == b.host() || (a.is_secure(), a.port()) != (b.is_secure(), b.port()) {
        return Some(a.as_str() == b.as_str());
    }
    let resolve = |url: &Url| (url.host(), url.port()).to_socket_addrs().ok();
    let of_a: Vec<_> = resolve(a)?.collect();
    Some(resolve(b)?.any(|address| of_a.contains(&address)))
}

/// Makes sure that outdated values of these flags don't stop a member that has data.
pub(super) fn relax_if_done(
    values: &mut Values,
    knows_members: KnowsMembers,
    warnings: &mut Vec<String>,
) {
    if values.is_given("journal") {
        return;
    }
    let (data_dir, wal_dir) = super::build::directories(values);
    if knows_members(&data_dir, &wal_dir) {
        relax(values, warnings);
    }
}

/// Removes the values that would be errors for a new member. The rest is kept, since a repair looks for the other
/// members there.
fn relax(values: &mut Values, warnings: &mut Vec<String>) {
    for flag in DISCOVERY {
        if values.take(flag).is_some_and(|text| !text.is_empty()) {
            warnings.push(format!(
                "--{flag} is not supported, but not needed either, because this member has data"
            ));
        }
    }
    let has_tls = values.has("peer-cert-file") || values.bool("peer-auto-tls");
    let is_usable = |url: &&str| Url::parse_peer(url).is_ok_and(|url| has_tls || !url.is_secure());
    let name = values.text("name").to_owned();
    let cluster = values.take(CLUSTER).unwrap_or_default();
    let advertised = values.take(OWN_URLS);
    let listed = || {
        list(&cluster)
            .filter_map(|item| item.split_once('='))
            .filter(|(_, url)| is_usable(url))
    };
    let listed_own = || {
        listed()
            .filter(|(member, _)| *member == name)
            .map(|(_, url)| url)
    };
    let is_same =
        |a: &str, b: &str| is_same_address(&Url::parse_peer(a).ok()?, &Url::parse_peer(b).ok()?);
    let as_listed = |url| {
        let exact = listed_own().find(|own| *own == url);
        exact
            .or_else(|| listed_own().find(|own| is_same(own, url) == Some(true)))
            .unwrap_or(url)
    };
    let mut own: Vec<_> = match &advertised {
        Some(urls) => list(urls).filter(is_usable).map(as_listed).collect(),
        None => listed_own().collect(),
    };
    if own.is_empty() {
        own.push(values.text(OWN_URLS));
    }
    let own = own.into_iter().map(|url| (name.as_str(), url));
    let mut urls = Vec::new();
    let mut entries = Vec::new();
    for (member, url) in own.chain(listed().filter(|(member, _)| *member != name)) {
        if !urls.contains(&url.trim_end_matches('/')) {
            urls.push(url.trim_end_matches('/'));
            entries.push(format!("{member}={url}"));
        }
    }
    let is_current = list(&cluster).count() == entries.len()
        && entries
            .iter()
            .all(|new| list(&cluster).any(|old| old == new));
    if !cluster.is_empty() && !is_current {
        warnings.push(format!(
            "--{CLUSTER} is invalid, or doesn't match --name and --{OWN_URLS}. It is ignored while this member has \
             data: correct it, so that the member can come back after losing its disk"
        ));
    }
    values.derive(CLUSTER, &entries.join(","));
}
