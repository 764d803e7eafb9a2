//! Finds the clients that use the source without this relay.
//!
//! No server lists the clients that only read or write. Leases reveal lock holders, and Stentor also lists watchers.

use std::collections::{BTreeMap, HashSet};

use stentor_client::raw;
use stentor_mvcc::LeaseId;
use stentor_node::SourceStatus as _;
use stentor_proto::introspectionpb::{Stream, WatchersRequest};
use stentor_proto::storagepb::LeaseRecord;

use super::PromotionSettings;
use crate::relay::Relay;
use crate::source::client_name;

/// Maximum number of leases, and of watching clients, that are described.
const MAX_LISTED: usize = 20;

/// Maximum length of a key in a description.
const MAX_KEY_BYTES: usize = 256;

/// Maximum number of streams that a member lists.
const MAX_STREAMS: u32 = 10_000;

/// Describes the leases that were not granted or renewed through this relay, most recently renewed first.
pub(super) async fn with_leases(relay: &Relay, leases: &[LeaseRecord]) -> Vec<String> {
    let others = relay.promotion().ask_other_members().await.into_iter();
    let forwarded = others.flat_map(|(_, answer)| answer.forwarded_leases).chain(relay.contact.forwarded_leases());
    let forwarded: HashSet<i64> = forwarded.collect();
    let mut direct: Vec<_> = leases.iter().filter(|lease| !forwarded.contains(&lease.id)).collect();
    let age = |lease: &LeaseRecord| lease.ttl_seconds - lease.remaining_seconds;
    direct.sort_by_key(|lease| age(lease));
    let view = relay.node().view();
    let describe = |lease: &LeaseRecord| {
        let key = LeaseId::new(lease.id).and_then(|id| view.attachments().last_key_of(id));
        let key = key.map_or("no keys".to_owned(), |key| {
            format!("the key {}", key.get(..MAX_KEY_BYTES).unwrap_or(key).escape_ascii())
        });
        format!(
            "lease {:016x} with {key}, renewed or granted {} s ago (TTL {} s)",
            lease.id,
            age(lease),
            lease.ttl_seconds
        )
    };
    shorten(direct.into_iter().map(describe), "leases")
}

/// Describes the clients that watch the source, and returns a warning about those that can't be seen. The source has
/// `members` members.
pub(super) async fn with_watches(relay: &Relay, settings: &PromotionSettings, members: usize) -> (Vec<String>, String) {
    let mut answers = BTreeMap::new();
    for endpoint in relay.source().client().endpoints() {
        let request = WatchersRequest { streams_only: true, limit: MAX_STREAMS, ..WatchersRequest::default() };
        if let Ok(member) = raw::Client::connect_with((settings.client)(endpoint.as_str())).await
            && let Ok(answer) = member.call(request).await
        {
            answers.insert(answer.header.unwrap_or_default().member_id, answer.streams);
        }
    }
    let unseen = match answers.len() {
        0 => {
            "only clients with leases are listed, since the source doesn't name those that watch, read or write".into()
        }
        seen if seen < members => format!(
            "clients that only read or write can't be listed, nor those that watch at {} members of the source that \
             are not in --source or don't answer",
            members - seen
        ),
        _ => "clients that only read or write at the source can't be listed".into(),
    };
    let mut clients = BTreeMap::<_, BTreeMap<_, u64>>::new();
    for Stream { peer, user_agent, watchers, .. } in answers.into_values().flatten() {
        let host = peer.rsplit_once(':').map_or(&*peer, |(host, _)| host).to_owned();
        *clients.entry(user_agent).or_default().entry(host).or_default() += watchers;
    }
    let view = relay.node().view();
    let urls = view.members().iter().filter_map(|member| member.client_urls.first());
    let own: Vec<_> = urls.map(|url| format!("{} ", client_name(url))).collect();
    // Relays on several hosts may advertise the same URL.
    clients.retain(|agent, hosts| hosts.len() > 1 || !own.iter().any(|name| agent.starts_with(name)));
    let clients: Vec<_> = clients
        .iter()
        .flat_map(|(agent, hosts)| hosts.iter().map(move |(host, n)| format!("{host} ({agent:?}) with {n} watchers")))
        .collect();
    (shorten(clients.into_iter(), "clients that watch"), unseen)
}

fn shorten(all: impl ExactSizeIterator<Item = String>, what: &str) -> Vec<String> {
    let rest = all.len().saturating_sub(MAX_LISTED);
    all.take(MAX_LISTED).chain((rest > 0).then(|| format!("{rest} more {what}"))).collect()
}
