//! Lists leases, and the locks and elections that they hold. The store's leases are unordered, so building a page
//! visits all of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;
use stentor_mvcc::history::PAGE_BYTES;
use stentor_mvcc::internal::work;
use stentor_mvcc::{Error, LeaseId};
use stentor_proto::KeyInterval;
use stentor_proto::introspectionpb::{
    Lease, LeasesRequest, LeasesResponse, Queue, QueuesRequest, QueuesResponse,
};
use stentor_proto::mvccpb::KeyValue;
use stentor_state::auth::AccessRequest;
use stentor_state::{Caller, StateView};

use crate::ops::row_limits::{Rows, beginning};

/// Number of leases or queues in a page.
const ROWS: Rows = Rows {
    default: 100,
    max: 1_000,
};

/// Number of keys that are shown of a lease or a queue.
const SHOWN_KEYS: usize = 10;

/// A page of queues ends once reading them has taken this much [work](work).
const MAX_PAGE_WORK: u64 = 50_000_000;

/// Value of `remaining_ms` until the leader has reported the remaining time of a lease.
const UNKNOWN_REMAINING_MS: i64 = -1;

/// Returns a page of leases, without their remaining times, which only the leader knows. Blocks.
pub(super) fn leases(view: &StateView, caller: &Caller, request: &LeasesRequest) -> LeasesResponse {
    let limit = ROWS.limit(request.limit);
    let restricted = view
        .authorize(caller, &AccessRequest::Administration)
        .is_err();
    let mut page = LeasesResponse {
        restricted,
        ..LeasesResponse::default()
    };

    // Collect the `limit + 1` lowest ids from `start_id` on. The extra lease tells where the next page starts.
    let mut candidates = BTreeMap::new();
    for (id, lease) in view.leases().iter() {
        work::add(work::LOOKUP);
        if !has_key_with_prefix(view, id, &request.key_prefix) {
            continue;
        }
        let access = AccessRequest::ShowLease(id.get());
        if restricted && view.authorize(caller, &access).is_err() {
            continue;
        }

        page.total += 1;

        // Ids are ordered as unsigned numbers, so that the default `start_id` of 0 also precedes negative ids.
        let unsigned_id = id.get() as u64;
        if unsigned_id >= request.start_id as u64 {
            candidates.insert(unsigned_id, (id, lease.ttl_seconds));
            if candidates.len() > limit + 1 {
                candidates.pop_last();
            }
        }
    }

    let mut page_bytes = 0;
    for (id, ttl_seconds) in candidates.into_values() {
        if page.leases.len() == limit || page_bytes >= PAGE_BYTES {
            page.next_id = id.get();
            break;
        }

        let lease = Lease {
            id: id.get(),
            ttl_seconds,
            remaining_ms: UNKNOWN_REMAINING_MS,
            key_count: view.attachments().count_of(id) as u64,
            keys: shown_keys(view, id, &request.key_prefix),
        };
        page_bytes += lease.encoded_len();
        page.leases.push(lease);
    }
    page
}

/// Returns whether a lease has a key with this prefix. The empty prefix also matches leases without keys.
fn has_key_with_prefix(view: &StateView, lease: LeaseId, prefix: &[u8]) -> bool {
    if prefix.is_empty() {
        return true;
    }
    let first = view.attachments().first_key_from(lease, prefix);
    first.is_some_and(|key| key.starts_with(prefix))
}

/// Returns up to [`SHOWN_KEYS`] keys of a lease, starting at `from`. Long keys are truncated.
fn shown_keys(view: &StateView, lease: LeaseId, from: &[u8]) -> Vec<Bytes> {
    let attachments = view.attachments();
    let keys = std::iter::successors(attachments.first_key_from(lease, from), |key| {
        let next_possible = [&key[..], &[0]].concat();
        attachments.first_key_from(lease, &next_possible)
    });
    keys.take(SHOWN_KEYS).cloned().map(beginning).collect()
}

/// Returns a page of locks and elections. Blocks.
pub(super) fn queues(
    view: &StateView,
    caller: &Caller,
    request: &QueuesRequest,
) -> Result<QueuesResponse, Error> {
    let restricted = view
        .authorize(caller, &AccessRequest::Administration)
        .is_err();
    let limit = ROWS.limit(request.limit);

    // Collect the `limit + 1` lowest names from `start_name` on. The extra name tells where the next page starts.
    let mut names = BTreeSet::new();
    for (key, lease) in view.attachments().iter() {
        work::add(work::LOOKUP);
        let Some(name) = queue_name(key, lease).filter(|name| *name >= request.start_name) else {
            continue;
        };
        if !restricted || may_read_prefix(view, caller, &name) {
            names.insert(name);
            if names.len() > limit + 1 {
                names.pop_last();
            }
        }
    }

    let mut page = QueuesResponse {
        restricted,
        ..QueuesResponse::default()
    };
    let mut page_bytes = 0;
    let mut page_work = 0;
    for name in names {
        if page.queues.len() == limit || page_bytes >= PAGE_BYTES || page_work >= MAX_PAGE_WORK {
            page.next_name = name;
            break;
        }

        let (queue, work) = work::measure(|| read_queue(view, name));
        let queue = queue?;
        page_bytes += queue.encoded_len();
        page_work += work;
        page.queues.push(queue);
    }
    Ok(page)
}

fn may_read_prefix(view: &StateView, caller: &Caller, prefix: &Bytes) -> bool {
    let keys = KeyInterval::prefix(prefix.clone());
    view.authorize(caller, &AccessRequest::Watch(&keys)).is_ok()
}

/// Returns `NAME/` if the key is `NAME/LEASE`.
fn queue_name(key: &Bytes, lease: LeaseId) -> Option<Bytes> {
    let end = key.iter().rposition(|byte| *byte == b'/')? + 1;
    let id = i64::from_str_radix(std::str::from_utf8(&key[end..]).ok()?, 16).ok()?;
    (id == lease.get()).then(|| key.slice(..end))
}

/// Reads the length of a queue and its [`SHOWN_KEYS`] oldest keys. As in the Lock and Election services, the keys of
/// longer names are part of a lock's queue, but not of an election's.
fn read_queue(view: &StateView, name: Bytes) -> Result<Queue, Error> {
    let keys = KeyInterval::prefix(name.clone());
    let all_keys = || view.index().range(&keys, view.revision());
    let is_own = |key: &[u8]| {
        key.strip_prefix(&name[..])
            .is_some_and(|rest| !rest.contains(&b'/'))
    };

    // The keys of an election differ from those of a lock only in that they have values.
    let own_pair = match all_keys().find(|(key, _)| is_own(key)) {
        Some((key, _)) => view.pair_at(key, view.revision())?,
        None => None,
    };
    let is_election = own_pair.is_some_and(|pair| !pair.value.is_empty());

    let mut oldest_keys = BTreeSet::new();
    let mut length = 0;
    for (key, found) in all_keys().filter(|(key, _)| !is_election || is_own(key)) {
        length += 1;
        oldest_keys.insert((found.newest.map(|generation| generation.create), key));
        if oldest_keys.len() > SHOWN_KEYS {
            oldest_keys.pop_last();
        }
    }

    let mut first = Vec::new();
    for (_, key) in oldest_keys {
        if let Some(pair) = view.pair_at(key, view.revision())? {
            first.push(KeyValue {
                // The key is copied, since a slice would keep the whole value in memory.
                key: key.to_vec().into(),
                value: beginning(pair.value),
                ..pair
            });
        }
    }

    Ok(Queue {
        name,
        length,
        first,
    })
}
